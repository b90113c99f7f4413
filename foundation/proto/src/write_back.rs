//! The parts of write-back trees that clients see: handles, deferred creates and publishing. See
//! decision 63.

use prost::Message;

use crate::meta::{BfsHandle, PCapability, SignedHandle};
use crate::{Failure, PartitionId, PgId, SessionId, Tick};

/// The type of a synthetic handle. Linux uses only the lowest eight bits, and flags below bit 24.
pub const HANDLE_TYPE: i32 = i32::from_be_bytes(*b"BBWT");
/// The most data of a deferred create.
pub const DEFERRED_BYTES_MAX: usize = 128 << 10;
/// The most bytes in a [`FirstData`].
pub const FIRST_DATA_BYTES_MAX: usize = 16 << 10;
/// The longest name in a tree, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// The detail of the `EOPNOTSUPP` with which a scratch instance refuses a sync.
pub const SCRATCH_DETAIL: &str =
    "the instance was started with --scratch and has no backing directory; copy the data out";

/// The handle of an inode that is not the root of its tree. The layout is part of the format.
pub fn synthetic_handle(bfs: &[u8], tree: u64, inode: u64) -> BfsHandle {
    let handle = [tree.to_le_bytes(), inode.to_le_bytes()].concat();
    BfsHandle { bfs: bfs.to_vec(), handle_type: HANDLE_TYPE, handle, birth_ns: 0 }
}

/// The tree and the inode number in the type and the bytes of a synthetic handle.
pub fn synthetic_key(handle_type: i32, handle: &[u8]) -> Option<(u64, u64)> {
    let ([tree, inode], []) = handle.as_chunks() else { return None };
    (handle_type == HANDLE_TYPE).then(|| (u64::from_le_bytes(*tree), u64::from_le_bytes(*inode)))
}

/// The tree and the inode number of a synthetic handle.
pub fn synthetic(handle: &BfsHandle) -> Option<(u64, u64)> {
    synthetic_key(handle.handle_type, &handle.handle)
}

/// False for an inode number that no file in a write-back tree has.
pub const fn may_be_in_tree(inode: u64) -> bool {
    inode >> 63 == 1
}

/// The partition that has `name`, among the `stripes` of a directory. It is part of the format.
pub fn stripe_of(stripes: &[u32], name: &[u8]) -> Option<PartitionId> {
    let index = xxhash_rust::xxh3::xxh3_64(name).checked_rem(stripes.len() as u64)?;
    Some(PartitionId(stripes[usize::try_from(index).ok()?]))
}

/// Stands for a name in a set of names.
pub fn name_hash(name: &[u8]) -> u128 {
    xxhash_rust::xxh3::xxh3_128(name)
}

/// The handle of a file that does not exist yet. A client gives it to a deferred create.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Spare {
    /// The handle.
    #[prost(message, required, tag = "1")]
    pub handle: SignedHandle,
    /// Proves that a server has chosen the number for this user.
    #[prost(bytes = "vec", tag = "2")]
    pub ticket: Vec<u8>,
    /// The proof with which a child process reopens the file.
    #[prost(message, required, tag = "3")]
    pub capability: PCapability,
}

/// The contents of a new file, as one inline parity group in the file's partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FirstData {
    /// The bytes from offset 0 on.
    #[prost(bytes = "vec", tag = "1")]
    pub bytes: Vec<u8>,
    /// Their CRC32C.
    #[prost(fixed32, tag = "2")]
    pub crc: u32,
    /// The time of the last write.
    #[prost(int64, tag = "3")]
    pub mtime_ns: i64,
    /// See [`PgId::slot`].
    #[prost(uint64, tag = "4")]
    pub slot: u64,
    /// See [`PgId::sequence`].
    #[prost(uint32, tag = "5")]
    pub sequence: u32,
}

impl FirstData {
    /// The id of the group.
    pub const fn pg(&self, session: SessionId, home: PartitionId) -> PgId {
        PgId { slot: Tick(self.slot), session, sequence: self.sequence, home }
    }
}

