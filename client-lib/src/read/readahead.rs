//! Readahead for three access patterns: sequential, strided, and following the order in which the
//! file was written.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_pgio::ReadOptions;
use bb_proto::{Capability, PgId};
use bb_runtime::Instant;
use futures_util::future::join;
use futures_util::{StreamExt, stream};

use super::amplification::Amplification;
use super::cache::{Key, SEGMENT_BYTES};
use super::cache_share::Turns;
use super::map_cache::{Granted, is_later};
use super::read_through::is_large;
use super::{Plan, Source, index, segments};
use crate::client::Inner;
use crate::file::File;

/// Initial readahead window, in bytes. It doubles with each round.
const AHEAD_BYTES_MIN: u64 = 1 << 20;
/// Initial window for write-order readahead. It is small, so that a coincidental match costs
/// little.
const GROUP_BYTES_MIN: u64 = SEGMENT_BYTES as u64;
/// Number of concurrent readahead fetches.
pub(crate) const AHEAD_PARALLEL: usize = 8;
/// Maximum number of strided reads that one round prefetches. With a large stride, each needs its
/// own map page. `STRIDES_PER_READ` also limits it per read seen at this stride.
const STRIDES_MAX: u64 = 512;
const STRIDES_PER_READ: u64 = 8;

/// The access pattern of a read, which determines how its data is fetched. With any pattern, a read
/// waits for whole segments that are already in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Order {
    /// Random: fetch only the requested bytes and cache nothing.
    None,
    /// Constant stride, or too little cache for a segment: fetch only the requested bytes, which
    /// may already be in flight.
    Strided,
    /// Adjacent data will be read too: fetch whole segments.
    Sequential,
    /// Sequential in the file but scattered in its groups: fetch only the requested pages, which
    /// may already be in flight.
    Scattered,
}

/// How much of the fragment map to look up beyond the range being read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reach {
    /// A small page, because the next read is far away.
    Spot,
    /// The surrounding page.
    Piece,
    /// The surrounding page and the range that follows it.
    Onward,
}

/// The readahead state of an open file.
#[derive(Default)]
pub(crate) struct ReadAhead {
    last: Range<u64>,
    /// Distance between the starts of the last two reads, and the number of times it has repeated.
    stride: u64,
    even: u64,
    window: u64,
    /// Everything that starts below this offset is fetched or in flight.
    done: u64,
    running: bool,
    /// When the last round began, and the map cache's generation at that time.
    turn: Option<(Instant, u64)>,
    /// True if the strided records are contiguous in their groups.
    packed: bool,
    /// The read amplification of sequential readahead.
    amplification: Amplification,
    writing: Writing,
    turns: Turns,
}

/// Detects a reader that follows the write order, which is the order of the data in the groups.
#[derive(Default)]
struct Writing {
    /// The group and offset at which the last read ended, and whether that is the end of the group.
    at: Option<(PgId, u64, bool)>,
    window: u64,
}

impl ReadAhead {
    /// Records a read. Returns its access pattern and the file ranges to prefetch.
    fn follow(&mut self, range: &Range<u64>, size: u64, most: u64) -> (Order, Vec<Range<u64>>) {
        let last = std::mem::replace(&mut self.last, range.clone());
        let from_start = range.start == 0 && range.end >= AHEAD_BYTES_MIN.min(size);
        if (range.start == last.end && range.start > 0) || from_start {
            if std::mem::take(&mut self.even) > 0 || from_start {
                (self.window, self.done) = (0, 0);
            }
            let order =
                if self.amplification.is_high() { Order::Scattered } else { Order::Sequential };
            return (order, self.contiguous(range, size, most));
        }
        let len = range.end - range.start;
        let stride = range.start.saturating_sub(last.start);
        if stride > len && stride == self.stride && last.end - last.start == len {
            self.even += 1;
        } else {
            (self.stride, self.even, self.packed) = (stride, 0, false);
            (self.window, self.done) = (0, range.end);
            return (Order::None, Vec::new());
        }
        let order = if self.packed { Order::Sequential } else { Order::Strided };
        (order, self.strided(range, size, most))
    }

    /// The scope of map lookups for the last read and its readahead, given the map page size.
    fn reach(&self, order: Order, piece_bytes: u64) -> Reach {
        match order {
            Order::None => Reach::Piece,
            // Most of a larger reply would describe the skipped ranges.
            _ if self.even > 0 && self.stride > 2 * piece_bytes => Reach::Spot,
            _ => Reach::Onward,
        }
    }

