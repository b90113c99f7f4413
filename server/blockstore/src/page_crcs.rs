//! A cache of prefix CRCs, which lets a small read fetch only the requested pages from the device.
//!
//! Each chunk has one CRC, so verifying a single page would require the whole chunk. Computing that
//! CRC yields the CRC of each prefix (the first page, the first two and so on) at no extra cost.
//! The CRC of any page range follows from the two prefix CRCs at its ends, without reading the
//! data.
//!
//! Entries lost to a restart or to eviction are rebuilt by the next read of the chunk.

use std::ops::Range;
use std::sync::LazyLock;

use bb_erasure::{Shift, crc32c_append, crc32c_combined};
use bb_proto::PAGE_LOG2;

use super::table::EntryId;

/// Capacity of the cache per device, in blocks. A 1 MiB block with 16 KiB chunks takes 768 bytes,
/// so the cache uses at most 48 MiB for 64 GiB of such blocks.
const BLOCKS_MAX: usize = 1 << 16;

/// The prefix CRCs of each chunk of a block, in order. Each prefix is one page longer than the
/// previous one, and the whole chunk is excluded. Unknown entries are zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixCrcs(Box<[u32]>);

/// Computes the CRC of each chunk of `bytes` and checks it with `is_valid(index, crc)`. Returns the
/// prefix CRCs computed on the way.
///
/// # Errors
/// The index of the first invalid chunk.
pub fn check_chunks(
    bytes: &[u8],
    chunk_log2: u8,
    is_valid: impl Fn(usize, u32) -> bool,
) -> Result<PrefixCrcs, usize> {
    let pages_log2 = chunk_log2 - PAGE_LOG2;
    let mut prefix_crcs =
        Vec::with_capacity((bytes.len() >> chunk_log2) * prefixes_per_chunk(chunk_log2));
    let mut crc = 0;
    for (number, page) in bb_erasure::chunks(bytes, 1 << PAGE_LOG2).enumerate() {
        crc = crc32c_append(crc, page);
        let chunk = number >> pages_log2;
        if (number + 1) >> pages_log2 == chunk {
            prefix_crcs.push(crc);
        } else if is_valid(chunk, crc) {
            crc = 0;
        } else {
            return Err(chunk);
        }
    }
    Ok(PrefixCrcs(prefix_crcs.into()))
}

const fn prefixes_per_chunk(chunk_log2: u8) -> usize {
    (1 << (chunk_log2 - PAGE_LOG2)) - 1
}

/// The CRC shift operators, indexed by number of pages.
static SHIFTS: LazyLock<Vec<Shift>> = LazyLock::new(|| {
    (0..=u8::MAX).map(|pages| Shift::of_bytes(usize::from(pages) << PAGE_LOG2)).collect()
});

/// The shift by one page, as a table for each byte of a CRC. Most small reads need this shift, and
/// four lookups take a thirtieth of the instructions of the multiplication.
static ONE_PAGE: LazyLock<[[u32; 256]; 4]> = LazyLock::new(|| {
    [0, 8, 16, 24].map(|bits| {
        let mut table = [0; 256];
        for (byte, entry) in (0_u32..).zip(&mut table) {
            *entry = crc32c_combined(byte << bits, 0, SHIFTS[1]);
        }
        table
    })
});

/// A direct-mapped cache of the prefix CRCs of a device's blocks.
#[derive(Default)]
pub struct PageCrcs {
    /// Indexed by entry id. Ids are small if there are few blocks, so the vector grows on demand.
    slots: Vec<Option<(EntryId, PrefixCrcs)>>,
}

impl PageCrcs {
    fn slot(id: EntryId) -> usize {
        id.number() % BLOCKS_MAX
    }

    /// Caches a block's prefix CRCs, evicting any other block in the same slot.
    pub fn insert(&mut self, id: EntryId, prefix_crcs: PrefixCrcs) {
        if prefix_crcs.0.is_empty() {
            return;
        }
        let slot = Self::slot(id);
        if slot >= self.slots.len() {
            self.slots.resize(slot + 1, None);
        }
        self.slots[slot] = Some((id, prefix_crcs));
    }

    /// Caches the prefix CRCs of one chunk of a block that has `chunks` chunks.
    pub fn insert_chunk(
        &mut self,
        id: EntryId,
        chunks: usize,
        chunk: usize,
        of_chunk: &PrefixCrcs,
    ) {
        let count = of_chunk.0.len();
        if self.get(id).is_none() {
            self.insert(id, PrefixCrcs(vec![0; chunks * count].into()));
        }
        if let Some(Some((_, known))) = self.slots.get_mut(Self::slot(id)) {
            known.0[chunk * count..][..count].copy_from_slice(&of_chunk.0);
        }
    }

