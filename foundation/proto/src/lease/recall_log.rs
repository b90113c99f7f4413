//! The recent recalls of a tree. A cache checks an answer against them when it uses the answer, so
//! it needs no index by key.

use std::collections::{BTreeMap, BTreeSet};

use super::{EVERYTHING, Recalls, Version};

/// The number of keys in a log, which then takes about 2 MiB. All of them fit in one reply.
const KEYS_MAX: usize = 32_768;

/// The latest recall of each key. The owner writes the log, and each cache has a copy.
#[derive(Debug, Default)]
pub struct RecallLog {
    version: Version,
    /// All answers from before this sequence number count as recalled.
    floor: u64,
    by_key: BTreeMap<u64, u64>,
    by_sequence: BTreeSet<(u64, u64)>,
}

impl RecallLog {
    /// The empty log of a term.
    pub fn new(term: u64) -> Self {
        Self { version: Version { term, sequence: 0 }, ..Self::default() }
    }

    /// The version of the latest recall.
    pub const fn version(&self) -> Version {
        self.version
    }

    /// True if the log has no recall of `keys` after `version`.
    pub fn is_current(&self, version: Version, keys: &[u64]) -> bool {
        version.term == self.version.term
            && version.sequence >= self.floor
            && keys.iter().all(|key| self.by_key.get(key).is_none_or(|at| *at <= version.sequence))
    }

    /// The sequence number of a key's latest recall, if the log still has it.
    pub fn recalled_at(&self, key: u64) -> Option<u64> {
        self.by_key.get(&key).copied()
    }

    /// Adds a recall to the owner's log.
    pub fn recall(&mut self, keys: &[u64]) {
        self.record(self.version.sequence + 1, keys);
    }

    /// The recalls that a copy at `version` lacks.
    pub fn since(&self, version: Version) -> Recalls {
        let keys = if self.is_current(version, &[]) {
            let later = self.by_sequence.range((version.sequence.saturating_add(1), 0)..);
            later.map(|(_, key)| *key).collect()
        } else {
            vec![EVERYTHING]
        };
        Recalls { version: self.version, keys }
    }

    /// Updates a copy with the reply to a request that carried its version.
    pub fn apply(&mut self, recalls: &Recalls) {
        if recalls.version.term != self.version.term {
            self.version.term = recalls.version.term;
            self.record(recalls.version.sequence, &[EVERYTHING]);
        } else if recalls.version.sequence > self.version.sequence {
            self.record(recalls.version.sequence, &recalls.keys);
        }
    }

    fn record(&mut self, sequence: u64, keys: &[u64]) {
        self.version.sequence = sequence;
        if keys.contains(&EVERYTHING) {
            *self = Self { version: self.version, floor: sequence, ..Self::default() };
            return;
        }
        for &key in keys {
            if let Some(previous) = self.by_key.insert(key, sequence) {
                self.by_sequence.remove(&(previous, key));
            }
            self.by_sequence.insert((sequence, key));
        }
        while self.by_key.len() > KEYS_MAX
            && let Some((oldest, key)) = self.by_sequence.pop_first()
        {
            self.by_key.remove(&key);
            self.floor = oldest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_rejects_only_answers_that_a_later_recall_names() {
        let (mut owner, mut copy) = (RecallLog::new(7), RecallLog::default());
        let first = owner.since(copy.version());
        copy.apply(&first);
        owner.recall(&[1, 2]);
        assert!(copy.is_current(owner.version(), &[1]), "an answer may be ahead of the copy");
        copy.apply(&owner.since(copy.version()));
        copy.apply(&first);
        assert!(!copy.is_current(first.version, &[3, 2]));
        assert!(copy.is_current(first.version, &[3]) && copy.is_current(owner.version(), &[2]));
        copy.apply(&RecallLog::new(8).since(copy.version()));
        assert!(!copy.is_current(owner.version(), &[3]));
    }

    #[test]
    fn full_log_recalls_the_answers_that_it_cannot_judge() {
        let mut log = RecallLog::new(7);
        let start = log.version();
        log.recall(&[1]);
        let second = log.version();
        (2..).take(KEYS_MAX).for_each(|key| log.recall(&[key]));
        assert!(!log.is_current(start, &[1]) && log.is_current(second, &[1]));
        assert_eq!(log.since(start).keys, [EVERYTHING]);
        assert_eq!(log.since(second).keys.len(), KEYS_MAX);
    }
}
