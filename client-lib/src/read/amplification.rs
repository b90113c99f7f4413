//! Limits read amplification for files that are read in a different order than they were written.
//!
//! A sequential reader fetches whole segments, because it will want the rest of each. If the file
//! was written at random, or by more ranks than the cache has segments, the rest is evicted before
//! it is needed, and every 4 KiB costs a segment. For such files only the wanted pages are fetched.

use std::collections::VecDeque;
use std::rc::Rc;

use bb_pgio::PgSlice;
use bb_proto::{Capability, PgBody, PgDescriptor};
use futures_util::future::join;
use futures_util::{StreamExt, stream};
use rustc_hash::{FxHashMap, FxHashSet};

use super::cache::{CacheKey, SEGMENT_BYTES};
use super::map_cache::GrantedGroup;
use super::readahead::AHEAD_PARALLEL;
use super::{ExtentSource, ReadExtent, Reader, WHOLE_BYTES_MAX, index, segments};

/// The smallest unit that a device reads.
const PAGE_BYTES: usize = 4096;
/// Whole segments are used as long as they fetch at most this many bytes per wanted byte.
const AMPLIFICATION_MAX: u64 = 3;
/// Minimum sample size in segments, however small the cache is.
const SEGMENTS_MIN: usize = 16;
/// Number of blocks whose pages are fetched concurrently.
const BLOCKS_PARALLEL: usize = 64;

/// Estimates the read amplification of fetching whole segments, by simulating the cache.
#[derive(Default)]
pub(crate) struct Amplification {
    /// The simulated cache: its keys, the same keys oldest first, and its size.
    cached: FxHashSet<CacheKey>,
    order: VecDeque<CacheKey>,
    cached_bytes: u64,
    /// Bytes that would have been fetched since the last estimate, and bytes that were wanted.
    segment_bytes: u64,
    wanted_bytes: u64,
    is_high: bool,
}

impl Amplification {
    /// True if this read alone would fill the cache with segments of which it uses little.
    pub fn is_high_for(plans: &[ReadExtent], cache_bytes: u64) -> bool {
        plans.len() >= SEGMENTS_MIN && Self::default().add(plans, cache_bytes)
    }

    /// True if little was used of the last cacheful of segments.
    pub const fn is_high(&self) -> bool {
        self.is_high
    }

    /// Accounts for the extents that are read next. Returns [`Amplification::is_high`].
    pub fn add(&mut self, plans: &[ReadExtent], cache_bytes: u64) -> bool {
        let cache_bytes = cache_bytes.max((SEGMENTS_MIN * SEGMENT_BYTES) as u64);
        for plan in plans {
            let ExtentSource::Group { descriptor, pg_offset } = &plan.source else { continue };
            if descriptor.data_bytes() <= WHOLE_BYTES_MAX {
                continue;
            }
            let len = plan.range.end - plan.range.start;
            self.wanted_bytes += len;
            for key in segments(descriptor, *pg_offset, index(len)) {
                self.fetch(key, cache_bytes);
            }
            if self.segment_bytes > cache_bytes {
                self.is_high = self.segment_bytes > AMPLIFICATION_MAX * self.wanted_bytes;
                (self.segment_bytes, self.wanted_bytes) = (0, 0);
            }
        }
        self.is_high
    }

    fn fetch(&mut self, segment: CacheKey, cache_bytes: u64) {
        if !self.cached.insert(segment) {
            return;
        }
        self.order.push_back(segment);
        self.cached_bytes += segment.len() as u64;
        self.segment_bytes += segment.len() as u64;
        while self.cached_bytes > cache_bytes
            && let Some(old) = self.order.pop_front()
        {
            self.cached.remove(&old);
            self.cached_bytes -= old.len() as u64;
        }
    }
}

/// The pages that hold a range of a group's data.
pub(crate) fn pages(
    descriptor: &PgDescriptor,
    pg_offset: usize,
    len: usize,
) -> impl Iterator<Item = CacheKey> + Clone + use<> {
    let pg = descriptor.pg;
    (pg_offset / PAGE_BYTES..(pg_offset + len).div_ceil(PAGE_BYTES))
        .map(move |page| CacheKey::new(pg, page * PAGE_BYTES, PAGE_BYTES))
}

