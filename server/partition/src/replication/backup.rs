//! The follower side of replication: how a backup or backfill target handles its primary's
//! requests. See `docs/internals/replication.md`.

use std::rc::Rc;

use bb_mutants::Mutant;
use bb_proto::cluster::{ReplicaStatusReply, ReplicateEntry, ReplicateVerdict};
use bb_proto::{Code, ConfigNumber, Failure};

use super::engine::Partition;
use super::journal::FrameTicket;
use super::role::{MatchedPosition, ReplicaRole};
use super::tail::TailRecord;
use crate::record::Record;

impl Partition {
    /// The oldest configuration that this replica accepts.
    pub(crate) fn min_config(&self) -> ConfigNumber {
        self.config.get().max(self.promised.get())
    }

    /// Handles one entry of a `Replicate` frame, and appends its record if it is new. Use
    /// [`Partition::durable_through`] to wait until it is durable.
    pub(crate) fn handle_entry(
        self: &Rc<Self>,
        entry: &ReplicateEntry<'_>,
        record: Option<Record>,
        reservation: &mut dyn FrameTicket,
    ) -> ReplicateVerdict {
        if entry.config < self.min_config() && !Mutant::IgnoreConfiguration.is_active() {
            return ReplicateVerdict::Fenced;
        }
        if entry.config > self.config.get() {
            return ReplicateVerdict::Behind;
        }
        let applied = self.tail.borrow().applied();
        let Some(matched) = self.begin_match(entry.config, applied) else {
            return ReplicateVerdict::Absent;
        };
        let verdict = self.compare(entry, record, applied, reservation);
        if let Ok(end) = verdict {
            assert!(end <= self.tail.borrow().end(), "matched record {end}, which is not logged");
            let end = end.max(matched.end);
            self.set_matched(MatchedPosition { config: entry.config, end });
            self.reported_commit.set(self.reported_commit.get().max(entry.committed));
        }
        verdict.err().unwrap_or(ReplicateVerdict::Logged)
    }

    /// Returns how far the log is known to match this sender's. That is at least the applied state,
    /// which is the same on all replicas.
    fn begin_match(&self, config: ConfigNumber, applied: u64) -> Option<MatchedPosition> {
        let mut role = self.role.borrow_mut();
        let (ReplicaRole::Backup(matched) | ReplicaRole::Backfilling(matched)) = &mut *role else {
            return None;
        };
        if matched.config != config {
            *matched = MatchedPosition { config, end: applied };
        }
        matched.end = matched.end.max(applied);
        Some(*matched)
    }

    fn set_matched(&self, new: MatchedPosition) {
        if let ReplicaRole::Backup(matched) | ReplicaRole::Backfilling(matched) =
            &mut *self.role.borrow_mut()
        {
            *matched = new;
        }
    }

    /// Checks the entry against the tail and appends it if necessary. Returns the last matching
    /// sequence.
    fn compare(
        self: &Rc<Self>,
        entry: &ReplicateEntry<'_>,
        record: Option<Record>,
        applied: u64,
        reservation: &mut dyn FrameTicket,
    ) -> Result<u64, ReplicateVerdict> {
        let before = entry.sequence.checked_sub(1).ok_or(ReplicateVerdict::Gap)?;
        if before < applied {
            // The record is committed here, so it matches the sender's.
            return Ok(applied);
        }
        if self.tail.borrow().config_at(before) != Some(entry.previous) {
            return Err(ReplicateVerdict::Gap);
        }
        let Some(record) = record else { return Ok(before) };
        let held = self.tail.borrow().config_at(entry.sequence);
        match held {
            Some(held) if held == record.config => return Ok(entry.sequence),
            Some(held) if held > record.config => return Err(ReplicateVerdict::Fenced),
            Some(_) => self.removed(entry.sequence),
            None => {}
        }
        self.log_record(entry.record, record, reservation).map_err(|failure| {
            tracing::warn!(partition = self.id.0, %failure, "failed to log a replicated record");
            ReplicateVerdict::Busy
        })?;
        Ok(entry.sequence)
    }

