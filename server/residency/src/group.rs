//! Reads parity groups for sync and compaction. Writes and commits the groups that a server creates
//! for prestage, packing and compaction.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_context::Context;
use bb_erasure::Geometry;
use bb_partition::Partition;
use bb_pgio::{PgIo, PgLayout, PgSlice, ReadError, ReadOptions, Sealed, View, WriteError};
use bb_proto::{
    Capability, Code, Commit, Failure, Fid, Fragment, Kind, OpId, PgDescriptor, PgId, Rights,
    ServiceClass, SessionId, Tick, TruncateEpoch,
};
use bb_runtime::sync::{Permit, Semaphore};
use bb_runtime::{BufMut, Instant};
use bb_transport::{CallError, Outgoing};

use super::batch::{BATCH_BYTES, ExtentBatch};
use super::error;
use super::group_io::{GroupIo, SliceIo};
use super::region::BUSY_TIMEOUT;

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

/// The parity group I/O of a shard's residency operations.
pub(super) struct Groups {
    ctx: Context,
    io: GroupIo,
    slice_io: SliceIo,
    /// The bytes of the buffers that sync, prestage and packing may hold.
    budget: Semaphore,
    /// Sequence number of the last parity group that this process wrote.
    pg_sequence: Cell<u32>,
}

impl Groups {
    pub(super) fn new(ctx: Context, budget_bytes: u64) -> Rc<Self> {
        let view: Rc<dyn View> = ctx.shared.clone();
        Rc::new(Self {
            io: GroupIo::new(&ctx, &view),
            slice_io: SliceIo::default(),
            budget: Semaphore::new(budget_bytes),
            pg_sequence: Cell::new(0),
            ctx,
        })
    }

    /// The I/O that writes to any node.
    pub(super) const fn io(&self) -> &GroupIo {
        &self.io
    }

    /// The I/O that writes only to the nodes of `slice`.
    pub(super) fn io_of(&self, slice: &str) -> Rc<GroupIo> {
        self.slice_io.get(&self.ctx, slice)
    }

    /// The geometry of a prestaged group. It needs no parity, because the backing file system has
    /// its data. With one block, a failed node takes only its own share of the prestaged data.
    pub(super) fn stage_geometry(&self) -> Result<Geometry, Failure> {
        match self.ctx.shared.annex().has_format_23() {
            true => self.usable_geometry(&self.io, 1, 0),
            // An older server would take the failure of such a block for a loss.
            false => self.geometry_for(&self.io),
        }
    }

    /// The geometry of a group that `io` writes now, reduced if fewer devices are available. Too few
    /// devices gives `Busy` and not `NoSpace`, because most are only temporarily offline.
    pub(super) fn geometry_for(&self, io: &GroupIo) -> Result<Geometry, Failure> {
        let map = self.ctx.shared.map();
        self.usable_geometry(io, map.data, map.parity)
    }

    fn usable_geometry(&self, io: &GroupIo, data: u32, parity: u32) -> Result<Geometry, Failure> {
        let small = |count: u32| u8::try_from(count).unwrap_or(u8::MAX);
        let wanted = Geometry::new(small(data), small(parity));
        let wanted = wanted.map_err(|error| Failure::new(Code::Invalid, error.to_string()))?;
        io.background.usable_geometry(wanted).ok_or_else(|| {
            Failure::new(Code::Busy, "too few devices are available to write a parity group")
        })
    }

    /// Reads `len` bytes at `pg_offset` of a group of the file.
    pub(super) async fn read(
        &self,
        fid: Fid,
        descriptor: &PgDescriptor,
        pg_offset: usize,
        len: usize,
        options: ReadOptions,
    ) -> Result<Vec<PgSlice>, ReadError> {
        let capability =
            Capability { session: SessionId(0), fid, rights: Rights::SERVER, signature: [0; 16] };
        let fetched = self.io.reclaim.fetch(&capability, descriptor, pg_offset, len, options).await;
        fetched.map(|(chunks, _report)| chunks)
    }

    /// Acquires the budget and all buffers of a sync's batch before its first request. See
    /// invariant 14 (no deadlock when full).
    pub(super) async fn batch_buffers(&self, batch: &ExtentBatch) -> (Permit, Vec<BufMut>) {
        let permit = self.budget.acquire(batch.buffer_bytes().min(2 * BATCH_BYTES)).await;
        let sizes: Vec<usize> = batch.spans.iter().map(|span| span.len).collect();
        let mut buffers = self.io.reclaim.take_buffers(&sizes).await;
        for (buffer, size) in buffers.iter_mut().zip(&sizes) {
            buffer.set_len(*size);
        }
        (permit, buffers)
    }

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
        assert!(
            contents.stage == OpId(0) || contents.packed.is_empty(),
            "a group is prestaged or packed, never both"
        );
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
    /// shards have other homes, so no group id is used twice. Client session ids are hashes, so a
    /// collision with one is as unlikely as between two clients.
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
