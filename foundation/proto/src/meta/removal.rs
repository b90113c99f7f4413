//! Messages between servers about files that are removed or replaced.

use prost::Message;

use super::{Attributes, PFid};

/// The user who may recover a file's data once the backing file system no longer has the file.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct FileOwner {
    /// The owner.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// Whether the file's mode permits its owner to read it.
    #[prost(bool, tag = "2")]
    pub may_read: bool,
}

impl FileOwner {
    /// The owner of a file with this user and mode.
    pub const fn new(uid: u32, mode: u32) -> Self {
        Self { uid, may_read: mode & 0o400 != 0 }
    }
}

impl From<&Attributes> for FileOwner {
    fn from(file: &Attributes) -> Self {
        Self::new(file.uid, file.mode)
    }
}

/// See [`super::FileStat::turn`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RemovalTurn {
    /// Identifies the operation. A retry has the same value.
    #[prost(fixed64, tag = "1")]
    pub operation: u64,
    /// The operation has ended, and the file still exists.
    #[prost(bool, tag = "2")]
    pub ends: bool,
}

/// Keeps the unsynced data of a replaced file recoverable, or releases it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileRetain {
    /// The replaced file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// Its owner. If it is absent, the request releases the data.
    #[prost(message, optional, tag = "2")]
    pub owner: Option<FileOwner>,
    /// Its last path, or empty if the sender does not know it.
    #[prost(bytes = "vec", tag = "3")]
    pub path: Vec<u8>,
}

/// Marks all data of a region as clean or as dirty.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RegionMark {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The region.
    #[prost(uint32, tag = "2")]
    pub region: u32,
    /// The new state is dirty instead of clean.
    #[prost(bool, tag = "3")]
    pub dirty: bool,
}

/// Describes the successors of synced files that were removed. Each key is the hash of an owner
/// and a pattern of paths.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Rotation {
    /// The keys of the successors that exist now.
    #[prost(fixed64, repeated, tag = "1")]
    pub present: Vec<u64>,
    /// The keys of the successors that may be written next.
    #[prost(fixed64, repeated, tag = "2")]
    pub future: Vec<u64>,
    /// Like `present`, for the removal of short-lived files that were successors themselves. These
    /// keys do not match the files in a `crowded` directory.
    #[prost(fixed64, repeated, tag = "3")]
    pub chained: Vec<u64>,
    /// The keys of those files' directories that have too many names for a set of checkpoints.
    #[prost(fixed64, repeated, tag = "4")]
    pub crowded: Vec<u64>,
}
