//! The spare's part of a rebuild: it obtains a block from the other members, and stores it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::DeviceState;
use bb_mutants::Mutant;
use bb_nvme::DeviceError;
use bb_pgio::{BlockLayout, Limits, PgIo, WantedBlock, WholeBlock};
use bb_proto::rebuild::{RebuildBlock, RebuildBlockReply};
use bb_proto::{Capability, Code, Failure, Fid, PgDescriptor, PutBlock, Reader, ServiceClass};
use bb_runtime::sync::{Permit, Semaphore};
use bb_runtime::{Buf, BufMut};

use super::put::Admission;
use super::table::{BlockKey, BlockState, EntryId};
use super::{BlockStore, Env};

/// One device's rebuilds hold at most this share of the buffer pool, or [`BUDGET_BYTES_MIN`].
const POOL_DIVISOR: u64 = 32;
const BUDGET_BYTES_MIN: u64 = 8 << 20;
const BUFFER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A member that is slower is skipped, so that the request ends before home's deadline.
const GET_TIMEOUT: Duration = Duration::from_secs(3);

/// The resources of a device's rebuilds.
pub(super) struct Rebuilder {
    io: PgIo,
    budget: Semaphore,
    budget_bytes: u64,
    /// The blocks that rebalancing is copying to this device.
    pub(super) arriving_bytes: Cell<u64>,
}

impl Rebuilder {
    pub(super) fn new(env: &Env) -> Self {
        // Serving a request may depend only on a higher class: invariant 14 (no deadlock when
        // full).
        let limits =
            Limits { class: ServiceClass::Reclaim, get_timeout: GET_TIMEOUT, ..Limits::default() };
        let (rt, pool, caller) = (env.rt.clone(), env.pool.clone(), env.caller.clone());
        let budget_bytes = (pool.stats().total_bytes / POOL_DIVISOR).max(BUDGET_BYTES_MIN);
        Self {
            io: PgIo::new(rt, pool, caller, env.shared.clone(), limits),
            budget: Semaphore::new(budget_bytes),
            budget_bytes,
            arriving_bytes: Cell::new(0),
        }
    }
}

fn busy(why: &str) -> Failure {
    Failure::new(Code::Busy, why)
}

impl BlockStore {
    /// Obtains and stores a block that its home has assigned to this device. If home has sent the
    /// `salvaged` bytes, no other member is read.
    ///
    /// # Errors
    /// `Busy`, `NoSpace`, `Invalid`, `DeviceFailed`, or `Corrupt` if a rewritten block does not
    /// read back.
    pub async fn handle_rebuild(
        self: &Rc<Self>,
        request: RebuildBlock,
        salvaged: Option<Buf>,
    ) -> Result<RebuildBlockReply, Failure> {
        self.check_alive()?;
        let store = self.clone();
        // A separate task keeps the block locked until its write ends, even if the caller is gone.
        let task = self.env.rt.spawn(async move { store.rebuild(&request, salvaged).await });
        task.await.unwrap_or_else(|_| Err(busy("the server is stopping")))
    }

    /// Refuses a new block if the device is draining or retired. Clients with an old map then
    /// choose another device.
    pub(super) fn check_accepts_blocks(&self) -> Result<(), Failure> {
        let map = self.env.shared.map();
        let entry = map.device(self.superblock.device);
        if entry.is_some_and(|entry| map.is_draining(entry) || entry.state() == DeviceState::Failed)
        {
            return Err(Failure::new(Code::NoSpace, "the device is being removed"));
        }
        Ok(())
    }

