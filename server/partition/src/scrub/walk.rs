//! Visits the groups of a partition, within the rate limit and yielding to foreground work.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_context::pacing::Limit;
use bb_proto::scrub::ScrubCounts;
use bb_proto::{DeviceId, PgId};
use bb_runtime::Instant;
use bb_runtime::limiter::{DutyCycle, Rate, TokenBucket};

use super::Scrubber;
use crate::Partition;

/// Table entries that are examined between two yields to other tasks.
const BATCH_GROUPS: u32 = 256;
/// Applies to checks on devices that clients are using.
const BUSY_SHARE_PER_SHARD: DutyCycle =
    DutyCycle { percent: 20, pause_max: Duration::from_secs(1) };

/// The state that a sequence of walks shares.
pub(super) struct Walker<'a> {
    pub(super) scrubber: &'a Scrubber,
    is_rate_limited: bool,
    /// The bucket of each device, and the earliest time for its next read.
    next_reads: BTreeMap<DeviceId, (TokenBucket, Instant)>,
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
        let rates =
            devices.filter_map(|device| Some((self.next_reads.get(&device)?.1, Limit::ScrubRate)));
        let pause = self.paused_until.map(|until| (until, Limit::ScrubShare));
        if let Some((until, limit)) = rates.chain(pause).max_by_key(|(until, _)| *until) {
            let env = &self.scrubber.env;
            env.shared.pacing().meter(limit).wait_until(&env.rt, until).await;
        }
    }

    /// Accounts for a read of `bytes` that began at `began`. Every shard of every data node reads
    /// from every device, so each gets an equal share of the device's rate.
    pub(super) fn charge(&mut self, device: DeviceId, bytes: u64, began: Instant) {
        if self.is_rate_limited {
            let shared = &self.scrubber.env.shared;
            let map = shared.map();
            let rate = Rate::per_second(u64::from(map.policy().scrub_mib_per_s().max(1)) << 20)
                .divided_by(map.data_nodes().count() as u64)
                .divided_by(shared.shard.count.into());
            let (bucket, next_read) = self.next_reads.entry(device).or_insert_with(|| {
                (TokenBucket::new(Duration::ZERO, shared.pacing().meter(Limit::ScrubRate)), began)
            });
            *next_read = bucket.charge(began, rate.cost(bytes));
        }
    }

    /// Pauses after a check that began at `began` and competed with foreground work.
    pub(super) fn yield_to_foreground(&mut self, began: Instant) {
        let now = self.scrubber.env.rt.now();
        self.paused_until = Some(BUSY_SHARE_PER_SHARD.resume_at(began, now));
    }
}
