//! A node's activity, for the status page and `bbadm top`: the calls of applications with their
//! latencies, the server's own load, and the history of both.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;

use crate::accounting::{Account, Call, Usage};

/// The time between two entries of a node's history.
pub const HISTORY_STEP: Duration = Duration::from_secs(10);
/// The most entries in a node's history: one hour.
pub const HISTORY_STEPS: usize = 360;

macro_rules! counters {
    ($($(#[$doc:meta])* $variant:ident $name:literal,)*) => {
        /// A counter. Its position is its index in [`Counters`], so a new one goes last.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Counter { $($(#[$doc])* $variant,)* }

        impl Counter {
            /// The names on the status page, in the order of the indices.
            pub const NAMES: &[&str] = &[$($name),*];
        }
    };
}

counters! {
    /// The reads that were timed.
    TimedReads "timed_reads",
    /// The sum of their durations. All durations are in microseconds.
    ReadUs "read_us",
    /// The writes that were timed.
    TimedWrites "timed_writes",
    /// The sum of their durations.
    WriteUs "write_us",
    /// The fsyncs, and the closes of writable files.
    TimedFlushes "timed_flushes",
    /// The sum of their durations.
    FlushUs "flush_us",
    /// The namespace requests that were timed.
    TimedMetadata "timed_metadata",
    /// The sum of their durations.
    MetadataUs "metadata_us",
    /// The timed reads that a client served from its memory, without waiting.
    CacheHits "cache_hits",
    /// Reads of applications.
    Reads "reads",
    /// Their bytes.
    ReadBytes "read_bytes",
    /// Writes of applications.
    Writes "writes",
    /// Their bytes.
    WrittenBytes "written_bytes",
    /// Metadata calls of applications.
    MetadataCalls "metadata_calls",
    /// Reads of the data devices.
    DeviceReads "device_reads",
    /// Their bytes.
    DeviceReadBytes "device_read_bytes",
    /// The sum of their durations.
    DeviceReadUs "device_read_us",
    /// Writes to the data devices.
    DeviceWrites "device_writes",
    /// Their bytes.
    DeviceWrittenBytes "device_written_bytes",
    /// The sum of their durations.
    DeviceWriteUs "device_write_us",
    /// File data read from the backing file system.
    BfsReadBytes "bfs_read_bytes",
    /// File data written to the backing file system.
    BfsWrittenBytes "bfs_written_bytes",
    /// The bytes that applications read from the buffer.
    HitBytes "hit_bytes",
    /// The bytes that applications read from the backing file system.
    MissBytes "miss_bytes",
}

/// A class of calls that has a latency of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Timed {
    /// Reads that return data.
    Read,
    /// Writes that accept data.
    Write,
    /// Fsyncs, and closes of writable files. Both wait for buffered writes.
    Flush,
    /// Namespace requests.
    Metadata,
}

impl Timed {
    /// All classes, in order.
    pub const ALL: [Self; 4] = [Self::Read, Self::Write, Self::Flush, Self::Metadata];

    /// The counters of the calls, and of their durations.
    pub const fn counters(self) -> [Counter; 2] {
        match self {
            Self::Read => [Counter::TimedReads, Counter::ReadUs],
            Self::Write => [Counter::TimedWrites, Counter::WriteUs],
            Self::Flush => [Counter::TimedFlushes, Counter::FlushUs],
            Self::Metadata => [Counter::TimedMetadata, Counter::MetadataUs],
        }
    }
}

/// A value for each [`Counter`]. Sums wrap, so that an absurd report distorts only one interval.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Counters {
    /// By index. Missing values are 0.
    #[prost(uint64, repeated, tag = "1")]
    pub values: Vec<u64>,
}

impl Counters {
    /// The counters of one row of a client's report. A client cannot set those of the server.
    pub fn reported(usage: &Usage, timing: &Self) -> Self {
        let timed = Timed::ALL.into_iter().flat_map(Timed::counters).chain([Counter::CacheHits]);
        let counted = [
            (Counter::Reads, usage.count(Call::Read)),
            (Counter::ReadBytes, usage.read_bytes),
            (Counter::HitBytes, usage.hit_bytes),
            (Counter::MissBytes, usage.miss_bytes),
            (Counter::Writes, usage.count(Call::Write)),
            (Counter::WrittenBytes, usage.written_bytes),
            (Counter::MetadataCalls, usage.metadata_calls()),
        ];
        Self::of(timed.map(|counter| (counter, timing.get(counter))).chain(counted))
    }

    /// The given values, and 0 for the other counters.
    pub fn of(given: impl IntoIterator<Item = (Counter, u64)>) -> Self {
        let mut values = vec![0; Counter::NAMES.len()];
        for (counter, value) in given {
            values[counter as usize] = value;
        }
        values.truncate(values.iter().rposition(|value| *value > 0).map_or(0, |last| last + 1));
        Self { values }
    }

