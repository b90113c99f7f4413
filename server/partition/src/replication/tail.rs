//! The tail of a replica's log: records that are appended but not yet applied. During a backfill it
//! also retains applied records that the target still needs.

use std::collections::VecDeque;
use std::rc::Rc;

use bb_proto::{ConfigNumber, Failure};
use futures_channel::oneshot;

use crate::mutation::{Mutation, Outcome};

/// An encoded record. It stays in the vector that it was encoded into, to avoid a copy.
pub type RecordBytes = Rc<Vec<u8>>;

/// A record of the tail.
pub struct TailRecord {
    /// The encoded record, for snapshots and for other replicas.
    pub record: RecordBytes,
    /// The configuration under which the record was numbered. Together with the sequence, it
    /// identifies the record.
    pub config: ConfigNumber,
    /// The decoded mutation.
    pub mutation: Mutation,
    /// The submitter that waits for the outcome, if any.
    pub waiter: Option<oneshot::Sender<Result<Outcome, Failure>>>,
}

/// An applied record that a backfill target still needs.
struct RetainedRecord {
    record: RecordBytes,
    config: ConfigNumber,
}

/// The records after the applied state, in order.
pub struct Tail {
    applied: u64,
    applied_config: ConfigNumber,
    durable: u64,
    records: VecDeque<TailRecord>,
    /// The most recently applied records, ending at `applied`. Empty unless `retaining`.
    retained: VecDeque<RetainedRecord>,
    retained_bytes: usize,
    retaining: bool,
    /// Configuration of the record before the first retained one.
    config_before_retained: ConfigNumber,
}

