//! Syncs dirty data because of its age (the setting `sync-age`).
//!
//! A scan finds the regions with unsynced data, so the data path does nothing for this. After a
//! failover, the age of a region starts again at its last write.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;
use std::time::Duration;

use bb_files::FileContext;
use bb_partition::region::mutation::RegionId;
use bb_partition::region::queues::Work;
use bb_proto::{PartitionId, Tick};
use bb_runtime::Instant;
use futures_util::stream::{self, StreamExt};

use super::census::{Cursor, REGIONS_PER_SHARD};
use super::schedule::Schedule;
use crate::Partitions;

/// Data that never rests is synced after this many times the age.
const RESTLESS_FACTOR: u64 = 6;
/// The shortest pause between scans. It is the length of a tick.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// A quarter of the engine's slots, which leaves the others to work that makes room.
const IN_FLIGHT_MAX: usize = 16;

/// A region with unsynced data.
#[derive(Clone, Copy)]
struct Unsynced {
    partition: PartitionId,
    /// The first write that a scan has seen since the region's last sync.
    since: Tick,
    written: Tick,
    /// Whether it is in the engine's queue. A pin or a failure takes it out.
    is_queued: bool,
}

impl Unsynced {
    const fn is_due(self, now: Tick, age: u64) -> bool {
        let has_rested = now.0.saturating_sub(self.written.0) > age;
        let is_overdue = now.0.saturating_sub(self.since.0) >= age.saturating_mul(RESTLESS_FACTOR);
        self.is_queued && (has_rested || is_overdue)
    }
}

/// The ages of a shard's unsynced regions.
pub(crate) struct Aging {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    schedule: Rc<Schedule>,
    regions: RefCell<BTreeMap<RegionId, Unsynced>>,
    oldest: Cell<Option<Tick>>,
    next_scan: Cell<Instant>,
    is_scanning: Cell<bool>,
    is_syncing: Cell<bool>,
}

impl Aging {
    pub(crate) fn new(
        ctx: FileContext,
        partitions: Rc<dyn Partitions>,
        schedule: Rc<Schedule>,
    ) -> Rc<Self> {
        Rc::new(Self {
            ctx,
            partitions,
            schedule,
            regions: RefCell::default(),
            oldest: Cell::default(),
            next_scan: Cell::default(),
            is_scanning: Cell::default(),
            is_syncing: Cell::default(),
        })
    }

    /// When the oldest unsynced data was written, as of the last scan.
    pub(super) const fn oldest(&self) -> Option<Tick> {
        self.oldest.get()
    }

    /// The setting in ticks, or `None` while it is off.
    pub(super) fn sync_age(&self) -> Option<u64> {
        let shared = &self.ctx.shared;
        let age = u64::try_from(shared.annex().sync_age_seconds()).ok();
        age.filter(|_| shared.map().policy().sync_percent() >= 0)
    }

    /// Starts the work that is due.
    pub(super) fn check(self: &Rc<Self>) {
        if self.ctx.rt.now() < self.next_scan.get() || self.is_scanning.replace(true) {
            return;
        }
        let this = self.clone();
        self.ctx.rt.spawn(async move {
            let has_due = this.scan_ages().await;
            let was_scanning = this.is_scanning.replace(false);
            assert!(was_scanning, "one scan of the ages runs at a time");
            if has_due && !this.is_syncing.replace(true) {
                this.sync_aged().await;
                this.is_syncing.set(false);
            }
        });
    }

    /// Returns true if a region is due.
    async fn scan_ages(&self) -> bool {
        let age = self.sync_age();
        let now = self.ctx.shared.tick();
        let mut found = BTreeMap::new();
        let mut oldest: Option<Tick> = None;
        let mut has_due = false;
        let mut count = 0;
        for partition in self.partitions.all() {
            let mut cursor = Cursor::default();
            while let Some(batch) = cursor.next(&partition) {
                count += batch.len() as u64;
                let annex = self.ctx.shared.annex();
                for (id, holding) in batch.into_iter().filter(|(_, holding)| holding.dirty > 0) {
                    if annex.scratch_of(id.fid).is_some() {
                        // The engine would otherwise find thousands of them at once.
                        partition.set_exempt(id, Work::Sync, true);
                        continue;
                    }
                    let since =
                        self.regions.borrow().get(&id).map_or(holding.written, |known| known.since);
                    let is_queued = partition
                        .state()
                        .regions
                        .get(id)
                        .is_some_and(|region| region.is_eligible(Work::Sync));
                    let region = Unsynced {
                        partition: partition.id(),
                        since,
                        written: holding.written,
                        is_queued,
                    };
                    has_due |= age.is_some_and(|age| region.is_due(now, age));
                    oldest = Some(oldest.map_or(since, |other| other.min(since)));
                    found.insert(id, region);
                }
                self.ctx.rt.yield_now().await;
            }
        }
        self.regions.replace(found);
        self.oldest.set(oldest);
        self.next_scan.set(self.ctx.rt.now() + REGIONS_PER_SHARD.cost(count).max(PAUSE_MIN));
        has_due
    }

    async fn sync_aged(&self) {
        let regions = &self.regions;
        let after = |bound| regions.borrow().range((bound, Unbounded)).next().map(|(id, _)| *id);
        let ids = std::iter::successors(after(Unbounded), |id| after(Excluded(*id)));
        stream::iter(ids)
            .for_each_concurrent(IN_FLIGHT_MAX, async |id| {
                self.ctx.rt.yield_now().await;
                self.sync_if_aged(id).await;
            })
            .await;
    }

    async fn sync_if_aged(&self, id: RegionId) -> Option<()> {
        let regions = &self.regions;
        let now = self.ctx.shared.tick();
        let age = self.sync_age()?;
        let region = regions.borrow().get(&id).copied().filter(|region| region.is_due(now, age))?;
        let partition =
            self.partitions.all().into_iter().find(|served| served.id() == region.partition)?;
        let is_queued = partition.state().regions.get(id)?.is_eligible(Work::Sync);
        if !is_queued
            || partition.is_draining()
            || !self.schedule.has_spare_slots(self.ctx.rt.now())
        {
            return None;
        }
        if self.schedule.begin_region(&partition, id, Work::Sync, None)?.await {
            regions.borrow_mut().get_mut(&id)?.since = now;
        }
        Some(())
    }
}
