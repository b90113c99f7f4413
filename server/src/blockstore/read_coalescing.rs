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
use super::get::Wanted;
use super::table::BlockKey;

/// Number of recent partial reads that are tracked to detect interleaving.
const REMEMBERED: usize = 16;

/// Number of blocks that are read whole after an interleaved read was seen.
const TRUST: u32 = 16;

/// How long a block stays cached for its other readers.
const KEPT: Duration = Duration::from_millis(100);

/// State of read coalescing for one device.
#[derive(Default)]
pub(super) struct Together {
    /// Recent partial reads: the block, and the chunk at which the read ended.
    asked: RefCell<VecDeque<(BlockKey, usize)>>,
    /// Number of further blocks to read whole unless another interleaved read renews the credit.
    trust: Cell<u32>,
    whole: RefCell<Vec<Rc<Whole>>>,
}

/// A block that was read whole, or whose read is in flight.
struct Whole {
    key: BlockKey,
    bytes: RefCell<Option<Buf>>,
    /// Signaled when the read completes or the entry is removed.
    settled: Notify,
    gone: Cell<bool>,
    /// Number of chunks that no reader has consumed yet.
    left: Cell<usize>,
}

impl Together {
    /// Records a partial read. Returns true if the whole block should be read: recent blocks had
    /// interleaved readers, and this block's other readers may still be to come.
    fn is_worth(&self, key: BlockKey, get: &GetBlock) -> bool {
        let end = get.runs().last().map_or(0, |run| run.end);
        let mut asked = self.asked.borrow_mut();
        // A sequential reader continues at or after the end of its last read.
        let between = |(other, ended): &(BlockKey, usize)| {
            *other == key && usize::from(get.chunk_first) < *ended
        };
        let is_late = asked.iter().any(between);
        asked.push_back((key, end));
        if asked.len() > REMEMBERED {
            asked.pop_front();
        }
        let trust = self.trust.get();
        self.trust.set(if is_late { TRUST } else { trust.saturating_sub(1) });
        trust > 0 && !is_late
    }

    fn find(&self, key: BlockKey) -> Option<Rc<Whole>> {
        self.whole.borrow().iter().find(|whole| whole.key == key).cloned()
    }

    fn remove(&self, gone: &Rc<Whole>) {
        self.whole.borrow_mut().retain(|whole| !Rc::ptr_eq(whole, gone));
        gone.gone.set(true);
        gone.settled.notify_all();
    }

    /// Waits for the block's bytes and counts `chunks` as consumed.
    async fn take(&self, whole: &Rc<Whole>, chunks: usize) -> Option<Buf> {
        loop {
            let settled = whole.settled.notified();
            if whole.gone.get() {
                return None;
            }
            let bytes = whole.bytes.borrow().clone();
            if bytes.is_some() {
                whole.left.set(whole.left.get().saturating_sub(chunks));
                if whole.left.get() == 0 {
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
struct Reading<'a> {
    together: &'a Together,
    whole: Rc<Whole>,
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        if self.whole.bytes.borrow().is_none() {
            self.together.remove(&self.whole);
        }
    }
}

impl BlockStore {
    /// Serves a partial read from a whole-block read if other readers are expected for the rest.
    /// Returns `None` if they are not, or if the read fails. The caller then reads only its own
    /// ranges.
    pub(super) async fn read_together(&self, get: &GetBlock, wanted: &Wanted) -> Option<Buf> {
        let key = BlockKey { pg: get.pg, index: get.index };
        let chunks = get.runs().map(|run| run.len()).sum();
        let together = &self.together;
        if let Some(whole) = together.find(key) {
            let bytes = together.take(&whole, chunks).await?;
            together.trust.set(TRUST);
            return Some(bytes);
        }
        if !together.is_worth(key, get) {
            return None;
        }
        // Cached blocks must not take buffers that other requests need.
        let stats = self.env.pool.stats();
        if stats.used_bytes > stats.total_bytes / 2 {
            return None;
        }
        let buf = self.env.pool.try_alloc(wanted.block_bytes)?;
        let whole = Rc::new(Whole {
            key,
            bytes: RefCell::default(),
            settled: Notify::new(),
            gone: Cell::new(false),
            left: Cell::new(wanted.block_bytes >> get.chunk_log2),
        });
        let reading = Reading { together, whole: whole.clone() };
        together.whole.borrow_mut().push(whole.clone());
        let pin = self.pin(wanted.id).ok()?;
        // Ignore errors. The bad sector may be outside the requested ranges, so the fallback read
        // decides.
        let bytes = self.dev.read(wanted.block_at, buf).await.ok()?;
        drop(pin);
        *whole.bytes.borrow_mut() = Some(bytes.freeze());
        drop(reading);
        whole.settled.notify_all();
        let bytes = together.take(&whole, chunks).await;
        let (rt, together) = (self.env.rt.clone(), Rc::downgrade(together));
        self.env.rt.spawn_detached(|| async move {
            rt.sleep(KEPT).await;
            if let Some(together) = together.upgrade() {
                together.remove(&whole);
            }
        });
        bytes
    }
}
