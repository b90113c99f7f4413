//! The read path. A read first copies locally buffered writes, then looks up the rest in the
//! fragment map, and fetches all extents in parallel from parity groups and the backing file
//! system.

pub(crate) mod amplification;
pub(crate) mod cache;
pub(crate) mod cache_share;
mod fallback;
pub(crate) mod in_place;
pub(crate) mod joint;
pub(crate) mod loans;
mod lookup;
pub(crate) mod map_cache;
pub(crate) mod read_through;
pub(crate) mod readahead;
mod retry;
pub(crate) mod stranded;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use amplification::{Amplification, pages};
use bb_mutants::Mutant;
use bb_pgio::{PgIo, PgSlice, ReadError, ReadOptions};
use bb_proto::{Capability, Code, PgBody, PgDescriptor, PgId};
use bb_runtime::sync::Permit;
use cache::{CacheKey, FetchGuard, PgCache, SEGMENT_BYTES};
use fallback::GroupRange;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use loans::Loans;
use map_cache::{GrantedGroup, MapPage};
use read_through::{BackingReader, gaps_within};
use readahead::{AccessPattern, LookupScope, ReadAhead};
use retry::{Retries, StaleExtent};

use self::cache_share::Readers;
use crate::accounting::throttle::Throttle;
use crate::buffers::Buffers;
use crate::connection::rpc::Rpc;
use crate::connection::session::Session;
use crate::error::{Error, Result};
use crate::file::File;
use crate::file::inode::Inode;
use crate::helpers::Helpers;
use crate::open_files::OpenFiles;
use crate::options::ClientOptions;
use crate::pace::BaseLatency;

/// Groups up to this size are fetched whole, because the next read is likely to want the rest.
pub(crate) const WHOLE_BYTES_MAX: u64 = 64 << 10;

/// Where the data of an extent comes from.
#[derive(Clone)]
pub(crate) enum ExtentSource {
    Group {
        descriptor: Rc<GrantedGroup>,
        pg_offset: usize,
    },
    /// A gap in this page of the map.
    Backing(Rc<MapPage>),
    Zeros,
}

/// One extent of a read, with its source.
#[derive(Clone)]
pub(crate) struct ReadExtent {
    pub range: Range<u64>,
    pub source: ExtentSource,
}

impl ReadExtent {
    /// True if the extent is read through from the backing file system.
    pub const fn is_gap(&self) -> bool {
        matches!(self.source, ExtentSource::Backing(_))
    }

    /// True if a parity group holds the extent.
    const fn is_buffered(&self) -> bool {
        matches!(self.source, ExtentSource::Group { .. })
    }
}

/// A way to deliver data that saves the copy into the caller's buffer.
pub(crate) enum Delivery {
    Borrowed(Loans),
    InPlace(in_place::InPlace),
}

impl Delivery {
    pub const fn loans(&mut self) -> Option<&mut Loans> {
        match self {
            Self::Borrowed(loans) => Some(loans),
            Self::InPlace(_) => None,
        }
    }
}

/// Where fetched data goes.
struct Target<'a> {
    out: &'a mut [u8],
    loans: Option<&'a mut Loans>,
    /// Counts the delivered bytes that came from the backing file system.
    backing_bytes: &'a Cell<usize>,
}

/// The data fetched for an extent.
enum Fetched {
    Slices(usize, Vec<PgSlice>),
    Gaps(bb_runtime::Buf),
    /// The whole extent, from the backing file system instead of its group.
    Copied(Vec<u8>),
    Zeros,
}

pub(crate) fn index(n: u64) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}

/// Plans reads, fetches their data, and reads ahead.
pub(crate) struct Reader {
    rpc: Rpc,
    session: Rc<Session>,
    io: PgIo,
    options: Rc<ClientOptions>,
    throttle: Rc<Throttle>,
    buffers: Rc<Buffers>,
    files: Rc<OpenFiles>,
    backing: BackingReader,
    cache: Rc<PgCache>,
    readers: Readers<RefCell<ReadAhead>>,
    /// The time to fetch a segment.
    latency: BaseLatency,
}

