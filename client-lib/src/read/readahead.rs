//! Readahead for three access patterns: sequential, strided, and following the order in which the
//! file was written.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_pgio::ReadOptions;
use bb_proto::{Capability, PAYLOAD_BYTES_MAX, PgId, Records};
use bb_runtime::Instant;
use futures_util::future::join;
use futures_util::{StreamExt, stream};

use super::amplification::Amplification;
use super::cache::{CacheKey, SEGMENT_BYTES};
use super::cache_share::CacheShare;
use super::map_cache::{GrantedGroup, is_later};
use super::read_through::is_large;
use super::{ExtentSource, ReadExtent, Reader, WHOLE_BYTES_MAX, index, segments};
use crate::file::File;
use crate::file::inode::Inode;
use crate::pace::Pace;

/// Initial readahead window, in bytes. It doubles with each round.
const AHEAD_BYTES_MIN: u64 = 1 << 20;
/// Only a sequential reader whose latency and rate need it gets a larger window. The data would
/// otherwise leave the CPU cache before it is read.
const AHEAD_BYTES_USUAL: u64 = 4 << 20;
/// A larger window advances in rounds of this size, so that nearly all of it is in flight.
const ROUND_BYTES: u64 = AHEAD_BYTES_USUAL / 2;
/// Initial window for write-order readahead. It is small, so that a coincidental match costs
/// little.
const GROUP_BYTES_MIN: u64 = SEGMENT_BYTES as u64;
/// Number of concurrent fetches of one round.
pub(crate) const AHEAD_PARALLEL: usize = 8;
/// Sequential rounds overlap. The servers would otherwise be idle from the last reply of one round
/// until the reader starts the next.
const ROUNDS_MAX: u64 = 3;
/// Maximum number of strided reads that one round prefetches. With a large stride, each needs its
/// own map page. `STRIDES_PER_READ` also limits it per read seen at this stride.
const STRIDES_MAX: u64 = 512;
const STRIDES_PER_READ: u64 = 8;
/// A strided reader that wants at most one part in this many looks up only its own records.
const SPARSE_FACTOR: u64 = 16;
/// A stride shows at the third read. The reads before it may belong to one of a thousand ranks that
/// all start in the same region.
const UNCLASSIFIED_READS: u8 = 2;
/// That needs a file of twice this size, or of two regions.
const WIDE_FILE_LOG2: u32 = 26;
/// Number of regions whose maps one round looks up at the same time.
const LOOKUPS_PARALLEL: usize = 32;

/// The access pattern of a read, which determines how its data is fetched. With any pattern, a read
/// waits for whole segments that are already in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AccessPattern {
    /// Random: fetch only the requested bytes and cache nothing.
    Random,
    /// Constant stride, or too little cache for a segment: fetch only the requested bytes, which
    /// may already be in flight.
    Strided,
    /// Adjacent data will be read too: fetch whole segments.
    Sequential,
    /// Sequential in the file but scattered in its groups: fetch only the requested pages, which
    /// may already be in flight.
    Scattered,
    /// Large sequential reads of gaps: fetch the largest requests, because each is a call to the
    /// backing file system.
    Bulk,
}

impl AccessPattern {
    /// The size of the aligned units that are fetched and cached, if the pattern has them.
    pub const fn unit_bytes(self) -> Option<u64> {
        match self {
            Self::Sequential => Some(SEGMENT_BYTES as u64),
            Self::Bulk => Some(PAYLOAD_BYTES_MAX as u64),
            Self::Random | Self::Strided | Self::Scattered => None,
        }
    }
}

/// How much of the fragment map to look up beyond the range being read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LookupScope {
    /// Only the range itself, with a new request whose reply is not cached.
    Fresh,
    /// Only these records, up to the end of the region.
    Records(Records),
    /// A small page, because the next read is far away, and the rest of the group that is being
    /// read.
    Narrow,
    /// The surrounding page.
    Page,
    /// The surrounding page and the range that follows it.
    Forward,
}

