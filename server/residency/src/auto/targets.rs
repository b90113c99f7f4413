//! A shard's work on each of the cluster's needs, and its knowledge of which regions help.
//!
//! A region's blocks are examined only when a queue offers it. If they are elsewhere, it moves to a
//! *shelf* of its queue, which stands for a set of devices that it does not use. A need skips the
//! shelves that avoid all its devices, so the region is not examined again while needs come and go.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_partition::region::fragment_map::ExtentLocation;
use bb_partition::region::mutation::RegionId;
use bb_partition::region::queues::{Queue, Shelf, Work};
use bb_partition::{Partition, PartitionState};
use bb_proto::engine::{Usage, Volume};
use bb_proto::needs::{Need, NeedId, Store};
use bb_proto::{DeviceId, PartitionId, PgDescriptor};
use bb_runtime::Instant;

use super::pressure::{Portion, Pressure};

/// A rebuild or rebalancing moves blocks without a change of their regions, so shelves expire.
const SHELF_LIFETIME: Duration = Duration::from_secs(300);
/// A shorter shortage can be due to a node that has not reported its freed space yet.
const LASTING_SHORTAGE: Duration = Duration::from_secs(2);
/// Each choice looks at all shelves. A cluster needs about one for each slice.
const SHELVES_MAX: usize = 64;
/// The fragments that a shard may examine in vain between two reports.
const STEPS_PER_ROUND: u64 = 32_768;
/// Moving a region costs about as much as examining this many fragments.
const REGION_STEPS: u64 = 8;

/// One need, as a shard sees it.
#[derive(Default)]
pub(super) struct Target {
    pub id: NeedId,
    pub pressure: Cell<Pressure>,
    /// How much more of each queue may start before the next report.
    pub quota: [Cell<Volume>; 3],
    pub in_flight: [Cell<Volume>; 3],
    /// Since when the pressure has asked for data in use.
    displaces_since: Cell<Option<Instant>>,
    /// Sorted.
    devices: RefCell<Vec<u32>>,
    nodes: RefCell<Vec<u32>>,
    skipped: RefCell<BTreeSet<Shelf>>,
}

impl Target {
    fn is_about_blocks(&self) -> bool {
        matches!(self.id.store(), Store::Devices | Store::BlockTables)
    }

    fn has_device(&self, device: DeviceId) -> bool {
        self.devices.borrow().binary_search(&device.0).is_ok()
    }

    fn skip_if_avoided(&self, shelf: &Avoidance) {
        if self.is_about_blocks() && self.devices.borrow().iter().all(|d| shelf.devices.contains(d))
        {
            self.skipped.borrow_mut().insert(shelf.id);
        }
    }

    /// Notes the current pressure, and returns whether it has asked for data in use for a while.
    pub fn note_pressure(&self, pressure: Pressure, now: Instant) -> bool {
        self.pressure.set(pressure);
        let since = self.displaces_since.get().unwrap_or(now);
        let displaces = pressure.purge_in_use != Portion::default();
        self.displaces_since.set(displaces.then_some(since));
        now.since(since) >= LASTING_SHORTAGE
    }

    /// Whether regions on this shelf may help.
    pub fn visits(&self, shelf: Shelf) -> bool {
        !self.skipped.borrow().contains(&shelf)
    }

    /// Whether regions of this partition may help.
    pub fn covers(&self, map: &ClusterMap, partition: PartitionId) -> bool {
        let is_needy = |node| self.nodes.borrow().contains(&node);
        self.id.store() != Store::Partitions
            || map.partition(partition).is_some_and(|entry| entry.all_nodes().any(is_needy))
    }

    /// Whether a new group takes the space that is needed.
    pub fn is_filled_by(&self, map: &ClusterMap, group: &PgDescriptor) -> bool {
        match self.is_about_blocks() {
            true => group.members().iter().any(|member| self.has_device(member.device)),
            false => self.covers(map, group.pg.home),
        }
    }

