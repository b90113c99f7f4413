//! Automatic sync and purge, the queue of operations, and the flush of a cluster.

use prost::Message;

use crate::meta::{OperationState, PFid, Residency};

/// What a node's residency engine holds and does. Counters start at 0 when the server starts.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EngineStatus {
    /// Buffered bytes of pinned files, whose records this node serves.
    #[prost(uint64, tag = "1")]
    pub pinned_bytes: u64,
    /// Syncs, prestages and purges that run or wait, whether requested or automatic.
    #[prost(uint64, tag = "2")]
    pub operations: u64,
    /// Bytes that automatic syncs wrote to the backing file system.
    #[prost(uint64, tag = "3")]
    pub synced_bytes: u64,
    /// Bytes that automatic purges dropped.
    #[prost(uint64, tag = "4")]
    pub purged_bytes: u64,
    /// Number of files whose automatic sync is paused after an error.
    #[prost(uint64, tag = "5")]
    pub paused_files: u64,
    /// The first few of those files.
    #[prost(message, repeated, tag = "6")]
    pub paused: Vec<PausedFile>,
    /// Bytes that the queued and running prestages have yet to load.
    #[prost(uint64, tag = "7")]
    pub prestage_bytes: u64,
    /// Bytes that the cache has loaded because they were read again.
    #[prost(uint64, tag = "8")]
    pub filled_bytes: u64,
    /// Clean bytes that are in use, and are therefore purged last.
    #[prost(uint64, tag = "9")]
    pub in_use_bytes: u64,
    /// How long the data of the latest automatic purges had been unused, in seconds. It is absent
    /// after an hour without such a purge.
    #[prost(uint64, optional, tag = "10")]
    pub purged_age_seconds: Option<u64>,
    /// The data of scratch directories, which the node's other figures of buffered data leave out.
    #[prost(uint64, tag = "11")]
    pub scratch_bytes: u64,
}

/// The bytes that reads have fetched, by their source.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReadBytes {
    /// From the buffer.
    #[prost(uint64, tag = "1")]
    pub buffer: u64,
    /// From the backing file system.
    #[prost(uint64, tag = "2")]
    pub backing: u64,
}

/// A file whose automatic sync failed. The engine retries it at growing intervals.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PausedFile {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The error of the last attempt.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// How full one node is, or the whole cluster. A node sends its own to the coordinator, which
/// replies with the cluster's. Shares are in parts per million.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Usage {
    /// The reporting node, or 0 for the cluster.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Device space that clients can use when the buffer is empty.
    #[prost(uint64, tag = "2")]
    pub capacity_bytes: u64,
    /// The part of it that is free.
    #[prost(uint64, tag = "3")]
    pub free_bytes: u64,
    /// The free share of the fullest device that a new parity group cannot avoid.
    #[prost(uint64, tag = "4")]
    pub bottleneck_free_ppm: u64,
    /// The used share of the metadata budget or of the log, whichever is higher. For the cluster,
    /// that of the fullest node.
    #[prost(uint64, tag = "5")]
    pub metadata_ppm: u64,
    /// Device space of the parity groups that are in use, with parity and overwritten data.
    #[prost(uint64, tag = "6")]
    pub held_bytes: u64,
    /// Device space of the parity groups that are being freed.
    #[prost(uint64, tag = "7")]
    pub freeing_bytes: u64,
    /// All buffered file data.
    #[prost(message, required, tag = "8")]
    pub buffered: Volume,
    /// The part of it that is dirty or being synced.
    #[prost(message, required, tag = "9")]
    pub unsynced: Volume,
    /// The part of it that an automatic purge may drop.
    #[prost(message, required, tag = "10")]
    pub purgeable: Volume,
    /// Automatic syncs and purges in flight.
    #[prost(uint64, tag = "11")]
    pub in_flight: u64,
    /// The part of `purgeable` that is in use.
    #[prost(message, required, tag = "12")]
    pub in_use: Volume,
    /// The data that will make room although it is not `purgeable`: the part of `unsynced` that no
    /// pin or failure keeps from being synced, and the data whose purge is in flight.
    #[prost(message, required, tag = "13")]
    pub releasable: Volume,
}

/// An amount of file data. Its bytes take device space, and its fragments take metadata.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Volume {
    /// Bytes.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// Fragments of the regions that hold those bytes.
    #[prost(uint64, tag = "2")]
    pub fragments: u64,
}