    /// Starts a round. Returns true if, at the pace since the last round, its data will be read
    /// before the cached map pages expire. A window is two rounds, and the pages may already be at
    /// half their maximum age.
    fn is_in_time(&mut self, now: Instant, generation: u64, map_age_max: Duration) -> bool {
        let last = self.turn.replace((now, generation));
        last.is_some_and(|(began, of)| of == generation && now.since(began) < map_age_max / 4)
    }

    /// Doubles the window.
    fn widen(&mut self, most: u64) {
        self.window = (self.window * 2).max(AHEAD_BYTES_MIN).min(most);
    }

    /// The range to prefetch after `range`. Except at the end of the file it is at least half a
    /// window, which gives a few large rounds instead of many small ones.
    fn contiguous(&mut self, range: &Range<u64>, size: u64, most: u64) -> Vec<Range<u64>> {
        self.widen(most);
        let from = self.done.max(range.end);
        let to = size.min(range.end + self.window);
        if self.running || from >= to || from + self.window / 2 > to && to < size {
            return Vec::new();
        }
        self.done = to;
        std::iter::once(from..to).collect()
    }

    /// The next reads at the same stride, as many as fill the window.
    fn strided(&mut self, range: &Range<u64>, size: u64, most: u64) -> Vec<Range<u64>> {
        if self.running {
            return Vec::new();
        }
        let (len, stride) = (range.end - range.start, self.stride);
        let window = self.window.max(AHEAD_BYTES_MIN).min(most);
        let reads = (window / len).clamp(1, STRIDES_MAX.min(STRIDES_PER_READ * self.even));
        let ahead = self.done.saturating_sub(range.end).div_ceil(stride);
        if ahead > reads / 2 {
            return Vec::new();
        }
        self.widen(most);
        let starts = (ahead + 1..=reads).map(|n| range.start.saturating_add(n * stride));
        let wanted: Vec<_> = starts
            .take_while(|start| *start < size)
            .map(|start| start..size.min(start + len))
            .collect();
        self.done = wanted.last().map_or(self.done, |last| last.end);
        wanted
    }
}

impl Inner {
    /// Classifies a read and starts readahead. If readahead is disabled, no read fetches more than
    /// it requests.
    pub fn follow(self: &Rc<Self>, file: &File, range: &Range<u64>) -> (Order, Reach) {
        let most = self.options.read_ahead_bytes;
        if most == 0 || range.is_empty() {
            return (Order::None, Reach::Piece);
        }
        let mut ahead = file.ahead().borrow_mut();
        let share = ahead.turns.share(self.options.read_cache_bytes).unwrap_or(u64::MAX);
        // The rest of the share is for the data being read.
        let room = (share / 3 * 2).saturating_sub(SEGMENT_BYTES as u64);
        let most = most.max(AHEAD_BYTES_MIN).min(room);
        let (mut order, wanted) = ahead.follow(range, file.node.size(), most);
        if order != Order::None {
            ahead.turns.take(self.readers.next(file.ahead()));
        }
        if order == Order::Sequential && share.max(range.end - range.start) < SEGMENT_BYTES as u64 {
            // The rest of the segment would be evicted before the next read.
            order = Order::Strided;
        }
        let reach = ahead.reach(order, self.options.map_piece_bytes);
        if !wanted.is_empty() {
            ahead.running = true;
            let strided = ahead.even > 0;
            self.start_ahead(file, wanted, reach, strided);
        }
        (order, reach)
    }

    /// Readahead for a reader that follows the write order: the rest of the current group, then the
    /// next group of the same session.
    pub fn follow_writing(self: &Rc<Self>, file: &File, plans: &[Plan]) {
        let (Some(first), Some(last)) = (plans.first(), plans.last()) else { return };
        let (Some(first), Some(last)) = (Place::of(first), Place::of(last)) else { return };
        let most = self.options.read_ahead_bytes;
        let mut ahead = file.ahead().borrow_mut();
        let writing = &mut ahead.writing;
        let ends = last.end == last.group.data_bytes();
        let before = writing.at.replace((last.group.pg, last.end, ends));
        let follows = before.is_some_and(|(pg, end, ended)| {
            (pg, end) == (first.group.pg, first.from)
                || ended && first.from == 0 && is_later(first.group.pg, pg)
        });
        if !follows || most == 0 {
            writing.window = 0;
            return;
        }
        let segment = |at: u64| at / SEGMENT_BYTES as u64;
        if writing.window > 0 && segment(last.end) == segment(first.from) {
            return;
        }
        writing.window = (writing.window * 2).clamp(GROUP_BYTES_MIN, most.max(GROUP_BYTES_MIN));
        let end = last.end + writing.window;
        drop(ahead);
        let mut pieces = Vec::new();
        let mut want = |group: &Rc<Granted>, range: Range<u64>| {
            let len = index(range.end.saturating_sub(range.start));
            let keys = segments(group, index(range.start), len);
            pieces
                .extend(keys.filter(|key| !self.cache.knows(*key)).map(|key| (group.clone(), key)));
        };
        want(last.group, last.end..end.min(last.group.data_bytes()));
        if end > last.group.data_bytes()
            && let Some(next) = file.node.maps.borrow().group_after(last.group.pg)
        {
            want(&next, 0..(end - last.group.data_bytes()).min(next.data_bytes()));
        }
        if pieces.is_empty() {
            return;
        }
        let (inner, capability) = (self.clone(), file.opened.capability.get());
        let capability = self.capability_of(&file.node, &capability);
        self.rt().spawn(async move { inner.fetch_pieces(&capability, pieces).await });
    }