    /// The data of `partitions` that may help. The default target counts all data. `moving` has left
    /// the queues for each kind of work.
    pub fn candidates(
        &self,
        map: &ClusterMap,
        partitions: &[Rc<Partition>],
        moving: [Volume; 2],
    ) -> Usage {
        let mut usage = Usage { releasable: moving[Work::Sync as usize], ..Usage::default() };
        for partition in partitions.iter().filter(|partition| self.covers(map, partition.id())) {
            let state = partition.state();
            let (queues, counts) = (state.regions.queues(), state.regions.totals());
            let queued = |queue| queues.eligible(queue, |shelf| self.visits(shelf));
            let buffered = Volume { bytes: counts.bytes(), fragments: counts.fragments };
            let elsewhere = queues.eligible(Queue::Dirty, |shelf| !self.visits(shelf));
            let pending = Volume { bytes: counts.pending, fragments: 0 };
            usage.buffered = usage.buffered.plus(buffered);
            usage.unsynced = usage.unsynced.plus(queues.unsynced().minus(elsewhere));
            usage.releasable = usage.releasable.plus(queued(Queue::Dirty)).plus(pending);
            usage.purgeable = usage.purgeable.plus(queued(Queue::Idle)).plus(queued(Queue::InUse));
            usage.in_use = usage.in_use.plus(queued(Queue::InUse));
        }
        // Part of the data in flight is pending already.
        let syncable = usage.releasable.minus(usage.releasable.minus(usage.unsynced));
        usage.releasable = syncable.plus(moving[Work::Purge as usize]);
        usage
    }

    /// The devices that `work` on a region would make room on, and the cost of finding them. `None`
    /// if one of them is needed.
    fn other_devices(
        &self,
        state: &PartitionState,
        id: RegionId,
        work: Work,
    ) -> Option<(BTreeSet<DeviceId>, u64)> {
        let fragments = state.regions.get(id).filter(|_| self.is_about_blocks())?.fragments();
        let (mut groups, mut devices) = (BTreeSet::new(), BTreeSet::new());
        for extent in fragments.extents(0, u64::MAX) {
            let ExtentLocation::Pg { pg, state: found, .. } = extent.location else { continue };
            if Work::of(found) != work || !groups.insert(pg) {
                continue;
            }
            for member in state.pgs.get(pg).descriptor.members() {
                if self.has_device(member.device) {
                    return None;
                }
                devices.insert(member.device);
            }
        }
        // Small files would otherwise stay dirty long after the large ones of the same job.
        let is_dirty_inline = work == Work::Sync && devices.is_empty();
        (!is_dirty_inline).then(|| (devices, REGION_STEPS + fragments.counts().fragments))
    }
}

/// The meaning of a shelf: its regions have no block on these devices.
struct Avoidance {
    id: Shelf,
    devices: BTreeSet<u32>,
    until: Instant,
}

/// The slices that a region uses, and whether it has a block on the devices of each target.
type Footprint = (BTreeSet<String>, Vec<bool>);

/// The current targets of a shard, and its shelves.
#[derive(Default)]
pub(super) struct Targets {
    all: RefCell<Vec<Rc<Target>>>,
    /// Oldest first.
    shelves: RefCell<VecDeque<Avoidance>>,
    last_shelf: Cell<Shelf>,
    /// Valid until the next report.
    by_footprint: RefCell<BTreeMap<Footprint, Shelf>>,
    steps: Cell<u64>,
}

impl Targets {
    pub fn all(&self) -> Vec<Rc<Target>> {
        self.all.borrow().clone()
    }

    /// Replaces the targets with one for each need, in the same order.
    pub fn update(&self, needs: &[Need], now: Instant) {
        let (mut before, mut shelves) = (self.all.take(), self.shelves.borrow_mut());
        let count = shelves.len();
        while shelves.len() > SHELVES_MAX || shelves.front().is_some_and(|s| s.until <= now) {
            shelves.pop_front();
        }
        for need in needs {
            let known = before.iter().position(|target| target.id == need.id);
            let target = match known {
                Some(at) => before.swap_remove(at),
                None => Rc::new(Target { id: need.id.clone(), ..Target::default() }),
            };
            let mut devices = need.devices.clone();
            devices.sort_unstable();
            if known.is_none() || shelves.len() < count || *target.devices.borrow() != devices {
                target.devices.replace(devices);
                target.skipped.borrow_mut().clear();
                shelves.iter().for_each(|shelf| target.skip_if_avoided(shelf));
            }
            target.nodes.borrow_mut().clone_from(&need.nodes);
            self.all.borrow_mut().push(target);
        }
        self.by_footprint.borrow_mut().clear();
        self.steps.set(0);
    }

