//! Loads the regions that readers have missed repeatedly. A reader never waits for that.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bb_files::FileContext;
use bb_partition::region::mutation::RegionId;
use bb_partition::region::queues::Queue;
use bb_proto::engine::{AutoOperation, AutoReply};
use bb_proto::meta::{BfsHandle, Residency};
use bb_proto::qos::Payer;
use bb_proto::{Failure, Kind, Tick};
use bb_runtime::sync::Notify;

use super::admission::{Misses, Victims, room_for};
use crate::Partitions;
use crate::auto::ClusterPressure;

/// The regions that may wait. A further one is offered again at its next read.
const WAITING_MAX: usize = 1 << 16;
/// Small files need this many fills in flight to share log writes.
const IN_FLIGHT_MAX: usize = 64;
/// No fill starts beside this many bytes in flight, so that syncs keep most of the buffers.
const BYTES_IN_FLIGHT_MAX: u64 = 64 << 20;
/// The cluster's usage shows a fill after this time.
const REPORT_LAG: Duration = Duration::from_millis(200);
/// A shard remembers the misses of one region for this much of its metadata budget. That is about
/// as many regions as it can serve, and takes up to 5 % of the budget in addition.
const BUDGET_BYTES_PER_MISS: u64 = 2 << 10;

/// A read from the backing file system.
pub(crate) struct Miss<'a> {
    pub id: RegionId,
    pub bfs_handle: &'a BfsHandle,
    pub reader: Payer,
    pub bytes: u64,
    /// The bytes of the region that are not in the buffer.
    pub missing_bytes: u64,
    /// The file is in a cached tree, and may enter at its first read if it displaces no reused data.
    pub is_expected_again: bool,
}

/// A region that waits for its fill.
struct Offer {
    id: RegionId,
    bfs_handle: BfsHandle,
    reader: Payer,
    bytes: u64,
    /// The start of its oldest read that counts.
    since: Tick,
}

/// The fills of a shard's regions.
pub(crate) struct Fills {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    pressure: Rc<ClusterPressure>,
    misses: RefCell<Misses>,
    waiting: RefCell<VecDeque<Offer>>,
    /// The regions that wait or are in flight.
    offered: RefCell<BTreeSet<RegionId>>,
    in_flight: Cell<usize>,
    bytes_in_flight: Cell<u64>,
    /// The bytes of the fills that the cluster's usage may not show yet.
    unreported_bytes: Cell<u64>,
    filled_bytes: Cell<u64>,
    changed: Notify,
}

impl Fills {
    pub(crate) fn new(
        ctx: FileContext,
        partitions: Rc<dyn Partitions>,
        pressure: Rc<ClusterPressure>,
    ) -> Rc<Self> {
        Rc::new(Self {
            ctx,
            partitions,
            pressure,
            misses: RefCell::default(),
            waiting: RefCell::default(),
            offered: RefCell::default(),
            in_flight: Cell::default(),
            bytes_in_flight: Cell::default(),
            unreported_bytes: Cell::default(),
            filled_bytes: Cell::default(),
            changed: Notify::new(),
        })
    }

    pub(crate) const fn filled_bytes(&self) -> u64 {
        self.filled_bytes.get()
    }

    pub(crate) fn set_metadata_budget(&self, bytes: u64) {
        let capacity = usize::try_from(bytes / BUDGET_BYTES_PER_MISS).unwrap_or(usize::MAX);
        self.misses.borrow_mut().capacity = capacity;
    }

    fn is_on(&self) -> bool {
        self.ctx.shared.annex().read_cache == Some(true)
    }

