//! Namespace operations and their replies.

use prost::Message;

use super::{
    Attributes, BfsHandle, ByteRange, Credentials, FileHandle, FoundEntry, OpAt, OpLink,
    OpLookupNames, OpMknod, OpNextData, OpOpen, OpSetAttributes, OpSymlink, OpXattr, PCapability,
    PFid,
};
use crate::write_back::{OpCreate, OpPublish, TreeDetail};

/// A namespace operation, to the partition of the session.
#[derive(Clone, PartialEq, Message)]
pub struct Namespace {
    /// The session.
    #[prost(fixed64, tag = "1")]
    pub session: u64,
    /// Sequence number within the session. A retry carries the same number.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    /// The client has received all replies up to this sequence number. The server may discard their
    /// results.
    #[prost(uint64, tag = "3")]
    pub acknowledged: u64,
    /// The caller's identity.
    #[prost(message, required, tag = "4")]
    pub credentials: Credentials,
    /// The user who owns the session. Set by servers; a value from a client is ignored.
    #[prost(uint32, optional, tag = "5")]
    pub owner: Option<u32>,
    /// The latest tick that the client knew when it first sent this request.
    #[prost(uint64, tag = "6")]
    pub sent_tick: u64,
    /// True for a retry of a request that a server may already have started.
    #[prost(bool, tag = "7")]
    pub is_retry: bool,
    /// True if the client can use [`NamespaceOp::BeginWrite`]. Otherwise an open for writing clears
    /// the setuid and setgid bits.
    #[prost(bool, tag = "8")]
    pub defers_write: bool,
    /// True if the reply to an open or a create should have [`NamespaceReply::entry`].
    #[prost(bool, tag = "9")]
    pub with_entry: bool,
    /// True if a lookup should also list each file's extended attributes.
    #[prost(bool, tag = "64")]
    pub with_xattr_names: bool,
    /// Hide the changes that syncs make to a ctime.
    #[prost(bool, tag = "72")]
    pub keeps_ctime: bool,
    /// The client publishes the names of write-back trees when it syncs directories.
    #[prost(bool, tag = "73")]
    pub knows_write_back: bool,
    /// The cache that takes account of this operation, so that its exclusive leases continue. With
    /// 0, an access to a directory of a write-back tree ends any such lease.
    #[prost(fixed64, tag = "74")]
    pub holder: u64,
    /// In a write-back tree, a name after a handle is followed as the end of a path would be.
    #[prost(bool, tag = "75")]
    pub follows: bool,
    /// A lookup also opens a regular file for reading, if the caller may and the file has no writer.
    /// See [`super::WRITER_HOLD`].
    #[prost(bool, tag = "76")]
    pub opens_ahead: bool,
    /// The reply may describe the directory: that of an unlink in [`NamespaceReply::entry`], and that
    /// of a create in [`NamespaceReply::directory`].
    #[prost(bool, tag = "77")]
    pub with_directory: bool,
    /// An open for writing asks for [`crate::Rights::CLAIM`].
    #[prost(bool, tag = "78")]
    pub claims: bool,
    /// The sender's id as a holder of [directory leases](crate::lease::directories), or 0. In a
    /// change, it says that the holder has stopped using the entries that the change affects.
    #[prost(fixed64, tag = "79")]
    pub directory_holder: u64,
    /// The lookup of one name asks for a lease, if it finds this directory.
    #[prost(message, optional, boxed, tag = "80")]
    pub leases: Option<Box<PFid>>,
    /// A read-only open asks for [`crate::Rights::CLAIM`], and thus for a claim with its reply.
    #[prost(bool, tag = "81")]
    pub claims_reads: bool,
    /// The operation.
    #[prost(
        oneof = "NamespaceOp",
        tags = "10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, \
                31, 32, 33, 34, 35, 36, 37, 38, 39, 40, 41"
    )]
    pub op: Option<NamespaceOp>,
}

