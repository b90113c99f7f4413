//! The I/O counters in a node's status. They start at 0 when the server starts.

use prost::Message;

/// The counters of one kind of operation on a device.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct OpCounters {
    /// Operations that succeeded.
    #[prost(uint64, tag = "1")]
    pub count: u64,
    /// Operations that failed.
    #[prost(uint64, tag = "2")]
    pub errors: u64,
    /// Sum of the latencies of both, in microseconds.
    #[prost(uint64, tag = "3")]
    pub took_us: u64,
}

/// The operations on a data device or a commit log. The status has their bytes in other fields.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DeviceTraffic {
    /// Reads.
    #[prost(message, required, tag = "1")]
    pub read: OpCounters,
    /// Writes.
    #[prost(message, required, tag = "2")]
    pub write: OpCounters,
    /// Flushes, without those that durable writes imply.
    #[prost(message, required, tag = "3")]
    pub flush: OpCounters,
    /// Unmaps.
    #[prost(message, required, tag = "4")]
    pub unmap: OpCounters,
}

/// The counters of one kind of call on the backing file system.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CallCounters {
    /// Calls that succeeded.
    #[prost(uint64, tag = "1")]
    pub count: u64,
    /// Calls that failed.
    #[prost(uint64, tag = "2")]
    pub errors: u64,
}

/// A node's calls on the backing file system.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BfsTraffic {
    /// The root directory on the node.
    #[prost(string, tag = "1")]
    pub path: String,
    /// The type in the node's mount table, such as "lustre". Empty if it is unknown.
    #[prost(string, tag = "2")]
    pub kind: String,
    /// Calls that run or wait for a thread now.
    #[prost(uint64, tag = "3")]
    pub in_flight: u64,
    /// Bytes of file data read.
    #[prost(uint64, tag = "4")]
    pub read_bytes: u64,
    /// Bytes of file data written.
    #[prost(uint64, tag = "5")]
    pub written_bytes: u64,
    /// Reads of file data.
    #[prost(message, required, tag = "6")]
    pub read: CallCounters,
    /// Writes of file data. One write can have several extents.
    #[prost(message, required, tag = "7")]
    pub write: CallCounters,
    /// Opens that created a file, and opens with `O_CREAT` that failed.
    #[prost(message, required, tag = "8")]
    pub create: CallCounters,
    /// Unlinks.
    #[prost(message, required, tag = "9")]
    pub unlink: CallCounters,
    /// Fsyncs of file data.
    #[prost(message, required, tag = "10")]
    pub fsync: CallCounters,
    /// Stats by handle.
    #[prost(message, required, tag = "11")]
    pub stat: CallCounters,
    /// Truncates.
    #[prost(message, required, tag = "12")]
    pub truncate: CallCounters,
    /// All calls by path, including creates and unlinks.
    #[prost(message, required, tag = "13")]
    pub by_path: CallCounters,
}

/// The traffic of a node, apart from that of its data devices.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeTraffic {
    /// When all counters of the status were read, in nanoseconds on the server's monotonic clock.
    /// Rates computed with it do not depend on the delay of the reply.
    #[prost(uint64, tag = "1")]
    pub sampled_ns: u64,
    /// Path or address of the commit log's device.
    #[prost(string, tag = "2")]
    pub log_name: String,
    /// The operations on that device.
    #[prost(message, required, tag = "3")]
    pub log: DeviceTraffic,
    /// The calls on the backing file system.
    #[prost(message, required, tag = "4")]
    pub bfs: BfsTraffic,
}
