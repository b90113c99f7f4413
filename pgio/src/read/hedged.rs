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

use super::degraded::{Attempt, Awaited, Stop, hull};
use crate::get::{Miss, Want};
use crate::io::Place;

/// After this long without a reply, the member's node may be dead, so the cluster map is refreshed.
const ASK_MAP_AFTER: Duration = Duration::from_secs(1);

/// A completed request or map refresh.
enum Event {
    Got(usize, Want, Result<Buf, Miss>),
    MapIsNew,
}

type Events<'a> = FuturesUnordered<Pin<Box<dyn Future<Output = Event> + 'a>>>;

/// A request in flight.
struct Flight {
    want: Want,
    began: Instant,
    /// When to check it next.
    due: Instant,
    late: bool,
}

/// The requests of one attempt.
pub(crate) struct Race<'a> {
    wants: &'a [Want],
    flights: BTreeMap<usize, Flight>,
    next: usize,
    events: Events<'a>,
    asking_map: bool,
    /// A required reconstruction could not get its buffers.
    short: bool,
    /// Buffers for reconstructed blocks.
    pub outputs: Vec<BufMut>,
    /// Preallocated buffers for reconstruction sources.
    pub sources: Vec<BufMut>,
    /// True once a slow member has been hedged.
    pub hedged: bool,
}

impl<'a> Race<'a> {
    pub fn new(wants: &'a [Want]) -> Self {
        Self {
            wants,
            flights: BTreeMap::new(),
            next: 0,
            events: FuturesUnordered::new(),
            asking_map: false,
            short: false,
            outputs: Vec::new(),
            sources: Vec::new(),
            hedged: false,
        }
    }

    /// True if the block has an overdue request, or these chunks of it are in flight.
    fn has_asked(&self, index: usize, chunks: &Range<u16>) -> bool {
        let mut flights = self.flights.values().filter(|flight| flight.want.index == index);
        flights.any(|flight| flight.late || flight.want.chunks == *chunks)
    }
}

/// The missing blocks, and what is needed to reconstruct them.
struct Lack {
    /// Wanted blocks that have not arrived and are not expected in time.
    lost: Vec<Want>,
    range: Range<u16>,
    /// Number of blocks that must still be requested.
    more: usize,
    /// True if some of the blocks have failed rather than being slow.
    certain: bool,
}

impl<'a> Attempt<'a> {
    /// Sends a request as part of the read.
    pub(crate) fn launch(&self, race: &mut Race<'a>, want: Want, sink: BufMut) {
        let (io, capability, pg, layout) = (self.io, self.capability, self.pg, self.layout);
        let (now, number) = (io.rt.now(), race.next);
        let device = layout.members[want.index].device;
        let due = now + io.devices.read_late(device);
        race.next += 1;
        race.flights.insert(number, Flight { want: want.clone(), began: now, due, late: false });
        race.events.push(Box::pin(async move {
            let result = io.get(capability, pg, layout, &want, sink).await;
            Event::Got(number, want, result)
        }));
    }

    /// Tracks a request that the caller sent and is waiting for. It becomes overdue like any other,
    /// but its reply is not delivered here.
    pub(crate) fn watch(race: &mut Race<'a>, want: Want, awaited: &Awaited) {
        let flight = Flight { want, began: awaited.began, due: awaited.began, late: false };
        race.flights.insert(race.next, flight);
        race.next += 1;
        race.events.push(Box::pin(std::future::pending()));
    }

    /// Runs until every wanted block has arrived or can be reconstructed, or no request is left.
    pub(crate) async fn run_race(&mut self, race: &mut Race<'a>) -> Result<(), Stop> {
        loop {
            if let Some(lack) = self.lack(race) {
                if lack.more > 0 {
                    self.make_up(race, &lack);
                } else if self.is_decodable(&lack.range) && self.rest_is_here(race, &lack.lost) {
                    return Ok(());
                }
                if race.flights.is_empty() {
                    return if race.short { Err(Stop::Buffers) } else { Ok(()) };
                }
            } else if race.wants.iter().all(|want| self.has(want)) {
                return Ok(());
            }
            let due = race.flights.values().map(|flight| flight.due).min();
            let wait = due.map_or(Duration::ZERO, |due| due.since(self.io.rt.now()));
            match self.io.rt.timeout(wait, race.events.next()).await {
                Ok(Some(Event::Got(number, want, result))) => {
                    race.flights.remove(&number);
                    self.take(want, result)?;
                }
                Ok(Some(Event::MapIsNew)) => {
                    race.asking_map = false;
                    self.look_at_map(race);
                }
                Ok(None) => return Ok(()),
                Err(_) => self.look_at_clock(race),
            }
        }
    }

    fn has(&self, want: &Want) -> bool {
        self.find(want.index, &want.chunks).is_some()
    }