/// The operations. Paths are absolute within the backing file system ("/" is its root), as raw
/// bytes; no component is "..".
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum NamespaceOp {
    /// Opens a file, and possibly creates it.
    #[prost(message, tag = "10")]
    Open(OpOpen),
    /// Attributes.
    #[prost(message, tag = "11")]
    Stat(OpPath),
    /// Creates a directory.
    #[prost(message, tag = "12")]
    Mkdir(OpMode),
    /// Removes an empty directory.
    #[prost(message, tag = "13")]
    Rmdir(OpPath),
    /// Removes a name.
    #[prost(message, tag = "14")]
    Unlink(OpPath),
    /// Renames, possibly replacing the target.
    #[prost(message, tag = "15")]
    Rename(OpRename),
    /// Lists a directory.
    #[prost(message, tag = "16")]
    Readdir(OpReaddir),
    /// Changes permissions.
    #[prost(message, tag = "17")]
    Chmod(OpMode),
    /// Truncates by path.
    #[prost(message, tag = "18")]
    Truncate(OpTruncate),
    /// Sets times.
    #[prost(message, tag = "19")]
    Utimens(OpTimes),
    /// Checks permissions as access(2) does; `mode` holds R_OK, W_OK, X_OK bits.
    #[prost(message, tag = "20")]
    Access(OpMode),
    /// Space usage of the backing file system and of the buffer.
    #[prost(message, tag = "21")]
    Statvfs(OpPath),
    /// Changes owner and group.
    #[prost(message, tag = "22")]
    Chown(OpChown),
    /// Attributes of an open file on the backing file system. The reply has none if the file cannot
    /// be reached there.
    #[prost(message, tag = "23")]
    Fstat(Reopen),
    /// Clears the setuid and setgid bits of an open file, and grants the write right that its open
    /// deferred.
    #[prost(message, tag = "24")]
    BeginWrite(Reopen),
    /// Runs another operation relative to handles.
    #[prost(message, tag = "25")]
    At(Box<OpAt>),
    /// Attributes and a handle.
    #[prost(message, tag = "26")]
    Lookup(OpPath),
    /// Attributes and handles for several names in one directory.
    #[prost(message, tag = "27")]
    LookupNames(OpLookupNames),
    /// Lists a directory, with attributes and handles.
    #[prost(message, tag = "28")]
    ReaddirPlus(OpReaddir),
    /// Creates a symbolic link.
    #[prost(message, tag = "29")]
    Symlink(OpSymlink),
    /// Reads a symbolic link.
    #[prost(message, tag = "30")]
    Readlink(OpPath),
    /// Creates a hard link.
    #[prost(message, tag = "31")]
    Link(OpLink),
    /// Creates a special file.
    #[prost(message, tag = "32")]
    Mknod(OpMknod),
    /// Changes mode, owner and times.
    #[prost(message, tag = "33")]
    SetAttributes(OpSetAttributes),
    /// Reads an extended attribute.
    #[prost(message, tag = "34")]
    GetXattr(OpXattr),
    /// Sets an extended attribute.
    #[prost(message, tag = "35")]
    SetXattr(OpXattr),
    /// Lists the names of the extended attributes.
    #[prost(message, tag = "36")]
    ListXattr(OpXattr),
    /// Removes an extended attribute.
    #[prost(message, tag = "37")]
    RemoveXattr(OpXattr),
    /// Finds data in an open file on the backing file system.
    #[prost(message, tag = "38")]
    NextData(OpNextData),
    /// Makes the entries of a directory durable.
    #[prost(message, tag = "39")]
    SyncDirectory(OpPath),
    /// Creates, writes and closes a file in a write-back tree.
    #[prost(message, tag = "40")]
    Create(Box<OpCreate>),
    /// Publishes names of a write-back tree.
    #[prost(message, tag = "41")]
    Publish(OpPublish),
}

/// Identifies a file that the client has open, regardless of its current name.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Reopen {
    /// The capability from the previous open.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// The file's BFS handle.
    #[prost(message, required, tag = "2")]
    pub bfs_handle: BfsHandle,
}

/// A path.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpPath {
    /// The path.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Do not follow a symbolic link at the end.
    #[prost(bool, tag = "2")]
    pub no_follow: bool,
}

/// A path and a mode.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpMode {
    /// The path.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The mode.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
}

/// The arguments of a rename.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpRename {
    /// Source path.
    #[prost(bytes = "vec", tag = "1")]
    pub from: Vec<u8>,
    /// Target path.
    #[prost(bytes = "vec", tag = "2")]
    pub to: Vec<u8>,
    /// Flags of renameat2(2): RENAME_NOREPLACE, RENAME_EXCHANGE.
    #[prost(uint32, tag = "3")]
    pub flags: u32,
}

/// Lists a directory, a page at a time.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpReaddir {
    /// The path.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Names after this one, in byte order; empty = from the start.
    #[prost(bytes = "vec", tag = "2")]
    pub after: Vec<u8>,
    /// A random id shared by all pages of one listing. Later pages may be as old as the first. With
    /// 0, every page is read afresh.
    #[prost(fixed64, tag = "3")]
    pub listing: u64,
}

/// Truncates by path.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpTruncate {
    /// The path.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// New size in bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
}