impl Reader {
    pub fn new(
        rpc: &Rpc,
        session: &Rc<Session>,
        io: &PgIo,
        options: &Rc<ClientOptions>,
        throttle: &Rc<Throttle>,
        buffers: &Rc<Buffers>,
        files: &Rc<OpenFiles>,
    ) -> Self {
        Self {
            rpc: rpc.clone(),
            session: session.clone(),
            io: io.clone(),
            options: options.clone(),
            throttle: throttle.clone(),
            buffers: buffers.clone(),
            files: files.clone(),
            backing: BackingReader::new(rpc, options, buffers),
            cache: rpc.cache().clone(),
            readers: Readers::new(),
            latency: BaseLatency::default(),
        }
    }

    /// Fills `out` with the bytes of `range`, which must be within the file, and returns how many
    /// of them came from the backing file system. A strict read that finds the file to be shorter
    /// returns without the bytes, and the caller must repeat it.
    ///
    /// A small random read usually takes one request. Its future stays small, and the general path
    /// is allocated only when needed.
    pub fn read<'a>(
        self: &'a Rc<Self>,
        file: &'a File,
        range: Range<u64>,
        out: &'a mut [u8],
        mut delivery: Option<&'a mut Delivery>,
    ) -> impl Future<Output = Result<usize>> + 'a {
        let may_be_in_place = matches!(delivery, Some(Delivery::InPlace(_)));
        let is_deep = may_be_in_place && file.readahead().borrow_mut().is_deep(self, &range);
        let (order, reach) = self.classify_read(file, &range, is_deep);
        if may_be_in_place && !is_deep && order != AccessPattern::Random {
            delivery = None;
        }
        // Readahead may still use cached maps, because the data of a group never changes.
        let how = (order, if file.needs_fresh_map() { LookupScope::Fresh } else { reach });
        let fast = if order == AccessPattern::Random && !file.needs_fresh_map() && !may_be_in_place
        {
            self.plan_fast_read(&file.inode, &range)
        } else {
            None
        };
        async move {
            if let Some((plan, _permit)) = fast
                && self.read_fast(file, &plan, out).await
            {
                return Ok(0);
            }
            bb_runtime::boxed(|| self.read_extents(file, range, out, delivery, how)).await
        }
    }

    /// Plans a fast-path read and acquires its permit. The range must be in one fragment of a
    /// cached map page, and its data must not be cached or in flight.
    fn plan_fast_read(&self, inode: &Inode, range: &Range<u64>) -> Option<(ReadExtent, Permit)> {
        if !inode.is_flushed() {
            return None;
        }
        let now = self.rpc.rt().cached_now();
        let page = inode.maps.borrow().get(range.start, now, self.options.map_age_max)?;
        let first = page.fragments.partition_point(|(f, _)| f.end() <= range.start);
        let (fragment, group) = page.fragments.get(first)?;
        if range.start < fragment.offset || fragment.end() < range.end {
            return None;
        }
        let pg_offset = fragment.pg_offset as usize + index(range.start - fragment.offset);
        let mut segments = segments(group, pg_offset, index(range.end - range.start));
        if group.data_bytes() <= WHOLE_BYTES_MAX || segments.any(|key| self.cache.contains(key)) {
            return None;
        }
        let source = ExtentSource::Group { descriptor: group.clone(), pg_offset };
        let plan = ReadExtent { range: range.clone(), source };
        let permit =
            self.buffers.read_budget().try_acquire(self.share_of(&plan, AccessPattern::Random))?;
        Some((plan, permit))
    }

    /// Runs a fast-path read. Returns false if the general path is needed.
    async fn read_fast(self: &Rc<Self>, file: &File, plan: &ReadExtent, out: &mut [u8]) -> bool {
        let ExtentSource::Group { descriptor, pg_offset } = &plan.source else { return false };
        let capability = self.capability_of(&file.inode, &file.opened.capability.get());
        let capability = descriptor.capability(&capability);
        // Pin in place: a future that is moved before it is awaited takes its space twice.
        let got = pin!(self.io.fetch_fast(&capability, descriptor, *pg_offset, out.len()));
        let Some(got) = got.as_pin_mut() else { return false };
        self.prefetch_in_write_order(file, std::slice::from_ref(plan));
        let Some(bytes) = got.await else { return false };
        self.rpc.helpers().copy(out, &bytes);
        true
    }

    /// The general read path.
    async fn read_extents(
        self: &Rc<Self>,
        file: &File,
        range: Range<u64>,
        out: &mut [u8],
        mut delivery: Option<&mut Delivery>,
        (order, reach): (AccessPattern, LookupScope),
    ) -> Result<usize> {
        let inode = &file.inode;
        // Apply the overlay before fetching the map. Data that leaves the overlay afterwards is in
        // that map.
        let mut holes = inode.overlay(&range, out, self.rpc.helpers());
        let mut retries = Retries::default();
        // It restarts from 0 whenever the whole read is repeated.
        let backing_bytes = &Cell::new(0);
        // The last extent of the whole read, while only its stale parts are repeated.
        let mut last = None;
        for round in 0.. {
            let epoch = inode.epoch.get();
            let mut plans = Vec::new();
            for hole in &holes {
                let capability = file.opened.capability.get();
                self.plan(inode, &capability, hole, reach, &mut plans).await?;
            }
            if last.is_some() && !plans.iter().all(ReadExtent::is_buffered) {
                // A truncate may have removed the parts that were read already.
                last = None;
                backing_bytes.set(0);
                holes = inode.overlay(&range, out, self.rpc.helpers());
                continue;
            }
            if round > 0 {
                Box::pin(retries.prepare(&self.rpc, &plans)).await?;
            }
            if file.needs_fresh_size() && plans.last().is_some_and(|last| !last.is_buffered()) {
                // Ask before the fetch, which would overwrite `out` beyond a new end of the file.
                Box::pin(self.files.query_size(inode)).await?;
                if inode.size() < range.end {
                    return Ok(0);
                }
                if inode.epoch.get() != epoch {
                    // The map may date from between a truncate and the write that followed it.
                    continue;
                }
            }
            if let Some(gate) = self.rpc.payers().limited_gate(inode.fid).filter(|_| round == 0) {
                Box::pin(self.throttle.admit_gaps(gate, &plans)).await;
            }
            if order == AccessPattern::Random {
                self.prefetch_in_write_order(file, &plans);
            }
            let fetched = match delivery.as_deref_mut() {
                Some(Delivery::InPlace(permission)) if round == 0 => {
                    let memory = (&mut *out, &*permission);
                    Box::pin(self.fetch_in_place(
                        file,
                        &plans,
                        &range,
                        memory,
                        order,
                        backing_bytes,
                    ))
                    .await
                }
                delivery => {
                    let loans = delivery.and_then(Delivery::loans);
                    let target = Target { out: &mut *out, loans, backing_bytes };
                    self.fetch_all(file, &plans, &range, target, order, &retries.confirmed).await
                }
            };
            if let (Err(_), Some(Delivery::Borrowed(loans))) = (&fetched, &mut delivery) {
                loans.settle(out);
            }
            last = last.or(plans.pop());
            match fetched {
                Ok(()) if out.last() == Some(&0) && self.may_be_cut_off(file, last.as_ref()) => {
                    Box::pin(self.files.query_size(inode)).await?;
                    break;
                }
                Ok(()) => break,
                Err(FetchError::Stale { extents, has_the_rest }) => {
                    inode.maps.borrow_mut().invalidate();
                    holes = match has_the_rest {
                        true => {
                            retry::overlay(inode, &extents, range.start, out, self.rpc.helpers())
                        }
                        false => {
                            backing_bytes.set(0);
                            inode.overlay(&range, out, self.rpc.helpers())
                        }
                    };
                    last = last.filter(|_| has_the_rest);
                    retries.note_stale(extents);
                }
                Err(FetchError::Session(used, error)) => {
                    if !retries.may_renew()
                        || !self.files.renew_capability(&error, inode, used).await
                    {
                        return Err(error);
                    }
                    last = None;
                    backing_bytes.set(0);
                    holes = inode.overlay(&range, out, self.rpc.helpers());
                }
                Err(FetchError::Error(error)) => return Err(error),
            }
        }
        Ok(backing_bytes.get())
    }

    /// True if a read's `last` extent is a gap in a map that is newer than the known size. The map
    /// does not tell a hole from the part of the file that a truncate has removed.
    fn may_be_cut_off(&self, file: &File, last: Option<&ReadExtent>) -> bool {
        if file.needs_fresh_size() {
            // The size is newer than the map, but older than the bytes of the backing file.
            return last.is_some_and(ReadExtent::is_gap);
        }
        let inode = &file.inode;
        last.filter(|last| !last.is_buffered()).is_some_and(|gap| {
            let now = self.rpc.rt().cached_now();
            let age_max = self.options.map_age_max;
            let page = inode.maps.borrow().get(gap.range.end - 1, now, age_max);
            // The times cannot order a size and a map whose requests were in flight together.
            let has_seen_truncate = match &gap.source {
                ExtentSource::Backing(page) => page.epoch > inode.epoch.get().0,
                _ => true,
            };
            has_seen_truncate
                || self.files.is_truncating()
                || page.is_none_or(|page| page.fetched > inode.size_requested_at.get())
        })
    }

    /// Resolves a range into extents and appends them to `plans`.
    pub async fn plan(
        &self,
        inode: &Rc<Inode>,
        capability: &Capability,
        range: &Range<u64>,
        reach: LookupScope,
        plans: &mut Vec<ReadExtent>,
    ) -> Result<()> {
        let mut at = range.start;
        while at < range.end {
            let page = self.page(inode, capability, at..range.end, reach).await?;
            let end = range.end.min(page.described_until(at));
            let first = page.fragments.partition_point(|(f, _)| f.end() <= at);
            for (fragment, descriptor) in &page.fragments[first..] {
                if fragment.offset >= end {
                    break;
                }
                let both = fragment.offset.max(at)..fragment.end().min(end);
                plan_gap(&page, at..both.start, plans);
                at = both.end;
                let pg_offset = fragment.pg_offset as usize + index(both.start - fragment.offset);
                if !plans
                    .last_mut()
                    .is_some_and(|last| continue_with(last, &both, descriptor, pg_offset))
                {
                    let descriptor = descriptor.clone();
                    plans.push(ReadExtent {
                        range: both,
                        source: ExtentSource::Group { descriptor, pg_offset },
                    });
                }
            }
            plan_gap(&page, at..end, plans);
            at = end;
        }
        Ok(())
    }

    /// The newest capability of the file with the same rights.
    pub fn capability_of(&self, inode: &Inode, old: &Capability) -> Capability {
        let session = self.session.id();
        let fits = |c: &Capability| c.session == session && c.rights.allows(old.rights);
        inode.opens.borrow().iter().map(|o| o.capability.get()).find(fits).unwrap_or(*old)
    }

    async fn fetch_all(
        &self,
        file: &File,
        plans: &[ReadExtent],
        range: &Range<u64>,
        Target { out, mut loans, backing_bytes }: Target<'_>,
        order: AccessPattern,
        confirmed: &[PgDescriptor],
    ) -> std::result::Result<(), FetchError> {
        let mut parts = self.parts_of(plans, order);
        parts.extend(self.backing.plan_read_through(&file.inode, range, plans, order));
        let get = |(plan, order): (ReadExtent, AccessPattern)| async move {
            let permit = self.buffers.read_budget().acquire(self.share_of(&plan, order)).await;
            let got = self.fetch_one(file, &plan, order, confirmed).await;
            (plan, order, permit, got)
        };
        let helpers = self.rpc.helpers();
        let put = |out: &mut [u8], loans: Option<&mut Loans>, plan: &ReadExtent, order, got| {
            let at = index(plan.range.start - range.start);
            let len = index(plan.range.end - plan.range.start);
            let to = &mut out[at..at + len];
            match got {
                Fetched::Zeros => to.fill(0),
                Fetched::Copied(bytes) => {
                    backing_bytes.update(|sum| sum + len);
                    helpers.copy(to, &bytes);
                }
                Fetched::Gaps(bytes) => {
                    let mut loans = loans.filter(|_| !self.rpc.pool().is_waited_for());
                    for gap in gaps_within(plans, &plan.range) {
                        backing_bytes.update(|sum| sum + gap.len());
                        match &mut loans {
                            Some(loans) => loans.lend(out, at + gap.start, bytes.slice(gap)),
                            None => helpers.copy(&mut out[at..][gap.clone()], &bytes[gap]),
                        }
                    }
                }
                Fetched::Slices(pg_offset, slices) => {
                    match loans.filter(|_| !self.rpc.pool().is_waited_for()) {
                        Some(loans) => {
                            for (to, bytes, part) in overlaps(pg_offset, len, &slices) {
                                loans.lend(out, at + to, bytes.slice(part));
                            }
                        }
                        None => copy_slices(pg_offset, &slices, to, helpers),
                    }
                    if self.cache.is_stream(file.inode.size()) {
                        self.mark_consumed(plan, order);
                    }
                }
            }
        };
        // A small read is a single extent and needs no concurrency.
        if parts.len() == 1
            && let Some(part) = parts.pop()
        {
            let (plan, order, _permit, got) = get(part).await;
            put(out, loans, &plan, order, got?);
            return Ok(());
        }
        let mut gets: FuturesUnordered<_> = parts.into_iter().map(get).collect();
        let mut stale = Vec::new();
        loop {
            let next = match &mut loans {
                Some(loans) => loans.hold_during(self.rpc.rt(), out, gets.next()).await,
                None => gets.next().await,
            };
            let Some((plan, order, _permit, got)) = next else { break };
            match got {
                Err(FetchError::Stale { extents, .. }) => stale.extend(extents),
                got => put(out, loans.as_deref_mut(), &plan, order, got?),
            }
        }
        if stale.is_empty() {
            return Ok(());
        }
        Err(FetchError::Stale { extents: stale, has_the_rest: true })
    }

    /// The extents to fetch, excluding gaps, each with the access pattern that applies to it.
    fn parts_of(
        &self,
        plans: &[ReadExtent],
        order: AccessPattern,
    ) -> Vec<(ReadExtent, AccessPattern)> {
        let covered = plans.iter().filter(|plan| !plan.is_gap());
        if order == AccessPattern::Scattered
            || Amplification::is_high_for(plans, self.options.read_cache_bytes)
        {
            return covered.map(|plan| (plan.clone(), AccessPattern::Scattered)).collect();
        }
        // Fetch several extents of one group, as in a file of small writes, once in whole segments.
        let mut extents_per_group: BTreeMap<PgId, u32> = BTreeMap::new();
        let group = |plan: &ReadExtent| match &plan.source {
            ExtentSource::Group { descriptor, .. } if plans.len() > 1 => Some(descriptor.pg),
            _ => None,
        };
        for pg in plans.iter().filter_map(group) {
            *extents_per_group.entry(pg).or_default() += 1;
        }
        let mut parts = Vec::with_capacity(plans.len());
        for plan in covered {
            let many = group(plan).is_some_and(|pg| extents_per_group[&pg] > 1);
            let order = if many { AccessPattern::Sequential } else { order };
            if Mutant::HoldAndWait.is_active() {
                parts.push((plan.clone(), order));
                continue;
            }
            split(plan, order, &mut parts);
        }
        parts
    }

    /// Marks an extent of a stream as consumed in the read cache.
    fn mark_consumed(&self, plan: &ReadExtent, order: AccessPattern) {
        let ExtentSource::Group { descriptor, pg_offset } = &plan.source else { return };
        let len = index(plan.range.end - plan.range.start);
        if order == AccessPattern::Strided {
            self.cache.consume(CacheKey::new(descriptor.pg, *pg_offset, len), len);
        }
        let consume = |key: CacheKey| {
            let (from, end) = (key.from().max(*pg_offset), key.range().end.min(pg_offset + len));
            self.cache.consume(key, end - from);
        };
        segments(descriptor, *pg_offset, len).for_each(consume);
        if order == AccessPattern::Scattered && descriptor.data_bytes() > WHOLE_BYTES_MAX {
            pages(descriptor, *pg_offset, len).for_each(consume);
        }
    }

    /// The memory that an extent may need: the segment that contains it, or its length plus a
    /// segment at each end.
    fn share_of(&self, plan: &ReadExtent, order: AccessPattern) -> u64 {
        if Mutant::HoldAndWait.is_active() {
            return 0;
        }
        if let Some(unit) = order.unit_bytes() {
            debug_assert!(unit <= self.buffers.read_bytes_max(), "a share fits the read budget");
            return unit;
        }
        let len = plan.range.end - plan.range.start;
        (len + 2 * SEGMENT_BYTES as u64).min(self.buffers.read_bytes_max())
    }

    async fn fetch_one(
        &self,
        file: &File,
        plan: &ReadExtent,
        order: AccessPattern,
        confirmed: &[PgDescriptor],
    ) -> std::result::Result<Fetched, FetchError> {
        let len = index(plan.range.end - plan.range.start);
        match &plan.source {
            ExtentSource::Zeros => Ok(Fetched::Zeros),
            ExtentSource::Backing(page) => {
                let capability = self.capability_of(&file.inode, &file.opened.capability.get());
                let got =
                    self.backing.fetch_through(&file.inode, &capability, page, &plan.range, order);
                got.await.map(Fetched::Gaps).map_err(|error| {
                    if error.is(Code::NoSession) || error.is(Code::StaleFile) {
                        FetchError::Session(capability.session, error)
                    } else {
                        FetchError::Error(error)
                    }
                })
            }
            ExtentSource::Group { descriptor, pg_offset } => {
                let trusted = confirmed.iter().find(|c| c.pg == descriptor.pg);
                let options =
                    ReadOptions { stale_is_missing: trusted.is_some(), is_optional: false };
                let capability = self.capability_of(&file.inode, &file.opened.capability.get());
                let capability = descriptor.capability(&capability);
                let descriptor = trusted.unwrap_or(&descriptor.descriptor);
                let small = descriptor.data_bytes() <= WHOLE_BYTES_MAX;
                let order = if small { AccessPattern::Sequential } else { order };
                let read =
                    || self.read_group(&capability, descriptor, *pg_offset, len, options, order);
                let is_confirmed = trusted.is_some();
                let group = GroupRange { descriptor, pg_offset: *pg_offset, is_confirmed };
                self.read_group_or_backing(file, &plan.range, group, read).await.map_err(|error| {
                    FetchError::of(error, &plan.range, descriptor, capability.session)
                })
            }
        }
    }

    /// Reads a range of a group from the cache, or fetches it as the access pattern dictates.
    async fn read_group(
        &self,
        capability: &Capability,
        descriptor: &PgDescriptor,
        pg_offset: usize,
        len: usize,
        options: ReadOptions,
        order: AccessPattern,
    ) -> std::result::Result<Vec<PgSlice>, ReadError> {
        let segments = segments(descriptor, pg_offset, len);
        let cached: Option<Vec<_>> = segments.clone().map(|key| self.cache.peek(key)).collect();
        if let Some(cached) = cached {
            return Ok(cached.iter().flat_map(|slices| slices.iter().cloned()).collect());
        }
        // Only for a single segment: a large random read would hold some segments while waiting for
        // others.
        let one = order == AccessPattern::Strided || segments.clone().nth(1).is_none();
        let in_flight = || one && segments.clone().all(|key| self.cache.contains(key));
        if order == AccessPattern::Sequential || in_flight() {
            let get = |key| self.fetch_cached(capability, descriptor, key, options);
            let mut gets: FuturesUnordered<_> = segments.map(get).collect();
            let mut slices = Vec::new();
            while let Some(got) = gets.next().await {
                slices.extend(got?.iter().cloned());
            }
            return Ok(slices);
        }
        let mut keep =
            (order == AccessPattern::Strided).then(|| CacheKey::new(descriptor.pg, pg_offset, len));
        if order == AccessPattern::Scattered {
            let mut pages = pages(descriptor, pg_offset, len);
            if let Some(slices) = self.prefetched_pages(pages.clone()).await {
                return Ok(slices);
            }
            // Cache the page: a caller that reads less than a page is likely to want the rest.
            keep = pages.next().filter(|_| pages.next().is_none());
        }
        if let Some(key) = keep {
            let slices = self.fetch_cached(capability, descriptor, key, options).await?;
            return Ok(slices.iter().cloned().collect());
        }
        let (slices, _) = self.io.fetch(capability, descriptor, pg_offset, len, options).await?;
        Ok(slices)
    }

    /// Returns a range of a group through the cache: a hit, a fetch in flight, or a new fetch.
    pub async fn fetch_cached(
        &self,
        capability: &Capability,
        descriptor: &PgDescriptor,
        key: CacheKey,
        options: ReadOptions,
    ) -> std::result::Result<Rc<Vec<PgSlice>>, ReadError> {
        let fetching = match self.cache.get_or_claim(key).await {
            Ok(slices) => return Ok(slices),
            Err(fetching) => fetching,
        };
        if key.is_segment()
            && self.has_memory_for_stripe(descriptor)
            && self.io.is_degraded(descriptor)
        {
            return self.fetch_cached_stripe(capability, descriptor, key, fetching, options).await;
        }
        let began = self.rpc.rt().cached_now();
        let (slices, _) =
            self.io.fetch(capability, descriptor, key.from(), key.len(), options).await?;
        if key.is_segment() {
            self.latency.record(self.rpc.rt().cached_now().since(began));
        }
        let slices = Rc::new(slices);
        fetching.done(&slices);
        Ok(slices)
    }

    /// True if each segment is within one block, and the pool has several times the memory for one
    /// segment of every block. No waiter holds memory, but a read that takes more than it needs
    /// could delay the waiters.
    fn has_memory_for_stripe(&self, descriptor: &PgDescriptor) -> bool {
        let PgBody::Blocks { block_log2, members, .. } = &descriptor.body else { return false };
        let free = self.rpc.pool().free_bytes();
        1_usize.checked_shl(u32::from(*block_log2)).is_some_and(|block| block >= SEGMENT_BYTES)
            && free / 4 >= (members.len() * SEGMENT_BYTES) as u64
    }

    /// Reads a segment of a degraded group together with the same range of the other data blocks.
    /// Reconstruction needs those anyway, and a sequential reader wants them too, so each is
    /// fetched only once.
    async fn fetch_cached_stripe(
        &self,
        capability: &Capability,
        descriptor: &PgDescriptor,
        key: CacheKey,
        fetching: FetchGuard,
        options: ReadOptions,
    ) -> std::result::Result<Rc<Vec<PgSlice>>, ReadError> {
        let PgBody::Blocks { data, block_log2, .. } = descriptor.body else {
            return Err(ReadError::Descriptor("not stored in blocks".into()));
        };
        let inside = key.from() % (1 << block_log2);
        let others = (0..usize::from(data))
            .map(|index| CacheKey::new(descriptor.pg, (index << block_log2) + inside, key.len()))
            .filter(|other| *other != key && !self.cache.was_consumed(*other));
        let mut claimed: Vec<(CacheKey, FetchGuard)> =
            others.filter_map(|other| Some((other, self.cache.claim(other)?))).collect();
        claimed.push((key, fetching));
        let stripe = self.io.fetch_stripe(capability, descriptor, key.from(), key.len(), options);
        let mut stripe = stripe.await?;
        let mut mine = Rc::default();
        for (key, fetching) in claimed {
            let Some(at) = stripe.iter().position(|slice| slice.pg_offset == key.from()) else {
                continue;
            };
            mine = Rc::new(vec![stripe.swap_remove(at)]);
            fetching.done(&mine);
        }
        Ok(mine)
    }
}