    /// Whether more regions may be examined before the next report.
    pub const fn may_examine(&self) -> bool {
        self.steps.get() < STEPS_PER_ROUND
    }

    /// Shelves a region if `work` on it would not help `target`, and returns whether it did.
    pub fn shelve(
        &self,
        map: &ClusterMap,
        target: &Target,
        (partition, id): (&Partition, RegionId),
        work: Work,
        now: Instant,
    ) -> bool {
        let found = target.other_devices(&partition.state(), id, work);
        let Some((used, steps)) = found else { return false };
        self.steps.update(|sum| sum + steps);
        let shelf = self.shelf_for(map, &used, now);
        partition.state.borrow_mut().regions.shelve(id, work, shelf);
        true
    }

    /// A shelf that avoids the slices and all the targets that have none of the `used` devices.
    fn shelf_for(&self, map: &ClusterMap, used: &BTreeSet<DeviceId>, now: Instant) -> Shelf {
        let targets = self.all.borrow();
        let slices = used.iter().filter_map(|device| map.slice_of(*device)).map(str::to_owned);
        let helps = targets.iter().map(|target| used.iter().any(|d| target.has_device(*d)));
        let footprint: Footprint = (slices.collect(), helps.collect());
        let mut known = self.by_footprint.borrow_mut();
        *known.entry(footprint).or_insert_with_key(|(slices, helps)| {
            let is_elsewhere =
                |id: &u32| map.slice_of(DeviceId(*id)).is_some_and(|of| !slices.contains(of));
            let mut devices: BTreeSet<u32> =
                map.devices.iter().map(|device| device.id).filter(is_elsewhere).collect();
            for (target, _) in targets.iter().zip(helps).filter(|(_, helps)| !**helps) {
                devices.extend(target.devices.borrow().iter());
            }
            let mut shelves = self.shelves.borrow_mut();
            if let Some(same) = shelves.iter().find(|shelf| shelf.devices == devices) {
                return same.id;
            }
            self.last_shelf.update(Shelf::successor);
            let shelf =
                Avoidance { id: self.last_shelf.get(), devices, until: now + SHELF_LIFETIME };
            targets.iter().for_each(|target| target.skip_if_avoided(&shelf));
            shelves.push_back(shelf);
            self.last_shelf.get()
        })
    }
}

#[cfg(test)]
mod tests {
    use bb_cluster::{DeviceEntry, NodeEntry};

    use super::*;

    #[test]
    fn shelf_is_skipped_until_a_device_that_it_may_use_is_needed() {
        let slice = |id: u32| (id / 3).to_string();
        let node = |id| NodeEntry { id, slice: slice(id), ..NodeEntry::default() };
        let device = |id| DeviceEntry { id, node: id, ..DeviceEntry::default() };
        let (nodes, devices) = ((1..9).map(node).collect(), (1..9).map(device).collect());
        let map = ClusterMap { nodes, devices, ..ClusterMap::default() };
        let (targets, start) = (Targets::default(), Instant::default());
        let need = |device: u32, now| {
            let id = NeedId { store: Store::Devices.into(), is_dirty: false, slice: slice(device) };
            targets.update(&[Need { id, devices: vec![device], ..Need::default() }], now);
            targets.all().remove(0)
        };
        let first = need(3, start);
        let shelf = targets.shelf_for(&map, &BTreeSet::from([DeviceId(4)]), start);
        assert!(!first.visits(shelf) && first.visits(Shelf::default()));
        assert_eq!([1, 7, 4, 3].map(|d| need(d, start).visits(shelf)), [false, false, true, false]);
        assert!(need(3, start + SHELF_LIFETIME).visits(shelf));
    }
}
