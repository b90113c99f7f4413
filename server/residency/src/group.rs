//! Writes and commits the parity groups that a server creates for prestage, packing and
//! compaction.

use std::rc::Rc;
use std::time::Duration;

use bb_partition::Partition;
use bb_pgio::{PgIo, PgLayout, Sealed, WriteError};
use bb_proto::{
    Capability, Code, Commit, Failure, Fid, Fragment, Kind, OpId, PgId, Rights, ServiceClass,
    SessionId, Tick, TruncateEpoch,
};
use bb_runtime::sync::Permit;
use bb_runtime::{BufMut, Instant};
use bb_transport::{CallError, Outgoing};

use super::region::BUSY_TIMEOUT;
use super::{ResidencyService, error};

/// Timeout of one commit request.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between commit retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The fields of a commit other than the block locations.
pub(super) struct GroupContents {
    /// The file.
    pub fid: Fid,
    /// Truncate epoch of the region under which the bytes were read.
    pub epoch: TruncateEpoch,
    /// The prestage operation that read the data, or 0.
    pub stage: OpId,
    /// The groups that the data was packed from, if any.
    pub packed: Vec<PgId>,
    /// The file ranges in the group.
    pub fragments: Vec<Fragment>,
}

impl ResidencyService {
    /// Acquires the budget and all data and parity buffers of a group before its first request. See
    /// invariant 14 (no deadlock when full).
    pub(super) async fn group_buffers(
        &self,
        layout: &PgLayout,
    ) -> (Permit, Vec<BufMut>, Vec<BufMut>) {
        let (block, blocks) = (layout.block_bytes(), layout.geometry.total());
        let permit = self.budget.acquire((blocks * block) as u64).await;
        let mut data = self.io.background.take_buffers(&vec![block; blocks]).await;
        let parity = data.split_off(layout.geometry.data());
        (permit, data, parity)
    }

    /// Sleeps before a retry under a new group id. After `deadline` it fails with `Busy`, because
    /// the caller can retry later but cannot act on a horizon error.
    async fn wait_before_retry(&self, why: &Failure, deadline: Instant) -> Result<(), Failure> {
        if self.ctx.rt.now() >= deadline {
            return Err(Failure::new(
                Code::Busy,
                format!("a parity group write was rejected until the retry timeout: {why}"),
            ));
        }
        self.ctx.rt.sleep(RETRY_INTERVAL).await;
        Ok(())
    }

    /// Writes a parity group and commits it at its home, `partition`, which also holds all its
    /// fragments.
    pub(super) async fn write_group(
        &self,
        io: &PgIo,
        partition: &Rc<Partition>,
        sealed: &Sealed,
        contents: &GroupContents,
    ) -> Result<(), Failure> {
        let (session, fid) = (self.own_session(), contents.fid);
        let capability = Capability { session, fid, rights: Rights::SERVER, signature: [0; 16] };
        let deadline = self.ctx.rt.now() + BUSY_TIMEOUT;
        loop {
            let sequence = self.pg_sequence.get().wrapping_add(1);
            self.pg_sequence.set(sequence);
            // Use the previous tick, as clients do, because other nodes may not have the newest one
            // yet.
            let slot = Tick(self.ctx.shared.tick().0.saturating_sub(1));
            let pg = PgId { slot, session, sequence, home: partition.id() };
            let descriptor = match io.write(&capability, pg, sealed).await {
                Ok(descriptor) => descriptor,
                Err(WriteError::Refused(failure)) if needs_new_id(&failure) => {
                    self.wait_before_retry(&failure, deadline).await?;
                    continue;
                }
                Err(error) => return Err(error::from_write(&error)),
            };
            let commit = Commit {
                capability,
                epoch: contents.epoch,
                size_raise: 0,
                mtime_ns: 0,
                closes: 0,
                stage: contents.stage,
                packed: contents.packed.clone(),
                descriptor,
                participants: Vec::new(),
                fragments: contents.fragments.clone(),
            };
            let body = commit.encode();
            let failure = loop {
                match self.send_commit(partition, body.clone()).await {
                    Ok(_) => return Ok(()),
                    Err(CallError::Refused(failure, _)) => match failure.kind() {
                        Code::Busy | Code::Fenced | Code::SlotAhead
                            if self.ctx.rt.now() < deadline => {}
                        _ => break failure,
                    },
                    Err(error) if self.ctx.rt.now() >= deadline => {
                        break Failure::new(Code::Busy, error.to_string());
                    }
                    Err(_) => {}
                }
                self.ctx.rt.sleep(RETRY_INTERVAL).await;
            };
            if !needs_new_id(&failure) {
                return Err(failure);
            }
            self.wait_before_retry(&failure, deadline).await?;
        }
    }

    async fn send_commit(
        &self,
        partition: &Partition,
        body: Vec<u8>,
    ) -> Result<bb_transport::CallReply, CallError> {
        let class = ServiceClass::Background;
        let request = Outgoing::new(Kind::Commit, class, COMMIT_TIMEOUT, body);
        let (rt, caller) = (&self.ctx.rt, &*self.ctx.caller);
        self.ctx.shared.call_primary(rt, caller, partition.id(), request).await
    }

    /// The session id for the groups that this process writes: bit 63, then 23 bits of the node and
    /// 40 of its incarnation. One sequence counter serves all operations of a shard, and other
    /// shards have other homes, so no group id is used twice. Client session ids are hashes, so a collision with one is as
    /// unlikely as between two clients.
    fn own_session(&self) -> SessionId {
        let shared = &self.ctx.shared;
        let node = u64::from(shared.node.0 & 0x7F_FFFF);
        SessionId(1 << 63 | node << 40 | (shared.incarnation.0 & 0xFF_FFFF_FFFF))
    }
}

/// True if the write can be retried under a new group id.
fn needs_new_id(failure: &Failure) -> bool {
    matches!(failure.kind(), Code::BehindHorizon | Code::CommitCancelled)
}
