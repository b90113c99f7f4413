//! The space allocator of a data device.
//!
//! The data area is divided into chunks of 1 MiB. A chunk is divided into slots of one size class
//! (4 KiB, 8 KiB, ... 1 MiB). An empty chunk can take any class. No class needs a fixed share, and
//! space freed by small blocks can hold large ones again.
//!
//! The allocator takes the lowest free slot of a class first, and takes new chunks after the last
//! one it took (next fit). Blocks written together are thus adjacent, and a freed chunk has time to
//! be unmapped. Allocation is deterministic.

use bitvec::slice::BitSlice;
use bitvec::view::BitView;

use super::bitmap::BitTree;

/// log2 of a chunk's size in bytes.
pub const CHUNK_LOG2: u8 = 20;
/// Size of a chunk, in bytes.
pub const CHUNK_BYTES: u64 = 1 << CHUNK_LOG2;
/// log2 of the smallest block, in bytes.
pub const BLOCK_LOG2_MIN: u8 = 12;

const CLASSES: usize = (CHUNK_LOG2 - BLOCK_LOG2_MIN) as usize + 1;

/// The location of a block in the data area.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BlockAddress {
    /// Index of the chunk.
    pub chunk: u32,
    /// Index of the slot within the chunk, in units of the chunk's size class.
    pub slot: u8,
}

impl BlockAddress {
    /// Offset in the data area, in bytes.
    pub fn offset(self, block_log2: u8) -> u64 {
        u64::from(self.chunk) * CHUNK_BYTES + (u64::from(self.slot) << block_log2)
    }
}

/// Why space cannot be claimed at an address that a log record names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ClaimError {
    /// The address is beyond the end of the device.
    #[error("the address is beyond the end of the device")]
    Outside,
    /// The slot is in use, or the chunk has another size class.
    #[error("the address belongs to another block")]
    Taken,
}

/// A set bit is a free slot. Only the two smallest classes need more than one word.
enum Slots {
    /// Up to 64.
    Few(u64),
    /// 128 or 256.
    Many(Box<[u64; 4]>),
}

impl Slots {
    fn all_free(count: usize) -> Self {
        if count <= 64 {
            return Self::Few(u64::MAX >> (64 - count));
        }
        let mut words = [0; 4];
        words[..count / 64].fill(u64::MAX);
        Self::Many(Box::new(words))
    }

    const fn heap_bytes(&self) -> usize {
        match self {
            Self::Few(_) => 0,
            Self::Many(_) => size_of::<[u64; 4]>(),
        }
    }

    fn bits(&mut self) -> &mut BitSlice<u64> {
        match self {
            Self::Few(word) => word.view_bits_mut(),
            Self::Many(words) => words.view_bits_mut(),
        }
    }

    /// Searches whole words, for the same reason as [`BitTree`].
    fn first(&self) -> Option<usize> {
        let words = match self {
            Self::Few(word) => std::slice::from_ref(word),
            Self::Many(words) => &words[..],
        };
        let at = words.iter().position(|word| *word != 0)?;
        Some(at * 64 + words[at].trailing_zeros() as usize)
    }
}

struct Chunk {
    free: Slots,
    /// Slots in use; the chunk is empty at 0.
    used: u16,
    /// log2 of the slot size in bytes, or 0 if the chunk has no size class.
    block_log2: u8,
}

const _: () = assert!(size_of::<Chunk>() == 24);

/// Chunks per segment: 1 GiB of the device.
const SEGMENT: usize = 1024;

/// The chunks of a device. A segment is allocated at its first use, because all chunks of 15 TB
/// take 340 MB.
struct Chunks {
    segments: Vec<Vec<Chunk>>,
    len: usize,
    /// Memory of the allocated segments and of their chunks' slots.
    bytes: usize,
}

impl Chunks {
    fn new(len: usize) -> Self {
        let segments = (0..len.div_ceil(SEGMENT)).map(|_| Vec::new()).collect();
        Self { segments, len, bytes: 0 }
    }

    const fn len(&self) -> usize {
        self.len
    }

    fn get_mut(&mut self, at: usize) -> &mut Chunk {
        let segment = &mut self.segments[at / SEGMENT];
        if segment.is_empty() {
            let count = SEGMENT.min(self.len - at / SEGMENT * SEGMENT);
            segment.resize_with(count, || Chunk { free: Slots::Few(0), used: 0, block_log2: 0 });
            self.bytes += count * size_of::<Chunk>();
        }
        &mut segment[at % SEGMENT]
    }

    /// Changes the size class of an empty chunk.
    fn reset(&mut self, at: usize, block_log2: u8, free: Slots) {
        self.bytes += free.heap_bytes();
        let old = std::mem::replace(self.get_mut(at), Chunk { free, used: 0, block_log2 });
        self.bytes -= old.free.heap_bytes();
    }
}

