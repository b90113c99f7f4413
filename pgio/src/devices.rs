//! Per-device state for placement and hedging: reported load and free space, measured latency,
//! requests in flight, and recent failures.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Candidate, ClusterMap};
use bb_proto::{DeviceId, NodeId};
use bb_runtime::Instant;
use bb_transport::Vitals;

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
/// Half-life of reported and measured load. An avoided device gets no requests, so without decay it
/// would be avoided forever.
const HALF_LIFE: Duration = Duration::from_secs(1);
/// Weight of a new sample in the moving average: 1/8.
const MEAN_SHIFT: u32 = 3;
/// After repeated failures, a device is avoided for up to 2^4 times the initial period.
const STRIKES_MAX: u32 = 4;
/// Minimum delay before a read is hedged. Hedging sooner costs more than it saves.
const READ_LATE_MIN: Duration = Duration::from_millis(20);
const READ_LATE_MAX: Duration = Duration::from_secs(1);
/// Minimum time before a put counts as overdue. A device that is flushing may take this long.
const PUT_LATE_MIN: Duration = Duration::from_secs(1);

/// After this time, a put is checked periodically for whether another device would be clearly
/// faster. Writing a block twice any sooner costs more than it saves.
const PUT_SLOW_MIN: Duration = PUT_FULL;
/// The factor by which a device must be faster to count as clearly faster.
const CLEARLY: u64 = 4;

/// Why new groups avoid a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Why {
    /// Its node reports that it is full or has failed.
    Refuses,
    /// It does not reply.
    Silent,
}

impl Why {
    /// The initial avoidance period. It is long enough to spare most groups the error or the
    /// timeout, and short enough to notice freed space or a restart.
    const fn first(self) -> Duration {
        match self {
            Self::Refuses => Duration::from_secs(2),
            Self::Silent => Duration::from_secs(1),
        }
    }
}

#[derive(Clone, Copy)]
struct Avoid {
    why: Why,
    until: Instant,
    strikes: u32,
    /// Incarnation of the device's node. A restart ends the avoidance immediately.
    incarnation: u64,
}

#[derive(Default, Clone)]
struct Known {
    node: u32,
    load: u32,
    free_mib: Option<u32>,
    heard: Instant,
    under_way: u32,
    /// Start times of the reads in flight.
    reads: Vec<Instant>,
    /// Start times of the puts in flight.
    puts: Vec<Instant>,
    /// Time of the last read reply.
    read_answered: Option<Instant>,
    read_ns: u64,
    put_ns: u64,
    avoid: Option<Avoid>,
}

/// Load and latency statistics by device.
#[derive(Default)]
pub(crate) struct Devices {
    known: RefCell<BTreeMap<DeviceId, Known>>,
    /// Mean put latency over all devices.
    put_ns: Cell<u64>,
    /// The time at which the last current avoidance ends.
    avoided_until: Cell<Instant>,
}

/// The kind of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Work {
    Read,
    Put,
}

