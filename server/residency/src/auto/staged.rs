//! Purges recently prestaged regions last, because a job is about to read them.
//!
//! Each shard purges the same portion of its own data, so the order within its queue is not enough.
//! A spared region leaves the queue, which raises the portion of the shards that have other data.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_partition::Partition;
use bb_partition::region::Region;
use bb_partition::region::mutation::RegionId;
use bb_partition::region::queues::Work;
use bb_proto::Tick;
use bb_runtime::Instant;

/// How long a prestage counts as recent: about ten minutes.
const RECENT_TICKS: u64 = 600;
/// The cluster also has nothing to purge while its last purges are in flight. They take less than
/// this.
const STARVED_TIME: Duration = Duration::from_millis(300);

/// The regions that are spared during the current shortage of space.
#[derive(Default)]
pub(super) struct Spared {
    regions: RefCell<Vec<(Rc<Partition>, RegionId)>>,
    /// When the first of them stops being recent.
    until: Cell<Option<Tick>>,
    starved_since: Cell<Option<Instant>>,
    /// Nothing else could be purged, so no region is spared until the shortage ends.
    is_suspended: Cell<bool>,
}

impl Spared {
    pub(super) fn is_empty(&self) -> bool {
        self.regions.borrow().is_empty()
    }

    /// Takes a region out of the purge queue if it should be spared, and returns whether it did.
    pub(super) fn spare(&self, partition: &Rc<Partition>, id: RegionId, tick: Tick) -> bool {
        let staged_at = partition.state().regions.get(id).and_then(Region::staged_at);
        let until = staged_at.map(|at| Tick(at.0 + RECENT_TICKS));
        let Some(until) = until.filter(|until| tick < *until && !self.is_suspended.get()) else {
            return false;
        };
        self.until.update(|first| Some(first.unwrap_or(until).min(until)));
        partition.set_exempt(id, Work::Purge, true);
        self.regions.borrow_mut().push((partition.clone(), id));
        true
    }

    /// Puts the regions back when the shortage has ended, or when only they can end it.
    pub(super) fn review(&self, is_short: bool, has_purgeable: bool, now: Instant, tick: Tick) {
        let is_starved = is_short && !has_purgeable;
        self.starved_since.update(|since| is_starved.then_some(since.unwrap_or(now)));
        let gives_up = self.starved_since.get().is_some_and(|at| now.since(at) >= STARVED_TIME);
        self.is_suspended.update(|was| is_short && (was || gives_up));
        if !is_short || gives_up || self.until.get().is_some_and(|until| until <= tick) {
            self.release();
        }
    }

    pub(super) fn release(&self) {
        self.until.set(None);
        for (partition, id) in self.regions.take() {
            partition.set_exempt(id, Work::Purge, false);
        }
    }
}
