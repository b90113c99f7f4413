//! Records operation counts and latencies.

use std::time::Duration;

use crate::device::{DeviceStats, OpStats};

impl DeviceStats {
    /// Adds the statistics of another slice of the device.
    pub fn add(&mut self, other: &Self) {
        self.read.add(&other.read);
        self.write.add(&other.write);
        self.flush.add(&other.flush);
        self.unmap.add(&other.unmap);
        self.durable_writes += other.durable_writes;
    }
}

impl OpStats {
    fn add(&mut self, other: &Self) {
        self.count += other.count;
        self.errors += other.errors;
        self.bytes += other.bytes;
        self.took = self.took.saturating_add(other.took);
        self.latency_us_log2.iter_mut().zip(other.latency_us_log2).for_each(|(sum, n)| *sum += n);
    }

    /// Records one operation with its size and latency.
    pub(crate) fn record(&mut self, ok: bool, bytes: u64, took: Duration) {
        let us = took.as_micros().max(1);
        let bucket = usize::try_from(us.ilog2()).unwrap_or(usize::MAX);
        self.latency_us_log2[bucket.min(self.latency_us_log2.len() - 1)] += 1;
        self.took = self.took.saturating_add(took);
        if ok {
            self.count += 1;
            self.bytes += bytes;
        } else {
            self.errors += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_bucketed_by_log2_microseconds() {
        let mut stats = OpStats::default();
        for (ns, bucket) in [(0, 0), (1_999, 0), (2_000, 1), (1_000_000, 9), (u64::MAX, 31)] {
            let before = stats.latency_us_log2[bucket];
            stats.record(true, 1, Duration::from_nanos(ns));
            assert_eq!(stats.latency_us_log2[bucket], before + 1, "{ns} ns");
        }
        stats.record(false, 7, Duration::ZERO);
        assert_eq!((stats.count, stats.errors, stats.bytes), (5, 1, 5));
    }

    #[test]
    fn latency_sum_includes_failed_and_very_short_operations() {
        let mut stats = OpStats::default();
        stats.record(true, 1, Duration::from_nanos(600));
        stats.record(false, 1, Duration::from_nanos(2400));
        assert_eq!(stats.took, Duration::from_micros(3));
    }
}