    async fn rebuild(
        self: &Rc<Self>,
        request: &RebuildBlock,
        salvaged: Option<Buf>,
    ) -> Result<RebuildBlockReply, Failure> {
        let invalid = |why: &dyn std::fmt::Display| Failure::new(Code::Invalid, why.to_string());
        let descriptor = PgDescriptor::decode(&mut Reader::new(&request.descriptor))
            .map_err(|error| invalid(&error))?;
        let layout = BlockLayout::of(&descriptor.body).map_err(|error| invalid(&error))?;
        let layout = layout.ok_or_else(|| invalid(&"the group has no blocks"))?.pg_layout;
        let index = u8::try_from(request.index).map_err(|error| invalid(&error))?;
        let admit = |limit| self.admit_move(layout.block_bytes() as u64, limit);
        let _arrival = request.used_bytes_max.map(admit).transpose()?;
        let buffers = self.buffers(layout.geometry.data() + 1, layout.block_bytes());
        let buffers = self.env.rt.timeout(self.config.wait_max, buffers).await;
        let (buffers, _permit) = buffers.map_err(|_| busy("no buffers are free for a rebuild"))?;
        // Members check only that a server is reading, so the file does not matter.
        let capability = Capability::server(Fid(0));
        let (corrupt, wrong_parity) = (request.corrupt, request.wrong_parity);
        let wanted = WantedBlock { index: index.into(), corrupt, wrong_parity };
        let (block, corrupt) = if let Some(bytes) = salvaged {
            // It restores redundancy, like a reconstructed block.
            let block = WholeBlock::new(bytes, layout.chunk_log2, true);
            if descriptor.members().get(wanted.index).is_none_or(|member| member.crc != block.crc) {
                return Err(invalid(&"the salvaged block does not match its group's checksum"));
            }
            (Some(block), 0)
        } else {
            let obtained =
                self.rebuilder.io.obtain_block(&capability, &descriptor, wanted, buffers);
            obtained.await.map_err(|error| invalid(&error))?
        };
        let crc = block.as_ref().map(|block| block.crc);
        if let Some(WholeBlock { bytes, chunk_crcs, reconstructed, .. }) = block {
            let (pg, block_log2, chunk_log2) =
                (descriptor.pg, layout.block_log2, layout.chunk_log2);
            let put = PutBlock { pg, capability, index, block_log2, chunk_log2, chunk_crcs };
            // The reserve is for restoring redundancy, not for moving blocks.
            let use_reserve = reconstructed && !Mutant::RebuildWithoutReserve.is_active();
            self.store_rebuilt(put, bytes, use_reserve).await?;
            self.corruption.forget(BlockKey { pg, index });
        }
        Ok(RebuildBlockReply { crc, corrupt, busy: self.env.shared.has_clients(self.env.rt.now()) })
    }

    /// Takes all buffers at once, and leaves a quarter of the pool to the reads of other spares.
    /// See invariant 14 (no deadlock when full).
    async fn buffers(&self, count: usize, bytes: usize) -> (Vec<BufMut>, Permit) {
        let (pool, needed) = (&self.env.pool, (count * bytes) as u64);
        let permit = self.rebuilder.budget.acquire(needed.min(self.rebuilder.budget_bytes)).await;
        loop {
            let stats = pool.stats();
            if stats.used_bytes + needed <= stats.total_bytes / 4 * 3
                && let Some(buffers) = (0..count).map(|_| pool.try_alloc(bytes)).collect()
            {
                return (buffers, permit);
            }
            self.env.rt.sleep(BUFFER_POLL_INTERVAL).await;
        }
    }

    async fn store_rebuilt(
        self: &Rc<Self>,
        put: PutBlock,
        bytes: Buf,
        use_reserve: bool,
    ) -> Result<(), Failure> {
        let key = BlockKey { pg: put.pg, index: put.index };
        // An answer that home gave before it assigned the block must not free it afterwards.
        let lock = self.lock_blocks(&[key]);
        if lock.keys().is_empty() {
            return Err(busy("the block is being checked"));
        }
        let existing = {
            let table = &self.state.borrow().table;
            table.find(key).map(|id| {
                let entry = table.get(id);
                (id, entry.state, entry.crcs.as_slice() == put.chunk_crcs)
            })
        };
        match existing {
            Some((id, BlockState::Live, true)) => return self.repair_in_place(id, bytes).await,
            // Wrong parity has other checksums.
            Some((_, BlockState::Live, false)) => self.handle_free(vec![key]).await?,
            Some(_) => return Err(busy("the block is being written or freed")),
            None => {}
        }
        let admission = Admission { class: ServiceClass::Background, use_reserve };
        self.put_admitted(put, bytes, admission).await
    }

    /// Rewrites a block unless it is intact, so that a repeated request never endangers it.
    async fn repair_in_place(&self, id: EntryId, bytes: Buf) -> Result<(), Failure> {
        let _pin = self.pin(id)?;
        if Mutant::RepairWritesNothing.is_active() || self.reads_back(id, &bytes).await? {
            return Ok(());
        }
        self.rewrite(id, bytes.clone()).await?;
        if self.reads_back(id, &bytes).await? {
            return Ok(());
        }
        Err(Failure::new(Code::Corrupt, "the block is still corrupt after it was rewritten"))
    }

    async fn reads_back(&self, id: EntryId, expected: &[u8]) -> Result<bool, Failure> {
        let buffer = self.env.pool.try_alloc(expected.len());
        let buffer = buffer.ok_or_else(|| busy("no buffer is free to verify the block"))?;
        let offset = {
            let table = &self.state.borrow().table;
            self.offset_of(table.get(id).address(), table.get(id).block_log2)
        };
        match self.dev.read(offset, buffer).await {
            Ok(found) => Ok(found[..] == *expected),
            Err(error @ DeviceError::Failed(_)) => Err(self.fail_device("reading a block", &error)),
            Err(_) => Ok(false),
        }
    }
}