/// Plans a range that no fragment covers.
fn plan_gap(page: &Rc<MapPage>, gap: Range<u64>, plans: &mut Vec<ReadExtent>) {
    let zeros = page.zeros_from.clamp(gap.start, gap.end);
    if gap.start < zeros {
        plans.push(ReadExtent {
            range: gap.start..zeros,
            source: ExtentSource::Backing(page.clone()),
        });
    }
    if zeros < gap.end {
        plans.push(ReadExtent { range: zeros..gap.end, source: ExtentSource::Zeros });
    }
}

/// Extends the last extent if `range` follows it in both the file and the group, which happens when
/// a map page boundary splits a fragment. Returns true if it did.
fn continue_with(
    last: &mut ReadExtent,
    range: &Range<u64>,
    group: &GrantedGroup,
    pg_offset: usize,
) -> bool {
    let ReadExtent { range: before, source } = last;
    let ExtentSource::Group { descriptor, pg_offset: from } = source else { return false };
    let end = *from + index(before.end - before.start);
    let contiguous = before.end == range.start && descriptor.pg == group.pg && end == pg_offset;
    if contiguous {
        before.end = range.end;
    }
    contiguous
}

/// The segments that hold a range of a group's data.
pub(crate) fn segments(
    descriptor: &PgDescriptor,
    pg_offset: usize,
    len: usize,
) -> impl Iterator<Item = CacheKey> + Clone + use<> {
    let (pg, data_bytes) = (descriptor.pg, index(descriptor.data_bytes()));
    (pg_offset / SEGMENT_BYTES..(pg_offset + len).div_ceil(SEGMENT_BYTES))
        .map(move |segment| CacheKey::segment(pg, segment * SEGMENT_BYTES, data_bytes))
}

