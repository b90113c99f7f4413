//! Chooses the regions to sync and purge, and keeps files out of the queues when it must.
//!
//! A region leaves its queue while its operation is in flight, and while its file is *held*: pinned,
//! paused after an error, or briefly busy. A choice therefore never skips over regions.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::rc::Rc;
use std::time::Duration;

use bb_files::FileContext;
use bb_partition::Partition;
use bb_partition::file::FileRecord;
use bb_partition::region::mutation::RegionId;
use bb_partition::region::queues::{IN_USE_TICKS, Queue, Work};
use bb_proto::engine::{AutoOperation, AutoReply, PausedFile, Volume};
use bb_proto::meta::{FileStat, FileState, Residency};
use bb_proto::{Code, Failure, Fid, Kind, PartitionId, RegionIndex, Tick};
use bb_runtime::Instant;

use super::ClusterPressure;
use super::pressure::{Portion, Thresholds};
use super::targets::{Target, Targets};
use super::usage::Report;
use crate::Partitions;

/// The most regions that a shard has in flight for each kind of work. Small files need this many
/// to keep the threads of the backing file system busy.
const IN_FLIGHT_MAX: u64 = 64;
/// The hold of a busy file, and the first pause after an error.
const HOLD_MIN: Duration = Duration::from_secs(1);
/// The pause doubles up to this. Waiting writers need at most this long to notice a repair.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Interval between checks of a pin whose record is in another partition.
const PIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The number of paused files that a status lists.
const PAUSED_LISTED: usize = 8;

type HoldKey = (Work, PartitionId, Fid);

/// Why a file's regions in one partition are out of a queue.
#[derive(Clone, PartialEq, Eq)]
enum Reason {
    Busy,
    Pinned,
    Failed(String),
}

struct Hold {
    partition: Rc<Partition>,
    reason: Reason,
    duration: Duration,
    until: Instant,
    /// The regions are back in the queue. The hold is kept for its reason until they are synced.
    is_lifted: bool,
}

/// The state of a node's automatic syncs and purges.
pub(crate) struct Schedule {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    pressure: Rc<ClusterPressure>,
    targets: Targets,
    /// The regions in flight for each kind of work.
    in_flight: [Cell<u64>; 2],
    /// The data of those regions.
    moving: [Cell<Volume>; 2],
    /// The last purge for space, and a moving average of the time since its data was used.
    last_purge: Cell<Option<(Tick, u64)>>,
    holds: RefCell<BTreeMap<HoldKey, Hold>>,
    deadlines: RefCell<BTreeSet<(Instant, HoldKey)>>,
    /// Nothing starts before this time, because the backing file system was unavailable.
    outage_until: Cell<Instant>,
}

impl Schedule {
    pub(crate) fn new(
        ctx: FileContext,
        partitions: Rc<dyn Partitions>,
        pressure: Rc<ClusterPressure>,
    ) -> Rc<Self> {
        Rc::new(Self {
            ctx,
            partitions,
            pressure,
            targets: Targets::default(),
            in_flight: Default::default(),
            moving: Default::default(),
            last_purge: Cell::default(),
            holds: RefCell::default(),
            deadlines: RefCell::default(),
            outage_until: Cell::default(),
        })
    }

    pub(super) fn targets(&self) -> Vec<Rc<Target>> {
        self.targets.all()
    }

    pub(super) fn in_flight(&self) -> u64 {
        self.in_flight.iter().map(Cell::get).sum()
    }

    pub(super) fn moving(&self) -> [Volume; 2] {
        self.moving.each_ref().map(Cell::get)
    }

    /// How long the data of the latest purges for space had been unused, if there were any lately.
    pub(super) fn purged_age_seconds(&self) -> Option<u64> {
        let (at, age) = self.last_purge.get()?;
        (self.ctx.shared.tick().0 <= at.0 + IN_USE_TICKS).then_some(age)
    }

