//! The in-memory table of a device's blocks, indexed by key and by device page.
//!
//! Each block takes 64 bytes for its entry, 4 in its page's list and 5 to 10 in the index. A block
//! with several chunks takes 4 more bytes per chunk in a separate allocation. See invariant 16
//! (metadata budget). There is also a bounded cache ([`page_crcs`](super::page_crcs)).
//!
//! No operation moves all entries at once: the index is split into shards that grow separately, and
//! the entries are stored in slabs.

use std::hash::BuildHasher;

use bb_commitlog::Lsn;
use bb_proto::PgId;
use bb_runtime::Rt;
use hashbrown::HashTable;
use rustc_hash::FxBuildHasher;

use super::allocator::BlockAddress;
use super::page_crcs::PageCrcs;

/// Identifies a block by parity group and index, never by address. See invariant 4 (block
/// identity).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BlockKey {
    /// The group.
    pub pg: PgId,
    /// The block's index in the group.
    pub index: u8,
}

impl std::fmt::Display for BlockKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}#{}", self.pg, self.index)
    }
}

/// CRC32C of each chunk of a block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChunkCrcs {
    /// A block with one chunk. It needs no allocation, because small blocks are the most numerous.
    One(u32),
    /// A block with several chunks.
    Many(Box<[u32]>),
}

impl ChunkCrcs {
    /// As a slice.
    pub fn as_slice(&self) -> &[u32] {
        match self {
            Self::One(crc) => std::slice::from_ref(crc),
            Self::Many(crcs) => crcs,
        }
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Self::One(_) => 0,
            Self::Many(crcs) => size_of_val::<[u32]>(crcs),
        }
    }
}

impl From<&[u32]> for ChunkCrcs {
    fn from(crcs: &[u32]) -> Self {
        match crcs {
            [crc] => Self::One(*crc),
            crcs => Self::Many(crcs.into()),
        }
    }
}

/// The lifecycle state of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockState {
    /// The data or the record is not durable yet, and the put is not acknowledged.
    Pending,
    /// The block is durable and readable.
    Live,
    /// The block is being freed, but the free record is not durable yet.
    Freeing,
    /// The block is freed and removed from the index, but still has readers.
    Zombie,
}

/// A block.
#[derive(Debug)]
pub struct BlockEntry {
    /// The group.
    pub pg: PgId,
    /// LSN of the put record. Recovery skips verification if it is at or below the device's
    /// durability mark. See invariant 12 (log corruption).
    pub lsn: Lsn,
    /// Checksums of its chunks.
    pub crcs: ChunkCrcs,
    /// The device chunk that holds it.
    pub chunk: u32,
    /// Its index in its page's list.
    position: u32,
    /// Number of readers.
    pub pins: u16,
    /// Its slot in the device chunk.
    pub slot: u8,
    /// Its index in the parity group.
    pub index: u8,
    /// log2 of its size, in bytes.
    pub block_log2: u8,
    /// log2 of its chunks' size, in bytes.
    pub chunk_log2: u8,
    /// Its lifecycle state.
    pub state: BlockState,
    /// Whether its home partition has confirmed the commit.
    pub commit_status: CommitStatus,
}

const _: () = assert!(size_of::<Option<BlockEntry>>() == 64, "one cache line");

/// Whether a block is known to be committed. See invariant 1 (orphan blocks).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitStatus {
    /// The home partition has not been queried, or has not decided.
    Unconfirmed,
    /// Unconfirmed, and put after the device had confirmed all blocks through its slot. A restart
    /// must still query it.
    UnconfirmedLate,
    /// The home partition confirmed that the group is committed and lists this device.
    Confirmed,
}

impl BlockEntry {
    /// Creates the entry of a newly allocated block.
    pub fn new(key: BlockKey, address: BlockAddress, sizes: SizesLog2, crcs: ChunkCrcs) -> Self {
        Self {
            pg: key.pg,
            lsn: Lsn(0),
            crcs,
            chunk: address.chunk,
            position: 0,
            pins: 0,
            slot: address.slot,
            index: key.index,
            block_log2: sizes.block,
            chunk_log2: sizes.chunk,
            state: BlockState::Pending,
            commit_status: CommitStatus::Unconfirmed,
        }
    }

    /// The block's key.
    pub const fn key(&self) -> BlockKey {
        BlockKey { pg: self.pg, index: self.index }
    }

