//! Per-device state for placement and hedging: reported load and free space, measured latency,
//! requests in flight, and recent failures.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Candidate, ClusterMap};
use bb_proto::{DeviceId, NodeId};
use bb_runtime::Instant;
use bb_transport::LoadReport;

/// Load added per local request in flight. The device's last load report does not include requests
/// sent since.
const LOAD_PER_REQUEST: u32 = 20;
/// Load added for a full device. The emptier of two equally busy devices wins, but a busy empty
/// device does not beat an idle half-full one.
const LOAD_FULL: u64 = 300;
/// Put latency at which a device counts as fully loaded, regardless of its own report. This
/// accounts for the network path too.
const PUT_FULL: Duration = Duration::from_millis(100);
/// Cap on the latency-derived load. It is high enough to distinguish a device that is ten times
/// slower than fully loaded ones.
const LOAD_SLOWEST: u64 = 50_000;
/// The load that every device reports while its node has a slow commit log. A client that does not
/// know this value still takes the device for the most loaded one.
pub const LOAD_SLOW_LOG: u32 = 50_000;
/// How long one such report keeps blocks away from the node.
const SLOW_LOG_PERIOD: Duration = Duration::from_secs(15);
/// Half-life of reported and measured load. An avoided device gets no requests, so without decay it
/// would be avoided forever.
const HALF_LIFE: Duration = Duration::from_secs(1);
/// Weight of a new sample in the moving average: 1/8.
const MEAN_SHIFT: u32 = 3;
/// After repeated failures, a device is avoided for up to 2^4 times the initial period.
const STRIKES_MAX: u32 = 4;
/// Minimum delay before a read is hedged. Hedging sooner costs more than it saves.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(20);
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(1);
/// Minimum time before a put counts as overdue. A device that is flushing may take this long.
const PUT_OVERDUE_MIN: Duration = Duration::from_secs(1);

/// After this time, a put is checked periodically for whether another device would be clearly
/// faster. Writing a block twice any sooner costs more than it saves.
const PUT_SLOW_MIN: Duration = PUT_FULL;
/// The factor by which a device must be faster to count as clearly faster.
const FASTER_FACTOR: u64 = 4;

/// Why new groups avoid a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AvoidReason {
    /// Its node reports that it is full or has failed.
    Rejected,
    /// It does not reply.
    Unresponsive,
}

impl AvoidReason {
    /// The initial avoidance period. It is long enough to spare most groups the error or the
    /// timeout, and short enough to notice freed space or a restart.
    const fn initial_period(self) -> Duration {
        match self {
            Self::Rejected => Duration::from_secs(2),
            Self::Unresponsive => Duration::from_secs(1),
        }
    }
}

#[derive(Clone, Copy)]
struct Avoid {
    reason: AvoidReason,
    until: Instant,
    strikes: u32,
    /// Incarnation of the device's node. A restart ends the avoidance immediately.
    incarnation: u64,
}

#[derive(Default, Clone)]
struct DeviceLoad {
    node: u32,
    load: u32,
    free_mib: Option<u32>,
    updated_at: Instant,
    in_flight: u32,
    /// Start times of the reads in flight.
    reads: Vec<Instant>,
    /// Start times of the puts in flight.
    puts: Vec<Instant>,
    /// Time of the last read reply.
    last_read_reply: Option<Instant>,
    read_ns: u64,
    put_ns: u64,
    avoid: Option<Avoid>,
    /// Its node has reported it as stopped, and no read has succeeded since.
    has_stopped: bool,
}

/// Load and latency statistics by device.
#[derive(Default)]
pub(crate) struct DeviceTracker {
    stats: RefCell<BTreeMap<DeviceId, DeviceLoad>>,
    /// Mean put latency over all devices.
    put_ns: Cell<u64>,
    /// The time at which the last current avoidance ends.
    avoided_until: Cell<Instant>,
    /// The nodes that have reported a slow commit log, and when.
    slow_logs: RefCell<BTreeMap<u32, Instant>>,
}

/// The kind of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IoKind {
    Read,
    Put,
}

/// Counts a request as in flight until it is dropped.
pub(crate) struct InFlightGuard {
    devices: Rc<DeviceTracker>,
    device: DeviceId,
    kind: IoKind,
    began: Instant,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.devices.change(self.device, |stats| {
            stats.in_flight = stats.in_flight.saturating_sub(1);
            let began = stats.began(self.kind);
            if let Some(at) = began.iter().position(|began| *began == self.began) {
                began.swap_remove(at);
            }
        });
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Adds a sample to a moving average.
fn mean(old: u64, took: Duration) -> u64 {
    let new = nanos(took);
    if old == 0 { new } else { old - (old >> MEAN_SHIFT) + (new >> MEAN_SHIFT) }
}

/// The load that corresponds to a put latency.
fn load_of_put(put_ns: u64) -> u64 {
    (put_ns.saturating_mul(1000) / nanos(PUT_FULL)).min(LOAD_SLOWEST)
}

impl DeviceLoad {
    const fn began(&mut self, kind: IoKind) -> &mut Vec<Instant> {
        match kind {
            IoKind::Read => &mut self.reads,
            IoKind::Put => &mut self.puts,
        }
    }