    /// The value of one counter.
    pub fn get(&self, counter: Counter) -> u64 {
        self.values.get(counter as usize).copied().unwrap_or(0)
    }

    /// Adds `other`, without the counters that this version does not know.
    pub fn add(&mut self, other: &Self) {
        self.values.resize(Counter::NAMES.len(), 0);
        for (sum, more) in self.values.iter_mut().zip(&other.values) {
            *sum = sum.wrapping_add(*more);
        }
    }

    /// The growth since `earlier`. It is 0 for a counter that fell, as when a device is removed.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let before = earlier.values.iter().copied().chain(std::iter::repeat(0));
        let growth = self.values.iter().zip(before).map(|(now, before)| now.saturating_sub(before));
        Self { values: growth.collect() }
    }

    /// Orders accounts by their load. A metadata call weighs as much as 4 KiB, so that a job that
    /// moves no data is ranked too.
    pub fn load(&self) -> u64 {
        let bytes = self.get(Counter::ReadBytes).saturating_add(self.get(Counter::WrittenBytes));
        bytes.saturating_add(self.get(Counter::MetadataCalls).saturating_mul(4_096))
    }
}

/// The body of `Activity`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ActivityRequest {
    /// The most accounts to return. The server limits it to [`crate::accounting::PAGE_ROWS`].
    #[prost(uint32, tag = "1")]
    pub accounts: u32,
    /// Selects accounts by user and client node, instead of by user and job.
    #[prost(bool, tag = "2")]
    pub by_host: bool,
    /// Also returns the history.
    #[prost(bool, tag = "3")]
    pub history: bool,
}

/// The recent calls of one account.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AccountActivity {
    /// The account, without a step.
    #[prost(message, required, tag = "1")]
    pub account: Account,
    /// Its calls.
    #[prost(message, required, tag = "2")]
    pub counters: Counters,
}

/// One entry of a node's history. Times are relative because clocks differ.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Period {
    /// The time since its end, in milliseconds.
    #[prost(uint64, tag = "1")]
    pub age_ms: u64,
    /// Its length, in milliseconds.
    #[prost(uint64, tag = "2")]
    pub length_ms: u64,
    /// The growth of the counters.
    #[prost(message, required, tag = "3")]
    pub counters: Counters,
}

/// The reply to [`ActivityRequest`]. It covers the clients whose sessions the node serves.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeActivity {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Its process. Each one counts from 0.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// When the counters were read, in nanoseconds on the server's monotonic clock.
    #[prost(uint64, tag = "3")]
    pub sampled_ns: u64,
    /// The counters since the server started.
    #[prost(message, required, tag = "4")]
    pub totals: Counters,
    /// The CPU time of the server's process, in microseconds.
    #[prost(uint64, tag = "5")]
    pub cpu_us: u64,
    /// Its resident memory, with huge pages. Absent without `/proc`.
    #[prost(uint64, optional, tag = "6")]
    pub memory_bytes: Option<u64>,
    /// The busiest accounts that the caller may see.
    #[prost(message, repeated, tag = "7")]
    pub accounts: Vec<AccountActivity>,
    /// The time that `accounts` covers, in milliseconds.
    #[prost(uint64, tag = "8")]
    pub accounts_ms: u64,
    /// The history, oldest first.
    #[prost(message, repeated, tag = "9")]
    pub history: Vec<Period>,
    /// The waits for this node's token buckets that the caller may see.
    #[prost(message, repeated, tag = "10")]
    pub throttled: Vec<crate::qos::Throttled>,
    /// The age of the oldest data that the backing file system lacks, or 0.
    #[prost(uint64, optional, tag = "11")]
    pub unsynced_seconds: Option<u64>,
}

/// Adds up the rows of each account, and returns the `count` busiest accounts in that order.
pub fn busiest<'a>(
    rows: impl IntoIterator<Item = (&'a Account, &'a Counters)>,
    count: usize,
) -> Vec<AccountActivity> {
    let mut sums = BTreeMap::<&Account, Counters>::new();
    for (account, counters) in rows {
        sums.entry(account).or_default().add(counters);
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, counters)| std::cmp::Reverse(counters.load()));
    let chosen = sums.into_iter().take(count);
    chosen
        .map(|(account, counters)| AccountActivity { account: account.clone(), counters })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absurd_report_spares_the_servers_counters_and_later_intervals() {
        let absurd = Counters { values: vec![u64::MAX; 1_000] };
        let mut totals = Counters::of([(Counter::ReadUs, 5)]);
        totals.add(&Counters::reported(&Usage::default(), &absurd));
        assert_eq!(totals.get(Counter::DeviceReads), 0);
        let before = totals.clone();
        totals.add(&Counters::of([(Counter::ReadUs, 7)]));
        assert_eq!(totals.since(&before).get(Counter::ReadUs), 7);
    }
}