    /// The block's address.
    pub const fn address(&self) -> BlockAddress {
        BlockAddress { chunk: self.chunk, slot: self.slot }
    }

    /// Size, in bytes.
    pub const fn bytes(&self) -> usize {
        1 << self.block_log2
    }
}

/// Sizes of a block and of its chunks, as powers of two in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SizesLog2 {
    /// log2 of the block's size.
    pub block: u8,
    /// log2 of the chunks' size.
    pub chunk: u8,
}

/// The index of an entry in the table. It is reused after the entry is removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct EntryId(u32);

impl EntryId {
    /// The entry with this number.
    #[cfg(test)]
    pub fn new(number: usize) -> Self {
        Self(u32::try_from(number).unwrap())
    }

    /// The index, which is small if there are few entries.
    pub const fn number(self) -> usize {
        self.0 as usize
    }
}

/// Blocks that a pass over the table handles without yielding: about a millisecond of work.
pub(super) const BLOCKS_PER_YIELD: usize = 8192;

/// Entries per slab. A slab is one page of memory.
const SLAB: usize = 64;
/// The index has a shard for this many chunks. Growing one then moves at most 16,384 blocks of
/// 256 KiB, whatever the size of the device.
const CHUNKS_PER_SHARD: usize = 4096;
const SHARDS_MIN: usize = 64;
const SHARDS_MAX: usize = 1 << 16;

/// All blocks of a device.
pub struct BlockTable {
    slabs: Vec<Vec<Option<BlockEntry>>>,
    vacant: Vec<EntryId>,
    index: Vec<HashTable<EntryId>>,
    pages: Vec<Vec<EntryId>>,
    /// log2 of a page's size, in chunks.
    page_log2: u8,
    len: usize,
    crc_bytes: usize,
    page_crcs: PageCrcs,
}

pub(super) fn hash_of(key: BlockKey) -> u64 {
    FxBuildHasher.hash_one(key)
}

fn entry_at(slabs: &[Vec<Option<BlockEntry>>], id: EntryId) -> &BlockEntry {
    slabs[id.0 as usize / SLAB][id.0 as usize % SLAB].as_ref().expect("the id of an entry")
}

impl BlockTable {
    /// Creates an empty table for a device of `pages` pages of `2^page_log2` chunks.
    pub fn new(pages: u32, page_log2: u8) -> Self {
        let shards = ((pages as usize) << page_log2) / CHUNKS_PER_SHARD;
        let shards = shards.clamp(SHARDS_MIN, SHARDS_MAX).next_power_of_two();
        Self {
            slabs: Vec::new(),
            vacant: Vec::new(),
            index: (0..shards).map(|_| HashTable::new()).collect(),
            pages: (0..pages).map(|_| Vec::new()).collect(),
            page_log2,
            len: 0,
            crc_bytes: 0,
            page_crcs: PageCrcs::default(),
        }
    }

    /// Sizes the index for `blocks` more blocks.
    pub fn reserve(&mut self, blocks: usize) {
        let each = blocks / self.index.len();
        for shard in &mut self.index {
            shard.reserve(each, |id| hash_of(entry_at(&self.slabs, *id).key()));
        }
    }

    fn shard_of(&self, hash: u64) -> usize {
        // Use bits that the shard's hash table relies on least: neither the lowest nor the top seven.
        usize::try_from(hash >> 40).unwrap_or(0) & (self.index.len() - 1)
    }

    /// Frees the table, and yields between the steps.
    pub async fn drop_in_pieces(mut self, rt: Rt) {
        while !self.slabs.is_empty() {
            self.slabs.truncate(self.slabs.len().saturating_sub(BLOCKS_PER_YIELD / SLAB));
            rt.yield_to_io().await;
        }
    }

    /// The page that contains a chunk.
    pub fn page_of(&self, chunk: u32) -> u32 {
        chunk >> self.page_log2
    }

    /// Number of pages.
    pub fn page_count(&self) -> u32 {
        u32::try_from(self.pages.len()).expect("indexes fit in 32 bits")
    }

    /// Number of blocks, including pending ones.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Bytes of the checksums that are stored outside the entries.
    pub const fn crc_bytes(&self) -> usize {
        self.crc_bytes
    }

    /// Looks up a block by key.
    pub fn find(&self, key: BlockKey) -> Option<EntryId> {
        let hash = hash_of(key);
        self.index[self.shard_of(hash)]
            .find(hash, |id| entry_at(&self.slabs, *id).key() == key)
            .copied()
    }

