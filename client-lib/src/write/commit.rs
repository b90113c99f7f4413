//! Sends one commit to one partition and retries until it has an outcome.

use std::rc::Rc;

use bb_proto::meta::{self, CancelCommit, CancelCommitReply};
use bb_proto::{
    Capability, Code, Commit, Fragment, Kind, OpId, PartitionId, PgBody, PgDescriptor, PgId,
    SessionId, Tick, TruncateEpoch,
};
use bb_runtime::Buf;
use bb_transport::CallError;

use crate::client::Inner;
use crate::error::{Error, Result};
use crate::inode::{Node, RUN_REGIONS};
use crate::rpc::Ask;

/// The fragments for one partition.
pub(crate) struct Part {
    pub partition: PartitionId,
    pub fragments: Vec<Fragment>,
}

/// The outcome of a commit.
pub(crate) enum End {
    /// The commit is recorded. `ended` is true if it also closed the open that it carried.
    Done { ended: bool },
    /// The commit is not recorded under this id and never will be. Rewrite the data under a new id.
    Again,
    /// The commit is not recorded, and one with a new id would be rejected too.
    Refused(Error),
    /// No reply within the command timeout. The commit may be recorded, now or later.
    Unknown(Error),
}

/// The action to take after one reply.
enum Step {
    Repeat,
    End(End),
}

impl Inner {
    /// Commits `part` of a group at its partition. For the home partition, `others` lists the
    /// participants. If `part` is the whole group and the partition holds the file's record,
    /// `closes` is the open to close with it. `capability` must belong to the group's session.
    ///
    /// Every write and fsync allocates this future. Keep it within 1,032 bytes, the limit of
    /// glibc's allocation fast path.
    #[expect(clippy::too_many_arguments, reason = "a commit needs all of these")]
    pub async fn commit(
        self: &Rc<Self>,
        node: &Rc<Node>,
        descriptor: &PgDescriptor,
        part: &Part,
        others: &[PartitionId],
        payload: Vec<Buf>,
        closes: u64,
        capability: &Capability,
        give_up: bb_runtime::Instant,
    ) -> End {
        let session = capability.session;
        let end = part.fragments.last().map_or(0, Fragment::end);
        let is_record = part.partition == self.record_partition(node.fid);
        let blocks = matches!(descriptor.body, PgBody::Blocks { .. });
        let first_epoch = node.epoch.get();
        let mut maybe_applied = false;
        let mut attempt = 0;
        let ended = loop {
            if node.write_capability.get().session != session {
                break End::Again;
            }
            let raise = is_record && end > node.size_acknowledged.get();
            let epoch = node.epoch.get();
            let mtime_ns = if is_record { node.mtime_ns.get() } else { 0 };
            // Build the request at the call: a suspended future reserves space for all its live
            // values.
            let ask = || {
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
                Ask { payload: payload.clone(), ..Ask::new(Kind::Commit, commit.encode()) }
            };
            let step = match self.link.ask_once(part.partition, ask()).await {
                Ok(answer) => {
                    // A commit that was already recorded does not raise the size. If the file was
                    // truncated since, the earlier size is gone, and fsync must send this one.
                    if raise && (!maybe_applied || epoch == first_epoch) {
                        node.raised(epoch, end, self.rt().now());
                    }
                    node.told_time(mtime_ns);
                    return End::Done { ended: answer.body == Commit::OPEN_ENDED };
                }
                Err(error) => {
                    let judged =
                        self.judge(node, part, blocks, session, error, &mut maybe_applied, give_up);
                    Box::pin(judged).await
                }
            };
            if let Step::End(end) = step {
                break end;
            }
            if self.rt().now() >= give_up {
                break End::Refused(self.link.timed_out());
            }
            self.link.back_off(attempt).await;
            attempt += 1;
        };
        if !maybe_applied {
            return ended;
        }
        let pg = descriptor.pg;
        Box::pin(self.settle(part.partition, pg, capability, ended, give_up)).await
    }