/// The data block that contains the whole range, if there is one.
fn block_of(descriptor: &GrantedGroup, key: CacheKey) -> Option<usize> {
    let PgBody::Blocks { block_log2, .. } = &descriptor.body else { return None };
    let range = key.range();
    let block = range.start.checked_shr(u32::from(*block_log2))?;
    (block == (range.end - 1).checked_shr(u32::from(*block_log2))?).then_some(block)
}

impl Reader {
    /// Prefetches the pages of these extents, but no more than will stay cached until they are
    /// read.
    pub async fn prefetch_pages(&self, capability: &Capability, plans: &[ReadExtent]) {
        let pages_max = index(self.options.read_cache_bytes / 4) / PAGE_BYTES;
        let (mut wanted, mut small, mut new) = (Vec::new(), Vec::new(), FxHashSet::default());
        for plan in plans {
            let ExtentSource::Group { descriptor, pg_offset } = &plan.source else { continue };
            let len = index(plan.range.end - plan.range.start);
            let of_group = |key| (descriptor.clone(), key);
            let mut segments = segments(descriptor, *pg_offset, len);
            if descriptor.data_bytes() <= WHOLE_BYTES_MAX {
                small.extend(segments.map(of_group));
            } else if !segments.all(|key| self.cache.contains(key)) {
                let is_new = |key: &CacheKey| self.cache.peek(*key).is_none() && new.insert(*key);
                let pages = pages(descriptor, *pg_offset, len).filter(is_new);
                wanted.extend(pages.take(pages_max - wanted.len()).map(of_group));
            }
        }
        let in_blocks = self.prefetch_vectored(capability, wanted, BLOCKS_PARALLEL);
        join(in_blocks, self.prefetch_ranges(capability, small, AHEAD_PARALLEL)).await;
    }

    /// Prefetches non-contiguous ranges with one request per block, `parallel` at a time. All
    /// ranges are marked as in flight up front. Otherwise the reader would overtake the prefetch
    /// and request each one separately.
    pub async fn prefetch_vectored(
        &self,
        capability: &Capability,
        wanted: Vec<(Rc<GrantedGroup>, CacheKey)>,
        parallel: usize,
    ) {
        // Blocks, in the order in which they are needed.
        let (mut blocks, mut indexes) = (Vec::new(), FxHashMap::default());
        // Ranges that span two blocks or are inline.
        let mut others = Vec::new();
        for (group, key) in wanted {
            let Some(block) = block_of(&group, key) else {
                others.push((group, key));
                continue;
            };
            let Some(fetching) = self.cache.claim(key) else { continue };
            let position = *indexes.entry((group.pg, block)).or_insert_with(|| {
                blocks.push((group, Vec::new()));
                blocks.len() - 1
            });
            blocks[position].1.push((key.range(), fetching));
        }
        let in_blocks =
            stream::iter(blocks).for_each_concurrent(parallel, |(group, mut claimed)| async move {
                self.rpc.count(|counters| counters.read_ahead += claimed.len() as u64);
                claimed.sort_by_key(|(range, _)| range.start);
                let (ranges, fetching): (Vec<_>, Vec<_>) = claimed.into_iter().unzip();
                let got =
                    self.io.fetch_vectored(&group.capability(capability), &group, &ranges).await;
                // On failure, the reader fetches the range itself.
                for (fetching, slice) in fetching.into_iter().zip(got.into_iter().flatten()) {
                    let bytes = slice.bytes.len() as u64;
                    fetching.done_with_share(&Rc::new(vec![slice]), bytes);
                }
            });
        join(in_blocks, self.prefetch_ranges(capability, others, AHEAD_PARALLEL)).await;
    }

    /// Returns the pages of an extent if all of them were prefetched. No page is held while waiting
    /// for another (invariant 14, no deadlock when full).
    pub async fn prefetched_pages(
        &self,
        pages: impl Iterator<Item = CacheKey> + Clone,
    ) -> Option<Vec<PgSlice>> {
        for key in pages.clone() {
            if let Some(in_flight) = self.cache.in_flight(key) {
                in_flight.notified().await;
            }
        }
        let mut slices = Vec::new();
        for key in pages {
            slices.extend(self.cache.peek(key)?.iter().cloned());
        }
        Some(slices)
    }
}
