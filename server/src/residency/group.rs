//! Groups that a server writes: what a prestage brings, and what small groups are packed into.

use std::rc::Rc;
use std::time::Duration;

use bb_pgio::{Sealed, Shape, WriteError};
use bb_proto::{
    Capability, Code, Commit, Failure, Fid, Fragment, Kind, OpId, PgId, Rights, ServiceClass,
    SessionId, Tick, TruncateEpoch,
};
use bb_runtime::sync::Permit;
use bb_runtime::{BufMut, Instant};
use bb_transport::{CallError, Outgoing};

use super::region::PATIENCE;
use super::{Residency, error};
use crate::partition::Partition;

/// How long a commit is waited for.
const COMMIT_DEADLINE: Duration = Duration::from_secs(10);
/// Pause before a commit is sent again.
const PAUSE: Duration = Duration::from_millis(50);

/// What a commit says of a group besides where its blocks are.
pub(super) struct Contents {
    /// The file.
    pub fid: Fid,
    /// Truncate epoch of the region under which the bytes were read.
    pub epoch: TruncateEpoch,
    /// The prestage that brings them, or 0.
    pub stage: OpId,
    /// The groups that they were packed from, if any.
    pub packed: Vec<PgId>,
    /// Which bytes.
    pub fragments: Vec<Fragment>,
}

impl Residency {
    /// All buffers of a group, before its first request (rule 14): those of its data, those of its parity,
    /// and the right to hold them.
    pub(super) async fn group_buffers(&self, shape: &Shape) -> (Permit, Vec<BufMut>, Vec<BufMut>) {
        let (block, blocks) = (shape.block_bytes(), shape.geometry.total());
        let permit = self.budget.acquire((blocks * block) as u64).await;
        let mut data = self.writes.take_buffers(&vec![block; blocks]).await;
        let parity = data.split_off(shape.geometry.data());
        (permit, data, parity)
    }

    /// Waits for the next attempt under another id. After so long whoever asked may try later: the
    /// horizon is no concern of theirs.
    async fn try_again(&self, why: &Failure, give_up: Instant) -> Result<(), Failure> {
        if self.ctx.rt.now() >= give_up {
            return Err(Failure::new(
                Code::Busy,
                format!("a group is refused again and again: {why}"),
            ));
        }
        self.ctx.rt.sleep(PAUSE).await;
        Ok(())
    }

    /// Writes a group and has it committed at its home, `partition`: there are all of its fragments.
    pub(super) async fn write_group(
        &self,
        partition: &Rc<Partition>,
        sealed: &Sealed,
        contents: &Contents,
    ) -> Result<(), Failure> {
        let (session, fid) = (self.own_session(), contents.fid);
        let capability = Capability { session, fid, rights: Rights::SERVER, signature: [0; 16] };
        let give_up = self.ctx.rt.now() + PATIENCE;
        loop {
            let sequence = self.pg_sequence.get().wrapping_add(1);
            self.pg_sequence.set(sequence);
            // A tick before the newest, as clients do: others hear of that one later.
            let slot = Tick(self.ctx.shared.tick().0.saturating_sub(1));
            let pg = PgId { slot, session, sequence, home: partition.id() };
            let descriptor = match self.writes.write(&capability, pg, sealed).await {
                Ok(descriptor) => descriptor,
                Err(WriteError::Refused(failure)) if is_for_another_id(&failure) => {
                    self.try_again(&failure, give_up).await?;
                    continue;
                }
                Err(error) => return Err(error::of_write(&error)),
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
                            if self.ctx.rt.now() < give_up => {}
                        _ => break failure,
                    },
                    Err(error) if self.ctx.rt.now() >= give_up => {
                        break Failure::new(Code::Busy, error.to_string());
                    }
                    Err(_) => {}
                }
                self.ctx.rt.sleep(PAUSE).await;
            };
            if !is_for_another_id(&failure) {
                return Err(failure);
            }
            self.try_again(&failure, give_up).await?;
        }
    }

    async fn send_commit(
        &self,
        partition: &Partition,
        body: Vec<u8>,
    ) -> Result<bb_transport::Answer, CallError> {
        let class = ServiceClass::Background;
        let request = Outgoing::new(Kind::Commit, class, COMMIT_DEADLINE, body);
        let (rt, caller) = (&self.ctx.rt, &*self.ctx.caller);
        self.ctx.shared.ask_primary(rt, caller, partition.id(), request).await
    }

    /// The session of this process's own groups: bit 63, then 23 bits of the node, then 40 of its
    /// incarnation. The numbers in it run through all operations of the process, so no id is used
    /// twice. (Sessions of clients are hashes: one that is equal is as unlikely as two equal ones.)
    fn own_session(&self) -> SessionId {
        let shared = &self.ctx.shared;
        let node = u64::from(shared.node.0 & 0x7F_FFFF);
        SessionId(1 << 63 | node << 40 | (shared.incarnation.0 & 0xFF_FFFF_FFFF))
    }
}

/// True if the group can be written under another id.
fn is_for_another_id(failure: &Failure) -> bool {
    matches!(failure.kind(), Code::BehindHorizon | Code::CommitCancelled)
}
