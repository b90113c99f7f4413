//! Writes all blocks of a parity group in parallel.
//!
//! A device that rejects its block is replaced, by one on another node as long as there are enough
//! nodes. A put is hedged within a budget if it is overdue, or if it is slow and another device is
//! clearly faster. The first durable copy wins.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bb_cluster::{
    Candidate, DomainId, Domains, FailureDomain, Occupied, Placement, PlacementRules,
    choose_additional_members, layout_over, preferred_nodes,
};
use bb_proto::{Capability, Code, DeviceId, Failure, Kind, PgDescriptor, PgId, PutBlock};
use bb_runtime::Instant;
use bb_transport::{CallError, Outgoing};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::devices::{AvoidReason, DeviceTracker, IoKind};
use crate::io::{DeviceRoute, PgIo};
use crate::sealed::Sealed;
use crate::{Obstacle, PgLayout, WriteError};

/// With local placement, a put to the writer's host is hedged only after this long. Its server
/// competes with the application for the cores, so it is often slow for a moment.
const LOCAL_PUT_OVERDUE: Duration = Duration::from_secs(2);

/// Why a device did not store a block.
enum PutError {
    NoSpace,
    Failed,
    /// The device did not reply, or its node is down.
    Unresponsive,
    /// An error that any other device would return too.
    Final(Failure),
}

/// A put in flight.
struct PendingPut {
    device: DeviceId,
    began: Instant,
    /// When to check it next.
    due: Instant,
    /// When it becomes overdue, meaning that the device may never reply.
    overdue_at: Instant,
    overdue: bool,
}

/// The puts of one block, and the device that stored it.
#[derive(Default)]
struct BlockWrite {
    pending: Vec<PendingPut>,
    done: Option<DeviceId>,
}

impl BlockWrite {
    fn devices(&self) -> impl Iterator<Item = DeviceId> + '_ {
        self.pending.iter().map(|put| put.device).chain(self.done)
    }

    /// True if the block needs a device: it has no put in flight or, with `include_slow`, only
    /// overdue ones.
    fn needs_device(&self, include_slow: bool) -> bool {
        self.done.is_none() && self.pending.iter().all(|put| include_slow && put.overdue)
    }
}

enum WriteEvent {
    Put(usize, DeviceId, Result<(), PutError>),
    MapRefreshed,
}

type WriteEvents<'a> = FuturesUnordered<Pin<Box<dyn Future<Output = WriteEvent> + 'a>>>;

/// The state of one group's write.
struct GroupWrite<'a> {
    io: &'a PgIo,
    capability: &'a Capability,
    pg: PgId,
    sealed: &'a Sealed,
    blocks: Vec<BlockWrite>,
    /// Devices that had no space for this group.
    full: BTreeSet<DeviceId>,
    /// Devices that have failed or were removed from the map.
    failed: BTreeSet<DeviceId>,
    unresponsive: BTreeSet<DeviceId>,
    events: WriteEvents<'a>,
    refreshing_map: bool,
}