    fn note_purge(&self, used_at: Tick) {
        let now = self.ctx.shared.tick();
        let age = now.0.saturating_sub(used_at.0);
        let average = self.purged_age_seconds().map_or(age, |before| (3 * before + age + 2) / 4);
        self.last_purge.set(Some((now, average)));
    }

    /// Whether work that can wait may start.
    pub(super) fn has_spare_slots(&self, now: Instant) -> bool {
        self.in_flight() < IN_FLIGHT_MAX / 2 && now >= self.outage_until.get()
    }

    /// The number of paused files, and the first few.
    pub(super) fn paused(&self) -> (u64, Vec<PausedFile>) {
        let holds = self.holds.borrow();
        let failed = holds.iter().filter_map(|((work, _, fid), hold)| match &hold.reason {
            Reason::Failed(why)
                if *work == Work::Sync && has_work(&hold.partition, *fid, *work) =>
            {
                Some((*fid, why))
            }
            _ => None,
        });
        let files: BTreeMap<Fid, &String> = failed.collect();
        let listed = files.iter().take(PAUSED_LISTED);
        let listed =
            listed.map(|(fid, why)| PausedFile { fid: (*fid).into(), reason: (*why).clone() });
        (files.len() as u64, listed.collect())
    }

    fn insert(&self, key: HoldKey, hold: Hold) {
        self.remove(key);
        self.deadlines.borrow_mut().insert((hold.until, key));
        self.holds.borrow_mut().insert(key, hold);
    }

    fn remove(&self, key: HoldKey) -> Option<Hold> {
        let hold = self.holds.borrow_mut().remove(&key)?;
        let had_deadline = self.deadlines.borrow_mut().remove(&(hold.until, key));
        assert!(had_deadline, "each hold has a deadline");
        Some(hold)
    }

    /// Sets the quotas from the coordinator's reply, and starts their work.
    pub(super) fn follow(self: &Rc<Self>, cluster: Option<Report>, thresholds: Thresholds) {
        let now = self.ctx.rt.now();
        let whole = cluster.as_ref().map(|all| self.pressure.0.get().next(&all.usage, thresholds));
        self.pressure.0.set(whole.unwrap_or_default());
        let needs = cluster.map(|all| all.detail.needs).unwrap_or_default();
        self.targets.update(&needs, now);
        let (map, partitions) = (self.ctx.shared.map(), self.partitions.all());
        for (target, need) in self.targets.all().iter().zip(&needs) {
            let pressure = target.pressure.get().next(&need.usage, thresholds.for_need(&need.id));
            let is_lasting = target.note_pressure(pressure, now);
            let own = target.candidates(&map, &partitions, self.moving());
            let in_use = if need.usage.in_use == Volume::default() {
                // A coordinator of release 0.5 takes all clean data for idle.
                pressure.purge
            } else if is_lasting || self.pressure.0.get().has_excess_in_use {
                pressure.purge_in_use
            } else {
                Portion::default()
            };
            let wanted = [
                pressure.sync.of(own.unsynced),
                pressure.purge.of(own.purgeable.minus(own.in_use)),
                in_use.of(own.in_use),
            ];
            for (at, wanted) in wanted.into_iter().enumerate() {
                target.quota[at].set(wanted.minus(target.in_flight[at].get()));
            }
        }
        Work::ALL.into_iter().for_each(|work| self.start_work(work));
    }

    /// Starts operations for the targets that have a quota left. They share the free slots.
    fn start_work(self: &Rc<Self>, work: Work) {
        let in_flight = &self.in_flight[work as usize];
        // Start in batches, because each call looks at all partitions.
        if in_flight.get() > IN_FLIGHT_MAX / 2 || self.ctx.rt.now() < self.outage_until.get() {
            return;
        }
        for queue in Queue::ALL.into_iter().filter(|queue| queue.work() == work) {
            let mut targets = self.targets.all();
            targets.retain(|target| target.quota[queue as usize].get() != Volume::default());
            for (left, target) in (1..=targets.len() as u64).rev().zip(&targets) {
                let slots = IN_FLIGHT_MAX.saturating_sub(in_flight.get()).div_ceil(left);
                self.start_regions(target, queue, slots);
            }
        }
    }

