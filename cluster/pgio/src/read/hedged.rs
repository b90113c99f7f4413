//! Hedged reads. All wanted blocks are requested at once. A missing or slow block is reconstructed
//! from others, and the first complete result wins.
//!
//! A missing member (node down, error, no reply) triggers reconstruction immediately, whatever the
//! cost. A member that is merely slow is hedged only within the budget and only if buffers are
//! free. A read that waits for buffers while holding some could deadlock (invariant 14, no deadlock
//! when full).
//!
//! An abandoned request keeps its buffer until the reply arrives or the connection closes. That is
//! the transport's part of invariant 6 (late transfers).

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::time::Duration;

use bb_runtime::{Buf, BufMut, Instant};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::degraded::{AttemptError, ReadAttempt, SlowRequest, covering_range};
use crate::get::{BlockChunks, Miss};
use crate::io::DeviceRoute;

/// After this long without a reply, the member's node may be dead, so the cluster map is refreshed.
const MAP_REFRESH_AFTER: Duration = Duration::from_secs(1);

/// A completed request or map refresh.
enum ReadEvent {
    Reply(usize, BlockChunks, Result<Buf, Miss>),
    MapRefreshed,
}

type ReadEvents<'a> = FuturesUnordered<Pin<Box<dyn Future<Output = ReadEvent> + 'a>>>;

/// A request in flight.
struct PendingGet {
    want: BlockChunks,
    began: Instant,
    /// When to check it next.
    due: Instant,
    overdue: bool,
}

/// The requests of one attempt.
pub(crate) struct HedgedRead<'a> {
    wants: &'a [BlockChunks],
    pending: BTreeMap<usize, PendingGet>,
    next: usize,
    events: ReadEvents<'a>,
    refreshing_map: bool,
    /// A required reconstruction could not get its buffers.
    out_of_buffers: bool,
    /// Buffers for reconstructed blocks.
    pub outputs: Vec<BufMut>,
    /// Preallocated buffers for reconstruction sources.
    pub sources: Vec<BufMut>,
    /// True once a slow member has been hedged.
    pub hedged: bool,
}

impl<'a> HedgedRead<'a> {
    pub fn new(wants: &'a [BlockChunks]) -> Self {
        Self {
            wants,
            pending: BTreeMap::new(),
            next: 0,
            events: FuturesUnordered::new(),
            refreshing_map: false,
            out_of_buffers: false,
            outputs: Vec::new(),
            sources: Vec::new(),
            hedged: false,
        }
    }

    /// True if the block has an overdue request, or these chunks of it are in flight.
    fn has_requested(&self, index: usize, chunks: &Range<u16>) -> bool {
        let mut flights = self.pending.values().filter(|get| get.want.index == index);
        flights.any(|get| get.overdue || get.want.chunks == *chunks)
    }
}

/// The missing blocks, and what is needed to reconstruct them.
struct Shortfall {
    /// Wanted blocks that have not arrived and are not expected in time.
    lost: Vec<BlockChunks>,
    range: Range<u16>,
    /// Number of blocks that must still be requested.
    more: usize,
    /// True if some of the blocks have failed rather than being slow.
    certain: bool,
}

impl<'a> ReadAttempt<'a> {
    /// Sends a request as part of the read.
    pub(crate) fn launch(&self, read: &mut HedgedRead<'a>, want: BlockChunks, sink: BufMut) {
        let (io, capability, pg, layout) = (self.io, self.capability, self.pg, self.layout);
        let (now, number) = (io.rt.now(), read.next);
        let device = layout.members[want.index].device;
        let due = now + io.devices.hedge_delay(device);
        read.next += 1;
        read.pending
            .insert(number, PendingGet { want: want.clone(), began: now, due, overdue: false });
        read.events.push(Box::pin(async move {
            let result = io.get(capability, pg, layout, &want, sink).await;
            ReadEvent::Reply(number, want, result)
        }));
    }

