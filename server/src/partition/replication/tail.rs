//! The tail of a replica's log: records that are appended but not yet applied. During a backfill it
//! also retains applied records that the target still needs.

use std::collections::VecDeque;
use std::rc::Rc;

use bb_proto::{ConfigNumber, Failure};
use futures_channel::oneshot;

use crate::partition::mutation::{Mutation, Outcome};

/// An encoded record. It stays in the vector that it was encoded into, to avoid a copy.
pub type RecordBytes = Rc<Vec<u8>>;

/// A record of the tail.
pub struct Logged {
    /// The encoded record, for snapshots and for other replicas.
    pub record: RecordBytes,
    /// The configuration under which the record was numbered. Together with the sequence, it
    /// identifies the record.
    pub config: ConfigNumber,
    /// The decoded mutation.
    pub mutation: Mutation,
    /// The submitter that waits for the outcome, if any.
    pub answer: Option<oneshot::Sender<Result<Outcome, Failure>>>,
}

/// An applied record that a backfill target still needs.
struct Kept {
    record: RecordBytes,
    config: ConfigNumber,
}

/// The records after the applied state, in order.
pub struct Tail {
    applied: u64,
    applied_config: ConfigNumber,
    durable: u64,
    records: VecDeque<Logged>,
    /// The most recently applied records, ending at `applied`. Empty unless `retaining`.
    kept: VecDeque<Kept>,
    kept_bytes: usize,
    keeping: bool,
    /// Configuration of the record before the first retained one.
    before_kept: ConfigNumber,
}

impl Tail {
    /// Creates an empty tail after sequence `applied`.
    pub const fn new(applied: u64, applied_config: ConfigNumber) -> Self {
        Self {
            applied,
            applied_config,
            durable: applied,
            records: VecDeque::new(),
            kept: VecDeque::new(),
            kept_bytes: 0,
            keeping: false,
            before_kept: applied_config,
        }
    }

    /// Sequence of the last record applied.
    pub const fn applied(&self) -> u64 {
        self.applied
    }

    /// Configuration of the last applied record.
    pub const fn applied_config(&self) -> ConfigNumber {
        self.applied_config
    }

    /// Sequence of the last record.
    pub fn end(&self) -> u64 {
        self.applied + self.records.len() as u64
    }

    /// Sequence of the oldest record held, or of the next record if there is none.
    pub fn first(&self) -> u64 {
        self.applied + 1 - self.kept.len() as u64
    }

    /// Configuration of the last record.
    pub fn end_config(&self) -> ConfigNumber {
        self.records.back().map_or(self.applied_config, |logged| logged.config)
    }

    /// All records up to this sequence are durable on this node.
    pub fn durable(&self) -> u64 {
        self.durable
    }

    /// Marks a record and all before it as durable. This has no effect if the record has been
    /// truncated since.
    pub fn note_durable(&mut self, sequence: u64, config: ConfigNumber) {
        if sequence > self.durable && self.config_at(sequence) == Some(config) {
            self.durable = sequence;
        }
    }

    /// Configuration of a record, if it is still known.
    pub fn config_at(&self, sequence: u64) -> Option<ConfigNumber> {
        if sequence > self.applied {
            return self.logged(sequence).map(|logged| logged.config);
        }
        let back = usize::try_from(self.applied - sequence).ok()?;
        if back == 0 {
            return Some(self.applied_config);
        }
        match self.kept.len().checked_sub(back + 1) {
            Some(at) => self.kept.get(at).map(|kept| kept.config),
            None => (self.kept.len() == back).then_some(self.before_kept),
        }
    }

    fn logged(&self, sequence: u64) -> Option<&Logged> {
        let at = usize::try_from(sequence.checked_sub(self.applied + 1)?).ok()?;
        self.records.get(at)
    }

    /// The encoded record, if it is still held.
    pub fn record(&self, sequence: u64) -> Option<RecordBytes> {
        if sequence > self.applied {
            return self.logged(sequence).map(|logged| logged.record.clone());
        }
        let back = usize::try_from(self.applied - sequence).ok()?;
        let at = self.kept.len().checked_sub(back + 1)?;
        self.kept.get(at).map(|kept| kept.record.clone())
    }

    /// The unapplied records, oldest first.
    pub fn records(&self) -> impl ExactSizeIterator<Item = &Logged> + Clone {
        self.records.iter()
    }

