//! Sends one commit to one partition and retries until it has an outcome.

use std::rc::Rc;

use bb_proto::meta::{self, CancelCommit, CancelCommitReply};
use bb_proto::{
    Capability, Code, Commit, Fragment, Kind, OpId, PartitionId, PgBody, PgDescriptor, PgId,
    SessionId, Tick, TruncateEpoch,
};
use bb_runtime::Buf;
use bb_transport::CallError;

use super::store::GroupStore;
use super::truncate_order::InFlightCommit;
use crate::connection::rpc::Request;
use crate::error::{Error, Result};
use crate::file::inode::{Inode, RUN_REGIONS, SealedGroup};
use crate::waiting::Cause;

/// The fragments for one partition.
pub(crate) struct CommitPart {
    pub partition: PartitionId,
    pub fragments: Vec<Fragment>,
    /// The partition is one of several participants, whose commits are sent in batches.
    pub is_batched: bool,
}

/// The outcome of a commit.
pub(crate) enum CommitOutcome {
    /// The commit is recorded. `ended` is true if it also closed the open that it carried.
    Done { ended: bool },
    /// The commit is not recorded under this id and never will be. Rewrite the data under a new id.
    Rewrite,
    /// The commit is not recorded, and one with a new id would be rejected too.
    Rejected(Error),
    /// No reply within the command timeout. The commit may be recorded, now or later.
    Unknown(Error),
}

/// The action to take after one reply.
enum CommitAction {
    Retry,
    Finish(CommitOutcome),
}

impl GroupStore {
    /// Commits `part` of a group at its partition. For the home partition, `others` lists the
    /// participants. If `part` is the whole group and the partition holds the file's record,
    /// `closes` is the open to close with it. `capability` must belong to the group's session.
    ///
    /// Every write and fsync allocates this future. Keep it within 1,032 bytes, the limit of
    /// glibc's allocation fast path.
    #[expect(clippy::too_many_arguments, reason = "a commit needs all of these")]
    pub async fn commit(
        &self,
        inode: &Rc<Inode>,
        group: &SealedGroup,
        descriptor: &PgDescriptor,
        part: &CommitPart,
        others: &[PartitionId],
        payload: Vec<Buf>,
        closes: u64,
        capability: &Capability,
        deadline: bb_runtime::Instant,
    ) -> CommitOutcome {
        let session = capability.session;
        let end = part.fragments.last().map_or(0, Fragment::end);
        let is_record = part.partition == self.rpc.record_partition(inode.fid);
        let blocks = matches!(descriptor.body, PgBody::Blocks { .. });
        let mut in_flight = None;
        let mut maybe_applied = false;
        let mut attempt = 0;
        let ended = loop {
            let begun = match in_flight.take().or_else(|| InFlightCommit::try_begin(inode, group)) {
                Some(begun) => Ok(begun),
                None => Box::pin(self.begin_commit_after_truncate(inode, group, deadline)).await,
            };
            let epoch = match begun {
                Ok(begun) => in_flight.insert(begun).epoch,
                Err(error) => break CommitOutcome::Rejected(error),
            };
            // If a truncate has removed some of these fragments, the rest needs a new group.
            if inode.write_capability.get().session != session || group.order.clamp(end) < end {
                break CommitOutcome::Rewrite;
            }
            let raise = is_record && end > inode.size_acknowledged.get();
            let mtime_ns = if is_record { inode.mtime_ns.get() } else { 0 };
            // Build the request at the call: a suspended future reserves space for all its live
            // values.
            let request = || {
                let commit = Commit {
                    capability: *capability,
                    epoch,
                    // Send the size even if the file is known to be longer. It may have been
                    // shortened on the backing file system since, which does not change the
                    // truncate epoch.
                    size_raise: if is_record { end } else { 0 },
                    mtime_ns,
                    closes,
                    stage: OpId(0),
                    packed: Vec::new(),
                    descriptor: descriptor.clone(),
                    participants: others.to_vec(),
                    fragments: part.fragments.clone(),
                };
                // A retry goes alone, so that an unavailable partition delays no other.
                let is_batched = part.is_batched && attempt == 0;
                let request = Request::new(Kind::Commit, commit.encode());
                Request { payload: payload.clone(), is_batched, ..request }
            };
            let step = match self
                .rpc
                .attempt(part.partition, request(), self.rpc.wait_until(deadline))
                .await
            {
                Ok(reply) => {
                    if raise {
                        inode.size_raised(epoch, end, self.rpc.rt().now());
                    }
                    if !part.is_batched && *group.uncommitted.borrow() == part.fragments {
                        inode.mtime_sent(mtime_ns);
                    }
                    maybe_applied = false;
                    break CommitOutcome::Done { ended: reply.body == Commit::OPEN_ENDED };
                }
                Err(error) => {
                    let step = self.handle_commit_error(
                        inode,
                        part,
                        blocks,
                        session,
                        error,
                        &mut maybe_applied,
                        deadline,
                    );
                    Box::pin(step).await
                }
            };
            if let CommitAction::Finish(end) = step {
                break end;
            }
            if self.rpc.is_overdue(deadline) {
                break CommitOutcome::Rejected(self.rpc.timed_out());
            }
            if !maybe_applied {
                // No attempt was recorded, so the next one may use a newer epoch.
                in_flight = None;
            }
            self.rpc.back_off(attempt).await;
            attempt += 1;
        };
        let outcome = if maybe_applied {
            let pg = descriptor.pg;
            Box::pin(self.resolve_in_doubt(part.partition, pg, capability, ended, deadline)).await
        } else {
            ended
        };
        if let (CommitOutcome::Done { .. }, Some(commit)) = (&outcome, in_flight) {
            commit.recorded(end);
        }
        outcome
    }