impl PgIo {
    /// Waits for the parity buffers of a layout.
    pub async fn parity_buffers(&self, layout: &PgLayout) -> Vec<bb_runtime::BufMut> {
        self.take_buffers(&vec![layout.block_bytes(); layout.geometry.parity()]).await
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
        let total = sealed.layout.geometry.total();
        let deadline = self.rt.now() + self.limits.operation_timeout;
        let mut write = GroupWrite {
            io: self,
            capability,
            pg,
            sealed,
            blocks: (0..total).map(|_| BlockWrite::default()).collect(),
            full: BTreeSet::new(),
            failed: BTreeSet::new(),
            unresponsive: BTreeSet::new(),
            events: FuturesUnordered::new(),
            refreshing_map: false,
        };
        for attempt in 0.. {
            write.run().await?;
            let devices: Vec<DeviceId> = write.blocks.iter().filter_map(|slot| slot.done).collect();
            if devices.len() == total {
                return Ok(sealed.descriptor(pg, &devices));
            }
            // A smaller geometry that can be written now is better than waiting for offline nodes.
            let geometry = sealed.layout.geometry;
            let fewer = self.usable_geometry(geometry).is_some_and(|g| g.data() < geometry.data());
            if fewer || write.is_full() || self.rt.now() >= deadline {
                return Err(write.exhausted());
            }
            // Too few devices replied: a server may be restarting, or the map changing. Retry all
            // of them.
            write.unresponsive.clear();
            self.view.obstructed(deadline, Obstacle::TooFewReplies);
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
    ) -> Result<(), PutError> {
        let body = PutBlock {
            pg,
            capability: *capability,
            index: u8::try_from(index).unwrap_or(u8::MAX),
            block_log2: sealed.layout.block_log2,
            chunk_log2: sealed.layout.chunk_log2,
            chunk_crcs: sealed.chunk_crcs(index).to_vec(),
        }
        .encode();
        let began = self.rt.now();
        let _in_flight = self.devices.begin(&self.view.map(), device, IoKind::Put, began);
        let busy_deadline = began + self.limits.busy_max;
        for attempt in 0.. {
            let (address, fence) = match self.route(device) {
                DeviceRoute::At(address, fence) => (address, fence),
                DeviceRoute::Offline => return Err(PutError::Unresponsive),
                DeviceRoute::Failed => return Err(PutError::Failed),
            };
            let (timeout, sent_at) = (self.limits.put_timeout, self.rt.now());
            let request = Outgoing::new(Kind::PutBlock, self.limits.class, timeout, body.clone())
                .to(device.0, fence)
                .with_payload(vec![sealed.block(index).clone()]);
            let error = match self.caller.call(&address, request).await {
                Ok(reply) => {
                    let now = self.rt.now();
                    self.record_load(device, reply.vitals);
                    self.devices.record_success(device, IoKind::Put, now.since(sent_at), now);
                    return Ok(());
                }
                Err(error) => error,
            };
            self.record_error(device, &error);
            self.view.obstructed(
                began + self.limits.operation_timeout,
                Obstacle::Device(device, &error),
            );
            if error.is_connection_wait() && self.rt.now() < began + self.limits.operation_timeout {
                self.back_off(attempt).await;
                continue;
            }
            let CallError::Refused(failure, _) = error else { return Err(PutError::Unresponsive) };
            match failure.kind() {
                Code::NoSpace => return Err(PutError::NoSpace),
                Code::DeviceFailed => return Err(PutError::Failed),
                _ if self.rt.now() >= busy_deadline => return Err(PutError::Unresponsive),
                // Busy, corrupted in transit, or the device's node has not seen the tick yet.
                Code::Busy | Code::Corrupt | Code::SlotAhead => self.back_off(attempt).await,
                Code::Fenced => {
                    self.view.refresh().await;
                    self.back_off(attempt).await;
                }
                _ => return Err(PutError::Final(failure)),
            }
        }
        Err(PutError::Unresponsive)
    }
}

impl<'a> GroupWrite<'a> {
    /// Runs until every block is durable or no put is left in flight.
    async fn run(&mut self) -> Result<(), WriteError> {
        self.place_all();
        loop {
            let open = || self.blocks.iter().filter(|slot| slot.done.is_none());
            let due = open().flat_map(|slot| &slot.pending).map(|put| put.due).min();
            let Some(due) = due else { return Ok(()) };
            let wait = due.since(self.io.rt.now());
            match self.io.rt.timeout(wait, self.events.next()).await {
                Ok(Some(WriteEvent::Put(index, device, result))) => {
                    self.put_completed(index, device, result)?;
                }
                Ok(Some(WriteEvent::MapRefreshed)) => {
                    self.refreshing_map = false;
                    self.drop_offline_devices();
                }
                Ok(None) => return Ok(()),
                Err(_) => self.check_overdue(),
            }
        }
    }

    /// Finds a device for every block that has none.
    fn place_all(&mut self) {
        if self.io.places_locally() && self.blocks[0].needs_device(false) {
            self.place_locally();
        }
        let bare: Vec<usize> = (0..self.blocks.len())
            .filter(|index| self.blocks[*index].needs_device(false))
            .collect();
        for (index, device) in bare.iter().zip(self.choose(bare.len())) {
            self.io.put_hedges.earn();
            self.io.count(|stats| stats.puts += 1);
            self.launch(*index, device);
        }
    }