    /// The device's load score. `usual_put_ns` is the mean put latency over all devices.
    fn load(&self, capacity_bytes: u64, usual_put_ns: u64, now: Instant) -> u32 {
        let recent = u64::from(self.load).max(load_of_put(self.put_ns));
        let halves = now.since(self.updated_at).as_nanos() / HALF_LIFE.as_nanos();
        let recent = recent >> halves.min(63);
        // Count the age of puts in flight too. Otherwise the slowest device looks idle until its
        // first reply, and attracts the blocks that better-known devices do not get.
        let in_flight = self.puts.iter().min().map_or(0, |oldest| {
            let at_least = if self.put_ns == 0 { usual_put_ns } else { 0 };
            load_of_put(nanos(now.since(*oldest)).max(at_least))
        });
        let recent = recent.max(in_flight);
        let full = self.free_mib.map_or(0, |free_mib| {
            let capacity_mib = (capacity_bytes >> 20).max(1);
            let used = 1000 - (u64::from(free_mib) * 1000 / capacity_mib).min(1000);
            // Squared, so that the last tenth weighs about as much as the first half.
            used * used * LOAD_FULL / 1_000_000
        });
        let total = recent + full + u64::from(LOAD_PER_REQUEST * self.in_flight);
        u32::try_from(total).unwrap_or(u32::MAX)
    }

    fn hedge_delay(&self) -> Duration {
        let usual = Duration::from_nanos(self.read_ns.saturating_mul(3));
        usual.clamp(HEDGE_DELAY_MIN, HEDGE_DELAY_MAX)
    }

    fn is_avoided(&self, map: &ClusterMap, now: Instant) -> Option<AvoidReason> {
        let avoid = self.avoid.filter(|avoid| now < avoid.until)?;
        (incarnation(map, self.node) == avoid.incarnation).then_some(avoid.reason)
    }
}

fn incarnation(map: &ClusterMap, node: u32) -> u64 {
    map.node(NodeId(node)).map_or(0, |node| node.incarnation)
}

impl DeviceTracker {
    fn change(&self, device: DeviceId, with: impl FnOnce(&mut DeviceLoad)) {
        with(self.stats.borrow_mut().entry(device).or_default());
    }

    pub(crate) fn begin(
        self: &Rc<Self>,
        map: &ClusterMap,
        device: DeviceId,
        kind: IoKind,
        now: Instant,
    ) -> InFlightGuard {
        self.change(device, |stats| {
            stats.node = map.device(device).map_or(0, |entry| entry.node);
            stats.in_flight += 1;
            stats.began(kind).push(now);
        });
        InFlightGuard { devices: self.clone(), device, kind, began: now }
    }

    pub(crate) fn record_load(&self, device: DeviceId, report: LoadReport, now: Instant) {
        self.change(device, |stats| {
            stats.load = report.load;
            stats.free_mib = Some(report.free_mib);
            stats.updated_at = now;
            if report.load == LOAD_SLOW_LOG {
                self.slow_logs.borrow_mut().insert(stats.node, now);
            }
        });
    }

    /// The nodes that have recently reported a slow commit log.
    pub(crate) fn slow_logs(&self, now: Instant) -> Vec<u32> {
        let mut reported = self.slow_logs.borrow_mut();
        reported.retain(|_, at| now.since(*at) < SLOW_LOG_PERIOD);
        reported.keys().copied().collect()
    }

    /// Records a successful request and its latency.
    pub(crate) fn record_success(
        &self,
        device: DeviceId,
        kind: IoKind,
        took: Duration,
        now: Instant,
    ) {
        self.change(device, |stats| match kind {
            IoKind::Read => {
                stats.read_ns = mean(stats.read_ns, took);
                stats.last_read_reply = Some(now);
                stats.has_stopped = false;
                // A successful read does not show that a full device has space again.
                stats.avoid = stats.avoid.filter(|avoid| avoid.reason == AvoidReason::Rejected);
            }
            IoKind::Put => {
                stats.put_ns = mean(stats.put_ns, took);
                stats.avoid = None;
                self.put_ns.set(mean(self.put_ns.get(), took));
            }
        });
    }

    pub(crate) fn record_stop(&self, device: DeviceId) {
        self.change(device, |stats| stats.has_stopped = true);
    }

    pub(crate) fn has_stopped(&self, device: DeviceId) -> bool {
        self.stats.borrow().get(&device).is_some_and(|stats| stats.has_stopped)
    }