    /// Counts a miss, and queues its region if that is being read again.
    pub(crate) fn note_miss(&self, miss: &Miss<'_>) {
        if miss.bytes == 0 || miss.missing_bytes == 0 || !self.is_on() {
            return;
        }
        let now = self.ctx.shared.tick();
        let since = self.misses.borrow_mut().note(miss.id, miss.bytes, miss.missing_bytes, now);
        let Some(since) = since.or(miss.is_expected_again.then_some(Tick(0))) else { return };
        let mut waiting = self.waiting.borrow_mut();
        if waiting.len() < WAITING_MAX && self.offered.borrow_mut().insert(miss.id) {
            waiting.push_back(Offer {
                id: miss.id,
                bfs_handle: miss.bfs_handle.clone(),
                reader: miss.reader,
                bytes: miss.missing_bytes,
                since,
            });
            self.changed.notify_all();
        }
    }

    /// Starts or refuses the waiting fills, in their order. Never returns.
    pub(crate) async fn run(self: Rc<Self>) {
        loop {
            let changed = self.changed.notified();
            if self.decide_next() {
                self.ctx.rt.yield_now().await;
            } else {
                changed.await;
            }
        }
    }

    /// Returns false if no region waits, or if the first must wait for the fills in flight.
    fn decide_next(self: &Rc<Self>) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        let Some(next) = waiting.front() else { return false };
        if self.in_flight.get() >= IN_FLIGHT_MAX
            || self.bytes_in_flight.get() >= BYTES_IN_FLIGHT_MAX
        {
            return false;
        }
        let room = room_for(next.since, self.pressure.room(), self.victims());
        let is_admitted = next.bytes <= room && self.is_on();
        // Each other shard may have taken as much of the room as this one.
        let shared = &self.ctx.shared;
        let shards = shared.map().data_nodes().count() as u64 * u64::from(shared.shard.count);
        if is_admitted && next.bytes + self.unreported_bytes.get().saturating_mul(shards) > room {
            return false;
        }
        let Some(offer) = waiting.pop_front() else { return false };
        if is_admitted {
            self.in_flight.update(|count| count + 1);
            self.bytes_in_flight.update(|bytes| bytes + offer.bytes);
            self.unreported_bytes.update(|bytes| bytes + offer.bytes);
            self.ctx.rt.spawn(self.clone().fill(offer));
        } else {
            self.end_offer(offer.id);
        }
        true
    }

    fn end_offer(&self, id: RegionId) {
        let was_offered = self.offered.borrow_mut().remove(&id);
        assert!(was_offered, "a region has one offer at a time");
    }

    fn victims(&self) -> Victims {
        let now = self.ctx.shared.tick();
        let partitions = self.partitions.all();
        let next = |queue| {
            let choices = partitions.iter().filter_map(|partition| {
                let regions = &partition.state().regions;
                let choice = regions.queues().next(queue, now, |_| true)?;
                let region = regions.get(choice.id)?;
                Some((choice, region.is_reused().then(|| region.used_at())))
            });
            choices.max()?.1
        };
        Victims { reused_idle: next(Queue::Idle), in_use: next(Queue::InUse) }
    }

    async fn fill(self: Rc<Self>, offer: Offer) {
        let Offer { id, bfs_handle, reader, bytes, .. } = offer;
        let request = AutoOperation {
            fid: id.fid.into(),
            region: id.region.0,
            residency: Residency::Prestage.into(),
            payer: Some(reader),
            bfs_handle: Some(bfs_handle),
            ..AutoOperation::default()
        };
        let result: Result<AutoReply, Failure> =
            self.ctx.call_file(Kind::AutoOperation, id.fid, &request).await;
        match result {
            Ok(AutoReply { bytes: loaded @ 1.., .. }) => {
                self.filled_bytes.update(|filled| filled + loaded.min(bytes));
            }
            result => {
                tracing::debug!(fid = %id.fid, ?result, "did not fill the cache");
                self.misses.borrow_mut().forget(id);
            }
        }
        self.end_offer(id);
        self.in_flight.update(|count| count - 1);
        self.bytes_in_flight.update(|all| all - bytes);
        self.changed.notify_all();
        self.ctx.rt.sleep(REPORT_LAG).await;
        self.unreported_bytes.update(|all| all - bytes);
        self.changed.notify_all();
    }
}
