//! Builds the contents that a device may have after a power cut.

use super::write_log::{Action, Entry};
use crate::vm::machine::RECORD_SECTOR_BYTES as BLOCK_BYTES;

/// The requests for durability that the device honours. Only the controls turn one off.
#[derive(Clone, Copy)]
pub struct Barriers {
    /// A flush makes all earlier commands of its device durable.
    pub flush: bool,
    /// A completed FUA write is durable.
    pub fua: bool,
}

impl Barriers {
    /// A correct device.
    pub const ALL: Self = Self { flush: true, fua: true };
}

/// The commands of one device up to a power cut.
pub struct History<'a> {
    /// Completed commands.
    pub completed: &'a [Entry],
    /// The command that the cut interrupts.
    pub in_flight: Option<&'a Entry>,
    /// The number of completed commands that precede the workload. The controls leave them alone,
    /// so that they lose the workload's data and not the format.
    pub setup: usize,
}

/// Counts the 4 KiB blocks that were not durable at the cut.
#[derive(Default)]
pub struct Volatile {
    /// All of them.
    pub blocks: usize,
    /// Those that reached the medium anyway.
    pub kept: usize,
}

/// Applies all durable commands to `image`, and each other block if `keep` returns true.
pub fn replay(
    image: &mut [u8],
    history: &History<'_>,
    barriers: Barriers,
    volatile: &mut Volatile,
    mut keep: impl FnMut() -> bool,
) {
    let honoured = |index| if index < history.setup { Barriers::ALL } else { barriers };
    let last_flush = (0..history.completed.len())
        .rfind(|&index| history.completed[index].action == Action::Flush && honoured(index).flush);
    for (index, entry) in history.completed.iter().chain(history.in_flight).enumerate() {
        let (data, fua) = match &entry.action {
            Action::Write { data, fua } => (Some(data), *fua && honoured(index).fua),
            Action::Discard | Action::Flush => (None, false),
        };
        let durable = Some(index) < last_flush || fua && index < history.completed.len();
        for (position, block) in entry.blocks.clone().enumerate() {
            if !durable {
                volatile.blocks += 1;
                if !keep() {
                    continue;
                }
                volatile.kept += 1;
            }
            let target = &mut image[block * BLOCK_BYTES..][..BLOCK_BYTES];
            match data {
                Some(data) => {
                    target.copy_from_slice(&data[position * BLOCK_BYTES..][..BLOCK_BYTES]);
                }
                None => target.fill(0),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::write_log::tests::write;
    use super::*;

    const FLUSH: Entry = Entry { action: Action::Flush, blocks: 0..0, log_bytes: 0 };

    /// The first byte of each of four blocks. `choices` repeat.
    fn after(history: &History<'_>, barriers: Barriers, choices: &[bool]) -> Vec<u8> {
        let mut image = vec![0; 4 * BLOCK_BYTES];
        let mut choices = choices.iter().cycle();
        replay(&mut image, history, barriers, &mut Volatile::default(), || {
            *choices.next().unwrap()
        });
        image.into_iter().step_by(BLOCK_BYTES).collect()
    }

    #[test]
    fn only_flushed_and_fua_writes_are_certain_to_survive() {
        let completed = [write(0..1, 1, false), FLUSH, write(1..2, 2, false), write(2..3, 3, true)];
        let mut history = History { completed: &completed, in_flight: None, setup: 0 };
        assert_eq!(after(&history, Barriers::ALL, &[false]), [1, 0, 3, 0]);
        assert_eq!(after(&history, Barriers::ALL, &[true]), [1, 2, 3, 0]);
        assert_eq!(after(&history, Barriers { flush: false, fua: true }, &[false]), [0, 0, 3, 0]);
        assert_eq!(after(&history, Barriers { flush: true, fua: false }, &[false]), [1, 0, 0, 0]);
        history.setup = 2;
        assert_eq!(after(&history, Barriers { flush: false, fua: false }, &[false]), [1, 0, 0, 0]);
    }

    #[test]
    fn an_interrupted_fua_write_tears_and_an_interrupted_flush_does_nothing() {
        let torn = write(0..4, 9, true);
        let history = History { completed: &[], in_flight: Some(&torn), setup: 0 };
        assert_eq!(after(&history, Barriers::ALL, &[false, true]), [0, 9, 0, 9]);
        let history =
            History { completed: &[write(0..1, 1, false)], in_flight: Some(&FLUSH), setup: 0 };
        assert_eq!(after(&history, Barriers::ALL, &[false]), [0; 4]);
    }

    #[test]
    fn an_unflushed_discard_may_or_may_not_take_effect() {
        let discard = Entry { action: Action::Discard, blocks: 0..2, log_bytes: 0 };
        let completed = [write(0..2, 1, true), discard];
        let history = History { completed: &completed, in_flight: None, setup: 0 };
        assert_eq!(after(&history, Barriers::ALL, &[true, false]), [0, 1, 0, 0]);
    }
}