    /// Tracks a request that the caller sent and is waiting for. It becomes overdue like any other,
    /// but its reply is not delivered here.
    pub(crate) fn track_external(
        read: &mut HedgedRead<'a>,
        want: BlockChunks,
        awaited: &SlowRequest,
    ) {
        let get = PendingGet { want, began: awaited.began, due: awaited.began, overdue: false };
        read.pending.insert(read.next, get);
        read.next += 1;
        read.events.push(Box::pin(std::future::pending()));
    }

    /// Runs until every wanted block has arrived or can be reconstructed, or no request is left.
    pub(crate) async fn run_hedged(
        &mut self,
        read: &mut HedgedRead<'a>,
    ) -> Result<(), AttemptError> {
        loop {
            if let Some(shortfall) = self.shortfall(read) {
                if shortfall.more > 0 {
                    self.request_sources(read, &shortfall);
                } else if self.is_decodable(&shortfall.range)
                    && self.rest_has_arrived(read, &shortfall.lost)
                {
                    return Ok(());
                }
                if read.pending.is_empty() {
                    return if read.out_of_buffers { Err(AttemptError::Buffers) } else { Ok(()) };
                }
            } else if read.wants.iter().all(|want| self.has(want)) {
                return Ok(());
            }
            let due = read.pending.values().map(|get| get.due).min();
            let wait = due.map_or(Duration::ZERO, |due| due.since(self.io.rt.now()));
            match self.io.rt.timeout(wait, read.events.next()).await {
                Ok(Some(ReadEvent::Reply(number, want, result))) => {
                    read.pending.remove(&number);
                    self.record_reply(want, result)?;
                }
                Ok(Some(ReadEvent::MapRefreshed)) => {
                    read.refreshing_map = false;
                    self.drop_offline_members(read);
                }
                Ok(None) => return Ok(()),
                Err(_) => self.check_overdue(read),
            }
        }
    }

    fn has(&self, want: &BlockChunks) -> bool {
        self.find(want.index, &want.chunks).is_some()
    }

    fn record_reply(
        &mut self,
        want: BlockChunks,
        result: Result<Buf, Miss>,
    ) -> Result<(), AttemptError> {
        match result {
            Ok(buf) => self.held.entry(want.index).or_default().push((want.chunks, buf)),
            Err(miss) => {
                self.missed.entry(want.index).or_insert(miss);
            }
        }
        self.check_final()
    }

    /// Determines what is missing, counting on requests that are not overdue. Returns `None` if
    /// nothing is missing.
    fn shortfall(&self, read: &HedgedRead<'a>) -> Option<Shortfall> {
        let in_time = |want: &BlockChunks| {
            read.pending.values().any(|f| !f.overdue && f.want.index == want.index)
                && !self.missed.contains_key(&want.index)
        };
        let lost: Vec<BlockChunks> =
            read.wants.iter().filter(|w| !self.has(w) && !in_time(w)).cloned().collect();
        if lost.is_empty() {
            return None;
        }
        let certain = lost.iter().any(|want| self.missed.contains_key(&want.index));
        let range = covering_range(&lost);
        let coming = (0..self.layout.members.len())
            .filter(|index| {
                self.find(*index, &range).is_some() || self.is_expected(read, *index, &range)
            })
            .count();
        let more = self.layout.pg_layout.geometry.data().saturating_sub(coming);
        Some(Shortfall { lost, range, more, certain })
    }

    /// True if a request for these chunks of the block is in flight and not overdue.
    fn is_expected(&self, read: &HedgedRead<'a>, index: usize, range: &Range<u16>) -> bool {
        let covers = |have: &Range<u16>| have.start <= range.start && range.end <= have.end;
        let in_time =
            |f: &PendingGet| !f.overdue && f.want.index == index && covers(&f.want.chunks);
        read.pending.values().any(in_time)
    }

