//! Read-through: a server reads the ranges that no fragment covers from the backing file system.
//!
//! Unlike parity groups, this data can change. Cached data is therefore tied to the fragment map
//! page that showed the gap. It is newer than that page, and unreachable once the page is dropped
//! (decision 26).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_erasure::crc32c;
use bb_pgio::PgSlice;
use bb_proto::meta::{self, ReadThrough, ReadThroughReply};
use bb_proto::qos::Class;
use bb_proto::{Capability, Fid, Kind, PAYLOAD_BYTES_MAX, PartitionId, RegionIndex, partition_of};
use bb_runtime::{Buf, Instant};
use bb_transport::CallReply;
use futures_util::{StreamExt, stream};

use super::cache::{CacheKey, SEGMENT_BYTES};
use super::map_cache::MapPage;
use super::readahead::{AHEAD_PARALLEL, AccessPattern};
use super::{ExtentSource, ReadExtent, index};
use crate::accounting::payers::data_headroom;
use crate::buffers::Buffers;
use crate::connection::rpc::{Request, Rpc};
use crate::error::{Error, Result};
use crate::file::inode::Inode;
use crate::options::ClientOptions;
use crate::waiting::Cause;

/// Gaps at most this far apart are read with one request. A request costs about as much as reading
/// this many bytes.
const MERGE_DISTANCE_MAX: u64 = 64 << 10;
/// Each part of this size of a larger region is read by another server. With smaller parts, the
/// servers' kernels would mostly read ahead into each other's data.
const PART_LOG2: u32 = 26;
/// A server whose backing file system hangs delays a reader by one request timeout in this time.
const PRIMARY_ONLY_TIME: Duration = Duration::from_secs(60);
const SEGMENT: u64 = SEGMENT_BYTES as u64;

/// True for a read that fills a request by itself. Splitting it into cached segments would only add
/// cost.
pub(crate) const fn is_large(read: &Range<u64>) -> bool {
    read.end - read.start >= PAYLOAD_BYTES_MAX as u64
}

/// The files whose unstaged data is requested only from their regions' primaries, and until when.
#[derive(Default)]
struct PrimaryOnly(RefCell<BTreeMap<Fid, Instant>>);

impl PrimaryOnly {
    fn contains(&self, fid: Fid, now: Instant) -> bool {
        self.0.borrow().get(&fid).is_some_and(|until| now < *until)
    }

    fn insert(&self, fid: Fid, now: Instant) {
        let mut files = self.0.borrow_mut();
        files.retain(|_, until| now < *until);
        files.insert(fid, now + PRIMARY_ONLY_TIME);
    }
}

/// Reads the gaps of files through the servers, and caches them.
pub(super) struct BackingReader {
    rpc: Rpc,
    options: Rc<ClientOptions>,
    buffers: Rc<Buffers>,
    primary_only: PrimaryOnly,
}

impl BackingReader {
    pub fn new(rpc: &Rpc, options: &Rc<ClientOptions>, buffers: &Rc<Buffers>) -> Self {
        Self {
            rpc: rpc.clone(),
            options: options.clone(),
            buffers: buffers.clone(),
            primary_only: PrimaryOnly::default(),
        }
    }

    /// The requests that fill the gaps of a read, each with its access pattern.
    pub fn plan_read_through(
        &self,
        inode: &Inode,
        read: &Range<u64>,
        plans: &[ReadExtent],
        order: AccessPattern,
    ) -> Vec<(ReadExtent, AccessPattern)> {
        let is_slow = self.segments_allowed(inode) < 2;
        join_gaps(plans, |page, gap| {
            // A caller that reads once, or writes between reads, gains nothing from extra data.
            let is_first = page.number.get().is_none();
            let is_cached = |order| {
                self.rpc.cache().contains(self.key_of(page, &cache_range(inode, gap, order)))
            };
            match order {
                _ if is_cached(AccessPattern::Sequential) => AccessPattern::Sequential,
                _ if is_cached(AccessPattern::Bulk) => AccessPattern::Bulk,
                _ if is_first || is_slow => AccessPattern::Random,
                AccessPattern::Sequential if is_large(read) => AccessPattern::Bulk,
                AccessPattern::Scattered => AccessPattern::Sequential,
                order => order,
            }
        })
    }

    /// Fetches the data of one such request.
    pub async fn fetch_through(
        &self,
        inode: &Inode,
        capability: &Capability,
        page: &MapPage,
        range: &Range<u64>,
        order: AccessPattern,
    ) -> Result<Buf> {
        if order != AccessPattern::Random {
            let cached = cache_range(inode, range, order);
            debug_assert!(
                cached.start <= range.start && range.end <= cached.end,
                "an entry holds the whole request"
            );
            let key = self.key_of(page, &cached);
            match self.read_through_cached(inode, capability, key, &cached).await {
                Ok(bytes) => {
                    let wanted = index(range.start - cached.start)..index(range.end - cached.start);
                    self.rpc.cache().consume(key, wanted.len());
                    return Ok(bytes.slice(wanted));
                }
                // The unreadable bytes may be outside the wanted range.
                Err(error) if cached != *range && is_media_error(&error) => {}
                Err(error) => return Err(error),
            }
        }
        self.read_backing(inode, capability, range, false).await
    }

