//! Read coalescing.
//!
//! When several clients read interleaved ranges of one block (strided reads of a shared file), the
//! store reads the whole block once and serves them all from that buffer. A client that sees a
//! checksum mismatch retries that range alone, which goes to the device.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::GetBlock;
use bb_runtime::Buf;
use bb_runtime::sync::Notify;

use super::BlockStore;
use super::get::ReadPlan;
use super::table::BlockKey;

/// Number of recent partial reads that are tracked to detect interleaving.
const HISTORY_LEN: usize = 16;

/// Number of blocks that are read whole after an interleaved read was seen.
const CREDIT_MAX: u32 = 16;

/// How long a block stays cached for its other readers.
const CACHE_TTL: Duration = Duration::from_millis(100);

/// State of read coalescing for one device.
#[derive(Default)]
pub(super) struct ReadCoalescer {
    /// Recent partial reads: the block, and the chunk at which the read ended.
    recent_reads: RefCell<VecDeque<(BlockKey, usize)>>,
    /// Number of further blocks to read whole unless another interleaved read renews the credit.
    credit: Cell<u32>,
    blocks: RefCell<Vec<Rc<CachedBlock>>>,
}

/// A block that was read whole, or whose read is in flight.
struct CachedBlock {
    key: BlockKey,
    bytes: RefCell<Option<Buf>>,
    /// Signaled when the read completes or the entry is removed.
    ready: Notify,
    removed: Cell<bool>,
    /// Number of chunks that no reader has consumed yet.
    chunks_left: Cell<usize>,
}

impl ReadCoalescer {
    /// Records a partial read. Returns true if the whole block should be read: recent blocks had
    /// interleaved readers, and this block's other readers may still be to come.
    fn should_read_whole(&self, key: BlockKey, get: &GetBlock) -> bool {
        let end = get.runs().last().map_or(0, |run| run.end);
        let mut recent_reads = self.recent_reads.borrow_mut();
        // A sequential reader continues at or after the end of its last read.
        let between = |(other, ended): &(BlockKey, usize)| {
            *other == key && usize::from(get.chunk_first) < *ended
        };
        let is_interleaved = recent_reads.iter().any(between);
        recent_reads.push_back((key, end));
        if recent_reads.len() > HISTORY_LEN {
            recent_reads.pop_front();
        }
        let credit = self.credit.get();
        self.credit.set(if is_interleaved { CREDIT_MAX } else { credit.saturating_sub(1) });
        credit > 0 && !is_interleaved
    }

    fn find(&self, key: BlockKey) -> Option<Rc<CachedBlock>> {
        self.blocks.borrow().iter().find(|whole| whole.key == key).cloned()
    }

    fn remove(&self, gone: &Rc<CachedBlock>) {
        self.blocks.borrow_mut().retain(|whole| !Rc::ptr_eq(whole, gone));
        gone.removed.set(true);
        gone.ready.notify_all();
    }

    /// Waits for the block's bytes and counts `chunks` as consumed.
    async fn take(&self, whole: &Rc<CachedBlock>, chunks: usize) -> Option<Buf> {
        loop {
            let settled = whole.ready.notified();
            if whole.removed.get() {
                return None;
            }
            let bytes = whole.bytes.borrow().clone();
            if bytes.is_some() {
                whole.chunks_left.set(whole.chunks_left.get().saturating_sub(chunks));
                if whole.chunks_left.get() == 0 {
                    self.remove(whole);
                }
                return bytes;
            }
            settled.await;
        }
    }
}

/// Held by the task that reads a block for all readers. If it ends early, the others read for
/// themselves.
struct ReadGuard<'a> {
    coalescer: &'a ReadCoalescer,
    whole: Rc<CachedBlock>,
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        if self.whole.bytes.borrow().is_none() {
            self.coalescer.remove(&self.whole);
        }
    }
}

impl BlockStore {
    /// Serves a partial read from a whole-block read if other readers are expected for the rest.
    /// Returns `None` if they are not, or if the read fails. The caller then reads only its own
    /// ranges.
    pub(super) async fn read_coalesced(&self, get: &GetBlock, wanted: &ReadPlan) -> Option<Buf> {
        let key = BlockKey { pg: get.pg, index: get.index };
        let chunks = get.runs().map(|run| run.len()).sum();
        let coalescer = &self.coalescer;
        if let Some(whole) = coalescer.find(key) {
            let bytes = coalescer.take(&whole, chunks).await?;
            coalescer.credit.set(CREDIT_MAX);
            return Some(bytes);
        }
        if !coalescer.should_read_whole(key, get) {
            return None;
        }
        // Cached blocks must not take buffers that other requests need.
        let stats = self.env.pool.stats();
        if stats.used_bytes > stats.total_bytes / 2 {
            return None;
        }
        let buf = self.env.pool.try_alloc(wanted.block_bytes)?;
        let whole = Rc::new(CachedBlock {
            key,
            bytes: RefCell::default(),
            ready: Notify::new(),
            removed: Cell::new(false),
            chunks_left: Cell::new(wanted.block_bytes >> get.chunk_log2),
        });
        let reading = ReadGuard { coalescer, whole: whole.clone() };
        coalescer.blocks.borrow_mut().push(whole.clone());
        let pin = self.pin(wanted.id).ok()?;
        // Ignore errors. The bad sector may be outside the requested ranges, so the fallback read
        // decides.
        let bytes = self.dev.read(wanted.block_at, buf).await.ok()?;
        drop(pin);
        *whole.bytes.borrow_mut() = Some(bytes.freeze());
        drop(reading);
        whole.ready.notify_all();
        let bytes = coalescer.take(&whole, chunks).await;
        let (rt, coalescer) = (self.env.rt.clone(), Rc::downgrade(coalescer));
        self.env.rt.spawn_detached(|| async move {
            rt.sleep(CACHE_TTL).await;
            if let Some(coalescer) = coalescer.upgrade() {
                coalescer.remove(&whole);
            }
        });
        bytes
    }
}
