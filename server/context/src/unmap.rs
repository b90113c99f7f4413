//! Decides when the freed space of one device is unmapped, and how fast.
//!
//! A device is unmapped while it is idle, while its share of modified blocks is at or above the
//! cluster's threshold, and on an administrator's request. A block is *modified* from its first
//! write until it is unmapped, so the share is what the drive must treat as live data.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_cluster::Policy;
use bb_nvme::DeviceError;
use bb_proto::unmap::UnmapStatus;
use bb_runtime::Rt;
use bb_runtime::limiter::{Rate, TokenBucket};
use bb_runtime::sync::Notify;

/// MiB per command. Small enough that a write that needs the range waits briefly.
const COMMAND_MIB_MAX: u32 = 64;
/// At a low rate limit, commands shrink so that there are about this many per second.
const COMMANDS_PER_SECOND: u32 = 10;

/// The space of a device, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// All of its space.
    pub capacity: u64,
    /// Space that has been written since its last unmap.
    pub modified: u64,
    /// Free space that awaits an unmap.
    pub waiting: u64,
}

impl Space {
    fn modified_percent(self) -> u32 {
        u32::try_from(self.modified.saturating_mul(100) / self.capacity.max(1)).unwrap_or(100)
    }
}

/// A data device or the commit log.
#[expect(async_fn_in_trait, reason = "its futures stay on one reactor")]
pub trait Target {
    /// The cluster's settings, or `None` if the device is no longer in service.
    fn policy(&self) -> Option<Policy>;

    /// A counter that stays the same while the device is idle.
    fn activity(&self) -> u64;

    /// The device's current space.
    fn space(&self) -> Space;

    /// Sends one unmap of at most `bytes_max`. Returns its size, or 0 if there is nothing to send.
    async fn unmap(&self, bytes_max: u64, is_requested: bool) -> Result<u64, DeviceError>;
}

/// The unmap task of one device, and its counters.
#[derive(Default)]
pub struct Unmapper {
    /// What a request still has to send. A limit makes it end although space keeps being freed.
    requested_bytes: Cell<u64>,
    requested: Notify,
    counters: RefCell<UnmapStatus>,
}

impl Unmapper {
    /// Unmaps the space that is waiting now, even if the device is busy.
    pub fn request(&self, target: &impl Target) {
        self.requested_bytes.set(target.space().waiting);
        self.requested.notify_all();
    }

    /// The counters, without the device's identity.
    pub fn status(&self, target: &impl Target) -> UnmapStatus {
        UnmapStatus {
            left_bytes: self.requested_bytes.get(),
            modified_percent: target.space().modified_percent(),
            ..self.counters.borrow().clone()
        }
    }

    /// Runs until the target is dropped or out of service. A device that shows no activity for
    /// `interval` is idle. All targets on one device must share `bucket`.
    pub async fn run(
        self: Rc<Self>,
        rt: Rt,
        target: Weak<impl Target>,
        interval: Duration,
        bucket: TokenBucket,
    ) {
        while let Some(before) = target.upgrade().map(|target| target.activity()) {
            let is_timeout = self.requested_bytes.get() == 0
                && rt.timeout(interval, self.requested.notified()).await.is_err();
            loop {
                let Some(target) = target.upgrade() else { return };
                let Some(policy) = target.policy() else { return };
                let is_idle = is_timeout && target.activity() == before;
                if !self.step(&rt, &*target, &bucket, policy, is_idle).await {
                    break;
                }
            }
        }
    }

