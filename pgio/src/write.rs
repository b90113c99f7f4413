//! Writes all blocks of a parity group in parallel.
//!
//! A device that rejects its block is replaced, by one on another node as long as there are enough
//! nodes. A put is hedged within a budget if it is overdue, or if it is slow and another device is
//! clearly faster. The first durable copy wins.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bb_cluster::{Apart, Candidate, Placement, Rules, choose_members_beside, layout_over};
use bb_proto::{Capability, Code, DeviceId, Failure, Kind, PgDescriptor, PgId, PutBlock};
use bb_runtime::Instant;
use bb_transport::{CallError, Outgoing};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::devices::{Devices, Why, Work};
use crate::io::{PgIo, Place};
use crate::sealed::Sealed;
use crate::{Shape, WriteError};

/// Why a device did not store a block.
enum Refusal {
    NoSpace,
    Failed,
    /// The device did not reply, or its node is down.
    Silent,
    /// An error that any other device would return too.
    Final(Failure),
}

/// A put in flight.
struct Flight {
    device: DeviceId,
    began: Instant,
    /// When to check it next.
    due: Instant,
    /// When it becomes overdue, meaning that the device may never reply.
    late_at: Instant,
    late: bool,
}

/// The puts of one block, and the device that stored it.
#[derive(Default)]
struct Slot {
    flights: Vec<Flight>,
    done: Option<DeviceId>,
}

impl Slot {
    fn devices(&self) -> impl Iterator<Item = DeviceId> + '_ {
        self.flights.iter().map(|flight| flight.device).chain(self.done)
    }

    /// True if the block needs a device: it has no put in flight or, with `also_late`, only overdue
    /// ones.
    fn wants(&self, also_late: bool) -> bool {
        self.done.is_none() && self.flights.iter().all(|flight| also_late && flight.late)
    }
}

enum Event {
    Put(usize, DeviceId, Result<(), Refusal>),
    MapIsNew,
}

type Events<'a> = FuturesUnordered<Pin<Box<dyn Future<Output = Event> + 'a>>>;

/// The state of one group's write.
struct Round<'a> {
    io: &'a PgIo,
    capability: &'a Capability,
    pg: PgId,
    sealed: &'a Sealed,
    slots: Vec<Slot>,
    /// Devices that had no space for this group.
    full: BTreeSet<DeviceId>,
    /// Devices that have failed or were removed from the map.
    failed: BTreeSet<DeviceId>,
    silent: BTreeSet<DeviceId>,
    events: Events<'a>,
    asking_map: bool,
}

impl PgIo {
    /// Waits for the parity buffers of a layout.
    pub async fn parity_buffers(&self, shape: &Shape) -> Vec<bb_runtime::BufMut> {
        self.take_buffers(&vec![shape.block_bytes(); shape.geometry.parity()]).await
    }

    /// Writes all blocks of a group. Returns when every block is durable.
    ///
    /// # Errors
    /// [`WriteError`]. Blocks that were written remain as orphans, which their members resolve with
    /// the home partition (invariant 1, orphan blocks).
    pub async fn write(
        &self,
        capability: &Capability,
        pg: PgId,
        sealed: &Sealed,
    ) -> Result<PgDescriptor, WriteError> {
        let total = sealed.shape.geometry.total();
        let give_up = self.rt.now() + self.limits.give_up;
        let mut round = Round {
            io: self,
            capability,
            pg,
            sealed,
            slots: (0..total).map(|_| Slot::default()).collect(),
            full: BTreeSet::new(),
            failed: BTreeSet::new(),
            silent: BTreeSet::new(),
            events: FuturesUnordered::new(),
            asking_map: false,
        };
        for attempt in 0.. {
            round.run().await?;
            let devices: Vec<DeviceId> = round.slots.iter().filter_map(|slot| slot.done).collect();
            if devices.len() == total {
                return Ok(sealed.descriptor(pg, &devices));
            }
            // A smaller geometry that can be written now is better than waiting for offline nodes.
            let geometry = sealed.shape.geometry;
            let fewer = self.usable_geometry(geometry).is_some_and(|g| g.data() < geometry.data());
            if fewer || round.is_full() || self.rt.now() >= give_up {
                return Err(round.exhausted());
            }
            // Too few devices replied: a server may be restarting, or the map changing. Retry all
            // of them.
            round.silent.clear();
            self.back_off(attempt).await;
            self.view.refresh().await;
        }
        Err(WriteError::Unreachable)
    }