/// The allocator state of one device.
pub struct BlockAllocator {
    chunks: Chunks,
    /// Chunks that have no size class and can be allocated.
    empty: BitTree,
    /// Empty chunks that have not been unmapped since their last use.
    needs_unmap: BitTree,
    /// Empty chunks of a file whose unmap waits for an administrator's request.
    deferred: BitTree,
    /// Per class: chunks with a free slot.
    partial: [BitTree; CLASSES],
    /// Chunks that are being unmapped.
    unmapping: usize,
    /// Where the search for an empty chunk begins.
    cursor: usize,
    /// Number of empty chunks that only rebuild and repack may use.
    reserve_chunks: usize,
    used_bytes: u64,
}

fn class_of(block_log2: u8) -> usize {
    assert!((BLOCK_LOG2_MIN..=CHUNK_LOG2).contains(&block_log2), "no such block size");
    usize::from(block_log2 - BLOCK_LOG2_MIN)
}

fn slots_of(block_log2: u8) -> usize {
    1 << (CHUNK_LOG2 - block_log2)
}

impl BlockAllocator {
    /// Creates an allocator with `chunks` empty chunks, of which `reserve_chunks` are not for
    /// clients.
    pub fn new(chunks: u32, reserve_chunks: u32) -> Self {
        let bound = chunks as usize;
        Self {
            chunks: Chunks::new(bound),
            empty: BitTree::full(bound),
            needs_unmap: BitTree::new(bound),
            deferred: BitTree::new(bound),
            partial: std::array::from_fn(|_| BitTree::new(bound)),
            unmapping: 0,
            cursor: 0,
            reserve_chunks: reserve_chunks as usize,
            used_bytes: 0,
        }
    }

    /// Allocates a slot. Returns `None` if there is none, or if only the reserve is left and the
    /// caller may not use it.
    pub fn allocate(&mut self, block_log2: u8, may_use_reserve: bool) -> Option<BlockAddress> {
        let class = class_of(block_log2);
        let at = match self.partial[class].first() {
            Some(at) => at,
            None => {
                if !may_use_reserve && self.empty.len() <= self.reserve_chunks {
                    return None;
                }
                let at = self.empty.first_from(self.cursor).or_else(|| self.empty.first())?;
                self.cursor = at + 1;
                self.assign(at, block_log2);
                at
            }
        };
        let slot = self.chunks.get_mut(at).free.first().expect("a partial chunk has a free slot");
        self.occupy(at, slot);
        Some(BlockAddress {
            chunk: u32::try_from(at).expect("indexes fit in 32 bits"),
            slot: u8::try_from(slot).expect("at most 256 slots"),
        })
    }

    /// Allocates a specific slot, during log replay.
    ///
    /// # Errors
    /// [`ClaimError`].
    pub fn claim(&mut self, address: BlockAddress, block_log2: u8) -> Result<(), ClaimError> {
        let (at, slot) = (address.chunk as usize, usize::from(address.slot));
        if at >= self.chunks.len() || slot >= slots_of(block_log2) {
            return Err(ClaimError::Outside);
        }
        if self.empty.contains(at) {
            self.assign(at, block_log2);
        } else if self.chunks.get_mut(at).block_log2 != block_log2 {
            return Err(ClaimError::Taken);
        }
        if !self.chunks.get_mut(at).free.bits()[slot] {
            return Err(ClaimError::Taken);
        }
        self.occupy(at, slot);
        Ok(())
    }

    /// Frees a slot.
    ///
    /// # Panics
    /// If the slot is not allocated. A double free would lead to data loss, so the process must
    /// stop.
    pub fn release(&mut self, address: BlockAddress) {
        let (at, slot) = (address.chunk as usize, usize::from(address.slot));
        let chunk = self.chunks.get_mut(at);
        assert!(chunk.block_log2 != 0, "freed a slot of an empty chunk");
        let was_free = chunk.free.bits().replace(slot, true);
        assert!(!was_free, "double free of a slot");
        chunk.used -= 1;
        let class = class_of(chunk.block_log2);
        self.used_bytes -= 1 << chunk.block_log2;
        if chunk.used > 0 {
            self.partial[class].insert(at);
            return;
        }
        self.partial[class].remove(at);
        self.chunks.reset(at, 0, Slots::Few(0));
        self.empty.insert(at);
        self.needs_unmap.insert(at);
    }

    fn assign(&mut self, at: usize, block_log2: u8) {
        self.empty.remove(at);
        self.needs_unmap.remove(at);
        self.deferred.remove(at);
        self.chunks.reset(at, block_log2, Slots::all_free(slots_of(block_log2)));
        self.partial[class_of(block_log2)].insert(at);
    }

