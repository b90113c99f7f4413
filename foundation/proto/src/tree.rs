//! The messages that start, list and end trees: directories with their own rules for caching.

use prost::Message;

use crate::Failure;
use crate::meta::{BfsHandle, Credentials, PFid};
use crate::scratch::{Scratch, ScratchStart};

/// How Burstbay treats the names below a tree's root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
#[non_exhaustive]
pub enum TreeMode {
    /// A mode of a later release.
    Unknown = 0,
    /// Servers and clients cache under leases. The backing file system stays authoritative.
    Cached = 1,
    /// The buffer is authoritative for all names, until they are published.
    WriteBack = 2,
}

impl TreeMode {
    /// The name in commands and in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Cached => "cached",
            Self::WriteBack => "write-back",
        }
    }
}

/// The stages of a tree, in order. Changes recall leases in all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
#[non_exhaustive]
pub enum TreeState {
    /// Some servers may not know the tree yet, so no server may cache.
    Starting = 0,
    /// Servers cache and grant leases.
    Active = 1,
    /// Servers grant no more leases, but some may remain.
    Ending = 2,
}

impl TreeState {
    /// The name in commands and in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Active => "active",
            Self::Ending => "ending",
        }
    }
}

/// A tree as users see it.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct TreeInfo {
    /// Identifies the tree. It is never 0 and never reused.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The root's path, without symbolic links. It is empty if the caller may not see it, and so
    /// are `fids` and `former_paths`.
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    /// A [`TreeMode`].
    #[prost(enumeration = "TreeMode", tag = "3")]
    pub mode: i32,
    /// A [`TreeState`].
    #[prost(enumeration = "TreeState", tag = "4")]
    pub state: i32,
    /// The user who started the tree.
    #[prost(uint32, tag = "5")]
    pub uid: u32,
    /// The directories of the path, from "/" to the root.
    #[prost(message, repeated, tag = "6")]
    pub fids: Vec<PFid>,
    /// Why the last attempt to end a write-back tree failed.
    #[prost(message, optional, tag = "7")]
    pub failure: Option<Failure>,
    /// The epoch at which a write-back tree last followed a direct move of its root, or 0.
    #[prost(uint64, tag = "8")]
    pub moved_at: u64,
    /// Its earlier paths, oldest first, as far as they fit into the registry.
    #[prost(bytes = "vec", repeated, tag = "9")]
    pub former_paths: Vec<Vec<u8>>,
    /// Present if the write-back tree is a scratch directory.
    #[prost(message, optional, tag = "10")]
    pub scratch: Option<Scratch>,
}

/// Identifies a tree at one path. Both arguments are epochs, which no other tree has.
pub fn revision(id: u64, moved_at: u64) -> u64 {
    id.max(moved_at)
}

/// Summarises a set of trees by their revisions. It is 0 for the empty set.
pub fn digest(ids: impl Iterator<Item = u64>) -> u64 {
    ids.fold(0, |sum, id| sum ^ xxhash_rust::xxh3::xxh3_64(&id.to_le_bytes()))
}

/// The body of `Kind::Tree`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TreeRequest {
    /// The caller.
    #[prost(message, required, tag = "1")]
    pub credentials: Credentials,
    /// `None` for an action of a later release.
    #[prost(oneof = "TreeAction", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 14, 15, 16")]
    pub action: Option<TreeAction>,
    /// For [`TreeAction::List`]: a directory that the caller has found. The reply also has the paths
    /// of the trees that the caller can find from there.
    #[prost(message, optional, tag = "12")]
    pub from: Option<PFid>,
    /// For [`TreeAction::List`]: the ids of up to [`SCRATCH_IDS_MAX`] scratch directories that the
    /// reply has too, if they exist.
    #[prost(uint64, repeated, tag = "13")]
    pub scratch: Vec<u64>,
}

/// See [`TreeRequest::scratch`].
pub const SCRATCH_IDS_MAX: usize = 32;

/// The actions of [`TreeRequest`]. Each is idempotent.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum TreeAction {
    /// Returns all trees other than scratch directories, which are too many for that.
    #[prost(message, tag = "2")]
    List(()),
    /// Returns the tree that contains this path, if any.
    #[prost(bytes, tag = "3")]
    Find(Vec<u8>),
    /// Makes this directory a cached tree, and returns it.
    #[prost(bytes, tag = "4")]
    Cache(Vec<u8>),
    /// Discards all cached state of the tree with this id.
    #[prost(uint64, tag = "5")]
    Refresh(u64),
    /// Ends the tree with this id. With a path, a delayed duplicate could end a later tree.
    #[prost(uint64, tag = "6")]
    End(u64),
    /// Makes this empty directory a write-back tree, and returns it.
    #[prost(bytes, tag = "7")]
    WriteBack(Vec<u8>),
    /// Starts to end the write-back tree with this id. It then leaves the list, or becomes active
    /// again with a [`TreeInfo::failure`].
    #[prost(uint64, tag = "8")]
    Retire(u64),
    /// Like [`Self::Retire`], but discards the names that cannot be published.
    #[prost(uint64, tag = "9")]
    Abandon(u64),
    /// Returns the tree with this id, if it still exists. If not, all servers know that.
    #[prost(uint64, tag = "10")]
    Get(u64),
    /// Makes the write-back trees follow their roots, and lists those for which that fails.
    #[prost(message, tag = "11")]
    Moved(()),
    /// Makes an empty directory a scratch directory, or changes the settings of one, and returns it.
    #[prost(message, tag = "14")]
    Scratch(ScratchStart),
    /// Like [`Self::Abandon`] for the scratch directory with this id, whose files are all lost.
    #[prost(uint64, tag = "15")]
    Discard(u64),
    /// Returns a page of the caller's scratch directories after this id, or for an administrator of
    /// all. They are sorted by id.
    #[prost(uint64, tag = "16")]
    ListScratch(u64),
}

/// The reply to [`TreeRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TreeReply {
    /// The trees, sorted by path.
    #[prost(message, repeated, tag = "1")]
    pub trees: Vec<TreeInfo>,
    /// For [`TreeAction::Find`]: the path names the tree's root.
    #[prost(bool, tag = "2")]
    pub is_root: bool,
    /// The errno of a refusal, or 0. After a failed request, the client would try every server.
    #[prost(int32, tag = "3")]
    pub errno: i32,
    /// The reason for the refusal. It may be empty.
    #[prost(string, tag = "4")]
    pub refusal: String,
}

/// The body of `Kind::TreeMoved`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TreeMoved {
    /// The root of a cached tree, or a directory above one. Without it, the reply only shows that
    /// the node lets files cross the boundaries of cached trees.
    #[prost(message, optional, tag = "1")]
    pub directory: Option<BfsHandle>,
    /// The user who has moved it.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
}

/// The body of `Kind::TreeBarrier`. A shard replies once it has a map of this epoch.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TreeBarrier {
    /// The epoch of the sender's map.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The epoch of the sender's annex.
    #[prost(uint64, tag = "2")]
    pub annex_epoch: u64,
    /// The shard also waits for its namespace changes in flight.
    #[prost(bool, tag = "3")]
    pub drain: bool,
}