impl Volume {
    /// The sum. It saturates.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            fragments: self.fragments.saturating_add(other.fragments),
        }
    }

    /// The difference. It saturates.
    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(other.bytes),
            fragments: self.fragments.saturating_sub(other.fragments),
        }
    }
}

/// The primary of a region asks the primary of its file to sync, purge or prestage that region.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AutoOperation {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The region.
    #[prost(uint32, tag = "2")]
    pub region: u32,
    /// The kind of operation.
    #[prost(enumeration = "Residency", tag = "3")]
    pub residency: i32,
    /// The region's truncate epoch.
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
    /// The offset just past the region's data in that epoch. The writer may not have reported it.
    #[prost(uint64, tag = "5")]
    pub end: u64,
    /// For a prestage: the reader who has caused it.
    #[prost(message, optional, tag = "6")]
    pub payer: Option<crate::qos::Payer>,
    /// For a prestage that fills the cache: the file, whose record may have been evicted.
    #[prost(message, optional, tag = "7")]
    pub bfs_handle: Option<crate::meta::BfsHandle>,
    /// For a prestage after a loss: it applies only to a pinned or kept file.
    #[prost(bool, tag = "8")]
    pub only_if_pinned: bool,
}

/// The reply to [`AutoOperation`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct AutoReply {
    /// The file is pinned, or kept from a purge, so the operation did not run.
    #[prost(bool, tag = "1")]
    pub pinned: bool,
    /// Bytes that the operation processed. A sync may cover other regions too.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

/// Lists the operations of a node that the caller may see, in the order of their ids.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct OperationList {
    /// List only ids above this one.
    #[prost(uint64, tag = "1")]
    pub after: u64,
    /// Include the recent operations that have ended.
    #[prost(bool, tag = "2")]
    pub ended: bool,
}

/// The reply to [`OperationList`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OperationListReply {
    /// The operations.
    #[prost(message, repeated, tag = "1")]
    pub operations: Vec<OperationEntry>,
    /// More operations follow the last of these.
    #[prost(bool, tag = "2")]
    pub more: bool,
}

/// A listed operation.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OperationEntry {
    /// Its id, progress and result.
    #[prost(message, required, tag = "1")]
    pub state: OperationState,
    /// The file.
    #[prost(message, required, tag = "2")]
    pub fid: PFid,
    /// The kind of operation.
    #[prost(enumeration = "Residency", tag = "3")]
    pub residency: i32,
    /// The file's last known path, or empty.
    #[prost(bytes = "vec", tag = "4")]
    pub path: Vec<u8>,
    /// The engine or a flush started it.
    #[prost(bool, tag = "5")]
    pub automatic: bool,
    /// It has left the queue.
    #[prost(bool, tag = "6")]
    pub started: bool,
    /// The user who requested it, if authentication is on.
    #[prost(uint32, optional, tag = "7")]
    pub owner: Option<u32>,
    /// The first byte of the file that it covers.
    #[prost(uint64, tag = "8")]
    pub start: u64,
    /// The end of those bytes. Servers before version 22 send no range.
    #[prost(uint64, optional, tag = "9")]
    pub end: Option<u64>,
}

/// Starts a sync of all files whose records a node serves, or asks for its progress.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Flush {
    /// Chosen by the caller. A request with a new id starts a flush.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
}

/// Makes a node refuse the commits of clients with `EROFS` until it restarts. After the reply it
/// acknowledges none, so a [`Flush`] then covers all acknowledged data.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RefuseWrites {
    /// False to accept them again.
    #[prost(bool, tag = "1")]
    pub refuse: bool,
}

/// The reply to [`Flush`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FlushProgress {
    /// The node has finished.
    #[prost(bool, tag = "1")]
    pub ended: bool,
    /// The partitions whose files have all been tried.
    #[prost(uint32, repeated, tag = "2")]
    pub partitions: Vec<u32>,
    /// Files that had dirty data and were synced.
    #[prost(uint64, tag = "3")]
    pub files: u64,
    /// Bytes written to the backing file system.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// Files whose sync failed.
    #[prost(uint64, tag = "5")]
    pub failed_files: u64,
    /// The first few of those files.
    #[prost(message, repeated, tag = "6")]
    pub failures: Vec<FlushFailure>,
    /// Names of write-back trees that were published.
    #[prost(uint64, tag = "7")]
    pub names: u64,
}

/// A file that a flush could not sync.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FlushFailure {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// Its last known path, or empty.
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    /// The error.
    #[prost(message, required, tag = "3")]
    pub failure: crate::Failure,
}