    fn start_ahead(
        self: &Rc<Self>,
        file: &File,
        wanted: Vec<Range<u64>>,
        reach: Reach,
        strided: bool,
    ) {
        let (inner, node) = (self.clone(), file.node.clone());
        let opened = file.opened.clone();
        let ahead = file.ahead().clone();
        self.rt().spawn(async move {
            let capability = inner.capability_of(&node, &opened.capability.get());
            let mut plans = Vec::new();
            for range in &wanted {
                if inner.plan(&node, &capability, range, reach, &mut plans).await.is_err() {
                    // Ignore errors: the reader gets them when it reads the range.
                    break;
                }
            }
            let packed = !strided || are_packed(&plans);
            // Set this before fetching: the next read may want data whose fetch has not started.
            ahead.borrow_mut().packed = strided && packed;
            let cache_bytes = inner.options.read_cache_bytes;
            let of_groups = async {
                if !strided && ahead.borrow_mut().amplification.add(&plans, cache_bytes) {
                    inner.fetch_pages(&capability, &plans).await;
                } else {
                    inner.fetch_ahead(&capability, &plans, packed).await;
                }
            };
            let (now, generation) = (inner.rt().turn_began(), node.maps.borrow().generation());
            let is_in_time =
                ahead.borrow_mut().is_in_time(now, generation, inner.options.map_age_max);
            if is_in_time && !is_large(&ahead.borrow().last) {
                let order = if packed { Order::Sequential } else { Order::Strided };
                let reached = || ahead.borrow().last.end;
                let of_gaps = inner.read_through_ahead(&node, &capability, &plans, order, &reached);
                join(of_groups, of_gaps).await;
            } else {
                of_groups.await;
            }
            ahead.borrow_mut().running = false;
        });
    }

    /// Prefetches extents: in whole segments if they are contiguous in their group, otherwise only
    /// the extents themselves.
    async fn fetch_ahead(self: &Rc<Self>, capability: &Capability, plans: &[Plan], packed: bool) {
        let mut keys = BTreeSet::new();
        let mut wanted = Vec::new();
        for plan in plans {
            let Source::Group { descriptor, pg_offset } = &plan.source else { continue };
            let len = index(plan.range.end - plan.range.start);
            let mut want = |key| {
                if keys.insert(key) {
                    wanted.push((descriptor.clone(), key));
                }
            };
            if packed {
                segments(descriptor, *pg_offset, len).for_each(want);
            } else {
                want(Key::new(descriptor.pg, *pg_offset, len));
            }
        }
        if packed {
            self.fetch_pieces(capability, wanted).await;
        } else {
            wanted.retain(|(_, key)| !self.cache.was_read(*key));
            self.fetch_scattered(capability, wanted, AHEAD_PARALLEL).await;
        }
    }

    /// Prefetches ranges with one request each.
    pub async fn fetch_pieces(
        self: &Rc<Self>,
        capability: &Capability,
        pieces: Vec<(Rc<Granted>, Key)>,
    ) {
        self.link.count(|counters| counters.read_ahead += pieces.len() as u64);
        stream::iter(pieces)
            .for_each_concurrent(AHEAD_PARALLEL, |(descriptor, key)| async move {
                if self.cache.knows(key) || self.cache.was_read(key) {
                    return;
                }
                // Ignore errors: the reader gets them when it reads the range.
                let options = ReadOptions::default();
                let capability = descriptor.capability(capability);
                let _ = self.kept(&capability, &descriptor, key, options).await;
            })
            .await;
    }
}

/// The location of an extent in its group.
struct Place<'a> {
    group: &'a Rc<Granted>,
    from: u64,
    end: u64,
}