    /// Resolves an in-doubt commit, for invariant 3 (idempotent commits). A server may process an
    /// unacknowledged commit arbitrarily late, even after its connection and session are gone or a
    /// retry was rejected. The commit must therefore be cancelled in the log before its data is
    /// rewritten under a new id or overwritten.
    async fn settle(
        &self,
        partition: PartitionId,
        pg: PgId,
        capability: &Capability,
        ended: End,
        give_up: bb_runtime::Instant,
    ) -> End {
        let left = give_up.since(self.rt().now());
        match self.rt().timeout(left, self.cancel(partition, pg, capability)).await {
            Ok(Ok(true)) => End::Done { ended: false },
            Ok(Ok(false)) => ended,
            _ => End::Unknown(match ended {
                End::Refused(error) => error,
                _ => self.link.timed_out(),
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
        let ask = Ask::new(Kind::CancelCommit, meta::encode(&cancel));
        let answer = self.link.ask(partition, &ask).await?;
        Ok(meta::decode::<CancelCommitReply>(&answer.body)?.committed)
    }

    #[expect(clippy::too_many_arguments, reason = "the action depends on all of these")]
    async fn judge(
        self: &Rc<Self>,
        node: &Rc<Node>,
        part: &Part,
        blocks: bool,
        session: SessionId,
        error: CallError,
        maybe_applied: &mut bool,
        give_up: bb_runtime::Instant,
    ) -> Step {
        if matches!(error, CallError::TimedOut | CallError::Disconnected { .. }) {
            self.link.count(|counters| counters.repeated += 1);
        }
        let failure = match error {
            CallError::Refused(failure, _) => failure,
            CallError::TimedOut | CallError::Disconnected { maybe_sent: true } => {
                *maybe_applied = true;
                self.link.refresh_map().await;
                return Step::Repeat;
            }
            CallError::Disconnected { maybe_sent: false } => {
                self.link.refresh_map().await;
                return Step::Repeat;
            }
            CallError::Rejected(text) => return Step::End(End::Refused(Error::Rejected(text))),
        };
        tracing::debug!(partition = %part.partition, %failure, "commit rejected");
        match failure.kind() {
            // Corrupt: an inline group's data was corrupted in transit. The local copy is intact.
            Code::SlotAhead | Code::Corrupt => Step::Repeat,
            // A server whose log fails or that loses its role may have logged the commit. The next
            // primary then finds it.
            Code::Busy => {
                *maybe_applied = true;
                Step::Repeat
            }
            Code::Fenced => {
                *maybe_applied = true;
                self.link.refresh_map().await;
                Step::Repeat
            }
            Code::OldTruncateEpoch => {
                let epoch = TruncateEpoch(failure.value);
                // The file was truncated, so the acknowledged size no longer covers this data.
                // Without the new size, fsync would not raise it.
                if let Err(error) = self.ask_size(node).await {
                    return Step::End(End::Refused(error));
                }
                node.epoch.set(node.epoch.get().max(epoch));
                node.maps.borrow_mut().forget();
                Step::Repeat
            }
            Code::RegionUnknown => {
                let region = node.region_of(part.fragments[0].offset);
                node.runs.borrow_mut().remove(&(region.0 / RUN_REGIONS));
                match self.register(node, region).await {
                    Ok(()) => Step::Repeat,
                    Err(error) => Step::End(End::Refused(error)),
                }
            }
            // These two errors apply to every earlier attempt as well.
            Code::BehindHorizon => {
                self.link.saw_tick(Tick(failure.value));
                *maybe_applied = false;
                Step::End(End::Again)
            }
            Code::CommitCancelled => {
                *maybe_applied = false;
                Step::End(End::Again)
            }
            // Metadata space may be freed, so retry. An inline group can fall back to blocks
            // immediately instead.
            Code::NoSpace if blocks && self.rt().now() < give_up => Step::Repeat,
            Code::NoSession => {
                let error = Error::from(failure);
                if self.recovered(&error, session).await {
                    return Step::End(End::Again);
                }
                Step::End(End::Refused(error))
            }
            Code::StaleFile if self.found_again(node).await => Step::Repeat,
            _ => Step::End(End::Refused(failure.into())),
        }
    }
}