    /// Resolves an in-doubt commit, for invariant 3 (idempotent commits). A server may process an
    /// unacknowledged commit arbitrarily late, even after its connection and session are gone or a
    /// retry was rejected. The commit must therefore be cancelled in the log before its data is
    /// rewritten under a new id or overwritten.
    async fn resolve_in_doubt(
        &self,
        partition: PartitionId,
        pg: PgId,
        capability: &Capability,
        ended: CommitOutcome,
        deadline: bb_runtime::Instant,
    ) -> CommitOutcome {
        match self.rpc.within(deadline, self.cancel(partition, pg, capability)).await {
            Ok(Ok(true)) => CommitOutcome::Done { ended: false },
            Ok(Ok(false)) => ended,
            _ => CommitOutcome::Unknown(match ended {
                CommitOutcome::Rejected(error) => error,
                _ => self.rpc.timed_out(),
            }),
        }
    }

    /// Cancels a commit at a partition unless it is already recorded. Returns true if it is
    /// recorded.
    pub async fn cancel(
        &self,
        partition: PartitionId,
        pg: PgId,
        capability: &Capability,
    ) -> Result<bool> {
        let cancel = CancelCommit { pg: pg.into(), capability: capability.into() };
        let request = Request::new(Kind::CancelCommit, meta::encode(&cancel));
        let reply = self.rpc.call(partition, &request).await?;
        Ok(meta::decode::<CancelCommitReply>(&reply.body)?.committed)
    }