    /// Records that a put was abandoned after `waited`, which is a lower bound on its latency.
    pub(crate) fn record_abandoned_put(&self, device: DeviceId, waited: Duration, now: Instant) {
        self.change(device, |stats| {
            stats.put_ns = stats.put_ns.max(nanos(waited));
            stats.updated_at = now;
        });
    }

    /// Steers new groups away from a device for a while. The period doubles if the device fails
    /// again soon afterwards.
    pub(crate) fn avoid(
        &self,
        map: &ClusterMap,
        device: DeviceId,
        reason: AvoidReason,
        now: Instant,
    ) {
        let node = map.device(device).map_or(0, |entry| entry.node);
        self.change(device, |stats| {
            stats.node = node;
            let period = |strikes: u32| reason.initial_period() * (1 << strikes);
            let strikes = match stats.avoid {
                // Concurrent failures count as one strike.
                Some(avoid) if now < avoid.until => avoid.strikes,
                Some(avoid) if now < avoid.until + period(avoid.strikes) * 2 => {
                    (avoid.strikes + 1).min(STRIKES_MAX)
                }
                _ => 0,
            };
            let (until, incarnation) = (now + period(strikes), incarnation(map, node));
            stats.avoid = Some(Avoid { reason, until, strikes, incarnation });
            self.avoided_until.set(self.avoided_until.get().max(until));
        });
    }

    /// Fast check: false if no device is being avoided.
    pub(crate) fn may_avoid(&self, now: Instant) -> bool {
        now < self.avoided_until.get()
    }

    /// Avoids all devices on the node of `device`, because the node itself is unreachable.
    pub(crate) fn avoid_node(&self, map: &ClusterMap, device: DeviceId, now: Instant) {
        let Some(node) = map.device(device).map(|entry| entry.node) else { return };
        for entry in map.devices.iter().filter(|entry| entry.node == node) {
            self.avoid(map, DeviceId(entry.id), AvoidReason::Unresponsive, now);
        }
    }

    pub(crate) fn is_avoided(&self, map: &ClusterMap, device: DeviceId, now: Instant) -> bool {
        self.stats.borrow().get(&device).is_some_and(|k| k.is_avoided(map, now).is_some())
    }

    /// True if the device failed to reply recently and has not replied since.
    pub(crate) fn is_unresponsive(&self, map: &ClusterMap, device: DeviceId, now: Instant) -> bool {
        let stats = self.stats.borrow();
        self.may_avoid(now)
            && stats
                .get(&device)
                .is_some_and(|k| k.is_avoided(map, now) == Some(AvoidReason::Unresponsive))
    }

    /// The devices that a writer of `slice` may use, with their load scores.
    pub(crate) fn candidates(
        &self,
        map: &ClusterMap,
        slice: Option<&str>,
        now: Instant,
    ) -> Vec<Candidate> {
        let stats = self.stats.borrow();
        bb_cluster::write_candidates(map, slice, |device| {
            let capacity = map.device(device).map_or(0, |entry| entry.capacity_bytes);
            stats.get(&device).map_or(0, |stats| stats.load(capacity, self.put_ns.get(), now))
        })
    }

    /// How long a read may take before it is hedged.
    pub(crate) fn hedge_delay(&self, device: DeviceId) -> Duration {
        self.stats.borrow().get(&device).map_or(HEDGE_DELAY_MIN, DeviceLoad::hedge_delay)
    }

    /// How long a put may take before it is overdue: well above the usual latency of this device
    /// and of all devices.
    pub(crate) fn put_overdue_after(&self, device: DeviceId) -> Duration {
        let own = self.stats.borrow().get(&device).map_or(0, |stats| stats.put_ns);
        let usual = own.max(self.put_ns.get());
        Duration::from_nanos(usual.saturating_mul(8)).max(PUT_OVERDUE_MIN)
    }

    /// How long a put may take before the writer looks for a faster device.
    pub(crate) const fn put_slow() -> Duration {
        PUT_SLOW_MIN
    }

    /// True if `other` is clearly faster than a put that has taken `waited` so far. A device
    /// without latency samples does not qualify.
    pub(crate) fn is_clearly_faster(
        &self,
        other: DeviceId,
        waited: Duration,
        now: Instant,
    ) -> bool {
        let stats = self.stats.borrow();
        stats.get(&other).filter(|other| other.put_ns > 0).is_some_and(|other| {
            let oldest = other.puts.iter().min().map_or(0, |oldest| nanos(now.since(*oldest)));
            other.put_ns.max(oldest).saturating_mul(FASTER_FACTOR) <= nanos(waited)
        })
    }