/// The contents of a new file, as one parity group whose blocks the client has written.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FirstGroup {
    /// An encoded [`PgDescriptor`](crate::PgDescriptor). Its home is the file's partition.
    #[prost(bytes = "vec", tag = "1")]
    pub descriptor: Vec<u8>,
    /// The size of the file.
    #[prost(uint32, tag = "2")]
    pub len: u32,
    /// The time of the last write.
    #[prost(int64, tag = "3")]
    pub mtime_ns: i64,
    /// Replaces [`OpCreate::closes`], which a server of protocol 21 would obey without the group.
    #[prost(bool, tag = "4")]
    pub closes: bool,
}

/// A deferred create. If the name exists, this opens that file instead, and changes nothing in it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpCreate {
    /// The name.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The access mode of open(2).
    #[prost(int32, tag = "2")]
    pub access: i32,
    /// The permissions.
    #[prost(uint32, tag = "3")]
    pub mode: u32,
    /// The new file's handle.
    #[prost(message, required, tag = "4")]
    pub spare: Spare,
    /// The data of a tiny file.
    #[prost(message, optional, tag = "5")]
    pub data: Option<FirstData>,
    /// The server ends the open if it has created the file and stored the data.
    #[prost(bool, tag = "6")]
    pub closes: bool,
    /// The data of a larger file.
    #[prost(message, optional, tag = "7")]
    pub group: Option<FirstGroup>,
}

/// Publishes the names at and below a path, or reports on that. The server replies within seconds.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpPublish {
    /// The path. A symbolic link at its end is not followed.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// A random id, which each request for the progress repeats. With 0, the server only counts.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    /// The server publishes nothing, and replies with the attributes of the backing file, if any.
    /// Outside a tree, the reply has the path without symbolic links.
    #[prost(bool, tag = "3")]
    pub finds_backing: bool,
    /// Selects the QoS rules. The server that receives the request sets it.
    #[prost(message, optional, tag = "4")]
    pub payer: Option<crate::qos::Payer>,
    /// With `finds_backing`, the reply has the path in a tree too.
    #[prost(bool, tag = "5")]
    pub finds_path: bool,
}

/// The progress of a request to publish.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct PublishState {
    /// No further work is done for the request.
    #[prost(bool, tag = "1")]
    pub ended: bool,
    /// The names that were created, replaced or removed on the backing file system. For a count,
    /// those that still differ there.
    #[prost(uint64, tag = "2")]
    pub names: u64,
    /// The bytes that were synced for them.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// The number of names that failed or had a conflict.
    #[prost(uint64, tag = "4")]
    pub failed: u64,
    /// The first of them.
    #[prost(message, repeated, tag = "5")]
    pub failures: Vec<PublishFailure>,
    /// For a count in a tree that was moved directly: a file has a writer or unsynced data.
    #[prost(bool, tag = "6")]
    pub has_unsynced_files: bool,
}

/// A name that was not published, or that had a conflict.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct PublishFailure {
    /// Its absolute path, or that of the tree's root if the caller may not see it.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The reason.
    #[prost(message, required, tag = "2")]
    pub failure: Failure,
    /// The user who made the name.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
}

impl PublishFailure {
    /// A failure with these fields.
    pub const fn new(path: Vec<u8>, failure: Failure, uid: u32) -> Self {
        Self { path, failure, uid }
    }
}

/// The further fields of the reply to an operation in a write-back tree.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TreeDetail {
    /// The time at which the operation changed its directories, or 0.
    #[prost(int64, tag = "1")]
    pub changed_ns: i64,
    /// The partitions of a directory that is split, for the holder of its exclusive lease.
    #[prost(uint32, repeated, tag = "2")]
    pub stripes: Vec<u32>,
    /// Handles for later deferred creates.
    #[prost(message, repeated, tag = "3")]
    pub spares: Vec<Spare>,
    /// The operation has made the file in the reply.
    #[prost(bool, tag = "4")]
    pub is_created: bool,
    /// For a deferred create: the file has the data.
    #[prost(bool, tag = "5")]
    pub is_written: bool,
    /// For a request to publish.
    #[prost(message, optional, tag = "6")]
    pub publishing: Option<PublishState>,
    /// With the spares: the session's right to write the blocks of a [`FirstGroup`]. It names no file.
    #[prost(message, optional, tag = "7")]
    pub put_right: Option<PCapability>,
    /// [`Self::is_written`] refers to [`OpCreate::group`].
    #[prost(bool, tag = "8")]
    pub has_group: bool,
}