impl<'a> Place<'a> {
    fn of(plan: &'a Plan) -> Option<Self> {
        let Source::Group { descriptor: group, pg_offset } = &plan.source else { return None };
        let from = *pg_offset as u64;
        Some(Self { group, from, end: from + (plan.range.end - plan.range.start) })
    }
}

/// True if most of these extents directly follow their predecessor in its group.
fn are_packed(plans: &[Plan]) -> bool {
    let continues = |pair: &&[Plan]| match (Place::of(&pair[0]), Place::of(&pair[1])) {
        (Some(one), Some(other)) => one.group.pg == other.group.pg && one.end == other.from,
        _ => false,
    };
    plans.windows(2).filter(continues).count() * 2 > plans.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOST: u64 = 8 << 20;
    const SIZE: u64 = 1 << 40;

    /// Issues reads of `len` bytes at multiples of `stride`, and returns the number of ranges that
    /// each one prefetches. Each round finishes before the next read.
    fn ahead_of(len: u64, stride: u64, reads: u64) -> Vec<u64> {
        let mut ahead = ReadAhead::default();
        let mut wanted = |n: u64| {
            let range = n * stride..n * stride + len;
            let (_, wanted) = ahead.follow(&range, SIZE, MOST);
            assert!(wanted.iter().all(|w| w.start % stride == 0 && w.end - w.start == len));
            wanted.len() as u64
        };
        (10..10 + reads).map(&mut wanted).collect()
    }

    #[test]
    fn reads_at_a_distance_look_ahead_from_the_third_one_on_and_further_the_longer_it_lasts() {
        let counts = ahead_of(4096, 1 << 30, 400);
        assert_eq!(counts[..3], [0, 0, 8]);
        let mut total = 0;
        for (seen, count) in (1..).zip(&counts) {
            total += count;
            assert!(
                total <= seen + 8 * seen,
                "{total} after {seen}: a coincidence must cost little"
            );
        }
        assert!(total > 400, "every read is prefetched");
    }

    #[test]
    fn no_more_is_ahead_than_the_window_holds_and_nothing_twice() {
        let (len, stride) = (47_008, 4 * 47_008);
        let mut ahead = ReadAhead::default();
        let mut end = 0;
        for n in 0..2_000 {
            let range = n * stride..n * stride + len;
            let (order, wanted) = ahead.follow(&range, 1_500 * stride, MOST);
            assert!(n < 2 || order == Order::Strided);
            for one in wanted {
                assert!(one.start >= end && one.start > range.start, "read {n}: {one:?}");
                assert!(one.start < 1_500 * stride, "past the end of the file");
                end = one.end;
            }
            assert!(end.saturating_sub(range.end) / stride * len <= MOST);
        }
        assert_eq!(end, 1_499 * stride + len);
    }

    #[test]
    fn who_reads_far_apart_asks_for_little_of_the_map_and_others_for_what_comes() {
        let reach = |len: u64, distance: u64| {
            let mut ahead = ReadAhead::default();
            let read = |n: u64| {
                let at = (1 << 30) + n * distance;
                let (order, _) = ahead.follow(&(at..at + len), SIZE, MOST);
                ahead.reach(order, 4 << 20)
            };
            (0..4).map(read).collect::<Vec<_>>()
        };
        let (piece, onward, spot) = (Reach::Piece, Reach::Onward, Reach::Spot);
        assert_eq!(reach(4096, 4096), [piece, onward, onward, onward]);
        assert_eq!(reach(47_008, 64 * 47_008), [piece, piece, onward, onward]);
        assert_eq!(reach(47_008, 1_000 * 47_008), [piece, piece, spot, spot]);
    }

    #[test]
    fn all_of_a_file_is_read_ahead_up_to_its_end_and_again_in_a_second_pass() {
        let (mut ahead, len) = (ReadAhead::default(), 1 << 20);
        for _pass in 0..2 {
            let read = |n: u64| ahead.follow(&(n * len..(n + 1) * len), 21 * len, MOST).1;
            let bytes: u64 = (0..21).flat_map(read).map(|range| range.end - range.start).sum();
            assert_eq!(bytes, 20 * len);
        }
    }

    #[test]
    fn chance_is_no_order_and_a_read_where_the_last_ended_is_sequential() {
        let mut ahead = ReadAhead::default();
        for at in [7_u64, 3, 9, 1, 8, 2, 30, 4] {
            let range = at << 20..(at << 20) + 4096;
            assert_eq!(ahead.follow(&range, SIZE, MOST), (Order::None, Vec::new()));
        }
        let (order, wanted) = ahead.follow(&((4 << 20) + 4096..(4 << 20) + 8192), SIZE, MOST);
        assert_eq!((order, wanted.len()), (Order::Sequential, 1));
    }
}