    /// A local device that has just been full is left out, but not one that has just been slow.
    fn place_locally(&mut self) {
        let (io, map, now) = (self.io, self.io.view.map(), self.io.rt.now());
        let has_refused = |device| {
            io.devices.is_avoided(&map, device, now)
                && !io.devices.is_unresponsive(&map, device, now)
        };
        let is_usable = |device| io.is_local(device) && !has_refused(device);
        if let [device] = self.choose_of(1, None, is_usable)[..] {
            io.put_hedges.earn();
            io.count(|stats| stats.puts += 1);
            self.launch(0, device);
        }
    }

    fn launch(&mut self, index: usize, device: DeviceId) {
        let (io, capability, pg, sealed) = (self.io, self.capability, self.pg, self.sealed);
        let began = io.rt.now();
        let stays_local = index == 0 && io.is_local(device);
        let patience = if stays_local { LOCAL_PUT_OVERDUE } else { Duration::ZERO };
        let overdue_at = began + io.devices.put_overdue_after(device).max(patience);
        // With deterministic placement the id selects the devices, so a slow one is not hedged.
        let due = match self.placement() {
            _ if stays_local => overdue_at,
            Placement::Deterministic => overdue_at,
            Placement::LeastLoaded => overdue_at.min(began + DeviceTracker::put_slow()),
        };
        self.blocks[index].pending.push(PendingPut {
            device,
            began,
            due,
            overdue_at,
            overdue: false,
        });
        self.events.push(Box::pin(async move {
            WriteEvent::Put(index, device, io.put(capability, pg, sealed, index, device).await)
        }));
    }

    fn put_completed(
        &mut self,
        index: usize,
        device: DeviceId,
        result: Result<(), PutError>,
    ) -> Result<(), WriteError> {
        let now = self.io.rt.now();
        let slot = &mut self.blocks[index];
        let before = slot.pending.len();
        slot.pending.retain(|put| put.device != device);
        if slot.done.is_some() || slot.pending.len() == before {
            // This put was abandoned.
            return Ok(());
        }
        match result {
            Ok(()) => {
                slot.done = Some(device);
                // The losing devices resolve their orphan blocks with the home partition (invariant
                // 1).
                for other in slot.pending.drain(..) {
                    self.io.devices.record_abandoned_put(other.device, now.since(other.began), now);
                }
            }
            Err(PutError::Final(failure)) => return Err(WriteError::Refused(failure)),
            Err(error) => self.put_failed(index, device, &error),
        }
        Ok(())
    }

    fn put_failed(&mut self, index: usize, device: DeviceId, error: &PutError) {
        let (map, now) = (self.io.view.map(), self.io.rt.now());
        let (set, reason) = match error {
            PutError::Unresponsive => (&mut self.unresponsive, AvoidReason::Unresponsive),
            PutError::NoSpace => (&mut self.full, AvoidReason::Rejected),
            PutError::Failed | PutError::Final(_) => (&mut self.failed, AvoidReason::Rejected),
        };
        set.insert(device);
        self.io.devices.avoid(&map, device, reason, now);
        if self.blocks[index].needs_device(false) {
            self.replace(index);
        }
    }

    fn replace(&mut self, index: usize) -> bool {
        let hedged = (!self.blocks[index].pending.is_empty()).then_some(index);
        let Some(other) = self.choose_of(1, hedged, |_| true).first().copied() else {
            return false;
        };
        self.io.count(|stats| stats.puts_replaced += 1);
        self.launch(index, other);
        true
    }