    /// Sends one command if one is due, and waits out the rate limit. Returns false to pause.
    async fn step(
        &self,
        rt: &Rt,
        target: &impl Target,
        bucket: &TokenBucket,
        policy: Policy,
        is_idle: bool,
    ) -> bool {
        let is_requested = self.requested_bytes.get() > 0;
        let threshold = u32::try_from(policy.unmap_percent());
        let is_over = threshold.is_ok_and(|percent| target.space().modified_percent() >= percent);
        if !(is_requested || is_idle || is_over) {
            return false;
        }
        let mib_per_s = policy.unmap_mib_per_s().max(1);
        let mib = (mib_per_s / COMMANDS_PER_SECOND).clamp(1, COMMAND_MIB_MAX);
        let start = rt.now();
        let bytes = match target.unmap(u64::from(mib) << 20, is_requested).await {
            Ok(bytes) => bytes,
            // Unmap is only a hint, so the space stays usable.
            Err(error) => {
                tracing::debug!(%error, "unmap failed");
                let mut counters = self.counters.borrow_mut();
                counters.errors += 1;
                counters.last_error = error.to_string();
                0
            }
        };
        if bytes == 0 {
            self.requested_bytes.set(0);
            return false;
        }
        {
            let mut counters = self.counters.borrow_mut();
            counters.sent_bytes += bytes;
            counters.commands += 1;
        }
        self.requested_bytes.set(self.requested_bytes.get().saturating_sub(bytes));
        let cost = Rate::per_second(u64::from(mib_per_s) << 20).cost(bytes);
        // The seeds of the simulator's mutants depend on this rounding.
        let cost = Duration::new(cost.as_secs(), cost.subsec_micros() * 1000);
        bucket.take(rt, start, cost).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use bb_runtime::Executor;

    use super::*;
    use crate::pacing::{Pacing, time_on_shards};

    /// A device of 100 MiB with 50 MiB in use.
    struct Fake {
        rt: Rt,
        policy: Policy,
        is_busy: bool,
        waiting: Cell<u64>,
    }

    impl Target for Fake {
        fn policy(&self) -> Option<Policy> {
            Some(self.policy)
        }

        fn activity(&self) -> u64 {
            if self.is_busy { self.rt.random_u64() } else { 0 }
        }

        fn space(&self) -> Space {
            let waiting = self.waiting.get();
            Space { capacity: 100 << 20, modified: (50 << 20) + waiting, waiting }
        }

        async fn unmap(&self, bytes_max: u64, _: bool) -> Result<u64, DeviceError> {
            let bytes = self.waiting.get().min(bytes_max);
            self.waiting.set(self.waiting.get() - bytes);
            Ok(bytes)
        }
    }

    /// The MiB sent within `ms`, at 10 MiB/s and with 45 MiB waiting.
    fn sent_mib(threshold: Option<i32>, is_busy: bool, is_requested: bool, ms: u64) -> u64 {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let policy =
            Policy { unmap_percent: threshold, unmap_mib_per_s: Some(10), ..Policy::default() };
        let target =
            Rc::new(Fake { rt: rt.clone(), policy, is_busy, waiting: Cell::new(45 << 20) });
        let unmapper = Rc::new(Unmapper::default());
        let (interval, bucket) = (Duration::from_secs(2), Pacing::default().log_unmap);
        rt.spawn(unmapper.clone().run(rt.clone(), Rc::downgrade(&target), interval, bucket));
        if is_requested {
            unmapper.request(&*target);
        }
        executor.block_on(rt.sleep(Duration::from_millis(ms)));
        unmapper.status(&*target).sent_bytes >> 20
    }

    #[test]
    fn log_unmap_rate_holds_with_one_and_four_shards() {
        let policy = Policy { unmap_mib_per_s: Some(10), ..Policy::default() };
        for shards in [1, 4] {
            let bucket = Pacing::default().log_unmap;
            let took = time_on_shards(shards, async |rt| {
                let waiting = Cell::new((40 << 20) / u64::from(shards));
                let ring = Fake { rt: rt.clone(), policy, is_busy: false, waiting };
                let unmapper = Unmapper::default();
                while unmapper.step(rt, &ring, &bucket, policy, true).await {}
            });
            assert_eq!(took, Duration::from_secs(4));
        }
    }

    #[test]
    fn idle_device_is_unmapped_whatever_the_threshold() {
        assert_eq!(sent_mib(Some(-1), false, false, 60_000), 45);
    }

    #[test]
    fn busy_device_is_unmapped_until_it_is_below_the_threshold() {
        for (threshold, mib) in [(None, 6), (Some(96), 0), (Some(0), 45), (Some(-1), 0)] {
            assert_eq!(sent_mib(threshold, true, false, 60_000), mib, "{threshold:?}");
        }
    }

    #[test]
    fn request_unmaps_a_busy_device_at_the_rate_limit() {
        assert_eq!(sent_mib(Some(-1), true, true, 950), 10);
        assert_eq!(sent_mib(Some(-1), true, true, 60_000), 45);
    }
}