    /// Prefetches the gaps in `plans` for a reader with this access pattern. The reader may
    /// overtake the prefetch, so ranges below `reached` are skipped.
    pub async fn read_through_ahead(
        &self,
        inode: &Inode,
        capability: &Capability,
        plans: &[ReadExtent],
        order: AccessPattern,
        reached: &dyn Fn() -> u64,
    ) {
        let with_key = |(part, _): (ReadExtent, AccessPattern)| {
            let ExtentSource::Backing(page) = &part.source else { return None };
            let range = cache_range(inode, &part.range, order);
            Some((self.key_of(page, &range), range))
        };
        let mut wanted: Vec<_> =
            join_gaps(plans, |_, _| order).into_iter().filter_map(with_key).collect();
        let segments_each = wanted.first().map_or(1, |(key, _)| key.len().div_ceil(SEGMENT_BYTES));
        wanted.truncate(self.segments_allowed(inode) / segments_each / 2);
        let fetch = |(key, range): (CacheKey, Range<u64>)| async move {
            if range.end <= reached() || self.rpc.cache().contains(key) {
                return;
            }
            // The backing file system may hang, so limit the memory tied up here (invariant 14, no
            // deadlock when full).
            let Some(_permit) =
                self.buffers.read_through_budget().try_acquire(SEGMENT.max(key.len() as u64))
            else {
                return;
            };
            self.rpc.count(|counters| counters.read_ahead += 1);
            // Ignore errors: the reader gets them when it reads the range.
            let _ = self.read_through_cached(inode, capability, key, &range).await;
        };
        // The window bounds a sequential round, but a strided one can have hundreds of records.
        let parallel = (order == AccessPattern::Strided).then_some(AHEAD_PARALLEL);
        stream::iter(wanted).for_each_concurrent(parallel, fetch).await;
    }

    /// A throttled reader would pay for more segments than this, and lose them with their map page.
    fn segments_allowed(&self, inode: &Inode) -> usize {
        self.rpc.payers().limited_gate(inode.fid).map_or(usize::MAX, |gate| {
            index(gate.headroom(Class::BfsBandwidth).min(data_headroom(&gate)) / SEGMENT)
        })
    }

    fn key_of(&self, page: &MapPage, range: &Range<u64>) -> CacheKey {
        CacheKey::backing(*page.number.get_or_init(|| self.rpc.cache().next_page()), range)
    }

    /// Returns a range through the cache: a hit, a fetch in flight, or a new fetch.
    async fn read_through_cached(
        &self,
        inode: &Inode,
        capability: &Capability,
        key: CacheKey,
        range: &Range<u64>,
    ) -> Result<Buf> {
        let fetching = match self.rpc.cache().get_or_claim(key).await {
            Ok(slices) => return Ok(slices[0].bytes.clone()),
            Err(fetching) => fetching,
        };
        let bytes = self.read_backing(inode, capability, range, false).await?;
        fetching.done(&Rc::new(vec![PgSlice { pg_offset: 0, bytes: bytes.clone() }]));
        Ok(bytes)
    }

    /// The partition whose server should read a range in place of the region's `primary`, if any.
    fn other_reader(
        &self,
        inode: &Inode,
        read: &ReadThrough,
        primary: PartitionId,
    ) -> Option<PartitionId> {
        let part = (read.offset & ((1 << inode.region_log2) - 1)) >> PART_LOG2;
        // A small read would mostly wait for the permit.
        if part == 0
            || u64::from(read.len) < SEGMENT
            || read.only_if_synced
            || self.primary_only.contains(inode.fid, self.rpc.rt().cached_now())
        {
            return None;
        }
        let count = self.rpc.map().partition_count();
        let number = u32::try_from((read.offset >> PART_LOG2) % (1 << 32)).ok()?;
        let other = partition_of(inode.fid, RegionIndex(!number), count);
        let server = self.rpc.process_of(other)?;
        (Some(server) != self.rpc.process_of(primary)).then_some(other)
    }

    /// Asks the server of `partition` once. After a failure, the file's reads go to its primaries.
    async fn read_elsewhere(
        &self,
        inode: &Inode,
        read: &ReadThrough,
        partition: PartitionId,
    ) -> Option<CallReply> {
        let body = ReadThrough { for_region: Some(inode.region_of(read.offset).0), ..read.clone() };
        let mut request = Request::new(Kind::ReadThrough, meta::encode(&body));
        request.sink_bytes = read.len as usize;
        let reply = self.rpc.call_once(partition, request).await;
        if let Err(error) = &reply {
            tracing::debug!(fid = %inode.fid, %error, "reading through the region's primary");
            self.primary_only.insert(inode.fid, self.rpc.rt().now());
        }
        reply.ok()
    }