    /// Checks the puts in flight. Hedges those that are overdue, and slow ones for which another
    /// device is clearly faster. Both are limited by the budget.
    fn check_overdue(&mut self) {
        let now = self.io.rt.now();
        let (mut slow, mut overdue, mut any_slow) = (Vec::new(), Vec::new(), false);
        for (index, slot) in self.blocks.iter_mut().enumerate().filter(|(_, s)| s.done.is_none()) {
            let alone = slot.pending.len() == 1;
            for put in slot.pending.iter_mut().filter(|put| put.due <= now) {
                if now < put.overdue_at {
                    put.due = put.overdue_at.min(now + DeviceTracker::put_slow());
                    if alone {
                        slow.push((index, now.since(put.began)));
                    }
                    continue;
                }
                any_slow = true;
                put.due = now + now.since(put.began).max(Duration::from_millis(1));
                put.overdue = true;
                self.io.devices.avoid(
                    &self.io.view.map(),
                    put.device,
                    AvoidReason::Unresponsive,
                    now,
                );
            }
            if slot.needs_device(true) {
                overdue.push(index);
            }
        }
        for (index, waited) in slow {
            self.hedge(index, waited);
        }
        if !any_slow {
            return;
        }
        for index in overdue {
            if self.io.put_hedges.spend(1) && self.replace(index) {
                self.io.count(|stats| stats.hedge_puts += 1);
            }
        }
        if !std::mem::replace(&mut self.refreshing_map, true) {
            let refresh = self.io.view.refresh();
            self.events.push(Box::pin(async move {
                refresh.await;
                WriteEvent::MapRefreshed
            }));
        }
    }

    /// Hedges a put that has taken `waited` so far, if another device is clearly faster.
    fn hedge(&mut self, index: usize, waited: Duration) {
        let now = self.io.rt.now();
        let faster = |other| self.io.devices.is_clearly_faster(other, waited, now);
        let Some(other) = self.choose_of(1, Some(index), faster).first().copied() else { return };
        if self.io.put_hedges.spend(1) {
            self.io.count(|stats| stats.hedge_puts += 1);
            self.launch(index, other);
        }
    }

    /// Stops waiting for devices that the new cluster map shows as down.
    fn drop_offline_devices(&mut self) {
        for index in 0..self.blocks.len() {
            let gone = |d: &DeviceId| !matches!(self.io.route(*d), DeviceRoute::At(..));
            let flights = self.blocks[index].pending.iter().map(|put| put.device);
            let gone: Vec<DeviceId> = flights.filter(gone).collect();
            for device in gone {
                self.blocks[index].pending.retain(|put| put.device != device);
                self.put_failed(index, device, &PutError::Unresponsive);
            }
        }
    }

    /// Chooses devices for `count` blocks, excluding those that hold, are receiving or have
    /// rejected a block of this group. May return fewer.
    fn choose(&self, count: usize) -> Vec<DeviceId> {
        self.choose_of(count, None, |_| true)
    }