/// The readahead state of an open file.
#[derive(Default)]
pub(crate) struct ReadAhead {
    last: Range<u64>,
    /// The number of reads, which saturates.
    reads: u8,
    /// Distance between the starts of the last two reads, and the number of times it has repeated.
    stride: u64,
    stride_repeats: u64,
    window: u64,
    /// Everything that starts below this offset is fetched or in flight.
    done: u64,
    /// The number of rounds in flight.
    running: u64,
    /// When the last round began, and the map cache's generation at that time.
    last_round: Option<(Instant, u64)>,
    /// True if the strided records are contiguous in their groups.
    packed: bool,
    /// The read amplification of sequential readahead.
    amplification: Amplification,
    write_order: WriteOrder,
    cache_share: CacheShare,
    pace: Pace,
    /// The bytes of the caller's large reads in flight, and their recent peak.
    pub requested_bytes: u64,
    requested_peak: u64,
    /// The mean duration of the recent rounds, if they have read from the backing file system. Its
    /// cache makes the shortest one meaningless.
    gap_latency: Option<Duration>,
}

/// Detects a reader that follows the write order, which is the order of the data in the groups.
#[derive(Default)]
struct WriteOrder {
    /// The group and offset at which the last read ended, and whether that is the end of the group.
    at: Option<(PgId, u64, bool)>,
    window: u64,
}

impl ReadAhead {
    /// Records a read. Returns its access pattern and the file ranges to prefetch.
    fn record_read(
        &mut self,
        range: &Range<u64>,
        size: u64,
        most: u64,
    ) -> (AccessPattern, Vec<Range<u64>>) {
        self.reads = self.reads.saturating_add(1);
        let last = std::mem::replace(&mut self.last, range.clone());
        let from_start = range.start == 0 && range.end >= AHEAD_BYTES_MIN.min(size);
        if (range.start == last.end && range.start > 0) || from_start {
            if std::mem::take(&mut self.stride_repeats) > 0 || from_start {
                (self.window, self.done) = (0, 0);
            }
            let order = if self.amplification.is_high() {
                AccessPattern::Scattered
            } else {
                AccessPattern::Sequential
            };
            return (order, self.contiguous(range, size, most));
        }
        let len = range.end - range.start;
        let stride = range.start.saturating_sub(last.start);
        if stride > len && stride == self.stride && last.end - last.start == len {
            self.stride_repeats += 1;
        } else {
            (self.stride, self.stride_repeats, self.packed) = (stride, 0, false);
            (self.window, self.done) = (0, range.end);
            return (AccessPattern::Random, Vec::new());
        }
        let order = if self.packed { AccessPattern::Sequential } else { AccessPattern::Strided };
        (order, self.strided(range, size, most))
    }

    /// The scope of map lookups for the last read and its readahead, given the map page size.
    fn lookup_scope(&self, order: AccessPattern, page_bytes: u64) -> LookupScope {
        match order {
            AccessPattern::Random => LookupScope::Page,
            // Most of a larger reply would describe the skipped ranges.
            _ if self.stride_repeats > 0 && self.stride > 2 * page_bytes => LookupScope::Narrow,
            _ => LookupScope::Forward,
        }
    }

    /// The records to look up instead of pages, if those would mostly describe other ranks' data.
    fn sparse_records(&self, order: AccessPattern, inode: &Inode) -> Option<Records> {
        let Range { start: first, end } = self.last;
        let records = Records { first, len: end - first, stride: self.stride, end: u64::MAX };
        let records = if order == AccessPattern::Random {
            let may_be_strided = self.reads <= UNCLASSIFIED_READS && first > 0;
            (may_be_strided && inode.size() >> inode.region_log2.min(WIDE_FILE_LOG2) > 1)
                .then_some(Records { stride: records.len, end, ..records })
        } else {
            (self.stride_repeats > 0 && self.stride / SPARSE_FACTOR >= records.len)
                .then_some(records)
        };
        // The ranks behind one mount share pages, and would evict each other's records.
        records.filter(|_| inode.opens.borrow().len() == 1)
    }

