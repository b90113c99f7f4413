//! A device's part of the check after a start. See invariant 30 (old copies).

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bb_commitlog::Lsn;
use bb_proto::Failure;
use bb_proto::scrub::Defect;

use super::BlockStore;
use super::table::{BLOCKS_PER_YIELD, BlockKey, BlockState};

/// The number of blocks that show whether a device is older than its log. The newest one would
/// suffice, but it may be equal to the data that it has replaced.
const NEWEST_BLOCKS: usize = 16;

impl BlockStore {
    /// Whether the newest blocks that were logged before `end` are on the device. If it is an old
    /// copy, exactly its newest blocks are not.
    ///
    /// # Errors
    /// `Busy` or `DeviceFailed`.
    pub async fn has_newest_blocks(&self, end: Lsn) -> Result<bool, Failure> {
        for key in self.newest_blocks(end).await {
            // An absent block was freed meanwhile.
            if self.verify_block(key).await?.is_err_and(|defect| defect != Defect::Absent) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn newest_blocks(&self, end: Lsn) -> Vec<BlockKey> {
        let mut newest = BinaryHeap::new();
        let mut visited = 0;
        let pages = self.state.borrow().table.page_count();
        for page in 0..pages {
            for entry in self.state.borrow().table.page(page) {
                visited += 1;
                if entry.state == BlockState::Live && entry.lsn < end {
                    newest.push(Reverse((entry.lsn, entry.key())));
                }
                if newest.len() > NEWEST_BLOCKS {
                    newest.pop();
                }
            }
            if visited >= BLOCKS_PER_YIELD {
                visited = 0;
                self.env.rt.yield_to_io().await;
            }
        }
        newest.into_iter().map(|Reverse((_, key))| key).collect()
    }

    /// Whether the table lists a block.
    pub fn lists_block(&self, key: BlockKey) -> bool {
        self.state.borrow().table.find(key).is_some()
    }

    /// Whether a block is on the device, and matches its checksums.
    ///
    /// # Errors
    /// `Busy` or `DeviceFailed`.
    pub async fn has_intact_block(&self, key: BlockKey) -> Result<bool, Failure> {
        Ok(self.verify_block(key).await?.is_ok())
    }
}