    fn occupy(&mut self, at: usize, slot: usize) {
        let chunk = self.chunks.get_mut(at);
        chunk.free.bits().set(slot, false);
        chunk.used += 1;
        self.used_bytes += 1 << chunk.block_log2;
        if chunk.free.first().is_none() {
            self.partial[class_of(chunk.block_log2)].remove(at);
        }
    }

    /// Takes up to `chunks_max` adjacent chunks that await an unmap out of the free pool.
    pub fn begin_unmap(&mut self, chunks_max: u32) -> Option<UnmapRun> {
        let first = self.needs_unmap.first()?;
        let mut count = 0;
        while count < chunks_max as usize
            && first + count < self.chunks.len()
            && self.needs_unmap.remove(first + count)
        {
            self.empty.remove(first + count);
            count += 1;
        }
        self.unmapping += count;
        Some(UnmapRun { first, count })
    }

    /// Returns the chunks to the free pool, whether or not the unmap succeeded. They are not
    /// unmapped again until they have been used and freed.
    #[expect(clippy::needless_pass_by_value, reason = "a run ends once")]
    pub fn end_unmap(&mut self, run: UnmapRun) {
        for at in run.first..run.first + run.count {
            self.empty.insert(at);
        }
        self.unmapping -= run.count;
    }

    /// Sets aside the chunks that await an unmap, until [`Self::requeue_unmap`].
    pub fn defer_unmap(&mut self) {
        while let Some(at) = self.needs_unmap.first() {
            self.needs_unmap.remove(at);
            self.deferred.insert(at);
        }
    }

    /// Queues the deferred chunks for an unmap, or with `all` every empty chunk.
    pub fn requeue_unmap(&mut self, all: bool) {
        self.needs_unmap.insert_all(if all { &self.empty } else { &self.deferred });
        self.deferred = BitTree::new(self.chunks.len());
    }

    /// Bytes in chunks that are in use, or have been used since their last unmap.
    pub const fn modified_bytes(&self) -> u64 {
        let clean = self.empty.len() - self.needs_unmap.len() - self.deferred.len();
        (self.chunks.len() - clean) as u64 * CHUNK_BYTES
    }

    /// Size of the data area, in bytes.
    pub const fn capacity_bytes(&self) -> u64 {
        self.chunks.len() as u64 * CHUNK_BYTES
    }

    /// The capacity without the reserve.
    pub const fn client_capacity_bytes(&self) -> u64 {
        self.chunks.len().saturating_sub(self.reserve_chunks) as u64 * CHUNK_BYTES
    }

    /// Bytes in allocated slots.
    pub const fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Bytes in empty chunks that await an unmap or are being unmapped.
    pub const fn unmap_bytes(&self) -> u64 {
        (self.needs_unmap.len() + self.unmapping) as u64 * CHUNK_BYTES
    }

    /// Bytes in empty chunks that are available to clients.
    pub const fn client_free_bytes(&self) -> u64 {
        (self.empty.len() + self.unmapping).saturating_sub(self.reserve_chunks) as u64 * CHUNK_BYTES
    }

    /// True while chunks are being unmapped. A failed allocation may then succeed later.
    pub const fn is_unmapping(&self) -> bool {
        self.unmapping > 0
    }

    /// Bytes of memory.
    pub fn memory_bytes(&self) -> usize {
        let trees = self.partial.iter().chain([&self.empty, &self.needs_unmap, &self.deferred]);
        self.chunks.bytes
            + self.chunks.segments.len() * size_of::<Vec<Chunk>>()
            + trees.map(BitTree::memory_bytes).sum::<usize>()
    }
}

/// Chunks that are being unmapped and cannot be allocated.
#[must_use]
#[derive(Debug, PartialEq, Eq)]
pub struct UnmapRun {
    first: usize,
    count: usize,
}

impl UnmapRun {
    /// Offset in the data area and length, in bytes.
    pub const fn range(&self) -> (u64, u64) {
        (self.first as u64 * CHUNK_BYTES, self.count as u64 * CHUNK_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Allocate { block_log2: u8, reserve: bool },
        Release(usize),
        Unmap(u32),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (12_u8..=20, any::<bool>())
                .prop_map(|(block_log2, reserve)| Step::Allocate { block_log2, reserve }),
            3 => any::<usize>().prop_map(Step::Release),
            1 => (1_u32..4).prop_map(Step::Unmap),
        ]
    }

    /// The allocated byte ranges, which are all that the allocator must get right.
    type Model = BTreeMap<u64, u64>;

    fn take(model: &mut Model, offset: u64, len: u64, capacity: u64) {
        assert!(offset + len <= capacity, "outside of the device");
        let before = model.range(..offset + len).next_back();
        assert!(before.is_none_or(|(start, len)| start + len <= offset), "overlaps another block");
        model.insert(offset, len);
    }