    fn is_decodable(&self, range: &Range<u16>) -> bool {
        let held = (0..self.layout.members.len()).filter(|i| self.find(*i, range).is_some());
        held.count() >= self.layout.pg_layout.geometry.data()
    }

    fn rest_has_arrived(&self, read: &HedgedRead<'a>, lost: &[BlockChunks]) -> bool {
        read.wants.iter().all(|want| self.has(want) || lost.contains(want))
    }

    /// Requests the sources for a reconstruction: all that are needed, or none.
    fn request_sources(&mut self, read: &mut HedgedRead<'a>, shortfall: &Shortfall) {
        let (map, now) = (self.io.view.map(), self.io.rt.now());
        let mut spare: Vec<usize> = (0..self.layout.members.len())
            .filter(|index| {
                self.find(*index, &shortfall.range).is_none()
                    && !self.missed.contains_key(index)
                    && !read.has_requested(*index, &shortfall.range)
            })
            .collect();
        // Prefer responsive members, then data blocks, because those need no decoding.
        let device = |index: usize| self.layout.members[index].device;
        spare.sort_by_key(|index| {
            (self.io.devices.is_unresponsive(&map, device(*index), now), *index)
        });
        if spare.len() < shortfall.more {
            return;
        }
        spare.truncate(shortfall.more);
        let bytes = usize::from(shortfall.range.end - shortfall.range.start)
            << self.layout.pg_layout.chunk_log2;
        read.sources.retain(|buffer| buffer.capacity() >= bytes);
        let sources = spare.len().saturating_sub(read.sources.len());
        let outputs = shortfall.lost.len().saturating_sub(read.outputs.len());
        let Some(mut buffers) = self.io.try_buffers(&vec![bytes; sources + outputs]) else {
            read.out_of_buffers |= shortfall.certain;
            return;
        };
        if !shortfall.certain && !self.io.read_hedges.spend(spare.len()) {
            return;
        }
        read.outputs.extend(buffers.split_off(sources));
        buffers.extend(read.sources.drain(..spare.len() - sources));
        if !shortfall.certain {
            read.hedged = true;
            self.io.count(|stats| {
                stats.hedges += 1;
                stats.hedge_gets += spare.len() as u64;
            });
        }
        for (index, sink) in spare.into_iter().zip(buffers) {
            self.launch(read, BlockChunks { index, chunks: shortfall.range.clone() }, sink);
        }
    }

    /// Marks requests past their hedge delay as overdue, unless all devices are slow.
    fn check_overdue(&self, read: &mut HedgedRead<'a>) {
        let (io, now) = (self.io, self.io.rt.now());
        let mut refresh_map = false;
        for get in read.pending.values_mut().filter(|get| get.due <= now) {
            let device = self.layout.members[get.want.index].device;
            let waited = now.since(get.began);
            refresh_map |= waited >= MAP_REFRESH_AFTER;
            // A slow network or a loaded cluster is not this device's fault. The exemption is
            // time-limited.
            let all = waited < MAP_REFRESH_AFTER && io.devices.all_slow(device, get.began, now);
            get.overdue |= !all;
            get.due = now + waited.max(Duration::from_millis(1));
        }
        if refresh_map && !std::mem::replace(&mut read.refreshing_map, true) {
            let refresh = io.view.refresh();
            read.events.push(Box::pin(async move {
                refresh.await;
                ReadEvent::MapRefreshed
            }));
        }
    }

    /// Stops waiting for members that the new cluster map shows as down.
    fn drop_offline_members(&mut self, read: &mut HedgedRead<'a>) {
        for get in read.pending.values() {
            let index = get.want.index;
            let miss = match self.io.route(self.layout.members[index].device) {
                DeviceRoute::At(..) => continue,
                DeviceRoute::Offline => Miss::Offline,
                DeviceRoute::Failed => Miss::Lost,
            };
            self.missed.entry(index).or_insert(miss);
        }
        let missed = &self.missed;
        read.pending.retain(|_, get| !missed.contains_key(&get.want.index));
    }
}
