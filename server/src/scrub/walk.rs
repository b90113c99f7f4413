//! Visits the groups of a partition, within the rate limit and yielding to foreground work.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_proto::scrub::ScrubCounts;
use bb_proto::{DeviceId, PgId};
use bb_runtime::Instant;

use super::Scrubber;
use crate::partition::Partition;

/// Table entries that are examined between two yields to other tasks.
const BATCH_GROUPS: u32 = 256;
/// After a check on a device that clients are using, the scrubber pauses this many times as long as
/// the check took. It thus runs for a fifth of the time.
const BUSY_PAUSE_FACTOR: u32 = 4;
/// A slow device must not cause a pause of minutes.
const BUSY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The state that a sequence of walks shares.
pub(super) struct Walker<'a> {
    pub(super) scrubber: &'a Scrubber,
    is_rate_limited: bool,
    /// The earliest time for the next read of each device.
    next_reads: BTreeMap<DeviceId, Instant>,
    /// The end of the pause for foreground work.
    paused_until: Option<Instant>,
    /// Devices that gave no verdict in time, and until when they are skipped.
    pub(super) skipped: BTreeMap<DeviceId, Instant>,
}

impl<'a> Walker<'a> {
    /// For a requested pass, which has no rate limit.
    pub(super) const fn requested(scrubber: &'a Scrubber) -> Self {
        Self {
            scrubber,
            is_rate_limited: false,
            next_reads: BTreeMap::new(),
            paused_until: None,
            skipped: BTreeMap::new(),
        }
    }

    pub(super) fn background(scrubber: &'a Scrubber) -> Self {
        Self { is_rate_limited: true, ..Self::requested(scrubber) }
    }

    /// Checks the groups that are `wanted`, and passes each result to `add`. Returns false if this
    /// node stopped serving the partition.
    pub(super) async fn walk(
        &mut self,
        partition: &Partition,
        wanted: impl Fn(PgId) -> bool,
        mut add: impl FnMut(ScrubCounts),
    ) -> bool {
        // A group keeps its table index within a tenure.
        let tenure = partition.tenure();
        let is_served = || partition.serves() && partition.tenure() == tenure;
        // Later entries are left out, or the walk might never catch up with a writer.
        let end = partition.state().pgs.index_end();
        for first in (0..end).step_by(BATCH_GROUPS as usize) {
            let batch: Vec<PgId> = {
                let pgs = &partition.state().pgs;
                let groups = pgs.in_range(first..first.saturating_add(BATCH_GROUPS));
                groups.filter(|pg| pg.is_live_at_home()).map(|pg| pg.descriptor.pg).collect()
            };
            for pg in batch.into_iter().filter(|pg| wanted(*pg)) {
                add(self.check_group(partition, pg).await);
                if !is_served() {
                    return false;
                }
            }
            self.scrubber.env.rt.yield_now().await;
        }
        is_served()
    }

    /// Waits until `devices` may be read.
    pub(super) async fn wait_for(&self, devices: impl Iterator<Item = DeviceId>) {
        let limits = devices.filter_map(|device| self.next_reads.get(&device).copied());
        let rt = &self.scrubber.env.rt;
        if let Some(until) = limits.chain(self.paused_until).max().filter(|at| *at > rt.now()) {
            rt.sleep_until(until).await;
        }
    }

    /// Accounts for a read of `bytes` that began at `began`. Every shard of every data node reads
    /// from every device, so each gets an equal share of the device's rate.
    pub(super) fn charge(&mut self, device: DeviceId, bytes: u64, began: Instant) {
        if self.is_rate_limited {
            let map = self.scrubber.env.shared.map();
            let shards = u64::from(self.scrubber.env.shared.shard.count);
            let readers = map.data_nodes().count().max(1) as u64 * shards;
            let bytes_per_s = u64::from(map.policy().scrub_mib_per_s().max(1)) << 20;
            let nanos = (bytes * readers).saturating_mul(1_000_000_000) / bytes_per_s;
            self.next_reads.insert(device, began + Duration::from_nanos(nanos));
        }
    }

    /// Pauses after a check that began at `began` and competed with foreground work.
    pub(super) fn yield_to_foreground(&mut self, began: Instant) {
        let now = self.scrubber.env.rt.now();
        self.paused_until = Some(now + (now.since(began) * BUSY_PAUSE_FACTOR).min(BUSY_PAUSE_MAX));
    }
}