    proptest! {
        #[test]
        fn allocations_never_overlap_or_leak(
            chunks in 1_u32..9,
            reserve in 0_u32..3,
            steps in prop::collection::vec(step(), 1..400),
        ) {
            let mut space = BlockAllocator::new(chunks, reserve);
            let mut replayed = BlockAllocator::new(chunks, reserve);
            let capacity = space.capacity_bytes();
            let (mut model, mut held) = (Model::new(), Vec::new());
            for step in steps {
                match step {
                    Step::Allocate { block_log2, reserve: may } => {
                        let len = 1 << block_log2;
                        match space.allocate(block_log2, may) {
                            Some(address) => {
                                take(&mut model, address.offset(block_log2), len, capacity);
                                held.push((address, block_log2));
                                prop_assert_eq!(replayed.claim(address, block_log2), Ok(()));
                                prop_assert_eq!(
                                    replayed.claim(address, block_log2),
                                    Err(ClaimError::Taken)
                                );
                            }
                            None => prop_assert!(
                                !may || model.len() >= chunks as usize,
                                "refused while a whole chunk was empty"
                            ),
                        }
                    }
                    Step::Release(which) if !held.is_empty() => {
                        let (address, block_log2) = held.swap_remove(which % held.len());
                        prop_assert!(model.remove(&address.offset(block_log2)).is_some());
                        space.release(address);
                        replayed.release(address);
                    }
                    Step::Release(_) => {}
                    Step::Unmap(chunks_max) => {
                        if let Some(run) = space.begin_unmap(chunks_max) {
                            let (offset, len) = run.range();
                            take(&mut model, offset, len, capacity);
                            model.remove(&offset);
                            // Chunks being unmapped are never allocated.
                            if let Some(other) = space.allocate(20, true) {
                                let at = other.offset(20);
                                prop_assert!(at < offset || at >= offset + len);
                                space.release(other);
                            }
                            space.end_unmap(run);
                        }
                    }
                }
                let used: u64 = model.values().sum();
                prop_assert_eq!(space.used_bytes(), used);
                prop_assert_eq!(replayed.used_bytes(), used);
            }
            for (address, _) in held {
                space.release(address);
            }
            prop_assert_eq!(space.used_bytes(), 0);
            for _ in 0..chunks {
                prop_assert!(space.allocate(20, true).is_some(), "an empty device gives every chunk");
            }
            prop_assert_eq!(space.allocate(12, true), None);
        }
    }

    #[test]
    fn chunk_is_modified_from_its_first_use_until_its_unmap() {
        let mut space = BlockAllocator::new(4, 0);
        let taken: Vec<_> = (0..3).map(|_| space.allocate(20, true).expect("free")).collect();
        space.release(taken[0]);
        space.release(taken[1]);
        space.defer_unmap();
        assert_eq!((space.modified_bytes(), space.unmap_bytes()), (3 << 20, 0));
        // A deferred chunk that is used again must not be unmapped.
        space.claim(taken[0], 20).expect("free");
        space.requeue_unmap(false);
        let run = space.begin_unmap(4).expect("a run");
        assert_eq!(run.range(), (1 << 20, 1 << 20));
        space.end_unmap(run);
        assert_eq!(space.modified_bytes(), 2 << 20);
        space.requeue_unmap(true);
        assert_eq!(space.unmap_bytes(), 2 << 20);
    }

    #[test]
    fn large_device_takes_memory_only_for_the_used_segments() {
        let chunks = 14_305_114;
        let mut space = BlockAllocator::new(chunks, 0);
        let empty = space.memory_bytes();
        assert!(empty < 2 * chunks as usize, "{empty} bytes");
        let last = BlockAddress { chunk: chunks - 1, slot: 255 };
        space.claim(last, 12).expect("free");
        assert_eq!(
            space.claim(BlockAddress { chunk: chunks, slot: 0 }, 12),
            Err(ClaimError::Outside)
        );
        space.release(last);
        assert_eq!(space.memory_bytes() - empty, chunks as usize % SEGMENT * size_of::<Chunk>());
    }

    #[test]
    fn clients_leave_the_reserve_to_rebuild() {
        let mut space = BlockAllocator::new(4, 1);
        let taken: Vec<_> = std::iter::from_fn(|| space.allocate(20, false)).collect();
        assert_eq!(taken.len(), 3);
        assert_eq!(space.client_free_bytes(), 0);
        assert!(space.allocate(20, true).is_some());
        assert!(space.allocate(20, true).is_none());
    }

    #[test]
    #[should_panic(expected = "double free")]
    fn double_free_panics() {
        let mut space = BlockAllocator::new(1, 0);
        let address = space.allocate(12, true).expect("free space");
        let _other = space.allocate(12, true).expect("free space");
        space.release(address);
        space.release(address);
    }
}