/// Adds an extent to `parts`. An extent that is read in whole segments is split per segment, so
/// that no segment is held while another waits for memory (invariant 14, no deadlock when full).
fn split(plan: &ReadExtent, order: AccessPattern, parts: &mut Vec<(ReadExtent, AccessPattern)>) {
    let (mut at, end) = (plan.range.start, plan.range.end);
    match &plan.source {
        ExtentSource::Group { descriptor, pg_offset } if order == AccessPattern::Sequential => {
            let mut pg_offset = *pg_offset;
            while at < end {
                let left = (SEGMENT_BYTES - pg_offset % SEGMENT_BYTES) as u64;
                let next = end.min(at + left);
                let source = ExtentSource::Group { descriptor: descriptor.clone(), pg_offset };
                parts.push((ReadExtent { range: at..next, source }, order));
                pg_offset += index(next - at);
                at = next;
            }
        }
        source => parts.push((ReadExtent { range: at..end, source: source.clone() }, order)),
    }
}

/// Why an extent could not be fetched.
enum FetchError {
    /// The groups of these extents are gone, or have moved.
    Stale {
        extents: Vec<StaleExtent>,
        /// True if all other extents have been delivered.
        has_the_rest: bool,
    },
    Session(bb_proto::SessionId, Error),
    Error(Error),
}