    /// Starts operations on up to `slots` regions that help `target`, in the order of priority.
    fn start_regions(self: &Rc<Self>, target: &Rc<Target>, queue: Queue, mut slots: u64) {
        let (map, tick) = (self.ctx.shared.map(), self.ctx.shared.tick());
        let targets = &self.targets;
        let quota = &target.quota[queue as usize];
        let work = queue.work();
        let mut partitions = self.partitions.all();
        partitions.retain(|one| !one.is_draining() && target.covers(&map, one.id()));
        let offer = |at: usize| {
            let state = partitions[at].state();
            Some((state.regions.queues().next(queue, tick, |shelf| target.visits(shelf))?, at))
        };
        let mut offers: BinaryHeap<_> = (0..partitions.len()).filter_map(offer).collect();
        while slots > 0 && quota.get() != Volume::default() {
            let Some((choice, at)) = offers.pop() else { return };
            let (partition, id) = (&partitions[at], choice.id);
            if targets.shelve(&map, target, (&**partition, id), work, self.ctx.rt.now()) {
                if !targets.may_examine() {
                    return;
                }
            } else if let Some(operation) =
                self.begin_region(partition, id, work, Some(target.clone()))
            {
                self.ctx.rt.spawn(operation);
                slots -= 1;
            }
            offers.extend(offer(at));
        }
    }

    /// Takes a region out of its queue. Returns its operation, which must be run to its end, unless
    /// the file is held. It counts against the quota of `target`, and tells whether it moved data.
    pub(super) fn begin_region(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        id: RegionId,
        work: Work,
        target: Option<Rc<Target>>,
    ) -> Option<impl Future<Output = bool> + use<>> {
        partition.set_exempt(id, work, true);
        let state = partition.state();
        // An unpin, or the end of a keep, puts the regions in the record's partition back.
        let is_exempt =
            |file: &FileRecord| file.rare().pinned || work == Work::Purge && file.is_kept();
        let is_scratch = work == Work::Sync && self.ctx.shared.annex().scratch_of(id.fid).is_some();
        if is_scratch
            || self.is_held(partition, id.fid, work)
            || state.files.get(id.fid).is_some_and(is_exempt)
        {
            return None;
        }
        let region = state.regions.get(id)?;
        let volume = region.volume(work);
        let request = AutoOperation {
            fid: id.fid.into(),
            region: id.region.0,
            residency: if work == Work::Sync { Residency::Sync } else { Residency::Purge }.into(),
            epoch: region.epoch().0,
            end: region.fragments().end(),
            ..AutoOperation::default()
        };
        let queue = region.queue_for(work);
        let used_at = region.used_at();
        self.moving[work as usize].update(|all| all.plus(volume));
        if let Some(target) = &target {
            target.quota[queue as usize].update(|quota| quota.minus(volume));
            target.in_flight[queue as usize].update(|in_flight| in_flight.plus(volume));
        }
        self.in_flight[work as usize].update(|count| count + 1);
        let (this, partition) = (self.clone(), partition.clone());
        Some(async move {
            let result = this.ctx.call_file(Kind::AutoOperation, id.fid, &request).await;
            let regions = &this.in_flight[work as usize];
            let has_moved = result.as_ref().is_ok_and(|reply: &AutoReply| reply.bytes > 0);
            this.moving[work as usize].update(|all| all.minus(volume));
            if let Some(target) = target {
                target.in_flight[queue as usize].update(|in_flight| in_flight.minus(volume));
                if has_moved && work == Work::Purge {
                    this.note_purge(used_at);
                }
            }
            assert!(regions.get() > 0, "each region in flight is counted");
            regions.update(|count| count - 1);
            this.end_region(&partition, id, work, result);
            this.start_work(work);
            has_moved
        })
    }