    fn take(&mut self, want: Want, result: Result<Buf, Miss>) -> Result<(), Stop> {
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
    fn lack(&self, race: &Race<'a>) -> Option<Lack> {
        let in_time = |want: &Want| {
            race.flights.values().any(|f| !f.late && f.want.index == want.index)
                && !self.missed.contains_key(&want.index)
        };
        let lost: Vec<Want> =
            race.wants.iter().filter(|w| !self.has(w) && !in_time(w)).cloned().collect();
        if lost.is_empty() {
            return None;
        }
        let certain = lost.iter().any(|want| self.missed.contains_key(&want.index));
        let range = hull(&lost);
        let coming = (0..self.layout.members.len())
            .filter(|index| self.find(*index, &range).is_some() || self.comes(race, *index, &range))
            .count();
        let more = self.layout.shape.geometry.data().saturating_sub(coming);
        Some(Lack { lost, range, more, certain })
    }

    /// True if a request for these chunks of the block is in flight and not overdue.
    fn comes(&self, race: &Race<'a>, index: usize, range: &Range<u16>) -> bool {
        let covers = |have: &Range<u16>| have.start <= range.start && range.end <= have.end;
        let in_time = |f: &Flight| !f.late && f.want.index == index && covers(&f.want.chunks);
        race.flights.values().any(in_time)
    }

    fn is_decodable(&self, range: &Range<u16>) -> bool {
        let held = (0..self.layout.members.len()).filter(|i| self.find(*i, range).is_some());
        held.count() >= self.layout.shape.geometry.data()
    }

    fn rest_is_here(&self, race: &Race<'a>, lost: &[Want]) -> bool {
        race.wants.iter().all(|want| self.has(want) || lost.contains(want))
    }

    /// Requests the sources for a reconstruction: all that are needed, or none.
    fn make_up(&mut self, race: &mut Race<'a>, lack: &Lack) {
        let (map, now) = (self.io.view.map(), self.io.rt.now());
        let mut spare: Vec<usize> = (0..self.layout.members.len())
            .filter(|index| {
                self.find(*index, &lack.range).is_none()
                    && !self.missed.contains_key(index)
                    && !race.has_asked(*index, &lack.range)
            })
            .collect();
        // Prefer responsive members, then data blocks, because those need no decoding.
        let device = |index: usize| self.layout.members[index].device;
        spare.sort_by_key(|index| (self.io.devices.is_silent(&map, device(*index), now), *index));
        if spare.len() < lack.more {
            return;
        }
        spare.truncate(lack.more);
        let bytes = usize::from(lack.range.end - lack.range.start) << self.layout.shape.chunk_log2;
        race.sources.retain(|buffer| buffer.capacity() >= bytes);
        let sources = spare.len().saturating_sub(race.sources.len());
        let outputs = lack.lost.len().saturating_sub(race.outputs.len());
        let Some(mut buffers) = self.io.try_buffers(&vec![bytes; sources + outputs]) else {
            race.short |= lack.certain;
            return;
        };
        if !lack.certain && !self.io.late_reads.spend(spare.len()) {
            return;
        }
        race.outputs.extend(buffers.split_off(sources));
        buffers.extend(race.sources.drain(..spare.len() - sources));
        if !lack.certain {
            race.hedged = true;
            self.io.count(|stats| {
                stats.hedges += 1;
                stats.hedge_gets += spare.len() as u64;
            });
        }
        for (index, sink) in spare.into_iter().zip(buffers) {
            self.launch(race, Want { index, chunks: lack.range.clone() }, sink);
        }
    }

    /// Marks requests past their hedge delay as overdue, unless all devices are slow.
    fn look_at_clock(&self, race: &mut Race<'a>) {
        let (io, now) = (self.io, self.io.rt.now());
        let mut ask_map = false;
        for flight in race.flights.values_mut().filter(|flight| flight.due <= now) {
            let device = self.layout.members[flight.want.index].device;
            let waited = now.since(flight.began);
            ask_map |= waited >= ASK_MAP_AFTER;
            // A slow network or a loaded cluster is not this device's fault. The exemption is
            // time-limited.
            let all = waited < ASK_MAP_AFTER && io.devices.all_late(device, flight.began, now);
            flight.late |= !all;
            flight.due = now + waited.max(Duration::from_millis(1));
        }
        if ask_map && !std::mem::replace(&mut race.asking_map, true) {
            let refresh = io.view.refresh();
            race.events.push(Box::pin(async move {
                refresh.await;
                Event::MapIsNew
            }));
        }
    }

    /// Stops waiting for members that the new cluster map shows as down.
    fn look_at_map(&mut self, race: &mut Race<'a>) {
        for flight in race.flights.values() {
            let index = flight.want.index;
            let miss = match self.io.place(self.layout.members[index].device) {
                Place::At(..) => continue,
                Place::Away => Miss::Away,
                Place::Gone => Miss::Lost,
            };
            self.missed.entry(index).or_insert(miss);
        }
        let missed = &self.missed;
        race.flights.retain(|_, flight| !missed.contains_key(&flight.want.index));
    }
}