    /// Appends a record.
    pub fn push(&mut self, logged: Logged) {
        self.records.push_back(logged);
    }

    /// Removes and returns the records from sequence `from` on.
    pub fn cut(&mut self, from: u64) -> Vec<Logged> {
        let at = usize::try_from(from.saturating_sub(self.applied + 1)).unwrap_or(usize::MAX);
        self.durable = self.durable.min(from.saturating_sub(1)).max(self.applied);
        if at >= self.records.len() {
            return Vec::new();
        }
        self.records.split_off(at).into()
    }

    /// Removes the oldest record, which the caller must apply.
    pub fn pop(&mut self) -> Option<Logged> {
        let front = self.records.pop_front()?;
        if self.keeping {
            self.kept_bytes += front.record.len();
            self.kept.push_back(Kept { record: front.record.clone(), config: front.config });
        } else {
            self.before_kept = front.config;
        }
        self.applied += 1;
        self.applied_config = front.config;
        self.durable = self.durable.max(self.applied);
        Some(front)
    }

    /// Starts retaining applied records.
    pub fn keep(&mut self) {
        if !self.keeping {
            self.keeping = true;
            self.before_kept = self.applied_config;
        }
    }

    /// Drops the retained records up to sequence `through`.
    pub fn forget(&mut self, through: u64) {
        while self.first() <= through.min(self.applied) {
            let Some(front) = self.kept.pop_front() else { break };
            self.kept_bytes -= front.record.len();
            self.before_kept = front.config;
        }
    }

    /// Stops retaining, and drops all retained records.
    pub fn keep_nothing(&mut self) {
        self.keeping = false;
        self.kept.clear();
        self.kept_bytes = 0;
        self.before_kept = self.applied_config;
    }

    /// Total size of the retained records.
    pub const fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    /// Removes and returns all waiters, so that the caller can fail them.
    pub fn take_answers(&mut self) -> Vec<oneshot::Sender<Result<Outcome, Failure>>> {
        self.records.iter_mut().filter_map(|logged| logged.answer.take()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::pg::mutation::PgMutation;
    use bb_proto::Tick;

    fn logged(config: u64) -> Logged {
        Logged {
            record: Rc::new(vec![u8::try_from(config).expect("small"); 4]),
            config: ConfigNumber(config),
            mutation: Mutation::Pg(PgMutation::Horizon { slot: Tick(0) }),
            answer: None,
        }
    }

    #[test]
    fn configurations_are_known_behind_the_state_in_the_tail_and_of_what_is_kept() {
        let mut tail = Tail::new(10, ConfigNumber(1));
        [2, 3, 3].into_iter().for_each(|config| tail.push(logged(config)));
        assert_eq!((tail.end(), tail.end_config()), (13, ConfigNumber(3)));
        let known = |tail: &Tail| -> Vec<Option<u64>> {
            (9..15).map(|at| tail.config_at(at).map(|config| config.0)).collect()
        };
        assert_eq!(known(&tail), [None, Some(1), Some(2), Some(3), Some(3), None]);
        tail.keep();
        tail.pop();
        tail.pop();
        assert_eq!(known(&tail), [None, Some(1), Some(2), Some(3), Some(3), None]);
        assert_eq!(tail.record(11).expect("retained")[0], 2);
        tail.forget(11);
        assert_eq!(known(&tail), [None, None, Some(2), Some(3), Some(3), None]);
        assert!(tail.record(11).is_none() && tail.record(12).is_some());
        tail.keep_nothing();
        assert_eq!(known(&tail), [None, None, None, Some(3), Some(3), None]);
    }

    #[test]
    fn what_was_cut_is_not_durable_and_a_late_notice_of_it_says_nothing() {
        let mut tail = Tail::new(0, ConfigNumber(0));
        [1, 1, 1].into_iter().for_each(|config| tail.push(logged(config)));
        tail.note_durable(2, ConfigNumber(1));
        assert_eq!(tail.cut(2).len(), 2);
        assert_eq!((tail.durable(), tail.end()), (1, 1));
        tail.push(logged(2));
        tail.note_durable(2, ConfigNumber(1));
        assert_eq!(tail.durable(), 1);
        tail.note_durable(2, ConfigNumber(2));
        assert_eq!(tail.durable(), 2);
    }
}