    #[expect(clippy::too_many_arguments, reason = "the action depends on all of these")]
    async fn handle_commit_error(
        &self,
        inode: &Rc<Inode>,
        part: &CommitPart,
        blocks: bool,
        session: SessionId,
        error: CallError,
        maybe_applied: &mut bool,
        deadline: bb_runtime::Instant,
    ) -> CommitAction {
        if matches!(error, CallError::TimedOut | CallError::Disconnected { .. }) {
            self.rpc.count(|counters| counters.repeated += 1);
        }
        let wait = self.rpc.wait_until(deadline);
        // The other errors end the commit, or are resolved by a request that reports its own wait.
        let is_waiting = match &error {
            CallError::Refused(failure, _) => match failure.kind() {
                Code::Busy | Code::Fenced | Code::SlotAhead | Code::Corrupt => true,
                Code::NoSpace => blocks,
                _ => false,
            },
            other => !matches!(other, CallError::Rejected(_)),
        };
        if is_waiting {
            self.rpc.waiting(wait, Cause::Partition(part.partition, &error));
        }
        let failure = match error {
            CallError::Refused(failure, _) => failure,
            CallError::TimedOut | CallError::Disconnected { maybe_sent: true } => {
                *maybe_applied = true;
                self.rpc.refresh_map_for(wait).await;
                return CommitAction::Retry;
            }
            CallError::Disconnected { maybe_sent: false } => {
                self.rpc.refresh_map_for(wait).await;
                return CommitAction::Retry;
            }
            CallError::Rejected(text) => {
                return CommitAction::Finish(CommitOutcome::Rejected(Error::Rejected(text)));
            }
        };
        tracing::debug!(partition = %part.partition, %failure, "commit rejected");
        match failure.kind() {
            // Corrupt: an inline group's data was corrupted in transit. The local copy is intact.
            Code::SlotAhead | Code::Corrupt => CommitAction::Retry,
            // A server whose log fails or that loses its role may have logged the commit. The next
            // primary then finds it.
            Code::Busy => {
                *maybe_applied = true;
                CommitAction::Retry
            }
            Code::Fenced => {
                *maybe_applied = true;
                self.rpc.refresh_map_for(wait).await;
                CommitAction::Retry
            }
            Code::OldTruncateEpoch => {
                // Earlier attempts that are in doubt had this epoch too, and a region's epoch never
                // falls.
                *maybe_applied = false;
                let epoch = TruncateEpoch(failure.value);
                // The file was truncated, so the acknowledged size no longer covers this data.
                // Without the new size, fsync would not raise it.
                if let Err(error) = self.files.query_size(inode).await {
                    return CommitAction::Finish(CommitOutcome::Rejected(error));
                }
                inode.epoch.set(inode.epoch.get().max(epoch));
                inode.maps.borrow_mut().invalidate();
                CommitAction::Retry
            }
            Code::RegionUnknown => {
                let region = inode.region_of(part.fragments[0].offset);
                inode.runs.borrow_mut().remove(&(region.0 / RUN_REGIONS));
                match self.files.register(inode, region).await {
                    Ok(()) => CommitAction::Retry,
                    Err(error) => CommitAction::Finish(CommitOutcome::Rejected(error)),
                }
            }
            // These two errors apply to every earlier attempt as well.
            Code::BehindHorizon => {
                self.rpc.observe_tick(Tick(failure.value));
                *maybe_applied = false;
                CommitAction::Finish(CommitOutcome::Rewrite)
            }
            Code::CommitCancelled => {
                *maybe_applied = false;
                CommitAction::Finish(CommitOutcome::Rewrite)
            }
            // Metadata space may be freed, so retry. An inline group can fall back to blocks
            // immediately instead.
            Code::NoSpace if blocks && self.rpc.rt().now() < self.space_deadline(deadline) => {
                CommitAction::Retry
            }
            Code::NoSession => {
                let error = Error::from(failure);
                if self.files.recover_session(&error, session).await {
                    return CommitAction::Finish(CommitOutcome::Rewrite);
                }
                CommitAction::Finish(CommitOutcome::Rejected(error))
            }
            Code::StaleFile if self.files.reopen_after_restart(inode).await => CommitAction::Retry,
            _ => CommitAction::Finish(CommitOutcome::Rejected(failure.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_future_fits_the_allocation_fast_path() {
        fn size_of_result<A, B, C, D, E, F, G, H, I, J, R>(
            _: impl FnOnce(A, B, C, D, E, F, G, H, I, J) -> R,
        ) -> usize {
            size_of::<R>()
        }
        let bytes = size_of_result(GroupStore::commit);
        assert!(bytes <= 1_032, "{bytes} bytes");
    }
}
