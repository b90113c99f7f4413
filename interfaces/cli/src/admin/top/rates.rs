//! Computes rates from two status replies of a node.

use bb_proto::meta::{DeviceStatus, NodeStatus};
use bb_proto::traffic::{DeviceTraffic, OpCounters};
use bb_runtime::Instant;

/// A node's reply.
#[derive(Clone)]
pub struct Sample {
    /// When the request was sent.
    pub at: Instant,
    /// The reply.
    pub status: NodeStatus,
}

/// The time between two samples of one server process.
#[derive(Clone, Copy)]
pub struct Interval<'a> {
    before: &'a NodeStatus,
    after: &'a NodeStatus,
    seconds: f64,
}

impl<'a> Interval<'a> {
    /// Returns `None` if the server has restarted in between, which resets its counters.
    pub fn between(before: &'a Sample, after: &'a Sample) -> Option<Self> {
        let ns = match (&before.status.traffic, &after.status.traffic) {
            (Some(before), Some(after)) => after.sampled_ns.checked_sub(before.sampled_ns)?,
            _ => after.at.as_nanos().checked_sub(before.at.as_nanos())?,
        };
        let (before, after) = (&before.status, &after.status);
        let is_valid = before.incarnation == after.incarnation && ns > 0;
        is_valid.then_some(Self { before, after, seconds: ns as f64 / 1e9 })
    }

    /// The growth of a counter per second. `None` if a reply lacks it, or if it has restarted.
    pub fn rate(self, counter: impl Fn(&NodeStatus) -> Option<u64>) -> Option<f64> {
        Some(counter(self.after)?.checked_sub(counter(self.before)?)? as f64 / self.seconds)
    }

    /// The I/O on a data device.
    pub fn device(self, id: u32) -> IoRates {
        self.io(|status| {
            let device: &DeviceStatus = status.devices.iter().find(|d| d.device == id)?;
            Some((device.traffic, device.read_bytes, device.written_bytes))
        })
    }

    /// The I/O on the commit log.
    pub fn log(self) -> IoRates {
        self.io(|status| {
            let traffic = status.traffic.as_ref().map(|traffic| traffic.log);
            Some((traffic, status.log_read_bytes, status.log_written_bytes))
        })
    }

    /// `of` selects a device's operations, bytes read and bytes written.
    fn io(self, of: impl Fn(&NodeStatus) -> Option<(Option<DeviceTraffic>, u64, u64)>) -> IoRates {
        let ops = |pick: fn(DeviceTraffic) -> OpCounters, bytes_per_s| {
            let rate = |value: fn(OpCounters) -> u64| self.rate(|s| Some(value(pick(of(s)?.0?))));
            OpRates {
                ops_per_s: rate(|ops| ops.count.saturating_add(ops.errors)),
                errors_per_s: rate(|ops| ops.errors),
                bytes_per_s,
                busy_us_per_s: rate(|ops| ops.took_us),
            }
        };
        IoRates {
            read: ops(|traffic| traffic.read, self.rate(|s| Some(of(s)?.1))),
            write: ops(|traffic| traffic.write, self.rate(|s| Some(of(s)?.2))),
            flush: ops(|traffic| traffic.flush, None),
            unmap: ops(|traffic| traffic.unmap, None),
        }
    }
}

/// The sum of the values that are known. `None` if none is.
pub fn total<T: std::iter::Sum>(values: impl IntoIterator<Item = Option<T>>) -> Option<T> {
    let mut known = values.into_iter().flatten().peekable();
    known.peek().is_some().then(|| known.sum())
}

/// The rates of one kind of operation. `None` means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct OpRates {
    /// Operations that ended, including those that failed.
    pub ops_per_s: Option<f64>,
    /// Operations that failed.
    pub errors_per_s: Option<f64>,
    /// Bytes transferred.
    pub bytes_per_s: Option<f64>,
    /// The sum of their latencies. Unlike a mean, it can be added over devices and nodes.
    pub busy_us_per_s: Option<f64>,
}

impl OpRates {
    /// The mean latency. `None` without operations.
    pub fn latency_us(&self) -> Option<f64> {
        Some(self.busy_us_per_s? / self.ops_per_s.filter(|ops| *ops > 0.0)?)
    }

    /// The rates of several devices or nodes together.
    pub fn sum(all: impl Iterator<Item = Self>) -> Self {
        let all: Vec<Self> = all.collect();
        let sum = |pick: fn(Self) -> Option<f64>| total(all.iter().copied().map(pick));
        Self {
            ops_per_s: sum(|of| of.ops_per_s),
            errors_per_s: sum(|of| of.errors_per_s),
            bytes_per_s: sum(|of| of.bytes_per_s),
            busy_us_per_s: sum(|of| of.busy_us_per_s),
        }
    }
}

/// The I/O on one or more devices.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct IoRates {
    /// Reads.
    pub read: OpRates,
    /// Writes.
    pub write: OpRates,
    /// Flushes.
    pub flush: OpRates,
    /// Unmaps.
    pub unmap: OpRates,
}

impl IoRates {
    /// The mean number of operations in progress, by Little's law.
    pub fn queue_depth(&self) -> Option<f64> {
        let kinds = [self.read, self.write, self.flush, self.unmap];
        total(kinds.map(|kind| kind.busy_us_per_s)).map(|us| us / 1e6)
    }

    /// The I/O of several devices or nodes together.
    pub fn sum(all: impl Iterator<Item = Self>) -> Self {
        let all: Vec<Self> = all.collect();
        let sum = |pick: fn(Self) -> OpRates| OpRates::sum(all.iter().copied().map(pick));
        Self {
            read: sum(|of| of.read),
            write: sum(|of| of.write),
            flush: sum(|of| of.flush),
            unmap: sum(|of| of.unmap),
        }
    }
}