    /// The CRC that the range `pages` of a chunk had when it was put, if it can be derived from the
    /// cache. `crc` is the whole chunk's CRC.
    pub fn of_pages(
        &self,
        id: EntryId,
        (chunk, chunk_log2, crc): (usize, u8, u32),
        pages: &Range<u8>,
    ) -> Option<u32> {
        let count = prefixes_per_chunk(chunk_log2);
        let known = self.get(id)?.0.get(chunk * count..)?.get(..count)?;
        if known.iter().all(|crc| *crc == 0) {
            return None;
        }
        // The empty prefix has CRC 0, and the full prefix has the chunk's CRC.
        let through = |page: u8| match usize::from(page) {
            0 => 0,
            page => known.get(page - 1).copied().unwrap_or(crc),
        };
        let (before, after) = (through(pages.start), through(pages.end));
        if pages.len() != 1 {
            return Some(crc32c_combined(before, after, SHIFTS[pages.len()]));
        }
        let tables = ONE_PAGE.iter().zip(before.to_le_bytes());
        Some(tables.fold(after, |crc, (table, byte)| crc ^ table[usize::from(byte)]))
    }

    /// Evicts a block.
    pub fn evict(&mut self, id: EntryId) {
        if self.get(id).is_some() {
            self.slots[Self::slot(id)] = None;
        }
    }

    fn get(&self, id: EntryId) -> Option<&PrefixCrcs> {
        let (owner, known) = self.slots.get(Self::slot(id))?.as_ref()?;
        (*owner == id).then_some(known)
    }
}

#[cfg(test)]
mod tests {
    use bb_erasure::crc32c;
    use proptest::prelude::*;

    use super::*;

    const PAGE: usize = 1 << PAGE_LOG2;

    #[expect(clippy::cast_possible_truncation, reason = "it is less than 251")]
    fn bytes(pages: usize) -> Vec<u8> {
        (0..pages * PAGE).map(|i| ((i * 7 + i / PAGE) % 251) as u8).collect()
    }

    fn prefix_crcs_of(block: &[u8], chunk_log2: u8) -> PrefixCrcs {
        check_chunks(block, chunk_log2, |chunk, crc| {
            crc == crc32c(&block[chunk << chunk_log2..(chunk + 1) << chunk_log2])
        })
        .unwrap()
    }

    proptest! {
        #[test]
        fn page_range_crc_is_derived_from_prefix_crcs(
            chunk_log2 in 13_u8..17,
            chunk in 0_usize..4,
            ends in (0_u8..16, 1_u8..=16),
            single_chunk: bool,
        ) {
            let block = bytes(4 << (chunk_log2 - PAGE_LOG2));
            let count = 1 << (chunk_log2 - PAGE_LOG2);
            let pages = ends.0 % count..ends.1.min(count);
            prop_assume!(pages.start < pages.end);
            let of_chunk = &block[chunk << chunk_log2..(chunk + 1) << chunk_log2];
            let mut crcs = PageCrcs::default();
            if single_chunk {
                crcs.insert_chunk(EntryId::new(7), 4, chunk, &prefix_crcs_of(of_chunk, chunk_log2));
            } else {
                crcs.insert(EntryId::new(7), prefix_crcs_of(&block, chunk_log2));
            }
            let chunk_info = (chunk, chunk_log2, crc32c(of_chunk));
            let part =
                &of_chunk[usize::from(pages.start) * PAGE..usize::from(pages.end) * PAGE];
            prop_assert_eq!(crcs.of_pages(EntryId::new(7), chunk_info, &pages), Some(crc32c(part)));
            let other = (if single_chunk { (chunk + 1) % 4 } else { 4 }, chunk_log2, 1);
            prop_assert_eq!(crcs.of_pages(EntryId::new(7), other, &pages), None);
        }
    }

    #[test]
    fn check_chunks_reports_the_first_invalid_chunk() {
        let block = bytes(16);
        assert_eq!(check_chunks(&block, 14, |chunk, _| chunk < 2), Err(2));
    }

    #[test]
    fn evicted_block_leaves_no_entry() {
        let mut crcs = PageCrcs::default();
        let (one, other) = (EntryId::new(3), EntryId::new(3 + BLOCKS_MAX));
        let known = prefix_crcs_of(&bytes(8), 14);
        let of = |crcs: &PageCrcs, id| crcs.of_pages(id, (0, 14, 9), &(0..1)).is_some();
        crcs.insert(one, known.clone());
        assert!(of(&crcs, one) && !of(&crcs, other));
        crcs.insert(other, known);
        assert!(!of(&crcs, one) && of(&crcs, other));
        crcs.evict(one);
        assert!(of(&crcs, other), "evicting one block keeps the other");
        crcs.evict(other);
        assert!(!of(&crcs, other));
        crcs.insert(one, prefix_crcs_of(&bytes(1), 12));
        assert!(!of(&crcs, one), "a one-page chunk has no prefixes");
    }
}