    /// Reads a whole range within one region. Bytes past the end of the backing file are zeros.
    /// With `only_if_synced`, it fails if the buffer has newer data in the range.
    pub(super) async fn read_backing(
        &self,
        inode: &Inode,
        capability: &Capability,
        range: &Range<u64>,
        only_if_synced: bool,
    ) -> Result<Buf> {
        let len = u32::try_from(range.end - range.start).unwrap_or(PAYLOAD_BYTES_MAX);
        let body = ReadThrough {
            capability: capability.into(),
            offset: range.start,
            len,
            only_if_synced,
            ..ReadThrough::default()
        };
        let mut request = Request::new(Kind::ReadThrough, meta::encode(&body));
        request.sink_bytes = len as usize;
        let region = inode.region_of(range.start);
        let partition = partition_of(inode.fid, region, self.rpc.map().partition_count());
        let deadline = self.rpc.deadline();
        for attempt in 0.. {
            let other = self.other_reader(inode, &body, partition).filter(|_| attempt == 0);
            let response = match other {
                Some(other) => Box::pin(self.read_elsewhere(inode, &body, other)).await,
                None => None,
            };
            let response = match response {
                Some(response) => response,
                None => self.rpc.call(partition, &request).await?,
            };
            let payload = response.payload.filter(|payload| payload.len() == len as usize);
            let payload = payload.ok_or_else(|| {
                Error::Protocol("read-through payload has the wrong length".into())
            })?;
            let reply: ReadThroughReply = meta::decode(&response.body)?;
            if only_if_synced && !reply.is_synced {
                return Err(Error::Protocol("the server did not check for unsynced data".into()));
            }
            // Unlike blocks, this data has no other checksum.
            let checksum = move || (crc32c(&payload), payload);
            let (crc, payload) = self.rpc.helpers().run(len as usize, checksum).await;
            if reply.crc == crc {
                return Ok(payload.freeze());
            }
            tracing::warn!(host = %self.options.host, "read-through checksum mismatch; retrying");
            if self.rpc.is_overdue(deadline) {
                break;
            }
            let why = "data from the backing file system is corrupted in transit";
            self.rpc.waiting(self.rpc.wait_until(deadline), Cause::Repeating(why));
            self.rpc.back_off(attempt).await;
        }
        Err(Error::Lost(
            "data from the backing file system was repeatedly corrupted in transit; check the \
             network"
                .into(),
        ))
    }
}

/// True for the error that a file system returns for unreadable data.
const fn is_media_error(error: &Error) -> bool {
    matches!(error, Error::Errno { errno: libc::EIO, .. })
}

/// The range to fetch and cache. For sequential reads it is the unit in which `range` starts,
/// clipped to the file size.
fn cache_range(inode: &Inode, range: &Range<u64>, order: AccessPattern) -> Range<u64> {
    let Some(unit) = order.unit_bytes() else { return range.clone() };
    let start = range.start - range.start % unit;
    start..(start + unit).min(inode.size().max(range.end))
}

/// Groups the gaps in `plans` into requests. Nearby gaps are merged, including the fragments
/// between them. `order_of` is called for the first gap of each page.
fn join_gaps(
    plans: &[ReadExtent],
    order_of: impl Fn(&MapPage, &Range<u64>) -> AccessPattern,
) -> Vec<(ReadExtent, AccessPattern)> {
    let mut parts: Vec<(ReadExtent, AccessPattern)> = Vec::new();
    for run in plans.chunk_by(|one, next| one.range.end == next.range.start) {
        for gap in run {
            let ExtentSource::Backing(page) = &gap.source else { continue };
            let is_of_page = |part: &ReadExtent| matches!(&part.source, ExtentSource::Backing(of) if Rc::ptr_eq(of, page));
            let order = match parts.last() {
                Some((last, order)) if is_of_page(last) => *order,
                _ => order_of(page, &gap.range),
            };
            let limit = |start: u64| match order.unit_bytes() {
                Some(unit) => (start / unit + 1) * unit,
                None => start + u64::from(PAYLOAD_BYTES_MAX),
            };
            let Range { start: mut at, end } = gap.range;
            if let Some((last, _)) = parts.last_mut()
                && is_of_page(last)
                && last.range.start >= run[0].range.start
                && at - last.range.end <= MERGE_DISTANCE_MAX
                && at < limit(last.range.start)
            {
                at = end.min(limit(last.range.start));
                last.range.end = at;
            }
            while at < end {
                let range = at..end.min(limit(at));
                at = range.end;
                parts.push((ReadExtent { range, source: gap.source.clone() }, order));
            }
        }
    }
    parts
}

/// The gaps of the sorted `plans` within the file range `part`, relative to its start.
pub(crate) fn gaps_within(
    plans: &[ReadExtent],
    part: &Range<u64>,
) -> impl Iterator<Item = Range<usize>> {
    let first = plans.partition_point(|plan| plan.range.end <= part.start);
    let within = plans[first..].iter().take_while(|plan| plan.range.start < part.end);
    within.filter(|plan| plan.is_gap()).map(|gap| {
        index(gap.range.start.saturating_sub(part.start))
            ..index(gap.range.end.min(part.end) - part.start)
    })
}
