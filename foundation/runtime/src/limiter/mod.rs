//! Limits on the pace of work.
//!
//! | type | limits |
//! |---|---|
//! | [`TokenBucket`], with a [`Rate`] | the amount of work per second |
//! | [`DutyCycle`] | the share of the time that work takes |
//! | [`Slots`] | the amount of work in flight |
//!
//! The clones of a bucket or of slots share one limit, also across threads.

mod slots;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::{Instant, Rt};
pub use slots::{Slot, Slots};

/// Adds up the time that tasks wait for a limit. Its clones share the total.
#[derive(Clone, Default)]
pub struct WaitMeter {
    total_us: Arc<AtomicU64>,
}

impl WaitMeter {
    /// The sum of the waits that have ended or were cancelled.
    pub fn total(&self) -> Duration {
        Duration::from_micros(self.total_us.load(Relaxed))
    }

    /// Waits until `until`. It does not yield if that time has passed.
    pub async fn wait_until(&self, rt: &Rt, until: Instant) {
        if until > rt.now() {
            let _wait = self.begin(rt);
            rt.sleep_until(until).await;
        }
    }

    fn begin<'a>(&'a self, rt: &'a Rt) -> Wait<'a> {
        Wait { meter: self, rt, began: rt.now() }
    }
}

/// Counts the time until it is dropped.
struct Wait<'a> {
    meter: &'a WaitMeter,
    rt: &'a Rt,
    began: Instant,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.meter.total_us.fetch_add(
            self.rt.now().as_nanos().saturating_sub(self.began.as_nanos()) / 1000,
            Relaxed,
        );
    }
}

/// An amount of work per second, in any unit.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    per_second: u64,
    parts: u64,
}

impl Rate {
    /// A rate of 0 counts as 1.
    pub const fn per_second(units: u64) -> Self {
        Self { per_second: units, parts: 1 }
    }

    /// One of `parts` equal parts, for workers that do not share a bucket.
    #[must_use]
    pub fn divided_by(self, parts: u64) -> Self {
        Self { parts: self.parts.saturating_mul(parts.max(1)), ..self }
    }

    /// The whole units that fit in `time`.
    pub fn units_in(self, time: Duration) -> u64 {
        let scaled = time.as_nanos().saturating_mul(self.per_second.max(1).into());
        u64::try_from(scaled / (u128::from(self.parts) * 1_000_000_000)).unwrap_or(u64::MAX)
    }

    /// The time that `units` take at this rate.
    pub fn cost(self, units: u64) -> Duration {
        let scaled = (u128::from(units) * u128::from(self.parts)).saturating_mul(1_000_000_000);
        let nanos = scaled / u128::from(self.per_second.max(1));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

/// A token bucket. Tokens are measured in time, as [`Rate::cost`] returns it, so the rate may change
/// between calls. The bucket can go into debt, so a cost may exceed the burst.
#[derive(Clone)]
pub struct TokenBucket {
    /// When the bucket is full again.
    full_at_ns: Arc<AtomicU64>,
    burst: Duration,
    meter: WaitMeter,
}

impl TokenBucket {
    /// Creates a full bucket. Work may run ahead of its rate by `burst`.
    pub fn new(burst: Duration, meter: WaitMeter) -> Self {
        Self { full_at_ns: Arc::default(), burst, meter }
    }

    /// Whether `cost` could be taken without a wait.
    pub fn has(&self, now: Instant, cost: Duration) -> bool {
        Instant::from_nanos(self.full_at_ns.load(Relaxed)).since(now) + cost <= self.burst
    }

    /// Takes the cost of work that began at `began`. Returns when the debt is paid.
    pub fn charge(&self, began: Instant, cost: Duration) -> Instant {
        let add = |full_at_ns| Instant::from_nanos(full_at_ns).max(began) + cost;
        let (Ok(before) | Err(before)) =
            self.full_at_ns.try_update(Relaxed, Relaxed, |at| Some(add(at).as_nanos()));
        began + add(before).since(began).saturating_sub(self.burst)
    }

    /// Like [`Self::charge`], and waits until the debt is paid.
    pub async fn take(&self, rt: &Rt, began: Instant, cost: Duration) {
        self.meter.wait_until(rt, self.charge(began, cost)).await;
    }
}

/// Limits work to a share of the time, with a pause after each piece.
#[derive(Clone, Copy, Debug)]
pub struct DutyCycle {
    /// The share. Values outside 1 to 100 count as the nearer of the two.
    pub percent: u32,
    /// The longest pause. Work that ran into a timeout must not stop the rest for minutes.
    pub pause_max: Duration,
}

impl DutyCycle {
    /// The end of the pause after work that ran from `began` to `ended`.
    pub fn resume_at(self, began: Instant, ended: Instant) -> Instant {
        let percent = self.percent.clamp(1, 100);
        ended + (ended.since(began) * (100 - percent) / percent).min(self.pause_max)
    }
}