    /// Starts a round. Returns true if, at the pace since the last round, its data will be read
    /// before the cached map pages expire. A window is two rounds, and the pages may already be at
    /// half their maximum age.
    fn is_in_time(&mut self, now: Instant, generation: u64, map_age_max: Duration) -> bool {
        let last = self.last_round.replace((now, generation));
        last.is_some_and(|(began, of)| of == generation && now.since(began) < map_age_max / 4)
    }

    /// Counts a read, and returns the window that a sequential reader needs and has memory for.
    fn needed_window(&mut self, reader: &Reader, inode: &Inode, read: &Range<u64>) -> u64 {
        // On a full link, the replies queue behind the data of the whole window. The link then idles
        // once per window, so the window must be long.
        let latency = self.gap_latency.unwrap_or_else(|| 2 * reader.latency.get());
        self.pace.record(read.end - read.start, reader.rpc.rt().cached_now(), latency);
        if self.amplification.is_high() {
            return AHEAD_BYTES_USUAL;
        }
        // See `Buffers::read_through_budget`.
        let parts = if self.gap_latency.is_some() { 2 } else { 1 };
        let configured = reader.options.read_cache_bytes / parts;
        // The reader of a cached file is fast without any read-ahead.
        if reader.cache.is_stream(inode.size()) {
            let wanted = match self.cache_share.readers() {
                1 => self.pace.steady_bytes(),
                // A window may fill two thirds of its file's share.
                readers => self.pace.steady_bytes() / 2 * 3 * readers,
            };
            reader.buffers.need_extra_read_bytes((wanted + ROUND_BYTES).saturating_sub(configured));
        }
        let memory = (configured + reader.buffers.extra_read_bytes()).saturating_sub(ROUND_BYTES);
        self.pace.window_bytes().min(memory).max(AHEAD_BYTES_USUAL)
    }

    /// Whether the caller's own reads keep the link so busy that readahead would only add a copy.
    /// The peak decays slowly, so that the start of the next batch of a ring counts too.
    pub fn is_deep(&mut self, reader: &Reader, read: &Range<u64>) -> bool {
        let decayed = self.requested_peak.saturating_sub((read.end - read.start) / 4);
        self.requested_peak = self.requested_bytes.max(decayed);
        let windows = if self.gap_latency.is_some() { 2 } else { 1 };
        let needed = (windows * self.pace.steady_bytes()).max(2 * AHEAD_BYTES_USUAL);
        let needed = needed.min(reader.read_cache_bytes().max(2 * AHEAD_BYTES_USUAL));
        self.requested_peak = self.requested_peak.min(needed + needed / 4);
        self.requested_peak >= needed
    }

    /// Doubles the window.
    fn widen(&mut self, most: u64) {
        self.window = (self.window * 2).max(AHEAD_BYTES_MIN).min(most);
    }

    /// The range to prefetch after `range`. Except at the end of the file it is at least half a
    /// window or [`ROUND_BYTES`], which gives a few large rounds instead of many small ones.
    fn contiguous(&mut self, range: &Range<u64>, size: u64, most: u64) -> Vec<Range<u64>> {
        self.widen(most);
        let from = self.done.max(range.end);
        let to = size.min(range.end + self.window);
        let rounds_max = if self.amplification.is_high() {
            1
        } else {
            ROUNDS_MAX.max(self.window / ROUND_BYTES + 1)
        };
        let step = ROUND_BYTES.min(self.window / 2);
        if self.running >= rounds_max || from >= to || from + step > to && to < size {
            return Vec::new();
        }
        self.done = to;
        std::iter::once(from..to).collect()
    }