    async fn put(
        &self,
        capability: &Capability,
        pg: PgId,
        sealed: &Sealed,
        index: usize,
        device: DeviceId,
    ) -> Result<(), Refusal> {
        let body = PutBlock {
            pg,
            capability: *capability,
            index: u8::try_from(index).unwrap_or(u8::MAX),
            block_log2: sealed.shape.block_log2,
            chunk_log2: sealed.shape.chunk_log2,
            chunk_crcs: sealed.chunk_crcs(index).to_vec(),
        }
        .encode();
        let began = self.rt.now();
        let _under_way = self.devices.begin(&self.view.map(), device, Work::Put, began);
        let patience = began + self.limits.busy_max;
        for attempt in 0.. {
            let (address, fence) = match self.place(device) {
                Place::At(address, fence) => (address, fence),
                Place::Away => return Err(Refusal::Silent),
                Place::Gone => return Err(Refusal::Failed),
            };
            let (timeout, asked) = (self.limits.put_timeout, self.rt.now());
            let request = Outgoing::new(Kind::PutBlock, self.limits.class, timeout, body.clone())
                .to(device.0, fence)
                .with_payload(vec![sealed.block(index).clone()]);
            let error = match self.caller.call(&address, request).await {
                Ok(answer) => {
                    let now = self.rt.now();
                    self.note(device, answer.vitals);
                    self.devices.well(device, Work::Put, now.since(asked), now);
                    return Ok(());
                }
                Err(error) => error,
            };
            self.note_error(device, &error);
            let CallError::Refused(failure, _) = error else { return Err(Refusal::Silent) };
            match failure.kind() {
                Code::NoSpace => return Err(Refusal::NoSpace),
                Code::DeviceFailed => return Err(Refusal::Failed),
                _ if self.rt.now() >= patience => return Err(Refusal::Silent),
                // Busy, corrupted in transit, or the device's node has not seen the tick yet.
                Code::Busy | Code::Corrupt | Code::SlotAhead => self.back_off(attempt).await,
                Code::Fenced => {
                    self.view.refresh().await;
                    self.back_off(attempt).await;
                }
                _ => return Err(Refusal::Final(failure)),
            }
        }
        Err(Refusal::Silent)
    }
}

impl<'a> Round<'a> {
    /// Runs until every block is durable or no put is left in flight.
    async fn run(&mut self) -> Result<(), WriteError> {
        self.place_all();
        loop {
            let open = || self.slots.iter().filter(|slot| slot.done.is_none());
            let due = open().flat_map(|slot| &slot.flights).map(|flight| flight.due).min();
            let Some(due) = due else { return Ok(()) };
            let wait = due.since(self.io.rt.now());
            match self.io.rt.timeout(wait, self.events.next()).await {
                Ok(Some(Event::Put(index, device, result))) => self.ended(index, device, result)?,
                Ok(Some(Event::MapIsNew)) => {
                    self.asking_map = false;
                    self.look_at_map();
                }
                Ok(None) => return Ok(()),
                Err(_) => self.look_at_clock(),
            }
        }
    }

    /// Finds a device for every block that has none.
    fn place_all(&mut self) {
        let bare: Vec<usize> =
            (0..self.slots.len()).filter(|index| self.slots[*index].wants(false)).collect();
        for (index, device) in bare.iter().zip(self.choose(bare.len())) {
            self.io.late_puts.earn();
            self.io.count(|stats| stats.puts += 1);
            self.launch(*index, device);
        }
    }

