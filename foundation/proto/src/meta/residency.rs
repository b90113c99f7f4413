//! Residency operations, and requests to regions.

use prost::Message;

use super::{BfsHandle, PCapability, PFid};

/// Kinds of operations on a file's residency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Residency {
    /// Invalid value.
    None = 0,
    /// Write dirty bytes to the backing file system.
    Sync = 1,
    /// Load data from the backing file system into the buffer.
    Prestage = 2,
    /// Drop clean bytes.
    Purge = 3,
    /// Drop all bytes, dirty ones too.
    PurgeDirty = 4,
    /// Exempt the file from automatic sync and purge.
    Pin = 5,
    /// Allow automatic sync and purge again.
    Unpin = 6,
    /// Count the unsynced bytes that are lost. The result is the operation's `bytes_done`.
    CountLost = 7,
    /// Drop the unsynced bytes that are lost. Reads then return the backing file system's data.
    PurgeLost = 8,
}

/// Starts an operation on a file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileOperation {
    /// Permission.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// The kind of operation.
    #[prost(enumeration = "Residency", tag = "2")]
    pub residency: i32,
    /// First offset in bytes.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    /// Length in bytes; 0 = to the end.
    #[prost(uint64, tag = "4")]
    pub len: u64,
    /// Conflict resolution: 0 = fail, 1 = the buffer's data wins, 2 = the backing file system's
    /// data wins.
    #[prost(uint32, tag = "5")]
    pub force: u32,
    /// The session. With `sequence`, it lets a retry find the operation that it started.
    #[prost(fixed64, tag = "6")]
    pub session: u64,
    /// Sequence number within the session.
    #[prost(uint64, tag = "7")]
    pub sequence: u64,
    /// For a prestage: first drop the clean data in the range, so that it is read afresh.
    #[prost(bool, tag = "8")]
    pub refresh: bool,
    /// The user for whom the client acts. It counts only on root's connections, such as a mount's.
    #[prost(uint32, optional, tag = "9")]
    pub uid: Option<u32>,
    /// The id of the job that requests the operation, if any.
    #[prost(string, tag = "10")]
    pub job: String,
}

/// Queries an operation.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct OperationStatus {
    /// The operation.
    #[prost(uint64, tag = "1")]
    pub op: u64,
    /// Maximum time to wait for completion, in milliseconds.
    #[prost(uint32, tag = "2")]
    pub wait_ms: u32,
    /// Cancel it.
    #[prost(bool, tag = "3")]
    pub cancel: bool,
}

/// The `value` of a [`crate::Code::Cancelled`] failure in an [`OperationState`] when the server
/// does not know the operation. The server restarted, or the file's partition has a new primary.
/// The client should start the operation again.
pub const OPERATION_UNKNOWN: u64 = 1;

/// Replaces [`OPERATION_UNKNOWN`] for an operation with [`OPERATION_DISCARDS`]. The client
/// reports an error instead of repeating the request.
pub const OPERATION_UNREPEATABLE: u64 = 2;

/// This bit is set in the id of an operation that may discard dirty data. It does so only before its
/// request is acknowledged. Repeating the request afterwards would discard later writes.
pub const OPERATION_DISCARDS: u64 = 1 << 47;

/// State of an operation. Also the reply to starting one.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OperationState {
    /// The operation.
    #[prost(uint64, tag = "1")]
    pub op: u64,
    /// True when it has ended.
    #[prost(bool, tag = "2")]
    pub ended: bool,
    /// Bytes to transfer, as far as known.
    #[prost(uint64, tag = "3")]
    pub bytes_total: u64,
    /// Bytes transferred.
    #[prost(uint64, tag = "4")]
    pub bytes_done: u64,
    /// Why it failed, if it did.
    #[prost(message, optional, tag = "5")]
    pub failure: Option<crate::Failure>,
}

/// Tells a region to apply a truncate, that a truncate is complete, or to drop a file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RegionTruncate {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The region.
    #[prost(uint32, tag = "2")]
    pub region: u32,
    /// Epoch of the truncate.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// New size of the file in bytes.
    #[prost(uint64, tag = "4")]
    pub size: u64,
    /// True when the backing file system has been truncated too.
    #[prost(bool, tag = "5")]
    pub done: bool,
    /// log2 of the file's region size in bytes.
    #[prost(uint32, tag = "6")]
    pub region_log2: u32,
}