    fn is_held(&self, partition: &Rc<Partition>, fid: Fid, work: Work) -> bool {
        let holds = self.holds.borrow();
        // The replica may have been removed and created again since the hold began.
        let applies = |hold: &Hold| !hold.is_lifted && Rc::ptr_eq(&hold.partition, partition);
        holds.get(&(work, partition.id(), fid)).is_some_and(applies)
    }

    fn end_region(
        &self,
        partition: &Rc<Partition>,
        id: RegionId,
        work: Work,
        result: Result<AutoReply, Failure>,
    ) {
        let key = (work, partition.id(), id.fid);
        if self.is_held(partition, id.fid, work) {
            return;
        }
        partition.set_exempt(id, work, false);
        let before = self.remove(key);
        let has_record = self.ctx.partition_of(id.fid, RegionIndex(0)) == partition.id();
        let (reason, duration) = match result {
            Ok(reply) if reply.pinned && !has_record => (Reason::Pinned, PIN_CHECK_INTERVAL),
            Ok(reply) if reply.bytes > 0 || !has_work(partition, id.fid, work) => return,
            Ok(_) => (Reason::Busy, HOLD_MIN),
            Err(failure) => match failure.kind() {
                Code::Busy | Code::Fenced | Code::Cancelled => (Reason::Busy, HOLD_MIN),
                // The status reports the outage, which is not this file's fault.
                Code::BfsUnavailable => {
                    return self.outage_until.set(self.ctx.rt.now() + HOLD_MIN);
                }
                _ if !has_work(partition, id.fid, work) => return,
                _ => {
                    if before.is_none() {
                        tracing::warn!(fid = %id.fid, ?work, %failure, "pausing a file's automatic work");
                    }
                    let duration =
                        before.map_or(HOLD_MIN, |hold| (hold.duration * 2).min(PAUSE_MAX));
                    (Reason::Failed(failure.to_string()), duration)
                }
            },
        };
        partition.set_file_exempt(id.fid, work, true);
        let until = self.ctx.rt.now() + duration;
        self.insert(
            key,
            Hold { partition: partition.clone(), reason, duration, until, is_lifted: false },
        );
    }

    /// Puts the files whose holds have expired back into their queues.
    pub(super) fn expire_holds(self: &Rc<Self>) {
        let now = self.ctx.rt.now();
        loop {
            let due = self.deadlines.borrow().first().filter(|(at, _)| *at <= now).copied();
            let Some((_, key @ (work, _, fid))) = due else { return };
            let Some(hold) = self.remove(key) else { return };
            let is_needed = has_work(&hold.partition, fid, work);
            if is_needed && hold.reason == Reason::Pinned {
                self.insert(key, Hold { until: now + hold.duration, ..hold });
                let this = self.clone();
                self.ctx.rt.spawn(async move { this.check_pin(key).await });
                continue;
            }
            if !hold.is_lifted {
                hold.partition.set_file_exempt(fid, work, false);
            }
            if is_needed && hold.reason != Reason::Busy {
                self.insert(key, Hold { until: now + PAUSE_MAX, is_lifted: true, ..hold });
            }
        }
    }

    /// Ends the hold of a pinned file if it is no longer pinned.
    async fn check_pin(&self, key @ (work, _, fid): HoldKey) {
        let query = FileStat { fid: fid.into(), ..FileStat::default() };
        let file: Result<FileState, Failure> =
            self.ctx.call_file(Kind::FileStat, fid, &query).await;
        let is_exempt = |file: FileState| file.pinned || work == Work::Purge && file.kept;
        if file.is_ok_and(|file| !is_exempt(file))
            && let Some(hold) = self.remove(key)
        {
            hold.partition.set_file_exempt(fid, work, false);
        }
    }
}

/// Whether this node serves any data of the file in `partition` that `work` would process.
fn has_work(partition: &Partition, fid: Fid, work: Work) -> bool {
    let state = partition.state();
    let has = |id| state.regions.get(id).is_some_and(|region| region.volume(work).bytes > 0);
    partition.serves() && state.regions.of_file(fid).any(has)
}
