//! The status of automatic sync and purge.

use prost::Message;

use crate::meta::PFid;

/// What a node's residency engine holds and does. Counters start at 0 when the server starts.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EngineStatus {
    /// Buffered bytes of pinned files, in the regions that this node serves.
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