    fn launch(&mut self, index: usize, device: DeviceId) {
        let (io, capability, pg, sealed) = (self.io, self.capability, self.pg, self.sealed);
        let began = io.rt.now();
        let late_at = began + io.devices.put_late(device);
        // With deterministic placement the id selects the devices, so a slow one is not hedged.
        let due = match self.placement() {
            Placement::Deterministic => late_at,
            Placement::LeastLoaded => late_at.min(began + Devices::put_slow()),
        };
        self.slots[index].flights.push(Flight { device, began, due, late_at, late: false });
        self.events.push(Box::pin(async move {
            Event::Put(index, device, io.put(capability, pg, sealed, index, device).await)
        }));
    }

    fn ended(
        &mut self,
        index: usize,
        device: DeviceId,
        result: Result<(), Refusal>,
    ) -> Result<(), WriteError> {
        let now = self.io.rt.now();
        let slot = &mut self.slots[index];
        let before = slot.flights.len();
        slot.flights.retain(|flight| flight.device != device);
        if slot.done.is_some() || slot.flights.len() == before {
            // This put was abandoned.
            return Ok(());
        }
        match result {
            Ok(()) => {
                slot.done = Some(device);
                // The losing devices resolve their orphan blocks with the home partition (invariant
                // 1).
                for other in slot.flights.drain(..) {
                    self.io.devices.took_longer(other.device, now.since(other.began), now);
                }
            }
            Err(Refusal::Final(failure)) => return Err(WriteError::Refused(failure)),
            Err(refusal) => self.refused(index, device, &refusal),
        }
        Ok(())
    }

    fn refused(&mut self, index: usize, device: DeviceId, refusal: &Refusal) {
        let (map, now) = (self.io.view.map(), self.io.rt.now());
        let (set, why) = match refusal {
            Refusal::Silent => (&mut self.silent, Why::Silent),
            Refusal::NoSpace => (&mut self.full, Why::Refuses),
            Refusal::Failed | Refusal::Final(_) => (&mut self.failed, Why::Refuses),
        };
        set.insert(device);
        self.io.devices.avoid(&map, device, why, now);
        if self.slots[index].wants(false) {
            self.replace(index);
        }
    }

    fn replace(&mut self, index: usize) -> bool {
        let Some(other) = self.choose(1).first().copied() else { return false };
        self.io.count(|stats| stats.puts_replaced += 1);
        self.launch(index, other);
        true
    }

    /// Checks the puts in flight. Hedges those that are overdue, and slow ones for which another
    /// device is clearly faster. Both are limited by the budget.
    fn look_at_clock(&mut self) {
        let now = self.io.rt.now();
        let (mut slow, mut late, mut any_late) = (Vec::new(), Vec::new(), false);
        for (index, slot) in self.slots.iter_mut().enumerate().filter(|(_, s)| s.done.is_none()) {
            let alone = slot.flights.len() == 1;
            for flight in slot.flights.iter_mut().filter(|flight| flight.due <= now) {
                if now < flight.late_at {
                    flight.due = flight.late_at.min(now + Devices::put_slow());
                    if alone {
                        slow.push((index, now.since(flight.began)));
                    }
                    continue;
                }
                any_late = true;
                flight.due = now + now.since(flight.began).max(Duration::from_millis(1));
                flight.late = true;
                self.io.devices.avoid(&self.io.view.map(), flight.device, Why::Silent, now);
            }
            if slot.wants(true) {
                late.push(index);
            }
        }
        for (index, waited) in slow {
            self.hedge(index, waited);
        }
        if !any_late {
            return;
        }
        for index in late {
            if self.io.late_puts.spend(1) && self.replace(index) {
                self.io.count(|stats| stats.hedge_puts += 1);
            }
        }
        if !std::mem::replace(&mut self.asking_map, true) {
            let refresh = self.io.view.refresh();
            self.events.push(Box::pin(async move {
                refresh.await;
                Event::MapIsNew
            }));
        }
    }

