//! Files that are read in another order than they were written in.
//!
//! Who reads in order gets whole segments of groups, because he will want the rest of each. Where a file was
//! written at random, or by more ranks than the cache has segments, that rest has left the cache by then: each
//! 4 KiB would cost a segment. Of such files only the pages are fetched that are wanted.

use std::collections::VecDeque;
use std::rc::Rc;

use bb_pgio::Piece;
use bb_proto::{Capability, PgBody, PgDescriptor};
use futures_util::future::join;
use futures_util::{StreamExt, stream};
use rustc_hash::{FxHashMap, FxHashSet};

use super::cache::{Key, SEGMENT_BYTES};
use super::map_cache::Granted;
use super::{Plan, Source, WHOLE_BYTES_MAX, index, segments};
use crate::client::Inner;

/// The least that a device reads.
const PAGE_BYTES: usize = 4096;
/// Segments are worth it while they have no more than so many bytes for each that is wanted.
const AMPLIFICATION_MAX: u64 = 3;
/// Fewer segments say nothing, however small the cache is.
const SEGMENTS_MIN: usize = 16;
/// Blocks that are asked for pages at a time.
const BLOCKS_PARALLEL: usize = 64;

/// What whole segments would bring a reader, whether he gets them or not.
#[derive(Default)]
pub(crate) struct Amplification {
    /// What the cache would hold; the same, oldest first; and its size.
    kept: FxHashSet<Key>,
    order: VecDeque<Key>,
    kept_bytes: u64,
    /// What would have been fetched since the last verdict, and what was wanted.
    segment_bytes: u64,
    wanted_bytes: u64,
    is_high: bool,
}

impl Amplification {
    /// True if one read by itself would fill a cache with segments of which it wants little.
    pub fn is_high_for(plans: &[Plan], cache_bytes: u64) -> bool {
        plans.len() >= SEGMENTS_MIN && Self::default().add(plans, cache_bytes)
    }

    /// True if little was wanted of the last segments that would have filled the cache.
    pub const fn is_high(&self) -> bool {
        self.is_high
    }

    /// These pieces are read next. Returns [`Amplification::is_high`].
    pub fn add(&mut self, plans: &[Plan], cache_bytes: u64) -> bool {
        let cache_bytes = cache_bytes.max((SEGMENTS_MIN * SEGMENT_BYTES) as u64);
        for plan in plans {
            let Source::Group { descriptor, pg_offset } = &plan.source else { continue };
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

    fn fetch(&mut self, segment: Key, cache_bytes: u64) {
        if !self.kept.insert(segment) {
            return;
        }
        self.order.push_back(segment);
        self.kept_bytes += segment.len() as u64;
        self.segment_bytes += segment.len() as u64;
        while self.kept_bytes > cache_bytes
            && let Some(old) = self.order.pop_front()
        {
            self.kept.remove(&old);
            self.kept_bytes -= old.len() as u64;
        }
    }
}

/// The pages that hold a range of a group's data.
pub(crate) fn pages(
    descriptor: &PgDescriptor,
    pg_offset: usize,
    len: usize,
) -> impl Iterator<Item = Key> + Clone + use<> {
    let pg = descriptor.pg;
    (pg_offset / PAGE_BYTES..(pg_offset + len).div_ceil(PAGE_BYTES))
        .map(move |page| Key::new(pg, page * PAGE_BYTES, PAGE_BYTES))
}

/// The data block that a piece lies in, if it is one.
fn block_of(descriptor: &Granted, key: Key) -> Option<usize> {
    let PgBody::Blocks { block_log2, .. } = &descriptor.body else { return None };
    let range = key.range();
    let block = range.start.checked_shr(u32::from(*block_log2))?;
    (block == (range.end - 1).checked_shr(u32::from(*block_log2))?).then_some(block)
}

impl Inner {
    /// Fetches the pages of pieces ahead, and no more than will stay until they are read.
    pub async fn fetch_pages(self: &Rc<Self>, capability: &Capability, plans: &[Plan]) {
        let room = index(self.options.read_cache_bytes / 4) / PAGE_BYTES;
        let (mut wanted, mut small, mut new) = (Vec::new(), Vec::new(), FxHashSet::default());
        for plan in plans {
            let Source::Group { descriptor, pg_offset } = &plan.source else { continue };
            let len = index(plan.range.end - plan.range.start);
            let of_group = |key| (descriptor.clone(), key);
            let mut segments = segments(descriptor, *pg_offset, len);
            if descriptor.data_bytes() <= WHOLE_BYTES_MAX {
                small.extend(segments.map(of_group));
            } else if !segments.all(|key| self.cache.knows(key)) {
                let is_new = |key: &Key| self.cache.peek(*key).is_none() && new.insert(*key);
                let pages = pages(descriptor, *pg_offset, len).filter(is_new);
                wanted.extend(pages.take(room - wanted.len()).map(of_group));
            }
        }
        let in_blocks = self.fetch_scattered(capability, wanted, BLOCKS_PARALLEL);
        join(in_blocks, self.fetch_pieces(capability, small)).await;
    }

    /// Fetches pieces that lie apart in a request for each block, `parallel` at a time. All count as on their way
    /// at once: the reader would overtake this, and ask for each by itself.
    pub async fn fetch_scattered(
        self: &Rc<Self>,
        capability: &Capability,
        wanted: Vec<(Rc<Granted>, Key)>,
        parallel: usize,
    ) {
        // In the order in which they are needed.
        let (mut blocks, mut places) = (Vec::new(), FxHashMap::default());
        // In two blocks, or in none.
        let mut others = Vec::new();
        for (group, key) in wanted {
            let Some(block) = block_of(&group, key) else {
                others.push((group, key));
                continue;
            };
            let Some(fetching) = self.cache.claim(key) else { continue };
            let place = *places.entry((group.pg, block)).or_insert_with(|| {
                blocks.push((group, Vec::new()));
                blocks.len() - 1
            });
            blocks[place].1.push((key.range(), fetching));
        }
        let in_blocks =
            stream::iter(blocks).for_each_concurrent(parallel, |(group, mut claimed)| async move {
                self.link.count(|counters| counters.read_ahead += claimed.len() as u64);
                claimed.sort_by_key(|(range, _)| range.start);
                let (ranges, fetching): (Vec<_>, Vec<_>) = claimed.into_iter().unzip();
                let got =
                    self.io.fetch_scattered(&group.capability(capability), &group, &ranges).await;
                // Where nothing came, who reads it asks for it again.
                for (fetching, piece) in fetching.into_iter().zip(got.into_iter().flatten()) {
                    let bytes = piece.bytes.len() as u64;
                    fetching.done_with_share(&Rc::new(vec![piece]), bytes);
                }
            });
        join(in_blocks, self.fetch_pieces(capability, others)).await;
    }

    /// The pages of a piece, if all of them were fetched ahead. None is held while another is waited for
    /// (rule 14).
    pub async fn pages_ahead(
        &self,
        pages: impl Iterator<Item = Key> + Clone,
    ) -> Option<Vec<Piece>> {
        for key in pages.clone() {
            if let Some(coming) = self.cache.coming(key) {
                coming.notified().await;
            }
        }
        let mut pieces = Vec::new();
        for key in pages {
            pieces.extend(self.cache.peek(key)?.iter().cloned());
        }
        Some(pieces)
    }
}
