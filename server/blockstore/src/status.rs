//! Device load and status, for clients that choose where to write and for operators.

use std::cell::Cell;
use std::time::Duration;

use bb_nvme::{DeviceError, DeviceRef, DeviceStats, OpStats};
use bb_proto::meta::{DeviceHealth, DeviceStatus};
use bb_proto::traffic::{DeviceTraffic, OpCounters};
use bb_runtime::Instant;
use bb_transport::LoadReport;

use super::BlockStore;
use super::table::EntryId;

/// The queue depth at which a device counts as fully loaded.
const DEPTH_FULL: u64 = 128;
/// The put latency at which a device counts as fully loaded, in microseconds.
const PUT_US_FULL: u64 = 100_000;
/// A new put has weight 1/8 in the moving average, so about the last ten count.
const MEAN_SHIFT: u32 = 3;
/// A device counts as busy for this long after a put or get.
const RECENT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Load {
    operations: Cell<u64>,
    reads: Cell<u64>,
    put_us: Cell<u64>,
    /// The count of operations when it was last seen to change, and the time of that observation.
    last_change: Cell<(u64, Option<Instant>)>,
}

pub(super) struct ReadInFlight<'a>(&'a Load);

impl Drop for ReadInFlight<'_> {
    fn drop(&mut self) {
        self.0.reads.set(self.0.reads.get() - 1);
    }
}

impl Load {
    pub(super) fn read(&self) -> ReadInFlight<'_> {
        self.operations.set(self.operations.get() + 1);
        self.reads.set(self.reads.get() + 1);
        ReadInFlight(self)
    }

    pub(super) fn record_put_latency(&self, time: Duration) {
        self.operations.set(self.operations.get() + 1);
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX) >> MEAN_SHIFT;
        let old = self.put_us.get();
        self.put_us.set(old - (old >> MEAN_SHIFT) + us);
    }

    /// Whether a put or get was noticed in the last [`RECENT`]. Changes are noticed only by calls of
    /// this method, which keeps the clock off the data path.
    pub(super) fn was_used_recently(&self, now: Instant) -> bool {
        if self.last_change.get().0 != self.operations() {
            self.last_change.set((self.operations(), Some(now)));
        }
        self.last_change.get().1.is_some_and(|at| now.since(at) < RECENT)
    }

    /// Puts and gets so far.
    pub(super) fn operations(&self) -> u64 {
        self.operations.get()
    }
}

/// A device's SMART data, as the status message carries it.
pub fn device_health(device: &DeviceRef) -> Option<DeviceHealth> {
    device.health().map(|health| DeviceHealth {
        temperature_celsius: health.temperature_celsius,
        wear_percent: health.wear_percent.into(),
        media_errors: health.media_errors,
        critical_warning: health.critical_warning.into(),
    })
}

/// A device's operations, as the status message carries them.
pub fn device_traffic(done: &DeviceStats) -> DeviceTraffic {
    let counters = |of: &OpStats| OpCounters {
        count: of.count,
        errors: of.errors,
        took_us: u64::try_from(of.took.as_micros()).unwrap_or(u64::MAX),
    };
    DeviceTraffic {
        read: counters(&done.read),
        write: counters(&done.write),
        flush: counters(&done.flush),
        unmap: counters(&done.unmap),
    }
}

impl BlockStore {
    /// Marks the device as failed if it failed or was removed while no request was using it.
    pub fn check_device(&self) {
        if let Some(why) = self.dev.failure() {
            self.fail_device("periodic check", &DeviceError::Failed(why));
        }
    }

    /// Block reads and writes that are in progress.
    fn in_flight(&self) -> u64 {
        u64::from(self.flusher.depth()) + self.load.reads.get()
    }

    /// The load report that accompanies every reply.
    pub fn load_report(&self) -> LoadReport {
        let depth = self.in_flight();
        let by_depth = depth * 1000 / DEPTH_FULL;
        // An idle device is not reported as slow because of its last put.
        let by_time = if depth == 0 { 0 } else { self.load.put_us.get() * 1000 / PUT_US_FULL };
        let free_bytes = self.writable_bytes(&self.state.borrow());
        let failed = self.failed.borrow().is_some();
        let load = if failed { 1000 } else { by_depth.max(by_time).min(1000) };
        let free_mib = if failed { 0 } else { free_bytes >> 20 };
        LoadReport {
            tick: self.env.shared.tick(),
            load: u32::try_from(load).unwrap_or(1000),
            free_mib: u32::try_from(free_mib).unwrap_or(u32::MAX),
        }
    }

    /// The device's number, and its operations with their latencies.
    pub fn device_stats(&self) -> (bb_proto::DeviceId, DeviceStats) {
        (self.superblock.device, self.dev.stats())
    }

    /// For `bbadm cluster status`.
    pub fn status(&self) -> DeviceStatus {
        let state = self.state.borrow();
        let done = self.dev.stats();
        DeviceStatus {
            device: self.superblock.device.0,
            name: self.dev.info().name.clone(),
            capacity_bytes: state.space.capacity_bytes(),
            used_bytes: state.space.used_bytes(),
            unmap_bytes: state.space.unmap_bytes(),
            problem: self.problem().unwrap_or_default(),
            blocks: state.table.len() as u64,
            read_bytes: done.read.bytes,
            written_bytes: done.write.bytes,
            flushes: done.flushes(),
            provider: self.dev.info().provider.name().to_owned(),
            health: device_health(&self.dev),
            free_bytes: Some(self.writable_bytes(&state)),
            corrupt_blocks: self.corruption.found(),
            traffic: Some(device_traffic(&done)),
            in_flight: Some(self.in_flight()),
        }
    }

    /// Memory used for the device's block table and allocator, in bytes. See invariant 16 (metadata
    /// budget).
    pub fn memory_bytes(&self) -> usize {
        let state = self.state.borrow();
        // A B-tree is about three quarters full.
        let unconfirmed = state.unconfirmed.len() * size_of::<(u64, EntryId)>() * 4 / 3;
        state.table.memory_bytes() + state.space.memory_bytes() + unconfirmed
    }
}
