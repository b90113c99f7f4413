//! The read path.
//!
//! A read returns whole chunks with the checksums that they were put with. The client verifies
//! them, which gives end-to-end protection.
//!
//! A small read can request only some 4 KiB pages of a chunk, because transferring the rest would
//! dominate its cost on both sides. Their checksum is derived from the cached prefix CRCs in
//! [`super::page_crcs`]. On a cache miss, the server reads the whole chunk and verifies it itself.

use std::ops::Range;

use bb_erasure::crc32c;
use bb_mutants::Mutant;
use bb_nvme::DeviceError;
use bb_proto::{Code, Failure, GetBlock, GetBlockReply, PgId, Rights};
use bb_runtime::{Buf, BufMut};
use bb_transport::Response;
use futures_util::future::join_all;

use super::page_crcs::check_chunks;
use super::table::{BlockEntry, BlockKey, BlockState, EntryId};
use super::{BlockStore, State as StoreState};

/// A read request, resolved to device offsets.
pub(super) struct ReadPlan {
    pub id: EntryId,
    /// The device offset of the whole block. `block_bytes` is its written size.
    pub block_at: u64,
    pub block_bytes: usize,
    chunk_crcs: Vec<u32>,
}

/// Keeps a block's space from being reused while it is read.
pub(super) struct BlockPin<'a> {
    store: &'a BlockStore,
    id: EntryId,
}

impl Drop for BlockPin<'_> {
    fn drop(&mut self) {
        self.store.unpin(self.id);
    }
}

impl BlockStore {
    /// Reads chunks of a block.
    ///
    /// # Errors
    /// `Stale` if the block does not exist, `Denied`, `Invalid`, `Busy`, `Corrupt` or
    /// `DeviceFailed`.
    pub async fn handle_get(&self, get: &GetBlock) -> Result<Response, Failure> {
        self.check_alive()?;
        let permitted = get.capability.rights.allows(Rights::READ);
        if !permitted && !Mutant::IgnoreCapability.is_active() {
            return Err(Failure::new(Code::Denied, "the file was not opened for reading"));
        }
        let mut plan = self.plan_read(get)?;
        let _counted = self.load.read();
        let no_buffer = || Failure::new(Code::Busy, "no buffer is available for the read");
        if !get.extra_runs.is_empty() {
            if let Some(block) = self.read_coalesced(get, &plan).await {
                let bytes =
                    |run: Range<usize>| run.start << get.chunk_log2..run.end << get.chunk_log2;
                return Ok(Response {
                    body: GetBlockReply { chunk_crcs: plan.chunk_crcs }.encode(),
                    payload: get.runs().map(|run| block.slice(bytes(run))).collect(),
                });
            }
            // The block may have been freed during the await.
            plan = self.plan_read(get)?;
        }
        let part = get.part();
        // A block's contents never change, so this CRC stays valid across an await.
        let known = part.as_ref().and_then(|_| self.crc_of_pages(get, &plan));
        let mut sizes = get.runs().map(|run| run.len() << get.chunk_log2);
        let whole = sizes.next().unwrap_or(0);
        let (skipped, first) = match &part {
            Some(part) if known.is_some() => (part.start as u64, part.len()),
            _ => (0, whole),
        };
        let first = match self.env.pool.try_alloc(first) {
            Some(buf) => buf,
            None => {
                let wait = self.env.rt.timeout(self.config.wait_max, self.env.pool.alloc(first));
                let buf = wait.await.map_err(|_| no_buffer())?;
                // The block may have been freed during the await.
                plan = self.plan_read(get)?;
                buf
            }
        };
        let mut others = Vec::with_capacity(get.extra_runs.len());
        for size in sizes {
            // Never wait for a buffer while holding another. See invariant 14 (no deadlock when
            // full).
            others.push(self.env.pool.try_alloc(size).ok_or_else(no_buffer)?);
        }
        // There is no await between the last lookup and the pin.
        let _pin = self.pin(plan.id)?;
        let read = |chunk: usize, buf| {
            self.dev.read(plan.block_at + ((chunk as u64) << get.chunk_log2) + skipped, buf)
        };
        let failed = |error| match error {
            DeviceError::Failed(_) => self.fail_device("reading a block", &error),
            // The medium error may be local to this block. The client reconstructs it.
            _ => Failure::new(Code::DeviceFailed, error.to_string()),
        };
        let payload = if others.is_empty() {
            vec![read(get.chunk_first.into(), first).await.map_err(failed)?.freeze()]
        } else {
            let runs = get.runs().zip(std::iter::once(first).chain(others));
            let all = join_all(runs.map(|(run, buf)| read(run.start, buf))).await;
            let frozen = all.into_iter().map(|read| read.map(BufMut::freeze));
            frozen.collect::<Result<_, _>>().map_err(failed)?
        };
        match part {
            Some(part) => self.pages_response(get, part, plan, known, payload),
            None => Ok(Response {
                body: GetBlockReply { chunk_crcs: plan.chunk_crcs }.encode(),
                payload,
            }),
        }
    }

