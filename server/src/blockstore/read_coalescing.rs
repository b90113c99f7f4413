//! A block that several read piece by piece at the same time, as ranks do that read a shared file in
//! records which others have written: its pieces lie between each other, and the device reads it once,
//! whole, for all of them. Who finds a piece damaged asks for it by itself, and so from the device.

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

/// Requests for pieces that are remembered.
const REMEMBERED: usize = 16;

/// Blocks that are read whole after one reader has wanted what lay between another's pieces.
const TRUST: u32 = 16;

/// So long a block waits for its other readers.
const KEPT: Duration = Duration::from_millis(100);

/// Who reads together.
#[derive(Default)]
pub(super) struct Together {
    /// The latest requests for pieces: of which block, and where they ended.
    asked: RefCell<VecDeque<(BlockKey, usize)>>,
    /// Blocks that may still be read whole if nobody shows up who wants the rest of one.
    trust: Cell<u32>,
    whole: RefCell<Vec<Rc<Whole>>>,
}

/// A block that was read whole, or is being read.
struct Whole {
    key: BlockKey,
    bytes: RefCell<Option<Buf>>,
    /// It has come, or will not.
    settled: Notify,
    gone: Cell<bool>,
    /// Chunks that nobody has taken yet.
    left: Cell<usize>,
}

impl Together {
    /// Takes note of a request for pieces. True where the whole block is worth a read: of blocks just
    /// before, others wanted what lay between, and of this one they still may.
    fn is_worth(&self, key: BlockKey, get: &GetBlock) -> bool {
        let end = get.runs().last().map_or(0, |run| run.end);
        let mut asked = self.asked.borrow_mut();
        // One who goes on in the same block begins where he has ended.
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

    /// The bytes, once they are here.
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

/// Who reads it for all: if that ends early, the others do it themselves.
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
    /// All bytes of a block of which a request wants pieces, where others want the rest of it. None where
    /// that is not so, or it does not come: what is wanted is then read by itself.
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
        // What is kept for others must not be what somebody waits for.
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
        // An error is for who reads only what he wants: it may be elsewhere in the block.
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