/// Names a region.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RegionName {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The region.
    #[prost(uint32, tag = "2")]
    pub region: u32,
}

/// Part of an operation, for one region.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RegionOperation {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The region.
    #[prost(uint32, tag = "2")]
    pub region: u32,
    /// The operation. A retry with the same id gets the same result.
    #[prost(uint64, tag = "3")]
    pub op: u64,
    /// The kind of operation.
    #[prost(enumeration = "Residency", tag = "4")]
    pub residency: i32,
    /// First offset in bytes.
    #[prost(uint64, tag = "5")]
    pub offset: u64,
    /// The offset just past the range.
    #[prost(uint64, tag = "6")]
    pub end: u64,
    /// The file on the backing file system.
    #[prost(message, required, tag = "7")]
    pub bfs_handle: BfsHandle,
    /// Truncate epoch of the file when the operation began.
    #[prost(uint64, tag = "8")]
    pub epoch: u64,
    /// Size of the file: nothing is written or staged beyond it.
    #[prost(uint64, tag = "9")]
    pub size: u64,
    /// log2 of the file's region size in bytes.
    #[prost(uint32, tag = "10")]
    pub region_log2: u32,
    /// Cancel it.
    #[prost(bool, tag = "11")]
    pub cancel: bool,
    /// Selects a step of a discard. With `CountLost`, the region only marks its unsynced data. With
    /// `PurgeDirty`, it drops only the marked data.
    #[prost(bool, tag = "12")]
    pub with_mark: bool,
    /// Absent for the servers' own work.
    #[prost(message, optional, tag = "13")]
    pub requester: Option<crate::qos::Requester>,
    /// Asks for a reply with [`RegionOperationReply::is_running`] after a second.
    #[prost(bool, tag = "14")]
    pub wants_progress: bool,
}

/// The result of a region's part of an operation.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RegionOperationReply {
    /// Bytes moved or dropped.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// Bytes of the range that are dirty again, because they changed meanwhile.
    #[prost(uint64, tag = "2")]
    pub dirty_again: u64,
    /// The operation has not ended, and `bytes` is its progress. The caller asks again.
    #[prost(bool, tag = "3")]
    pub is_running: bool,
}

/// Reads a range that no fragment covers from the backing file system.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReadThrough {
    /// Permission.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// Offset in bytes.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// Length in bytes, at most one payload. Bytes past the end of the backing file read as zeros.
    #[prost(uint32, tag = "3")]
    pub len: u32,
    /// The range is buffered, but unreadable. Read it only if it has no unsynced data.
    #[prost(bool, tag = "4")]
    pub only_if_synced: bool,
    /// The region of the range, if the request goes to another partition than the region's. That
    /// server may refuse.
    #[prost(uint32, optional, tag = "5")]
    pub for_region: Option<u32>,
    /// That server asks the region's primary for a [`ReadPermit`] for this many bytes. `len` is 0
    /// then.
    #[prost(uint32, tag = "6")]
    pub permit_len: u32,
}

/// Allows a server to read a range of a region whose primary it is not.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReadPermit {
    /// The file on the backing file system.
    #[prost(message, required, tag = "1")]
    pub bfs_handle: BfsHandle,
    /// The reader must see this version.
    #[prost(message, required, tag = "2")]
    pub version: BackingVersion,
}

/// The attributes that show a change of a file's contents on the backing file system.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct BackingVersion {
    /// Size in bytes.
    #[prost(uint64, tag = "1")]
    pub size: u64,
    /// Modification time, in nanoseconds since 1970.
    #[prost(sint64, tag = "2")]
    pub mtime_ns: i64,
    /// Change time, in nanoseconds since 1970.
    #[prost(sint64, tag = "3")]
    pub ctime_ns: i64,
}

/// The checksum of the reply's payload. Transports do not check payloads.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReadThroughReply {
    /// CRC32C of the payload.
    #[prost(fixed32, tag = "1")]
    pub crc: u32,
    /// Confirms [`ReadThrough::only_if_synced`].
    #[prost(bool, tag = "2")]
    pub is_synced: bool,
}