    /// Truncates the tail from `sequence` on, because it conflicts with the primary's log.
    pub(crate) fn removed(&self, sequence: u64) {
        let removed = self.tail.borrow_mut().truncate(sequence);
        for waiter in removed.into_iter().filter_map(|logged| logged.waiter) {
            let _ = waiter.send(Err(super::engine::not_primary(self.id)));
        }
    }

    /// Appends a record received from another replica.
    pub(crate) fn log_record(
        self: &Rc<Self>,
        bytes: &[u8],
        record: Record,
        reservation: &mut dyn FrameTicket,
    ) -> Result<(), Failure> {
        let durable = reservation.append(self.id, bytes)?;
        let Record { config, sequence, mutation, .. } = record;
        let logged = TailRecord { record: Rc::new(bytes.to_vec()), config, mutation, waiter: None };
        self.appended(sequence, logged, durable);
        Ok(())
    }

    /// Returns the durable sequence that matches the sender of `config`, or `None` if a newer
    /// configuration has superseded it.
    pub(crate) fn acknowledgement(&self, config: ConfigNumber) -> Option<u64> {
        if config < self.min_config() && !Mutant::IgnoreConfiguration.is_active() {
            return None;
        }
        match &*self.role.borrow() {
            ReplicaRole::Backup(matched) | ReplicaRole::Backfilling(matched)
                if matched.config == config =>
            {
                let early = Mutant::BackupAcksEarly.is_active();
                let durable = self.tail.borrow().durable();
                Some(if early { matched.end } else { matched.end.min(durable) })
            }
            _ => None,
        }
    }

    /// Promises to reject configurations older than `config`, waits until the tail is durable, and
    /// reports this replica's position.
    ///
    /// # Errors
    /// [`Code::Fenced`] if a newer configuration is known or was promised, or the log's failure.
    pub(crate) async fn promise(
        &self,
        config: ConfigNumber,
    ) -> Result<ReplicaStatusReply, Failure> {
        if config < self.min_config() {
            let text = format!("partition {} is at configuration {}", self.id, self.min_config());
            return Err(Failure::new(Code::Fenced, text));
        }
        self.promised.set(config);
        self.all_durable().await?;
        let point = self.commit_point();
        let tail = self.tail.borrow();
        let unusable = match &*self.role.borrow() {
            ReplicaRole::Backfilling(_) => "the replica is being backfilled",
            ReplicaRole::Absent => "there is no replica",
            ReplicaRole::Backup(_) | ReplicaRole::Primary(_) => "",
        };
        Ok(ReplicaStatusReply {
            applied: tail.applied(),
            applied_config: tail.applied_config().0,
            logged: tail.end(),
            logged_config: tail.end_config().0,
            committed: point,
            unusable: unusable.to_owned(),
        })
    }

    /// Returns tail records starting at `from`: at most `bytes_max` bytes, but at least one record.
    ///
    /// # Errors
    /// [`Code::Fenced`] if another configuration was promised.
    pub(crate) fn fetch_tail(
        &self,
        config: ConfigNumber,
        from: u64,
        bytes_max: usize,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        if config != self.promised.get() {
            return Err(Failure::new(Code::Fenced, "another configuration was promised"));
        }
        let tail = self.tail.borrow();
        let mut records = Vec::new();
        let mut left = bytes_max;
        for sequence in from..=tail.end() {
            let Some(record) = tail.record(sequence) else {
                return Err(Failure::new(
                    Code::Invalid,
                    "the record was applied and is no longer retained",
                ));
            };
            if record.len() > left && !records.is_empty() {
                break;
            }
            left = left.saturating_sub(record.len());
            records.push(record.to_vec());
        }
        Ok(records)
    }
}