/// Sets times by path.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpTimes {
    /// The path.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Access time in nanoseconds since 1970. `None` leaves it unchanged.
    #[prost(int64, optional, tag = "2")]
    pub atime_ns: Option<i64>,
    /// Modification time in nanoseconds since 1970. `None` leaves it unchanged.
    #[prost(int64, optional, tag = "3")]
    pub mtime_ns: Option<i64>,
}

/// Changes owner and group by path.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpChown {
    /// The path.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// New owner. `None` leaves it unchanged.
    #[prost(uint32, optional, tag = "2")]
    pub uid: Option<u32>,
    /// New group. `None` leaves it unchanged.
    #[prost(uint32, optional, tag = "3")]
    pub gid: Option<u32>,
}

/// The reply to a namespace operation. The operation determines which fields are set.
#[derive(Clone, PartialEq, Message)]
pub struct NamespaceReply {
    /// For a stat: the ctime on the backing file system.
    #[prost(int64, optional, tag = "24")]
    pub backing_ctime_ns: Option<i64>,
    /// For a stat: the birth time on the backing file system, or 0 if it is unknown.
    #[prost(int64, tag = "27")]
    pub backing_birth_ns: i64,
    /// Attributes (open, stat, mkdir).
    #[prost(message, optional, tag = "1")]
    pub attributes: Option<Attributes>,
    /// For an open of a regular file: the handle for I/O. For stat: the file's identity, with a
    /// capability that grants no rights. The inode number is not enough, because inode numbers are
    /// reused.
    #[prost(message, optional, boxed, tag = "2")]
    pub file: Option<Box<FileHandle>>,
    /// A page of a directory, in byte order of the names.
    #[prost(message, repeated, tag = "3")]
    pub entries: Vec<DirEntry>,
    /// True if the page is the last.
    #[prost(bool, tag = "4")]
    pub last: bool,
    /// Space (statvfs).
    #[prost(message, optional, tag = "5")]
    pub space: Option<Space>,
    /// The new capability (begin write).
    #[prost(message, optional, tag = "6")]
    pub capability: Option<PCapability>,
    /// The file that was looked up, changed, opened or created.
    #[prost(message, optional, boxed, tag = "7")]
    pub entry: Option<Box<FoundEntry>>,
    /// The files of a lookup of several names, or of `entries`. Any of them may be missing.
    #[prost(message, repeated, tag = "8")]
    pub found: Vec<FoundEntry>,
    /// The text of a link, the value of an extended attribute, or a list of their names.
    #[prost(bytes = "vec", tag = "9")]
    pub bytes: Vec<u8>,
    /// The next range with data, if there is one.
    #[prost(message, optional, tag = "10")]
    pub data: Option<ByteRange>,
    /// The [stamp](crate::qos::Stamp) of the QoS rules.
    #[prost(uint64, tag = "25")]
    pub rules: u64,
    /// For an open, fstat or access: the file's [`crate::qos::Payer::path`] under those rules.
    #[prost(uint32, tag = "26")]
    pub path_rule: u32,
    /// For an operation in a write-back tree.
    #[prost(message, optional, boxed, tag = "28")]
    pub tree: Option<Box<TreeDetail>>,
    /// The lookup has got the lease that [`Namespace::leases`] asks for.
    #[prost(bool, tag = "29")]
    pub is_leased: bool,
    /// For a create: its directory afterwards.
    #[prost(message, optional, boxed, tag = "30")]
    pub directory: Option<Box<FoundEntry>>,
    /// The id of the scratch directory in which the operation has run, or 0.
    #[prost(uint64, tag = "31")]
    pub scratch_tree: u64,
}

// A reply is copied at each of a dozen returns, so its large fields are boxed.
const _: () = assert!(size_of::<NamespaceReply>() <= 448);

/// An entry of a directory.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DirEntry {
    /// The name.
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    /// Inode number.
    #[prost(uint64, tag = "2")]
    pub inode: u64,
    /// Type, as in `d_type` of readdir(3).
    #[prost(uint32, tag = "3")]
    pub kind: u32,
}

/// Space of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Space {
    /// Block size in bytes.
    #[prost(uint64, tag = "1")]
    pub block_bytes: u64,
    /// Total blocks.
    #[prost(uint64, tag = "2")]
    pub blocks: u64,
    /// Free blocks that any user may allocate.
    #[prost(uint64, tag = "3")]
    pub free: u64,
    /// Total inodes.
    #[prost(uint64, tag = "4")]
    pub files: u64,
    /// Free inodes.
    #[prost(uint64, tag = "5")]
    pub files_free: u64,
    /// Longest name in bytes.
    #[prost(uint32, tag = "6")]
    pub name_max: u32,
    /// Further free blocks, which are reserved for root.
    #[prost(uint64, tag = "7")]
    pub reserved: u64,
}
