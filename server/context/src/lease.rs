//! The lease that allows a node to serve as a primary.

use std::cell::Cell;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_mutants::Mutant;
use bb_runtime::{Instant, Rt};

/// A node's lease. A grant is valid only once the node has a map of at least the grant's epoch.
pub struct Lease {
    rt: Rt,
    until: Cell<Instant>,
    /// The expiry time and epoch of a grant that has not taken effect yet.
    next: Cell<Option<(Instant, u64)>>,
    held: Cell<bool>,
    ended: Cell<bool>,
}

impl Lease {
    /// Creates a lease that has not been granted.
    pub fn new(rt: Rt) -> Self {
        let until = Cell::new(rt.now());
        Self { rt, until, next: Cell::new(None), held: Cell::new(false), ended: Cell::new(false) }
    }

    /// Records a grant under `epoch`. It lasts for `length` from the time of the request.
    pub fn granted(&self, requested_at: Instant, length: Duration, epoch: u64) {
        self.next.set(Some((requested_at + length, epoch)));
    }

    /// Whether this node may reply as a primary. `epoch` is the epoch of its current map.
    pub fn is_valid(&self, epoch: u64) -> bool {
        if let Some((until, since)) = self.next.get()
            && epoch >= since
        {
            self.next.set(None);
            self.until.set(self.until.get().max(until));
            self.held.set(true);
        }
        let forever = self.held.get() && Mutant::ServeWithoutLease.is_active();
        !self.ended.get() && (self.rt.now() < self.until.get() || forever)
    }

    /// Whether a grant has ever taken effect, which proves that the map does not predate this
    /// process.
    pub fn was_held(&self) -> bool {
        self.held.get()
    }

    /// Whether [`Self::end`] was called.
    pub fn has_ended(&self) -> bool {
        self.ended.get()
    }

    /// Invalidates the lease permanently.
    pub fn end(&self) {
        self.ended.set(true);
    }
}

/// Tracks how long the leader has continuously denied a lease.
#[derive(Default)]
pub struct DenialTimer(Option<Instant>);

impl DenialTimer {
    /// Records a denial, and returns the time since the first one.
    pub fn record(&mut self, now: Instant) -> Duration {
        now.since(*self.0.get_or_insert(now))
    }
}

/// The *exit timeout*: a process restarts after it has been denied a lease for this long. It is
/// twice the time that the leader needs to mark a silent node down. Any pending map change has been
/// applied by then, so only a new incarnation can make progress.
pub fn exit_after(map: &ClusterMap) -> Duration {
    let lease = u64::from(map.lease_ms) + u64::from(map.drift_ms);
    Duration::from_millis(2 * (lease + 3 * u64::from(map.suspect_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denial_time_counts_from_the_first_denial() {
        let executor = bb_runtime::Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let mut denials = DenialTimer::default();
            assert_eq!(denials.record(rt.now()), Duration::ZERO);
            rt.sleep(Duration::from_secs(3)).await;
            assert_eq!(denials.record(rt.now()), Duration::from_secs(3));
            denials = DenialTimer::default();
            assert_eq!(denials.record(rt.now()), Duration::ZERO);
        });
        let map = ClusterMap {
            lease_ms: 3_000,
            drift_ms: 130,
            suspect_ms: 2_000,
            ..ClusterMap::default()
        };
        assert_eq!(exit_after(&map), Duration::from_millis(18_260));
    }

    #[test]
    fn lease_counts_from_request_and_needs_its_map_epoch() {
        let executor = bb_runtime::Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let lease = Lease::new(rt.clone());
            let requested_at = rt.now();
            rt.sleep(Duration::from_millis(400)).await;
            lease.granted(requested_at, Duration::from_secs(1), 5);
            assert!(!lease.is_valid(4) && !lease.was_held());
            assert!(lease.is_valid(5) && lease.was_held());
            rt.sleep(Duration::from_millis(599)).await;
            assert!(lease.is_valid(5));
            rt.sleep(Duration::from_millis(1)).await;
            assert!(!lease.is_valid(5));
        });
    }
}