    /// True if the delay is not specific to `device`. That is the case if devices on other nodes
    /// (other devices, with a single node) have had a read in flight for about as long, and none of
    /// them has replied since `began`.
    pub(crate) fn all_slow(&self, device: DeviceId, began: Instant, now: Instant) -> bool {
        let stats = self.stats.borrow();
        let Some(node) = stats.get(&device).map(|stats| stats.node) else { return false };
        let one_node = stats.values().all(|other| other.node == node);
        let others = || {
            stats
                .iter()
                .filter(|(id, other)| if one_node { **id != device } else { other.node != node })
                .map(|(_, other)| other)
        };
        let waited = now.since(began);
        let late = |other: &DeviceLoad| other.reads.iter().any(|at| now.since(*at) >= waited / 2);
        others().any(late) && !others().any(|o| o.last_read_reply.is_some_and(|at| at > began))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bb_cluster::{DeviceEntry, NodeEntry};

    fn map() -> ClusterMap {
        let node = |id| NodeEntry { id, incarnation: 1, ..NodeEntry::default() };
        let device = |id| DeviceEntry {
            id,
            node: 1 + id,
            capacity_bytes: 1 << 30,
            ..DeviceEntry::default()
        };
        ClusterMap {
            nodes: (1..4).map(node).collect(),
            devices: (0..3).map(device).collect(),
            ..ClusterMap::default()
        }
    }

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    const fn report(load: u32, free_mib: u32) -> LoadReport {
        LoadReport { tick: bb_proto::Tick(0), load, free_mib }
    }

    #[test]
    fn avoidance_backs_off_exponentially_and_expires() {
        let (devices, map, d) = (DeviceTracker::default(), map(), DeviceId(0));
        let mut now = 0;
        let mut periods = Vec::new();
        for _ in 0..7 {
            devices.avoid(&map, d, AvoidReason::Unresponsive, at(now));
            devices.avoid(&map, d, AvoidReason::Unresponsive, at(now));
            let began = now;
            while devices.is_avoided(&map, d, at(now)) {
                now += 100;
            }
            periods.push(now - began);
        }
        assert_eq!(periods, [1_000, 2_000, 4_000, 8_000, 16_000, 16_000, 16_000]);
        devices.avoid(&map, d, AvoidReason::Unresponsive, at(now + 100_000));
        assert!(!devices.is_avoided(&map, d, at(now + 101_000)), "old strikes expire");
        devices.avoid(&map, d, AvoidReason::Unresponsive, at(now + 101_000));
        devices.record_success(d, IoKind::Put, Duration::from_millis(1), at(now + 101_001));
        assert!(!devices.is_avoided(&map, d, at(now + 101_001)));
    }

    #[test]
    fn restarted_node_is_no_longer_avoided() {
        let (devices, mut map) = (DeviceTracker::default(), map());
        devices.avoid_node(&map, DeviceId(1), at(0));
        assert!(devices.is_unresponsive(&map, DeviceId(1), at(1)));
        assert!(!devices.is_unresponsive(&map, DeviceId(2), at(1)));
        map.nodes[1].incarnation = 2;
        assert!(!devices.is_unresponsive(&map, DeviceId(1), at(1)));
    }

    #[test]
    fn load_combines_reports_and_latency_and_decays() {
        let (devices, map) = (DeviceTracker::default(), map());
        let load = |device: usize, ms| devices.candidates(&map, None, at(ms))[device].load;
        devices.record_load(DeviceId(0), report(800, 1024), at(0));
        assert_eq!((load(0, 0), load(0, 1_000), load(0, 9_000)), (800, 400, 1));
        // Half full, then almost full.
        devices.record_load(DeviceId(1), report(0, 512), at(0));
        assert_eq!(load(1, 0), 75);
        devices.record_load(DeviceId(1), report(0, 51), at(0));
        assert!(load(1, 0) > 260);
        devices.record_load(DeviceId(2), report(0, 1024), at(0));
        devices.record_success(DeviceId(2), IoKind::Put, Duration::from_millis(50), at(0));
        assert_eq!(load(2, 0), 500, "reports idle but has high latency");
    }

    #[test]
    fn put_in_flight_raises_load_with_its_age() {
        let (devices, map) = (Rc::new(DeviceTracker::default()), map());
        let load = |device: usize, ms| devices.candidates(&map, None, at(ms))[device].load;
        devices.record_success(DeviceId(0), IoKind::Put, Duration::from_millis(30), at(0));
        let put = devices.begin(&map, DeviceId(1), IoKind::Put, at(0));
        assert_eq!(load(1, 0), 320, "assumed average until measured");
        assert_eq!(load(1, 60), 620);
        assert_eq!(load(1, 1_000), 10_020, "ranks below fully loaded devices");
        drop(put);
        assert_eq!(load(1, 1_000), 0);
        let read = devices.begin(&map, DeviceId(2), IoKind::Read, at(0));
        assert_eq!(load(2, 60), 20, "a read does not affect put latency");
        drop(read);
    }
}
