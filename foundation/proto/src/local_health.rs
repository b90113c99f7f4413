//! A node's measurements of its own backing mount and commit log.

use prost::Message;

/// The measurements. The Raft leader compares them with those of the other nodes.
///
/// The log's latencies derive from the mean of each of the last ten seconds. A *net* latency
/// excludes the time that the size of the writes and a busy reactor explain.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LocalHealth {
    /// For how many seconds every probe of the backing mount has succeeded.
    #[prost(uint32, tag = "1")]
    pub mount_working_s: u32,
    /// For how many seconds no probe has succeeded, or hung calls have blocked a thread pool.
    #[prost(uint32, tag = "2")]
    pub mount_failing_s: u32,
    /// The probes get no reply, as opposed to an error.
    #[prost(bool, tag = "3")]
    pub mount_hangs: bool,
    /// The median latency of the log, in microseconds. Absent if the log was idle.
    #[prost(uint32, optional, tag = "4")]
    pub log_median_us: Option<u32>,
    /// The net latency was at least this in eight of the seconds.
    #[prost(uint32, tag = "5")]
    pub log_at_least_us: u32,
    /// The net latency was at most this in eight of the seconds. Absent if fewer had a write.
    #[prost(uint32, optional, tag = "6")]
    pub log_at_most_us: Option<u32>,
    /// For how many seconds a ring of the log has had records to write, and has completed none.
    #[prost(uint32, tag = "7")]
    pub log_stalled_s: u32,
}