impl FetchError {
    fn of(
        error: ReadError,
        range: &Range<u64>,
        descriptor: &PgDescriptor,
        used: bb_proto::SessionId,
    ) -> Self {
        match error {
            ReadError::Stale => {
                let extent = StaleExtent { range: range.clone(), pg: descriptor.pg };
                Self::Stale { extents: vec![extent], has_the_rest: true }
            }
            ReadError::Refused(failure) if failure.kind() == Code::NoSession => {
                Self::Session(used, failure.into())
            }
            other => Self::Error(other.into()),
        }
    }
}

/// The parts of `slices` within `len` bytes at `pg_offset`. Each has its position in those bytes,
/// its buffer, and its range in that buffer.
fn overlaps(
    pg_offset: usize,
    len: usize,
    slices: &[PgSlice],
) -> impl Iterator<Item = (usize, &bb_runtime::Buf, Range<usize>)> {
    slices.iter().filter_map(move |PgSlice { pg_offset: start, bytes }| {
        let (from, end) = (pg_offset.max(*start), (start + bytes.len()).min(pg_offset + len));
        (from < end).then(|| (from - pg_offset, bytes, from - start..end - start))
    })
}

fn copy_slices(pg_offset: usize, slices: &[PgSlice], to: &mut [u8], helpers: &Helpers) {
    for (at, bytes, part) in overlaps(pg_offset, to.len(), slices) {
        helpers.copy(&mut to[at..at + part.len()], &bytes[part]);
    }
}