    /// The next reads at the same stride, as many as fill the window.
    fn strided(&mut self, range: &Range<u64>, size: u64, most: u64) -> Vec<Range<u64>> {
        if self.running > 0 {
            return Vec::new();
        }
        let (len, stride) = (range.end - range.start, self.stride);
        let window = self.window.max(AHEAD_BYTES_MIN).min(most);
        let reads =
            (window / len).clamp(1, STRIDES_MAX.min(STRIDES_PER_READ * self.stride_repeats));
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

impl Reader {
    /// The present size of the read cache.
    fn read_cache_bytes(&self) -> u64 {
        self.options.read_cache_bytes + self.buffers.extra_read_bytes()
    }

    /// Classifies a read and starts readahead, unless the read `is_deep`. If readahead is disabled,
    /// no read fetches more than it requests.
    pub fn classify_read(
        self: &Rc<Self>,
        file: &File,
        range: &Range<u64>,
        is_deep: bool,
    ) -> (AccessPattern, LookupScope) {
        let most = self.options.read_ahead_bytes;
        if most == 0 || range.is_empty() {
            return (AccessPattern::Random, LookupScope::Page);
        }
        let mut ahead = file.readahead().borrow_mut();
        let share = ahead.cache_share.share(self.read_cache_bytes()).unwrap_or(u64::MAX);
        // The rest of the share is for the data being read.
        let window_max = (share / 3 * 2).saturating_sub(SEGMENT_BYTES as u64);
        let most =
            most.max(AHEAD_BYTES_MIN).min(window_max).min(self.rpc.payers().headroom(file.fid()));
        let needed = if range.start == ahead.last.end && range.start > 0 {
            ahead.needed_window(self, &file.inode, range)
        } else {
            AHEAD_BYTES_USUAL
        };
        let end = if is_deep { range.end } else { file.inode.size() };
        let (mut order, wanted) = ahead.record_read(range, end, most.min(needed));
        // A reader of records has its own readahead, and the page cache reads whole pages.
        let may_be_joint = file.inode.opens.borrow().len() > 1
            && !is_deep
            && (range.start | range.end).is_multiple_of(1 << bb_proto::PAGE_LOG2);
        let joint = may_be_joint.then(|| self.read_ahead_jointly(file, range, most)).flatten();
        order = joint.unwrap_or(order);
        if order != AccessPattern::Random {
            ahead.cache_share.record(self.readers.next(file.readahead()));
        }
        if order == AccessPattern::Sequential
            && share.max(range.end - range.start) < SEGMENT_BYTES as u64
        {
            // The rest of the segment would be evicted before the next read.
            order = AccessPattern::Strided;
        }
        let reach = match ahead.sparse_records(order, &file.inode) {
            Some(records) => LookupScope::Records(records),
            None => ahead.lookup_scope(order, self.options.map_piece_bytes),
        };
        if !wanted.is_empty() && joint.is_none() {
            ahead.running += 1;
            let strided = ahead.stride_repeats > 0;
            self.start_readahead(file, file.readahead().clone(), wanted, reach, strided);
        }
        (order, reach)
    }

    /// Starts readahead if the file's opens read it sequentially between them, and returns the
    /// access pattern then.
    fn read_ahead_jointly(
        self: &Rc<Self>,
        file: &File,
        range: &Range<u64>,
        most: u64,
    ) -> Option<AccessPattern> {
        let mut joint = file.inode.joint_reads.borrow_mut();
        let joint = joint.get_or_insert_default();
        let is_in_run = joint.continues_run(range);
        let mut ahead = joint.ahead.borrow_mut();
        if !is_in_run {
            (ahead.window, ahead.done) = (0, 0);
            return None;
        }
        ahead.last = range.clone();
        let most = most.min(ahead.needed_window(self, &file.inode, range));
        let wanted = ahead.contiguous(range, file.inode.size(), most);
        if !wanted.is_empty() {
            ahead.running += 1;
            self.start_readahead(file, joint.ahead.clone(), wanted, LookupScope::Forward, false);
        }
        Some(if ahead.amplification.is_high() {
            AccessPattern::Scattered
        } else {
            AccessPattern::Sequential
        })
    }

    /// Readahead for a reader that follows the write order: the rest of the current group, then the
    /// next group of the same session.
    pub fn prefetch_in_write_order(self: &Rc<Self>, file: &File, plans: &[ReadExtent]) {
        let (Some(first), Some(last)) = (plans.first(), plans.last()) else { return };
        let (Some(first), Some(last)) = (GroupRange::of(first), GroupRange::of(last)) else {
            return;
        };
        let most = self.options.read_ahead_bytes.min(AHEAD_BYTES_USUAL);
        let mut ahead = file.readahead().borrow_mut();
        let writing = &mut ahead.write_order;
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
        let most = most.min(self.rpc.payers().headroom(file.fid()));
        writing.window = (writing.window * 2).clamp(GROUP_BYTES_MIN, most.max(GROUP_BYTES_MIN));
        let end = last.end + writing.window;
        drop(ahead);
        let mut ranges = Vec::new();
        let mut want = |group: &Rc<GrantedGroup>, range: Range<u64>| {
            let len = index(range.end.saturating_sub(range.start));
            let keys = segments(group, index(range.start), len);
            ranges.extend(
                keys.filter(|key| !self.cache.contains(*key)).map(|key| (group.clone(), key)),
            );
        };
        want(last.group, last.end..end.min(last.group.data_bytes()));
        if end > last.group.data_bytes()
            && let Some(next) = file.inode.maps.borrow().group_after(last.group.pg)
        {
            want(&next, 0..(end - last.group.data_bytes()).min(next.data_bytes()));
        }
        if ranges.is_empty() {
            return;
        }
        let reader = self.clone();
        let capability = file.opened.capability.get();
        let capability = self.capability_of(&file.inode, &capability);
        self.rpc.rt().spawn(async move {
            reader.prefetch_ranges(&capability, ranges, AHEAD_PARALLEL).await;
        });
    }

    fn start_readahead(
        self: &Rc<Self>,
        file: &File,
        ahead: Rc<RefCell<ReadAhead>>,
        wanted: Vec<Range<u64>>,
        reach: LookupScope,
        strided: bool,
    ) {
        let reader = self.clone();
        let inode = file.inode.clone();
        let opened = file.opened.clone();
        // The data of a gap is cached with its map page, and a strict read has a page of its own.
        let caches_gaps = !file.is_strict();
        self.rpc.rt().spawn(async move {
            let capability = reader.capability_of(&inode, &opened.capability.get());
            let window = ahead.borrow().window;
            let is_wide = window > AHEAD_BYTES_USUAL && !strided;
            if is_wide {
                reader.prefetch_map(&inode, capability, wanted[0].end..wanted[0].end + window);
            }
            let parallel = if is_wide { usize::MAX } else { AHEAD_PARALLEL };
            let plans = reader.plan_ahead(&inode, &capability, &wanted, reach).await;
            let packed = !strided || are_packed(&plans);
            // Set this before fetching: the next read may want data whose fetch has not started.
            ahead.borrow_mut().packed = strided && packed;
            let cache_bytes = reader.options.read_cache_bytes;
            let of_groups = async {
                if !strided && ahead.borrow_mut().amplification.add(&plans, cache_bytes) {
                    reader.prefetch_pages(&capability, &plans).await;
                } else {
                    reader.prefetch_extents(&capability, &plans, packed, parallel).await;
                }
            };
            let (now, generation) =
                (reader.rpc.rt().cached_now(), inode.maps.borrow().generation());
            let is_in_time =
                ahead.borrow_mut().is_in_time(now, generation, reader.options.map_age_max);
            if caches_gaps && is_in_time && plans.iter().any(ReadExtent::is_gap) {
                let order = match (packed, is_large(&ahead.borrow().last) && !strided) {
                    (_, true) => AccessPattern::Bulk,
                    (true, false) => AccessPattern::Sequential,
                    (false, false) => AccessPattern::Strided,
                };
                let reached = || ahead.borrow().last.end;
                let of_gaps =
                    reader.backing.read_through_ahead(&inode, &capability, &plans, order, &reached);
                join(of_groups, of_gaps).await;
                let took = reader.rpc.rt().cached_now().since(now);
                let mean = &mut ahead.borrow_mut().gap_latency;
                // The time of a grown window includes its own queue, which would grow it further.
                if window <= cache_bytes / 2 || mean.is_none() {
                    *mean = Some(mean.map_or(took, |mean| (mean * 7 + took) / 8));
                }
            } else {
                of_groups.await;
                ahead.borrow_mut().gap_latency = None;
            }
            ahead.borrow_mut().running -= 1;
        });
    }

    /// Looks up the map for the last region of `range`, which later rounds will read. Each page would
    /// otherwise interrupt the readahead for a round trip.
    fn prefetch_map(self: &Rc<Self>, inode: &Rc<Inode>, capability: Capability, range: Range<u64>) {
        let end = range.end.min(inode.size());
        let mut at = range.start.max(end >> inode.region_log2 << inode.region_log2);
        let reader = self.clone();
        let inode = inode.clone();
        self.rpc.rt().spawn(async move {
            // Ignore errors: the reader gets them when it reads the range.
            while at < end
                && let Ok(page) =
                    reader.page(&inode, &capability, at..end, LookupScope::Forward).await
            {
                at = page.described_until(at);
            }
        });
    }

    /// Resolves sorted ranges into extents. Regions have different partitions, so their lookups
    /// overlap in time.
    async fn plan_ahead(
        &self,
        inode: &Rc<Inode>,
        capability: &Capability,
        wanted: &[Range<u64>],
        reach: LookupScope,
    ) -> Vec<ReadExtent> {
        let plan = async |ranges: &[Range<u64>]| {
            let mut plans = Vec::new();
            for range in ranges {
                if self.plan(inode, capability, range, reach, &mut plans).await.is_err() {
                    // Ignore errors: the reader gets them when it reads the range.
                    break;
                }
            }
            plans
        };
        let regions =
            wanted.chunk_by(|a, b| inode.region_of(a.end - 1) == inode.region_of(b.start));
        stream::iter(regions).map(&plan).buffered(LOOKUPS_PARALLEL).concat().await
    }

    /// Prefetches extents: in whole segments if they are contiguous in their group, otherwise only
    /// the extents themselves.
    async fn prefetch_extents(
        &self,
        capability: &Capability,
        plans: &[ReadExtent],
        packed: bool,
        parallel: usize,
    ) {
        let mut keys = BTreeSet::new();
        let mut wanted = Vec::new();
        for plan in plans {
            let ExtentSource::Group { descriptor, pg_offset } = &plan.source else { continue };
            let len = index(plan.range.end - plan.range.start);
            let mut want = |key| {
                if keys.insert(key) {
                    wanted.push((descriptor.clone(), key));
                }
            };
            // The reader fetches a small group whole, and would not find a part of it in the cache.
            if packed || descriptor.data_bytes() <= WHOLE_BYTES_MAX {
                segments(descriptor, *pg_offset, len).for_each(want);
            } else {
                want(CacheKey::new(descriptor.pg, *pg_offset, len));
            }
        }
        if packed {
            self.prefetch_ranges(capability, wanted, parallel).await;
        } else {
            wanted.retain(|(_, key)| !self.cache.was_consumed(*key));
            self.prefetch_vectored(capability, wanted, AHEAD_PARALLEL).await;
        }
    }

    /// Prefetches ranges with one request each.
    pub async fn prefetch_ranges(
        &self,
        capability: &Capability,
        ranges: Vec<(Rc<GrantedGroup>, CacheKey)>,
        parallel: usize,
    ) {
        self.rpc.count(|counters| counters.read_ahead += ranges.len() as u64);
        stream::iter(ranges)
            .for_each_concurrent(parallel, |(descriptor, key)| async move {
                if self.cache.contains(key) || self.cache.was_consumed(key) {
                    return;
                }
                // Ignore errors: the reader gets them when it reads the range.
                let options = ReadOptions::OPTIONAL;
                let capability = descriptor.capability(capability);
                let _ = self.fetch_cached(&capability, &descriptor, key, options).await;
            })
            .await;
    }
}

/// The location of an extent in its group.
struct GroupRange<'a> {
    group: &'a Rc<GrantedGroup>,
    from: u64,
    end: u64,
}

impl<'a> GroupRange<'a> {
    fn of(plan: &'a ReadExtent) -> Option<Self> {
        let ExtentSource::Group { descriptor: group, pg_offset } = &plan.source else {
            return None;
        };
        let from = *pg_offset as u64;
        Some(Self { group, from, end: from + (plan.range.end - plan.range.start) })
    }
}

/// True if most of these extents directly follow their predecessor in its group.
fn are_packed(plans: &[ReadExtent]) -> bool {
    let continues =
        |pair: &&[ReadExtent]| match (GroupRange::of(&pair[0]), GroupRange::of(&pair[1])) {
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
            let (_, wanted) = ahead.record_read(&range, SIZE, MOST);
            assert!(wanted.iter().all(|w| w.start % stride == 0 && w.end - w.start == len));
            wanted.len() as u64
        };
        (10..10 + reads).map(&mut wanted).collect()
    }

