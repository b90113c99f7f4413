//! The memory budget of a device's block table. See invariant 16 (metadata budget).
//!
//! The budget counts live blocks. The table keeps the memory of freed entries, and reuses it.

use super::{BlockStore, CHUNK_BYTES, State};

/// An entry, with its share of the index and of its page's list.
const ENTRY_BYTES: u64 = 80;
/// An entry in a snapshot, with one checksum.
const ENTRY_SNAPSHOT_BYTES: u64 = 48;
/// The allocator's state for one chunk of the device.
const ALLOCATOR_BYTES: u64 = 26;

/// The size of a block table, or of a part of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableCost {
    /// The memory that the budget counts.
    pub memory_bytes: u64,
    /// The size of its checkpoints in the commit log.
    pub snapshot_bytes: u64,
}

impl TableCost {
    /// The cost of an empty device.
    pub const fn of_device(device_bytes: u64) -> Self {
        Self::of(device_bytes, 0, 0)
    }

    /// The cost of a block that has `chunks` checksums. A single one is part of the entry.
    pub const fn of_block(chunks: u64) -> Self {
        Self::of(0, 1, if chunks > 1 { 4 * chunks } else { 0 })
    }

    const fn of(device_bytes: u64, blocks: u64, crc_bytes: u64) -> Self {
        let allocator = device_bytes / CHUNK_BYTES * ALLOCATOR_BYTES;
        Self {
            memory_bytes: allocator + blocks * ENTRY_BYTES + crc_bytes,
            snapshot_bytes: blocks * ENTRY_SNAPSHOT_BYTES + crc_bytes,
        }
    }

    fn of_state(state: &State) -> Self {
        let (blocks, crc_bytes) = (state.table.len(), state.table.crc_bytes());
        Self::of(state.space.capacity_bytes(), blocks as u64, crc_bytes as u64)
    }
}

impl BlockStore {
    /// The current size of the table.
    pub fn table_cost(&self) -> TableCost {
        TableCost::of_state(&self.state.borrow())
    }

    /// The table's budget, in bytes.
    pub fn table_budget(&self) -> u64 {
        self.table_bytes_max.get()
    }

    /// Sets the budget. Above it, the device is full for all puts that may not use its reserve.
    pub fn set_table_budget(&self, bytes: u64) {
        self.table_bytes_max.set(bytes);
    }

    pub(super) fn is_over_budget(&self, state: &State) -> bool {
        TableCost::of_state(state).memory_bytes >= self.table_budget()
    }

    /// The space that clients can still write to.
    pub(super) fn writable_bytes(&self, state: &State) -> u64 {
        if self.is_over_budget(state) { 0 } else { state.space.client_free_bytes() }
    }
}
