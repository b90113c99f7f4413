//! One search through a device for blocks that can move.
//!
//! Blocks are offered in the order of their addresses, so that whole chunks become free. The pages
//! come in random order, because the members of a group compete for the same targets.

use std::collections::VecDeque;

use bb_blockstore::{BlockStore, StoredBlock};
use bb_runtime::Rt;

/// A lap ends after this many refusals in a row, whatever the size of the device.
const REFUSALS_MAX: u64 = 4096;
/// A page gets its share of those refusals, but at least this many.
const PAGE_REFUSALS_MIN: u64 = 64;

/// The result of offering one block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Offer {
    /// `busy` is true if clients are using the target's node.
    Moved { busy: bool },
    /// No target is suitable.
    Refused,
    /// The obstacle may be transient.
    Failed,
    /// The block was not offered, because the device has sent enough for now.
    Deferred,
}

/// A cursor over the blocks of a device.
pub(super) struct Lap {
    pages: Vec<u32>,
    blocks: VecDeque<StoredBlock>,
    refusals: u64,
    page_refusals: u64,
    page_refusals_max: u64,
    /// Every block so far was refused.
    pub(super) is_fruitless: bool,
}

/// Removes a random element.
pub(super) fn take_random<T>(rt: &Rt, all: &mut Vec<T>) -> Option<T> {
    let at = random_index(rt, all.len());
    (!all.is_empty()).then(|| all.swap_remove(at))
}

fn random_index(rt: &Rt, len: usize) -> usize {
    usize::try_from(rt.random_below(len.max(1) as u64)).unwrap_or(0)
}

impl Lap {
    pub(super) fn new(store: &BlockStore) -> Self {
        Self {
            pages: (0..store.superblock().pages()).collect(),
            blocks: VecDeque::new(),
            refusals: 0,
            page_refusals: 0,
            page_refusals_max: 0,
            is_fruitless: true,
        }
    }

    /// Takes up to `count` blocks. Returns none at the end of the lap.
    pub(super) fn take(&mut self, rt: &Rt, store: &BlockStore, count: usize) -> Vec<StoredBlock> {
        if self.refusals >= REFUSALS_MAX {
            return Vec::new();
        }
        while self.blocks.is_empty() || self.page_refusals >= self.page_refusals_max {
            let Some(page) = take_random(rt, &mut self.pages) else { return Vec::new() };
            self.blocks = store.blocks_of_page(page).into();
            let len = self.blocks.len();
            self.blocks.rotate_left(random_index(rt, len));
            let share = REFUSALS_MAX * len as u64 / store.block_count().max(1);
            (self.page_refusals, self.page_refusals_max) = (0, share.max(PAGE_REFUSALS_MIN));
        }
        self.blocks.drain(..count.min(self.blocks.len())).collect()
    }

    pub(super) fn record(&mut self, block: StoredBlock, offer: Offer) {
        match offer {
            Offer::Moved { .. } => {
                (self.refusals, self.page_refusals, self.is_fruitless) = (0, 0, false);
            }
            Offer::Refused => {
                self.refusals += 1;
                self.page_refusals += 1;
            }
            Offer::Failed => self.is_fruitless = false,
            Offer::Deferred => self.blocks.push_front(block),
        }
    }
}
