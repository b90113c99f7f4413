//! Measures the latency of the commit log for the node's reports to the Raft leader (decision 50).

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{ImpairmentCause, SLOW_LOG_US_MIN};
use bb_proto::local_health::LocalHealth;
use futures_util::future::join;

use super::Shard;

const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// The samples in a report, and how many of them must agree.
const WINDOW: usize = 10;
const AGREEING: usize = 8;
/// A healthy log writes at least this many bytes per microsecond.
const BYTES_PER_US_MIN: u64 = 250;
/// Timers per sample whose lateness shows how busy the reactor is.
const LAG_TIMERS: u32 = 20;
/// A reactor that is later than this is blocked, not busy. A log in a file can block it.
const BUSY_LAG_MAX: Duration = Duration::from_millis(20);
/// Probe writes per sample on a log that has lost its load for being slow: 512 KiB/s.
const LOAD_PROBES: u64 = 128;

/// The writes of one second.
#[derive(Clone, Copy, Default)]
struct Sample {
    groups: u64,
    took_us: u64,
    /// The part of `took_us` that the size of the writes and a busy reactor explain.
    explained_us: u64,
    is_stalled: bool,
}

impl Sample {
    fn plus(self, other: Self) -> Self {
        Self {
            groups: self.groups + other.groups,
            took_us: self.took_us + other.took_us,
            explained_us: self.explained_us + other.explained_us,
            is_stalled: self.is_stalled || other.is_stalled,
        }
    }

    fn mean_us(&self) -> Option<u32> {
        self.per_group(self.took_us)
    }

    fn net_us(&self) -> Option<u32> {
        self.per_group(self.took_us.saturating_sub(self.explained_us))
    }

    fn per_group(&self, total_us: u64) -> Option<u32> {
        let us = if self.is_stalled {
            micros(SAMPLE_TIME)
        } else {
            total_us.checked_div(self.groups)?
        };
        Some(u32::try_from(us).unwrap_or(u32::MAX))
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// A write waits for the reactor twice: to be submitted, and to be completed.
fn explained_us(groups: u64, bytes: u64, lag: Duration) -> u64 {
    bytes / BYTES_PER_US_MIN + 2 * groups * micros(lag.min(BUSY_LAG_MAX))
}

/// The recent samples.
#[derive(Default)]
struct Window {
    samples: VecDeque<Sample>,
    stalled_s: u32,
}

impl Window {
    fn push(&mut self, sample: Sample) {
        self.samples.truncate(WINDOW - 1);
        self.samples.push_front(sample);
        self.stalled_s = if sample.is_stalled { self.stalled_s + 1 } else { 0 };
    }

    fn sorted(&self, latency: fn(&Sample) -> Option<u32>) -> Vec<u32> {
        let mut all: Vec<u32> = self.samples.iter().filter_map(latency).collect();
        all.sort_unstable();
        all
    }

    fn report(&self, health: &mut LocalHealth) {
        let (means, nets) = (self.sorted(Sample::mean_us), self.sorted(Sample::net_us));
        health.log_median_us = means.get(means.len() / 2).copied();
        health.log_at_least_us = nets.len().checked_sub(AGREEING).map_or(0, |rank| nets[rank]);
        health.log_at_most_us = nets.get(AGREEING - 1).copied();
        health.log_stalled_s = self.stalled_s;
    }
}

impl Shard {
    /// Samples all rings until the node stops. Call it on the first shard.
    pub(super) async fn monitor_log(self: Rc<Self>) {
        let (rt, shared) = (&self.ctx.rt, &self.ctx.shared);
        let mut window = Window::default();
        // After a slow second, probes fill the window, so that short bursts of writes count too.
        let mut follow_ups = 0_usize;
        while !self.stopping.get() {
            let is_impaired = self.is_impaired_by(ImpairmentCause::SlowLog);
            if shared.map().nodes.len() < 2 {
                rt.sleep(SAMPLE_TIME).await;
                continue;
            }
            let probes = if is_impaired { LOAD_PROBES } else { u64::from(follow_ups > 0) };
            let has_latency =
                window.samples.iter().any(|s| s.mean_us() > Some(SLOW_LOG_US_MIN / 2));
            let rings =
                self.links.call_all(async move |shard| shard.sample_ring(has_latency).await);
            let (rings, ()) = join(rings, self.probe_log(probes)).await;
            let sample = rings.into_iter().fold(Sample::default(), Sample::plus);
            window.push(sample);
            let is_slow = sample.net_us() >= Some(SLOW_LOG_US_MIN);
            follow_ups = match is_slow && sample.groups > probes {
                true => WINDOW,
                false => follow_ups.saturating_sub(1),
            };
            shared.process_wide.observations.update(|own| window.report(&mut own.local));
        }
    }

    async fn probe_log(&self, count: u64) {
        let probes = async {
            for _ in 0..count {
                // A failure of the log ends the process.
                let _ = self.ctx.log.probe().await;
            }
        };
        let _ = self.ctx.rt.timeout(SAMPLE_TIME / 2, probes).await;
    }

    async fn sample_ring(&self, measures_lag: bool) -> Sample {
        let (rt, log) = (&self.ctx.rt, &self.ctx.log);
        let (began, before, was_idle) = (rt.now(), log.write_times(), log.is_idle());
        let step = if measures_lag { SAMPLE_TIME / LAG_TIMERS } else { SAMPLE_TIME };
        let mut timers = 0_u32;
        while rt.now().since(began) < SAMPLE_TIME - step / 2 || timers == 0 {
            rt.sleep(step).await;
            timers += 1;
        }
        let lag = (rt.now().since(began) / timers).saturating_sub(step);
        let after = log.write_times();
        let (groups, bytes) = (after.groups - before.groups, after.bytes - before.bytes);
        Sample {
            groups,
            took_us: micros(after.took - before.took),
            explained_us: explained_us(groups, bytes, lag),
            is_stalled: !was_idle && groups == 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(slow_seconds: usize, explained_us: u64) -> LocalHealth {
        let (mut window, mut health) = (Window::default(), LocalHealth::default());
        for second in (0..30).rev() {
            let took_us = if second < slow_seconds { 90_000 } else { 1_000 };
            window.push(Sample { groups: 10, took_us, explained_us, is_stalled: false });
        }
        window.report(&mut health);
        health
    }

    #[test]
    fn log_that_blocks_its_reactor_is_slow() {
        let explained_us = explained_us(5, 20_480, Duration::from_millis(150));
        let sample = Sample { groups: 5, took_us: 1_000_000, explained_us, is_stalled: false };
        assert!(sample.net_us() > Some(100_000));
    }

    #[test]
    fn only_lasting_and_unexplained_latency_counts() {
        assert_eq!(report(7, 0).log_at_least_us, 100);
        assert_eq!(report(8, 0).log_at_least_us, 9_000);
        assert_eq!(report(2, 0).log_at_most_us, Some(100));
        assert_eq!(report(3, 0).log_at_most_us, Some(9_000));
        let busy = report(10, 85_000);
        assert_eq!((busy.log_at_least_us, busy.log_median_us), (500, Some(9_000)));
    }
}