    /// Hedges a put that has taken `waited` so far, if another device is clearly faster.
    fn hedge(&mut self, index: usize, waited: Duration) {
        let now = self.io.rt.now();
        let faster = |other| self.io.devices.is_clearly_faster(other, waited, now);
        let Some(other) = self.choose_of(1, faster).first().copied() else { return };
        if self.io.late_puts.spend(1) {
            self.io.count(|stats| stats.hedge_puts += 1);
            self.launch(index, other);
        }
    }

    /// Stops waiting for devices that the new cluster map shows as down.
    fn look_at_map(&mut self) {
        for index in 0..self.slots.len() {
            let gone = |d: &DeviceId| !matches!(self.io.place(*d), Place::At(..));
            let flights = self.slots[index].flights.iter().map(|flight| flight.device);
            let gone: Vec<DeviceId> = flights.filter(gone).collect();
            for device in gone {
                self.slots[index].flights.retain(|flight| flight.device != device);
                self.refused(index, device, &Refusal::Silent);
            }
        }
    }

    /// Chooses devices for `count` blocks, excluding those that hold, are receiving or have
    /// rejected a block of this group. May return fewer.
    fn choose(&self, count: usize) -> Vec<DeviceId> {
        self.choose_of(count, |_| true)
    }

    /// Like [`Self::choose`], restricted to the devices that `may` accepts.
    fn choose_of(&self, count: usize, may: impl Fn(DeviceId) -> bool) -> Vec<DeviceId> {
        let (io, map, now) = (self.io, self.io.view.map(), self.io.rt.now());
        let all = io.candidates();
        let rules = Rules { placement: self.placement(), apart: self.apart(&all) };
        let given: Vec<DeviceId> = self.slots.iter().flat_map(Slot::devices).collect();
        let free = |c: &Candidate| {
            !given.contains(&c.device)
                && !self.full.contains(&c.device)
                && !self.failed.contains(&c.device)
                && !self.silent.contains(&c.device)
                && may(c.device)
        };
        let free: Vec<Candidate> = all.into_iter().filter(free).collect();
        let well = |c: &Candidate| !io.devices.is_avoided(&map, c.device, now);
        let well: Vec<Candidate> = free.iter().copied().filter(well).collect();
        let node = |d: &DeviceId| map.device(*d).map(|entry| entry.node);
        let taken: Vec<u32> = given.iter().filter_map(node).collect();
        let mut chance = |bound: u64| io.rt.random_below(bound);
        let mut choose = |from: &[Candidate]| {
            choose_members_beside(rules, self.pg, from, &taken, count, &mut chance)
        };
        let chosen = choose(&well);
        if chosen.len() >= count {
            return chosen;
        }
        // A device that recently rejected another group is better than none.
        choose(&free)
    }

    fn placement(&self) -> Placement {
        let map = self.io.view.map();
        if self.io.limits.deterministic.unwrap_or(map.deterministic) {
            Placement::Deterministic
        } else {
            Placement::LeastLoaded
        }
    }

    /// The failure domain. It follows from the nodes in the map, not from those that currently
    /// reply.
    fn apart(&self, all: &[Candidate]) -> Apart {
        let geometry = self.sealed.shape.geometry;
        let small = |n: usize| u8::try_from(n).unwrap_or(u8::MAX);
        let layout = layout_over(small(geometry.data()), small(geometry.parity()), all);
        layout.map_or(Apart::Nodes, |layout| layout.apart)
    }

    /// True if the write failed for lack of space: a device was full, and none was unresponsive or
    /// offline.
    fn is_full(&self) -> bool {
        self.silent.is_empty() && !self.full.is_empty()
    }

    fn exhausted(&self) -> WriteError {
        if !self.is_full() {
            return WriteError::Unreachable;
        }
        let all = self.io.candidates();
        let refused = |c: &Candidate| {
            [&self.full, &self.failed, &self.silent].iter().any(|set| set.contains(&c.device))
        };
        let usable = all.iter().filter(|c| !refused(c)).count();
        WriteError::NoSpace { usable, needed: self.slots.len() }
    }
}