impl Tail {
    /// Creates an empty tail after sequence `applied`.
    pub const fn new(applied: u64, applied_config: ConfigNumber) -> Self {
        Self {
            applied,
            applied_config,
            durable: applied,
            records: VecDeque::new(),
            retained: VecDeque::new(),
            retained_bytes: 0,
            retaining: false,
            config_before_retained: applied_config,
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
        self.applied + 1 - self.retained.len() as u64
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
    pub fn mark_durable(&mut self, sequence: u64, config: ConfigNumber) {
        if sequence > self.durable && self.config_at(sequence) == Some(config) {
            self.durable = sequence;
        }
        self.assert_ordered();
    }

    fn assert_ordered(&self) {
        let (applied, durable, end) = (self.applied, self.durable, self.end());
        assert!(applied <= durable, "applied record {applied}, but only {durable} is durable");
        assert!(durable <= end, "record {durable} is durable, but the log ends at {end}");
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
        match self.retained.len().checked_sub(back + 1) {
            Some(at) => self.retained.get(at).map(|retained| retained.config),
            None => (self.retained.len() == back).then_some(self.config_before_retained),
        }
    }

    fn logged(&self, sequence: u64) -> Option<&TailRecord> {
        let at = usize::try_from(sequence.checked_sub(self.applied + 1)?).ok()?;
        self.records.get(at)
    }

    /// The encoded record, if it is still held.
    pub fn record(&self, sequence: u64) -> Option<RecordBytes> {
        if sequence > self.applied {
            return self.logged(sequence).map(|logged| logged.record.clone());
        }
        let back = usize::try_from(self.applied - sequence).ok()?;
        let at = self.retained.len().checked_sub(back + 1)?;
        self.retained.get(at).map(|retained| retained.record.clone())
    }

    /// The unapplied records, oldest first.
    pub fn records(&self) -> impl ExactSizeIterator<Item = &TailRecord> + Clone {
        self.records.iter()
    }

    /// Appends the record with the next sequence.
    pub fn push(&mut self, sequence: u64, logged: TailRecord) {
        assert_eq!(sequence, self.end() + 1, "a record is appended out of sequence");
        self.records.push_back(logged);
    }

    /// Removes and returns the records from sequence `from` on, none of which may be applied.
    pub fn truncate(&mut self, from: u64) -> Vec<TailRecord> {
        assert!(from > self.applied, "truncating record {from}, which is applied");
        let at = usize::try_from(from - self.applied - 1).unwrap_or(usize::MAX);
        self.durable = self.durable.min(from - 1);
        let removed = self.records.drain(at.min(self.records.len())..).collect();
        self.assert_ordered();
        removed
    }

    /// Removes the oldest record, which must be durable. The caller must apply it.
    pub fn pop(&mut self) -> Option<TailRecord> {
        let front = self.records.pop_front()?;
        if self.retaining {
            self.retained_bytes += front.record.len();
            self.retained
                .push_back(RetainedRecord { record: front.record.clone(), config: front.config });
        } else {
            self.config_before_retained = front.config;
        }
        self.applied += 1;
        self.applied_config = front.config;
        self.assert_ordered();
        Some(front)
    }

    /// Starts retaining applied records.
    pub fn start_retaining(&mut self) {
        if !self.retaining {
            self.retaining = true;
            self.config_before_retained = self.applied_config;
        }
    }

    /// Drops the retained records up to sequence `through`.
    pub fn trim_retained(&mut self, through: u64) {
        while self.first() <= through.min(self.applied) {
            let Some(front) = self.retained.pop_front() else { break };
            self.retained_bytes -= front.record.len();
            self.config_before_retained = front.config;
        }
    }

    /// Stops retaining, and drops all retained records.
    pub fn stop_retaining(&mut self) {
        self.retaining = false;
        self.retained.clear();
        self.retained_bytes = 0;
        self.config_before_retained = self.applied_config;
    }

    /// Total size of the retained records.
    pub const fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    /// Removes and returns all waiters, so that the caller can fail them.
    pub fn take_waiters(&mut self) -> Vec<oneshot::Sender<Result<Outcome, Failure>>> {
        self.records.iter_mut().filter_map(|logged| logged.waiter.take()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg::mutation::PgMutation;
    use bb_proto::Tick;

    fn logged(config: u64) -> TailRecord {
        TailRecord {
            record: Rc::new(vec![u8::try_from(config).expect("small"); 4]),
            config: ConfigNumber(config),
            mutation: Mutation::Pg(PgMutation::Horizon { slot: Tick(0) }),
            waiter: None,
        }
    }

    fn tail_after_10() -> Tail {
        let mut tail = Tail::new(10, ConfigNumber(1));
        (11..).zip([2, 3, 3]).for_each(|(sequence, config)| tail.push(sequence, logged(config)));
        tail
    }

    #[test]
    #[should_panic(expected = "out of sequence")]
    fn gap_in_the_sequence_aborts() {
        tail_after_10().push(15, logged(3));
    }

    #[test]
    #[should_panic(expected = "which is applied")]
    fn truncating_an_applied_record_aborts() {
        tail_after_10().truncate(10);
    }

    #[test]
    #[should_panic(expected = "only 10 is durable")]
    fn applying_a_record_before_it_is_durable_aborts() {
        tail_after_10().pop();
    }

    #[test]
    fn config_at_covers_applied_retained_and_unapplied_records() {
        let mut tail = tail_after_10();
        tail.mark_durable(12, ConfigNumber(3));
        assert_eq!((tail.end(), tail.end_config()), (13, ConfigNumber(3)));
        let known = |tail: &Tail| -> Vec<Option<u64>> {
            (9..15).map(|at| tail.config_at(at).map(|config| config.0)).collect()
        };
        assert_eq!(known(&tail), [None, Some(1), Some(2), Some(3), Some(3), None]);
        tail.start_retaining();
        tail.pop();
        tail.pop();
        assert_eq!(known(&tail), [None, Some(1), Some(2), Some(3), Some(3), None]);
        assert_eq!(tail.record(11).expect("retained")[0], 2);
        tail.trim_retained(11);
        assert_eq!(known(&tail), [None, None, Some(2), Some(3), Some(3), None]);
        assert!(tail.record(11).is_none() && tail.record(12).is_some());
        tail.stop_retaining();
        assert_eq!(known(&tail), [None, None, None, Some(3), Some(3), None]);
    }

    #[test]
    fn durability_notice_for_a_truncated_record_is_ignored() {
        let mut tail = Tail::new(0, ConfigNumber(0));
        (1..=3).for_each(|sequence| tail.push(sequence, logged(1)));
        tail.mark_durable(2, ConfigNumber(1));
        assert_eq!(tail.truncate(2).len(), 2);
        assert_eq!((tail.durable(), tail.end()), (1, 1));
        tail.push(2, logged(2));
        tail.mark_durable(2, ConfigNumber(1));
        assert_eq!(tail.durable(), 1);
        tail.mark_durable(2, ConfigNumber(2));
        assert_eq!(tail.durable(), 2);
    }
}
