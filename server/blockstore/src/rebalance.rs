//! The device's part in rebalancing: it lists its blocks, and limits those that it receives.

use std::cell::Cell;

use bb_mutants::Mutant;
use bb_proto::rebalance::DeviceUse;
use bb_proto::{Code, Failure, PgId};

use super::BlockStore;
use super::table::{BlockEntry, BlockKey, BlockState};

/// A block on a device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StoredBlock {
    /// Its parity group.
    pub pg: PgId,
    /// Its index in the group.
    pub index: u8,
    /// Its size.
    pub bytes: u64,
}

/// Counts a block as arriving until it is dropped.
pub(super) struct Arrival<'a>(&'a Cell<u64>, u64);

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - self.1);
    }
}

impl BlockStore {
    /// The device's use of space, for the balance between devices.
    pub fn device_use(&self) -> DeviceUse {
        let state = self.state.borrow();
        DeviceUse {
            device: self.superblock.device.0,
            node: self.env.shared.node.0,
            capacity_bytes: state.space.capacity_bytes(),
            used_bytes: state.space.used_bytes(),
            free_bytes: self.writable_bytes(&state),
            blocked: false,
        }
    }

    /// True if the device still has this block.
    pub fn holds(&self, block: StoredBlock) -> bool {
        self.state.borrow().table.find(BlockKey { pg: block.pg, index: block.index }).is_some()
    }

    /// The live blocks of a page, in the order of their chunks.
    pub fn blocks_of_page(&self, page: u32) -> Vec<StoredBlock> {
        let state = self.state.borrow();
        let live = state.table.page(page).filter(|entry| entry.state == BlockState::Live);
        let mut entries: Vec<(u32, &BlockEntry)> = live.map(|entry| (entry.chunk, entry)).collect();
        entries.sort_by_key(|(chunk, _)| *chunk);
        let block = |(_, entry): (u32, &BlockEntry)| StoredBlock {
            pg: entry.pg,
            index: entry.key().index,
            bytes: 1 << entry.block_log2,
        };
        entries.into_iter().map(block).collect()
    }

    /// Admits a block unless the device would exceed `used_bytes_max`. The blocks in transit count,
    /// because many sources act on the same outdated level.
    pub(super) fn admit_move(
        &self,
        bytes: u64,
        used_bytes_max: u64,
    ) -> Result<Arrival<'_>, Failure> {
        let arriving = &self.rebuilder.arriving_bytes;
        let used = self.state.borrow().space.used_bytes() + arriving.get();
        if used + bytes > used_bytes_max && !Mutant::RebalanceOverfills.is_active() {
            return Err(Failure::new(Code::NoSpace, "the device has received its share"));
        }
        arriving.set(arriving.get() + bytes);
        Ok(Arrival(arriving, bytes))
    }
}