    /// Returns an entry.
    ///
    /// # Panics
    /// If the id is not in use.
    pub fn get(&self, id: EntryId) -> &BlockEntry {
        entry_at(&self.slabs, id)
    }

    /// Returns an entry for modification. Its key and address must not change.
    ///
    /// # Panics
    /// If the id is not in use.
    pub fn get_mut(&mut self, id: EntryId) -> &mut BlockEntry {
        self.slabs[id.0 as usize / SLAB][id.0 as usize % SLAB].as_mut().expect("the id of an entry")
    }

    /// Adds a block. Its key must not be in the table.
    pub fn insert(&mut self, mut entry: BlockEntry) -> EntryId {
        let key = entry.key();
        assert!(self.find(key).is_none(), "block {key} is already in the table");
        let page = self.page_of(entry.chunk) as usize;
        entry.position = u32::try_from(self.pages[page].len()).expect("slots of a page");
        self.crc_bytes += entry.crcs.heap_bytes();
        let id = self.vacant.pop().unwrap_or_else(|| self.grow());
        self.slabs[id.0 as usize / SLAB][id.0 as usize % SLAB] = Some(entry);
        self.pages[page].push(id);
        let hash = hash_of(key);
        let (slabs, shard) = (&self.slabs, self.shard_of(hash));
        self.len += 1;
        self.index[shard].insert_unique(hash, id, |other| hash_of(entry_at(slabs, *other).key()));
        id
    }

    fn grow(&mut self) -> EntryId {
        let first = u32::try_from(self.slabs.len() * SLAB).expect("fewer than 2^32 blocks");
        let mut slab = Vec::with_capacity(SLAB);
        slab.resize_with(SLAB, || None);
        self.slabs.push(slab);
        let slab_len = u32::try_from(SLAB).expect("small");
        self.vacant.extend((first + 1..first + slab_len).rev().map(EntryId));
        EntryId(first)
    }

    /// Removes a block from the index and its page. The entry stays until [`BlockTable::remove`].
    pub fn unlink(&mut self, id: EntryId) {
        let key = self.get(id).key();
        let hash = hash_of(key);
        let shard = self.shard_of(hash);
        self.len -= 1;
        let found = self.index[shard].find_entry(hash, |other| *other == id);
        found.expect("a linked entry is in the index").remove();
        let (chunk, position) = (self.get(id).chunk, self.get(id).position);
        let page = self.page_of(chunk) as usize;
        self.pages[page].swap_remove(position as usize);
        if let Some(moved) = self.pages[page].get(position as usize).copied() {
            self.get_mut(moved).position = position;
        }
    }

    /// Drops an entry that was unlinked.
    pub fn remove(&mut self, id: EntryId) -> BlockEntry {
        let cell = &mut self.slabs[id.0 as usize / SLAB][id.0 as usize % SLAB];
        let entry = cell.take().expect("the id of an entry");
        self.crc_bytes -= entry.crcs.heap_bytes();
        self.page_crcs.evict(id);
        self.vacant.push(id);
        entry
    }

    /// The cache of prefix CRCs.
    pub const fn page_crcs(&self) -> &PageCrcs {
        &self.page_crcs
    }

    /// The cache of prefix CRCs, for modification.
    pub const fn page_crcs_mut(&mut self) -> &mut PageCrcs {
        &mut self.page_crcs
    }

    /// The blocks of a page.
    pub fn page(&self, page: u32) -> impl ExactSizeIterator<Item = &BlockEntry> {
        self.pages[page as usize].iter().map(|id| self.get(*id))
    }

    /// Ids of the blocks of a page.
    #[cfg(feature = "mutants")]
    pub fn page_ids(&self, page: u32) -> &[EntryId] {
        &self.pages[page as usize]
    }

    /// Bytes of memory, without the cache of checksums.
    pub fn memory_bytes(&self) -> usize {
        let buckets = |shard: &HashTable<EntryId>| shard.capacity() * 8 / 7;
        let index: usize =
            self.index.iter().map(buckets).sum::<usize>() * (size_of::<EntryId>() + 1);
        let ids: usize =
            self.pages.iter().map(Vec::capacity).sum::<usize>() + self.vacant.capacity();
        self.slabs.len() * SLAB * size_of::<Option<BlockEntry>>()
            + index
            + ids * size_of::<EntryId>()
            + self.pages.len() * size_of::<Vec<EntryId>>()
            + self.crc_bytes()
    }
}
