//! Predicts whether a thread looks up a file in order to read it. See decision 53.

use std::collections::BTreeMap;

use crate::nodes::Name;

/// A lookup opens its file after this many similar ones in a row were followed by an open.
const STREAK_MIN: u8 = 2;
/// The table of kinds is emptied at this size.
const KINDS_MAX: usize = 32;
const EXTENSION_BYTES_MAX: usize = 8;

/// Lookups that a program treats alike. Python examines `a.py` and reads `a.pyc`, and `cp` looks up
/// each name twice.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    extension: Vec<u8>,
    is_repeated: bool,
}

/// A thread's last lookup, which has found a regular file.
struct Pending {
    kind: Kind,
    node: u64,
    has_opened: bool,
}

/// The habit of one thread.
#[derive(Default)]
pub struct Habit {
    last_name: Option<Name>,
    pending: Option<Pending>,
    streaks: BTreeMap<Kind, u8>,
    /// The streak over all kinds, for a kind that is new.
    streak: u8,
}

impl Habit {
    fn kind_of(&self, name: &Name) -> Kind {
        let after_dot = name.1.iter().rposition(|byte| *byte == b'.').map(|dot| &name.1[dot + 1..]);
        let extension = after_dot.filter(|text| {
            text.len() <= EXTENSION_BYTES_MAX && text.first().is_some_and(u8::is_ascii_alphabetic)
        });
        Kind {
            extension: extension.unwrap_or_default().to_vec(),
            is_repeated: self.last_name.as_ref() == Some(name),
        }
    }

    fn record(&mut self, was_read: bool) {
        let Some(Pending { kind, .. }) = self.pending.take() else { return };
        if self.streaks.len() >= KINDS_MAX {
            self.streaks.clear();
        }
        for streak in [self.streaks.entry(kind).or_insert(self.streak), &mut self.streak] {
            *streak = if was_read { streak.saturating_add(1) } else { 0 };
        }
    }

    /// Notes the start of a lookup. Returns true if an open for reading is likely to follow.
    pub fn begin_lookup(&mut self, name: &Name) -> bool {
        self.record(false);
        *self.streaks.get(&self.kind_of(name)).unwrap_or(&self.streak) >= STREAK_MIN
    }

    /// Notes that the lookup has found a regular file.
    pub fn note_file(&mut self, name: Name, node: u64, has_opened: bool) {
        self.pending = Some(Pending { kind: self.kind_of(&name), node, has_opened });
        self.last_name = Some(name);
    }

    /// Notes an open. Returns true if the thread's last lookup has made it already.
    pub fn note_open(&mut self, node: u64, only_reads: bool) -> bool {
        let lookup = self.pending.as_ref().filter(|pending| pending.node == node && only_reads);
        let has_opened = lookup.map(|pending| pending.has_opened);
        self.record(has_opened.is_some());
        has_opened == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the calls on 20 files. Each call has a suffix for the name, and reads or only examines.
    fn wrong_guesses(habit: &mut Habit, calls: &[(&str, bool)]) -> usize {
        let mut wrong = 0;
        for node in 0..20 {
            for (suffix, reads) in calls {
                let name: Name = (1, format!("f.{node}{suffix}").as_bytes().into());
                let guess = habit.begin_lookup(&name);
                habit.note_file(name, node, guess);
                if *reads {
                    assert_eq!(habit.note_open(node, true), guess);
                }
                wrong += usize::from(guess != *reads);
            }
        }
        wrong
    }

    #[test]
    fn patterns_of_common_programs_are_learned_in_two_files() {
        assert_eq!(wrong_guesses(&mut Habit::default(), &[(".py", false), (".pyc", true)]), 2);
        assert_eq!(wrong_guesses(&mut Habit::default(), &[("", false), ("", true)]), 2);
        let habit = &mut Habit::default();
        assert_eq!(wrong_guesses(habit, &[("", true)]), 2);
        assert_eq!(wrong_guesses(habit, &[("", false)]), 1);
    }
}