/// Counts a request as in flight until it is dropped.
pub(crate) struct UnderWay {
    devices: Rc<Devices>,
    device: DeviceId,
    work: Work,
    began: Instant,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.devices.change(self.device, |known| {
            known.under_way = known.under_way.saturating_sub(1);
            let began = known.began(self.work);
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

impl Known {
    const fn began(&mut self, work: Work) -> &mut Vec<Instant> {
        match work {
            Work::Read => &mut self.reads,
            Work::Put => &mut self.puts,
        }
    }

    /// The device's load score. `usual_put_ns` is the mean put latency over all devices.
    fn load(&self, capacity_bytes: u64, usual_put_ns: u64, now: Instant) -> u32 {
        let recent = u64::from(self.load).max(load_of_put(self.put_ns));
        let halves = now.since(self.heard).as_nanos() / HALF_LIFE.as_nanos();
        let recent = recent >> halves.min(63);
        // Count the age of puts in flight too. Otherwise the slowest device looks idle until its
        // first reply, and attracts the blocks that better-known devices do not get.
        let under_way = self.puts.iter().min().map_or(0, |oldest| {
            let at_least = if self.put_ns == 0 { usual_put_ns } else { 0 };
            load_of_put(nanos(now.since(*oldest)).max(at_least))
        });
        let recent = recent.max(under_way);
        let full = self.free_mib.map_or(0, |free_mib| {
            let capacity_mib = (capacity_bytes >> 20).max(1);
            let used = 1000 - (u64::from(free_mib) * 1000 / capacity_mib).min(1000);
            // Squared, so that the last tenth weighs about as much as the first half.
            used * used * LOAD_FULL / 1_000_000
        });
        let total = recent + full + u64::from(LOAD_PER_REQUEST * self.under_way);
        u32::try_from(total).unwrap_or(u32::MAX)
    }

    fn read_late(&self) -> Duration {
        let usual = Duration::from_nanos(self.read_ns.saturating_mul(3));
        usual.clamp(READ_LATE_MIN, READ_LATE_MAX)
    }

    fn is_avoided(&self, map: &ClusterMap, now: Instant) -> Option<Why> {
        let avoid = self.avoid.filter(|avoid| now < avoid.until)?;
        (incarnation(map, self.node) == avoid.incarnation).then_some(avoid.why)
    }
}

fn incarnation(map: &ClusterMap, node: u32) -> u64 {
    map.node(NodeId(node)).map_or(0, |node| node.incarnation)
}

impl Devices {
    fn change(&self, device: DeviceId, with: impl FnOnce(&mut Known)) {
        with(self.known.borrow_mut().entry(device).or_default());
    }

    pub(crate) fn begin(
        self: &Rc<Self>,
        map: &ClusterMap,
        device: DeviceId,
        work: Work,
        now: Instant,
    ) -> UnderWay {
        self.change(device, |known| {
            known.node = map.device(device).map_or(0, |entry| entry.node);
            known.under_way += 1;
            known.began(work).push(now);
        });
        UnderWay { devices: self.clone(), device, work, began: now }
    }

    pub(crate) fn seen(&self, device: DeviceId, vitals: Vitals, now: Instant) {
        self.change(device, |known| {
            known.load = vitals.load;
            known.free_mib = Some(vitals.free_mib);
            known.heard = now;
        });
    }

    /// Records a successful request and its latency.
    pub(crate) fn well(&self, device: DeviceId, work: Work, took: Duration, now: Instant) {
        self.change(device, |known| match work {
            Work::Read => {
                known.read_ns = mean(known.read_ns, took);
                known.read_answered = Some(now);
                // A successful read does not show that a full device has space again.
                known.avoid = known.avoid.filter(|avoid| avoid.why == Why::Refuses);
            }
            Work::Put => {
                known.put_ns = mean(known.put_ns, took);
                known.avoid = None;
                self.put_ns.set(mean(self.put_ns.get(), took));
            }
        });
    }

    /// Records that a put was abandoned after `waited`, which is a lower bound on its latency.
    pub(crate) fn took_longer(&self, device: DeviceId, waited: Duration, now: Instant) {
        self.change(device, |known| {
            known.put_ns = known.put_ns.max(nanos(waited));
            known.heard = now;
        });
    }

    /// Steers new groups away from a device for a while. The period doubles if the device fails
    /// again soon afterwards.
    pub(crate) fn avoid(&self, map: &ClusterMap, device: DeviceId, why: Why, now: Instant) {
        let node = map.device(device).map_or(0, |entry| entry.node);
        self.change(device, |known| {
            known.node = node;
            let pause = |strikes: u32| why.first() * (1 << strikes);
            let strikes = match known.avoid {
                // Concurrent failures count as one strike.
                Some(avoid) if now < avoid.until => avoid.strikes,
                Some(avoid) if now < avoid.until + pause(avoid.strikes) * 2 => {
                    (avoid.strikes + 1).min(STRIKES_MAX)
                }
                _ => 0,
            };
            let (until, incarnation) = (now + pause(strikes), incarnation(map, node));
            known.avoid = Some(Avoid { why, until, strikes, incarnation });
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
            self.avoid(map, DeviceId(entry.id), Why::Silent, now);
        }
    }

    pub(crate) fn is_avoided(&self, map: &ClusterMap, device: DeviceId, now: Instant) -> bool {
        self.known.borrow().get(&device).is_some_and(|k| k.is_avoided(map, now).is_some())
    }

    /// True if the device failed to reply recently and has not replied since.
    pub(crate) fn is_silent(&self, map: &ClusterMap, device: DeviceId, now: Instant) -> bool {
        let known = self.known.borrow();
        self.may_avoid(now)
            && known.get(&device).is_some_and(|k| k.is_avoided(map, now) == Some(Why::Silent))
    }

    /// The active devices on the active nodes of a slice, with their load scores.
    pub(crate) fn candidates(
        &self,
        map: &ClusterMap,
        slice: Option<&str>,
        now: Instant,
    ) -> Vec<Candidate> {
        let known = self.known.borrow();
        bb_cluster::candidates(map, slice, |device| {
            let capacity = map.device(device).map_or(0, |entry| entry.capacity_bytes);
            known.get(&device).map_or(0, |known| known.load(capacity, self.put_ns.get(), now))
        })
    }

    /// How long a read may take before it is hedged.
    pub(crate) fn read_late(&self, device: DeviceId) -> Duration {
        self.known.borrow().get(&device).map_or(READ_LATE_MIN, Known::read_late)
    }

    /// How long a put may take before it is overdue: well above the usual latency of this device
    /// and of all devices.
    pub(crate) fn put_late(&self, device: DeviceId) -> Duration {
        let own = self.known.borrow().get(&device).map_or(0, |known| known.put_ns);
        let usual = own.max(self.put_ns.get());
        Duration::from_nanos(usual.saturating_mul(8)).max(PUT_LATE_MIN)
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
        let known = self.known.borrow();
        known.get(&other).filter(|other| other.put_ns > 0).is_some_and(|other| {
            let oldest = other.puts.iter().min().map_or(0, |oldest| nanos(now.since(*oldest)));
            other.put_ns.max(oldest).saturating_mul(CLEARLY) <= nanos(waited)
        })
    }

    /// True if the delay is not specific to `device`. That is the case if devices on other nodes
    /// (other devices, with a single node) have had a read in flight for about as long, and none of
    /// them has replied since `began`.
    pub(crate) fn all_late(&self, device: DeviceId, began: Instant, now: Instant) -> bool {
        let known = self.known.borrow();
        let Some(node) = known.get(&device).map(|known| known.node) else { return false };
        let one_node = known.values().all(|other| other.node == node);
        let others = || {
            known
                .iter()
                .filter(|(id, other)| if one_node { **id != device } else { other.node != node })
                .map(|(_, other)| other)
        };
        let waited = now.since(began);
        let late = |other: &Known| other.reads.iter().any(|at| now.since(*at) >= waited / 2);
        others().any(late) && !others().any(|o| o.read_answered.is_some_and(|at| at > began))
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

    const fn vitals(load: u32, free_mib: u32) -> Vitals {
        Vitals { tick: bb_proto::Tick(0), load, free_mib }
    }

    #[test]
    fn who_refuses_is_avoided_longer_each_time_and_comes_back() {
        let (devices, map, d) = (Devices::default(), map(), DeviceId(0));
        let mut now = 0;
        let mut pauses = Vec::new();
        for _ in 0..7 {
            devices.avoid(&map, d, Why::Silent, at(now));
            devices.avoid(&map, d, Why::Silent, at(now));
            let began = now;
            while devices.is_avoided(&map, d, at(now)) {
                now += 100;
            }
            pauses.push(now - began);
        }
        assert_eq!(pauses, [1_000, 2_000, 4_000, 8_000, 16_000, 16_000, 16_000]);
        devices.avoid(&map, d, Why::Silent, at(now + 100_000));
        assert!(!devices.is_avoided(&map, d, at(now + 101_000)), "old strikes expire");
        devices.avoid(&map, d, Why::Silent, at(now + 101_000));
        devices.well(d, Work::Put, Duration::from_millis(1), at(now + 101_001));
        assert!(!devices.is_avoided(&map, d, at(now + 101_001)));
    }

    #[test]
    fn a_node_that_was_started_anew_is_asked_at_once() {
        let (devices, mut map) = (Devices::default(), map());
        devices.avoid_node(&map, DeviceId(1), at(0));
        assert!(devices.is_silent(&map, DeviceId(1), at(1)));
        assert!(!devices.is_silent(&map, DeviceId(2), at(1)));
        map.nodes[1].incarnation = 2;
        assert!(!devices.is_silent(&map, DeviceId(1), at(1)));
    }

    #[test]
    fn load_is_what_is_reported_and_measured_and_it_fades() {
        let (devices, map) = (Devices::default(), map());
        let load = |device: usize, ms| devices.candidates(&map, None, at(ms))[device].load;
        devices.seen(DeviceId(0), vitals(800, 1024), at(0));
        assert_eq!((load(0, 0), load(0, 1_000), load(0, 9_000)), (800, 400, 1));
        // Half full, then almost full.
        devices.seen(DeviceId(1), vitals(0, 512), at(0));
        assert_eq!(load(1, 0), 75);
        devices.seen(DeviceId(1), vitals(0, 51), at(0));
        assert!(load(1, 0) > 260);
        devices.seen(DeviceId(2), vitals(0, 1024), at(0));
        devices.well(DeviceId(2), Work::Put, Duration::from_millis(50), at(0));
        assert_eq!(load(2, 0), 500, "reports idle but has high latency");
    }

    #[test]
    fn a_put_without_an_answer_counts_for_as_long_as_it_is_under_way() {
        let (devices, map) = (Rc::new(Devices::default()), map());
        let load = |device: usize, ms| devices.candidates(&map, None, at(ms))[device].load;
        devices.well(DeviceId(0), Work::Put, Duration::from_millis(30), at(0));
        let put = devices.begin(&map, DeviceId(1), Work::Put, at(0));
        assert_eq!(load(1, 0), 320, "assumed average until measured");
        assert_eq!(load(1, 60), 620);
        assert_eq!(load(1, 1_000), 10_020, "ranks below fully loaded devices");
        drop(put);
        assert_eq!(load(1, 1_000), 0);
        let read = devices.begin(&map, DeviceId(2), Work::Read, at(0));
        assert_eq!(load(2, 60), 20, "a read does not affect put latency");
        drop(read);
    }
}
