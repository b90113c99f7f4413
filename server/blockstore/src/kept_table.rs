//! The block table of a failed device. The device itself does not say which block is where, so the
//! node keeps its table while a group still names the device. `bbd salvage` reads it.

use std::collections::BTreeMap;

use super::error::ReplayFault;
use super::record::decode_page;
use super::superblock::Superblock;
use super::table::{BlockEntry, BlockKey, ChunkCrcs};

/// A block table that no longer changes.
#[derive(Default)]
pub struct KeptTable {
    /// The snapshots of the pages that have blocks.
    pub pages: BTreeMap<u32, Vec<u8>>,
}

/// The place and the checksums of a block.
pub struct LocatedBlock {
    /// The block.
    pub key: BlockKey,
    /// Its offset on the device, in bytes.
    pub offset: u64,
    /// Its size in bytes.
    pub len: usize,
    chunk_log2: u8,
    crcs: ChunkCrcs,
}

impl LocatedBlock {
    pub(super) fn new(entry: &BlockEntry, superblock: &Superblock) -> Self {
        Self {
            key: entry.key(),
            offset: superblock.data_offset() + entry.address().offset(entry.block_log2),
            len: entry.bytes(),
            chunk_log2: entry.chunk_log2,
            crcs: entry.crcs.clone(),
        }
    }

    /// The blocks in the snapshot of a page.
    ///
    /// # Errors
    /// The snapshot cannot be decoded.
    pub fn of_page(snapshot: &[u8], superblock: &Superblock) -> Result<Vec<Self>, ReplayFault> {
        Ok(decode_page(snapshot)?.iter().map(|entry| Self::new(entry, superblock)).collect())
    }

    /// Whether `bytes` match the writer's checksums.
    pub fn matches(&self, bytes: &[u8]) -> bool {
        bb_erasure::crc32c_chunks(bytes, 1 << self.chunk_log2).eq(self
            .crcs
            .as_slice()
            .iter()
            .copied())
    }
}