    /// Like [`Self::choose`], restricted to the devices that `may` accepts. A `hedged` block
    /// has a put in flight, so it neither goes beyond the preferred nodes nor crowds a domain.
    fn choose_of(
        &self,
        count: usize,
        hedged: Option<usize>,
        may: impl Fn(DeviceId) -> bool,
    ) -> Vec<DeviceId> {
        let (io, map, now) = (self.io, self.io.view.map(), self.io.rt.now());
        let all = io.candidates();
        let rules = PlacementRules {
            placement: self.placement(),
            failure_domain: self.failure_domain(&all),
        };
        let given: Vec<DeviceId> = self.blocks.iter().flat_map(BlockWrite::devices).collect();
        let free = |c: &Candidate| {
            !given.contains(&c.device)
                && !self.full.contains(&c.device)
                && !self.failed.contains(&c.device)
                && !self.unresponsive.contains(&c.device)
                && may(c.device)
        };
        let table = io.view.domains();
        let preferred = self.preferred_nodes(&all, &table);
        let domains = self.occupied_domains(&table, hedged);
        let slow_logs = io.devices.slow_logs(now);
        let even_share = if table.is_empty() || (hedged.is_none() && slow_logs.is_empty()) {
            usize::MAX
        } else {
            table.even_share(&all.iter().map(|device| device.node).collect(), self.blocks.len())
        };
        let free: Vec<Candidate> = all.into_iter().filter(free).collect();
        let healthy = |c: &Candidate| !io.devices.is_avoided(&map, c.device, now);
        let healthy: Vec<Candidate> = free.iter().copied().filter(healthy).collect();
        let node = |d: &DeviceId| map.device(*d).map(|entry| entry.node);
        let taken: Vec<u32> = given.iter().filter_map(node).collect();
        let mut random = |bound: u64| io.rt.random_below(bound);
        let mut choose_within = |from: &[Candidate], per_domain_max: usize| {
            let occupied =
                Occupied { table: &table, nodes: &taken, domains: &domains, per_domain_max };
            choose_additional_members(rules, self.pg, from, occupied, count, &mut random)
        };
        // A put waits for the commit log. Avoiding a slow one must not crowd a node or a domain.
        if !slow_logs.is_empty() && rules.failure_domain == FailureDomain::Nodes {
            let is_near = |node| preferred.as_ref().is_none_or(|nodes| nodes.contains(&node));
            let is_fast = |c: &Candidate| !slow_logs.contains(&c.node) && is_near(c.node);
            let fast: Vec<Candidate> = healthy.iter().copied().filter(is_fast).collect();
            let chosen = choose_within(&fast, even_share);
            if chosen.len() >= count {
                return chosen;
            }
        }
        let per_domain_max = if hedged.is_some() { even_share } else { usize::MAX };
        let mut choose = |from: &[Candidate]| choose_within(from, per_domain_max);
        if let Some(nodes) = preferred {
            // A device also seems slow while its connection is paced.
            let slow = free.iter().filter(|c| io.devices.is_unresponsive(&map, c.device, now));
            let mut near: Vec<Candidate> =
                healthy.iter().filter(|c| nodes.contains(&c.node)).copied().collect();
            let mut chosen = choose(&near);
            if chosen.len() < count {
                near.extend(slow.filter(|c| nodes.contains(&c.node)));
                chosen = choose(&near);
            }
            if chosen.len() >= count || hedged.is_some() {
                return chosen;
            }
        }
        let chosen = choose(&healthy);
        if chosen.len() >= count {
            return chosen;
        }
        // A device that recently rejected another group is better than none.
        choose(&free)
    }

    /// The domains in which each block may end up, other than the `hedged` one.
    fn occupied_domains(&self, table: &Domains, hedged: Option<usize>) -> Vec<DomainId> {
        if table.is_empty() {
            return Vec::new();
        }
        let map = self.io.view.map();
        let domains_of = |block: &BlockWrite| -> BTreeSet<DomainId> {
            block
                .devices()
                .filter_map(|id| map.device(id))
                .map(|entry| table.of(entry.node))
                .collect()
        };
        let others = self.blocks.iter().enumerate().filter(|(index, _)| Some(*index) != hedged);
        others.flat_map(|(_, block)| domains_of(block)).collect()
    }

    /// The nodes to write to, if the caller cannot stay connected to all (decision 45).
    fn preferred_nodes(&self, all: &[Candidate], table: &Domains) -> Option<Vec<u32>> {
        let count = self.io.caller.write_peers_max()?.max(self.blocks.len());
        (self.placement() == Placement::LeastLoaded)
            .then(|| preferred_nodes(self.pg.session, all, table, count))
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
    fn failure_domain(&self, all: &[Candidate]) -> FailureDomain {
        let geometry = self.sealed.layout.geometry;
        let small = |n: usize| u8::try_from(n).unwrap_or(u8::MAX);
        let layout = layout_over(small(geometry.data()), small(geometry.parity()), all);
        layout.map_or(FailureDomain::Nodes, |layout| layout.apart)
    }

    /// True if the write failed for lack of space: a device was full, and none was unresponsive or
    /// offline.
    fn is_full(&self) -> bool {
        self.unresponsive.is_empty() && !self.full.is_empty()
    }

    fn exhausted(&self) -> WriteError {
        if !self.is_full() {
            return WriteError::Unreachable;
        }
        let all = self.io.candidates();
        let refused = |c: &Candidate| {
            [&self.full, &self.failed, &self.unresponsive].iter().any(|set| set.contains(&c.device))
        };
        let usable = all.iter().filter(|c| !refused(c)).count();
        WriteError::NoSpace { usable, needed: self.blocks.len() }
    }
}