    #[test]
    fn strided_readahead_starts_at_the_third_read_and_grows() {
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
    fn readahead_stays_in_the_window_and_never_repeats() {
        let (len, stride) = (47_008, 4 * 47_008);
        let mut ahead = ReadAhead::default();
        let mut end = 0;
        for n in 0..2_000 {
            let range = n * stride..n * stride + len;
            let (order, wanted) = ahead.record_read(&range, 1_500 * stride, MOST);
            assert!(n < 2 || order == AccessPattern::Strided);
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
    fn large_strides_use_narrow_map_lookups() {
        let reach = |len: u64, distance: u64| {
            let mut ahead = ReadAhead::default();
            let read = |n: u64| {
                let at = (1 << 30) + n * distance;
                let (order, _) = ahead.record_read(&(at..at + len), SIZE, MOST);
                ahead.lookup_scope(order, 4 << 20)
            };
            (0..4).map(read).collect::<Vec<_>>()
        };
        let (page, onward, spot) = (LookupScope::Page, LookupScope::Forward, LookupScope::Narrow);
        assert_eq!(reach(4096, 4096), [page, onward, onward, onward]);
        assert_eq!(reach(47_008, 64 * 47_008), [page, page, onward, onward]);
        assert_eq!(reach(47_008, 1_000 * 47_008), [page, page, spot, spot]);
    }

    #[test]
    fn readahead_covers_the_whole_file_on_every_pass() {
        let (mut ahead, len) = (ReadAhead::default(), 1 << 20);
        for _pass in 0..2 {
            let read = |n: u64| ahead.record_read(&(n * len..(n + 1) * len), 21 * len, MOST).1;
            let bytes: u64 = (0..21).flat_map(read).map(|range| range.end - range.start).sum();
            assert_eq!(bytes, 20 * len);
        }
    }

    #[test]
    fn random_reads_get_no_readahead_until_one_is_sequential() {
        let mut ahead = ReadAhead::default();
        for at in [7_u64, 3, 9, 1, 8, 2, 30, 4] {
            let range = at << 20..(at << 20) + 4096;
            assert_eq!(ahead.record_read(&range, SIZE, MOST), (AccessPattern::Random, Vec::new()));
        }
        let (order, wanted) = ahead.record_read(&((4 << 20) + 4096..(4 << 20) + 8192), SIZE, MOST);
        assert_eq!((order, wanted.len()), (AccessPattern::Sequential, 1));
    }
}