    fn plan_read(&self, get: &GetBlock) -> Result<ReadPlan, Failure> {
        let state = &*self.state.borrow();
        let key = BlockKey { pg: get.pg, index: get.index };
        let id = find_live(state, key).ok_or_else(|| {
            Failure::new(Code::Stale, format!("block {key} is not on this device"))
        })?;
        let entry = state.table.get(id);
        if entry.chunk_log2 != get.chunk_log2 {
            let detail = format!(
                "the block has chunks of 2^{} bytes, not 2^{}",
                entry.chunk_log2, get.chunk_log2
            );
            return Err(Failure::new(Code::Invalid, detail));
        }
        let start = self.offset_of(entry.address(), entry.block_log2);
        let mut chunk_crcs = Vec::with_capacity(get.runs().next().map_or(0, |run| run.len()));
        for run in get.runs() {
            let Some(crcs) = entry.crcs.as_slice().get(run).filter(|c| !c.is_empty()) else {
                return Err(Failure::new(
                    Code::Invalid,
                    "the requested chunks are outside the block",
                ));
            };
            chunk_crcs.extend_from_slice(crcs);
        }
        let block_bytes = entry.crcs.as_slice().len() << get.chunk_log2;
        Ok(ReadPlan { id, block_at: start, block_bytes, chunk_crcs })
    }

    /// The device byte range of a block's written part. The simulator uses it to inject corruption.
    pub fn device_range_of(&self, pg: PgId, index: u8) -> Option<Range<u64>> {
        let state = &*self.state.borrow();
        let entry = state.table.get(find_live(state, BlockKey { pg, index })?);
        let start = self.offset_of(entry.address(), entry.block_log2);
        let written = (entry.crcs.as_slice().len() as u64) << entry.chunk_log2;
        Some(start..start + written)
    }

    /// The CRC of the requested pages of a single-chunk read, if it is cached.
    fn crc_of_pages(&self, get: &GetBlock, plan: &ReadPlan) -> Option<u32> {
        let chunk = (usize::from(get.chunk_first), get.chunk_log2, *plan.chunk_crcs.first()?);
        self.state.borrow().table.page_crcs().of_pages(plan.id, chunk, &get.pages)
    }

    /// Builds the reply for a read of some pages. `payload` holds only those pages if their CRC
    /// was cached, and otherwise their whole chunk. The block is pinned.
    fn pages_response(
        &self,
        get: &GetBlock,
        part: Range<usize>,
        mut plan: ReadPlan,
        known: Option<u32>,
        mut payload: Vec<Buf>,
    ) -> Result<Response, Failure> {
        let corrupt = || {
            let block = BlockKey { pg: get.pg, index: get.index };
            Failure::new(Code::Corrupt, format!("block {block} does not match its checksum"))
        };
        let [read] = &mut payload[..] else { return Err(corrupt()) };
        let unseen = Mutant::SendPagesUnseen.is_active();
        if known.is_none() {
            let is_valid = |_, crc| plan.chunk_crcs == [crc] || unseen;
            let prefix_crcs =
                check_chunks(read, get.chunk_log2, is_valid).map_err(|_| corrupt())?;
            let (chunks, chunk) =
                (plan.block_bytes >> get.chunk_log2, usize::from(get.chunk_first));
            let table = &mut self.state.borrow_mut().table;
            table.page_crcs_mut().insert_chunk(plan.id, chunks, chunk, &prefix_crcs);
            *read = read.slice(part);
        }
        plan.chunk_crcs.clear();
        plan.chunk_crcs.push(known.filter(|_| !unseen).unwrap_or_else(|| crc32c(read)));
        Ok(Response { body: GetBlockReply { chunk_crcs: plan.chunk_crcs }.encode(), payload })
    }

    pub(super) fn pin(&self, id: EntryId) -> Result<BlockPin<'_>, Failure> {
        let state = &mut *self.state.borrow_mut();
        let entry = state.table.get_mut(id);
        entry.pins = entry
            .pins
            .checked_add(1)
            .ok_or_else(|| Failure::new(Code::Busy, "too many readers of one block"))?;
        Ok(BlockPin { store: self, id })
    }

    fn unpin(&self, id: EntryId) {
        let state = &mut *self.state.borrow_mut();
        let entry = state.table.get_mut(id);
        entry.pins -= 1;
        if entry.pins > 0 || entry.state != BlockState::Zombie {
            return;
        }
        let address = entry.address();
        if !Mutant::FreeUnderReader.is_active() {
            state.space.release(address);
        }
        state.table.remove(id);
        self.changed.notify_all();
    }
}

fn is_live(entry: &BlockEntry) -> bool {
    entry.state == BlockState::Live
}

fn find_live(state: &StoreState, key: BlockKey) -> Option<EntryId> {
    let found = state.table.find(key).filter(|id| is_live(state.table.get(*id)));
    #[cfg(feature = "mutants")]
    if found.is_none() && Mutant::WrongPgServed.is_active() {
        // Look the block up by its old address, and serve whichever block is there now.
        let address = state.freed_addresses.get(&key)?;
        let page = state.table.page_of(address.chunk);
        let mut ids = state.table.page_ids(page).iter().copied();
        return ids.find(|id| {
            let entry = state.table.get(*id);
            entry.address() == *address && is_live(entry)
        });
    }
    found
}
