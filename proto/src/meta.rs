//! Bodies of the requests outside the data path, as protocol buffers.
//!
//! The encoding is derived, so there are no `.proto` files. A tag is never reused for another
//! meaning. The frame checksum covers every body.

use prost::Message;

use crate::ids::Fid;

pub use crate::device_status::{DeviceHealth, DeviceStatus};

/// Encodes a body.
pub fn encode<M: Message>(message: &M) -> Vec<u8> {
    message.encode_to_vec()
}

/// Decodes a body.
///
/// # Errors
/// [`Code::Invalid`](crate::Code::Invalid) with a description of the problem.
pub fn decode<M: Message + Default>(body: &[u8]) -> Result<M, crate::Failure> {
    M::decode(body).map_err(|error| crate::Failure::new(crate::Code::Invalid, error.to_string()))
}

/// A file's id.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct PFid {
    /// Upper 64 bits.
    #[prost(fixed64, tag = "1")]
    pub high: u64,
    /// Lower 64 bits.
    #[prost(fixed64, tag = "2")]
    pub low: u64,
}

impl From<Fid> for PFid {
    #[expect(clippy::cast_possible_truncation, reason = "splits the id into two halves")]
    fn from(fid: Fid) -> Self {
        Self { high: (fid.0 >> 64) as u64, low: fid.0 as u64 }
    }
}

impl From<PFid> for Fid {
    fn from(fid: PFid) -> Self {
        Self(u128::from(fid.high) << 64 | u128::from(fid.low))
    }
}

/// A parity group's id.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct PPgId {
    /// The tick at which the client sealed the group.
    #[prost(uint64, tag = "1")]
    pub slot: u64,
    /// Session.
    #[prost(fixed64, tag = "2")]
    pub session: u64,
    /// Sequence number within the session.
    #[prost(uint32, tag = "3")]
    pub sequence: u32,
    /// Home partition.
    #[prost(uint32, tag = "4")]
    pub home: u32,
}

impl From<crate::PgId> for PPgId {
    fn from(id: crate::PgId) -> Self {
        Self { slot: id.slot.0, session: id.session.0, sequence: id.sequence, home: id.home.0 }
    }
}

impl From<PPgId> for crate::PgId {
    fn from(id: PPgId) -> Self {
        Self {
            slot: crate::Tick(id.slot),
            session: crate::SessionId(id.session),
            sequence: id.sequence,
            home: crate::PartitionId(id.home),
        }
    }
}

/// First body on a connection, in both directions.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Hello {
    /// Oldest protocol version that the sender supports.
    #[prost(uint32, tag = "1")]
    pub version_min: u32,
    /// Newest protocol version that the sender supports. In the reply, the negotiated version.
    #[prost(uint32, tag = "2")]
    pub version_max: u32,
    /// 1 = client, 2 = server.
    #[prost(uint32, tag = "3")]
    pub role: u32,
    /// The cluster's UUID. Empty if the client does not know it yet.
    #[prost(bytes = "vec", tag = "4")]
    pub cluster: Vec<u8>,
    /// Host name, for diagnostics.
    #[prost(string, tag = "5")]
    pub host: String,
    /// Authentication method that the sender proposes or has chosen: "none" or "munge"; "auto"
    /// leaves it to the other side.
    #[prost(string, tag = "6")]
    pub auth_method: String,
    /// First step of that method.
    #[prost(bytes = "vec", tag = "7")]
    pub auth: Vec<u8>,
    /// Payload window granted to the peer, in bytes.
    #[prost(uint32, tag = "8")]
    pub credit_bytes: u32,
    /// Incarnation of the replying server.
    #[prost(uint64, tag = "9")]
    pub incarnation: u64,
}

/// Requests the cluster map.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct GetMap {
    /// Epoch of the caller's map, or 0 if it has none.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// True if the caller accepts a delta.
    #[prost(bool, tag = "2")]
    pub deltas: bool,
}

/// The cluster map. Empty if the caller's map is current.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GetMapReply {
    /// Encoded map (crate cluster). Empty if the caller's map is current or `delta` is set.
    #[prost(bytes = "vec", tag = "1")]
    pub map: Vec<u8>,
    /// Encoded changes since the caller's epoch (crate cluster), if they are smaller than the map.
    #[prost(bytes = "vec", tag = "2")]
    pub delta: Vec<u8>,
}

/// The identity under which calls on the backing file system run.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Credentials {
    /// User.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// Group.
    #[prost(uint32, tag = "2")]
    pub gid: u32,
    /// Supplementary groups.
    #[prost(uint32, repeated, tag = "3")]
    pub groups: Vec<u32>,
    /// Permission bits that are cleared from modes of new files.
    #[prost(uint32, tag = "4")]
    pub umask: u32,
}

/// Opens a session.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SessionOpen {
    /// A random key chosen by the client. A retry with the same key gets the same session.
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    /// Host name, for diagnostics.
    #[prost(string, tag = "2")]
    pub host: String,
    /// Process id, for diagnostics.
    #[prost(uint32, tag = "3")]
    pub pid: u32,
    /// Job, for accounting.
    #[prost(uint64, tag = "4")]
    pub job: u64,
    /// The user who owns the session, if authentication is on. Set by servers; a value from a
    /// client is ignored.
    #[prost(uint32, optional, tag = "5")]
    pub owner: Option<u32>,
}

/// A session was opened.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SessionOpenReply {
    /// The session id.
    #[prost(fixed64, tag = "1")]
    pub session: u64,
    /// The current tick.
    #[prost(uint64, tag = "2")]
    pub tick: u64,
    /// The session expires unless it is renewed within this many milliseconds.
    #[prost(uint32, tag = "3")]
    pub lease_ms: u32,
}

/// Renews or closes a session.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SessionRenew {
    /// The session.
    #[prost(fixed64, tag = "1")]
    pub session: u64,
    /// The client has received all replies up to this sequence number. The server may discard their
    /// results.
    #[prost(uint64, tag = "2")]
    pub acknowledged: u64,
}

/// An empty reply.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Done {}

/// A list of blocks to free.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FreeBlocks {
    /// The blocks.
    #[prost(message, repeated, tag = "1")]
    pub blocks: Vec<BlockName>,
}

/// A block: a parity group and an index in it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct BlockName {
    /// The group.
    #[prost(message, required, tag = "1")]
    pub pg: PPgId,
    /// Index of the block in the group.
    #[prost(uint32, tag = "2")]
    pub index: u32,
}

/// Cancels a commit, so that it can no longer be applied.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CancelCommit {
    /// The group.
    #[prost(message, required, tag = "1")]
    pub pg: PPgId,
    /// A capability of the group's session to write the group's file.
    #[prost(message, required, tag = "2")]
    pub capability: PCapability,
}

/// The outcome of a cancellation.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CancelCommitReply {
    /// True if the commit was already applied. The cancellation then had no effect.
    #[prost(bool, tag = "1")]
    pub committed: bool,
}

/// Queries the home partition for the state of parity groups.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PgStatus {
    /// The groups.
    #[prost(message, repeated, tag = "1")]
    pub pgs: Vec<PPgId>,
    /// Set by a member. A reply of "unknown" must then be final, so the home partition first
    /// advances its horizon (invariant 1, orphan blocks).
    #[prost(bool, tag = "2")]
    pub resolve: bool,
}

/// The home partition's reply.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PgStatusReply {
    /// One entry per group, in request order.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<PgStatusEntry>,
}

/// State of one parity group at home.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PgStatusEntry {
    /// 0 = permanently unknown (free it), 1 = committed (descriptor given), 2 = dead (free it), 3 =
    /// undecided (retry later).
    #[prost(uint32, tag = "1")]
    pub state: u32,
    /// Encoded [`crate::PgDescriptor`] of a committed group.
    #[prost(bytes = "vec", tag = "2")]
    pub descriptor: Vec<u8>,
}

/// Reports that a participant holds no fragment of these groups, or asks whether it holds any.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PgList {
    /// The groups.
    #[prost(message, repeated, tag = "1")]
    pub pgs: Vec<PPgId>,
    /// For `PgRelease`: the participant that reports.
    #[prost(uint32, tag = "2")]
    pub participant: u32,
}

/// Which of the queried groups the participant holds, in request order.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PgHoldsReply {
    /// One flag per group.
    #[prost(bool, repeated, tag = "1")]
    pub held: Vec<bool>,
    /// True for groups that count as held only because a client may still commit them there. The
    /// home partition queries these again. Older servers omit this field.
    #[prost(bool, repeated, tag = "2")]
    pub open: Vec<bool>,
}

/// Requests the fragments of a range of a region.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Lookup {
    /// Encoded permission: see [`PCapability`].
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// First offset in the file, in bytes.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// Length in bytes. The range must not cross a region boundary.
    #[prost(uint64, tag = "3")]
    pub len: u64,
    /// For sequential reads: also return the fragments of up to this many following bytes, within
    /// the region, as long as the reply stays small.
    #[prost(uint64, tag = "4")]
    pub readahead: u64,
}

/// A capability inside a protocol buffer.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PCapability {
    /// Session.
    #[prost(fixed64, tag = "1")]
    pub session: u64,
    /// File.
    #[prost(message, required, tag = "2")]
    pub fid: PFid,
    /// Rights.
    #[prost(uint32, tag = "3")]
    pub rights: u32,
    /// Signature. Zeros if authentication is off.
    #[prost(bytes = "vec", tag = "4")]
    pub signature: Vec<u8>,
}

impl From<&crate::Capability> for PCapability {
    fn from(cap: &crate::Capability) -> Self {
        Self {
            session: cap.session.0,
            fid: cap.fid.into(),
            rights: cap.rights.0,
            signature: cap.signature.to_vec(),
        }
    }
}

impl From<&PCapability> for crate::Capability {
    fn from(cap: &PCapability) -> Self {
        Self {
            session: crate::SessionId(cap.session),
            fid: cap.fid.into(),
            rights: crate::Rights(cap.rights),
            signature: cap.signature.as_slice().try_into().unwrap_or([0; 16]),
        }
    }
}

/// State of a fragment, as stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum FragmentState {
    /// Stored only in the buffer.
    Dirty = 0,
    /// Being written to the backing file system.
    Pending = 1,
    /// The backing file system has the same bytes.
    Clean = 2,
    /// Clean and released. Its space can be reclaimed at any time.
    Deletable = 3,
}

/// Requests the data of an inline parity group.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GetInline {
    /// Permission.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// The group.
    #[prost(message, required, tag = "2")]
    pub pg: PPgId,
}

/// The BFS handle: a file's identity on the backing file system.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BfsHandle {
    /// UUID of the backing file system, from its marker.
    #[prost(bytes = "vec", tag = "1")]
    pub bfs: Vec<u8>,
    /// Type of the file handle.
    #[prost(int32, tag = "2")]
    pub handle_type: i32,
    /// File handle as `name_to_handle_at` gives it, at most 128 bytes.
    #[prost(bytes = "vec", tag = "3")]
    pub handle: Vec<u8>,
    /// Birth time in nanoseconds since 1970, or 0 if the handle includes a generation number.
    #[prost(int64, tag = "4")]
    pub birth_ns: i64,
}

/// Former name of [`BfsHandle`].
pub type Binding = BfsHandle;

/// The BFS stamp: a file's size and mtime as last seen on the backing file system. Used to detect
/// out-of-band changes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct BfsStamp {
    /// Size in bytes.
    #[prost(uint64, tag = "1")]
    pub size: u64,
    /// Modification time in nanoseconds since 1970.
    #[prost(int64, tag = "2")]
    pub mtime_ns: i64,
}

/// Attributes as applications see them.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Attributes {
    /// Inode number on the backing file system.
    #[prost(uint64, tag = "1")]
    pub inode: u64,
    /// Type and permissions.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// Number of hard links.
    #[prost(uint32, tag = "3")]
    pub links: u32,
    /// Owner.
    #[prost(uint32, tag = "4")]
    pub uid: u32,
    /// Group.
    #[prost(uint32, tag = "5")]
    pub gid: u32,
    /// Size in bytes, including dirty data.
    #[prost(uint64, tag = "6")]
    pub size: u64,
    /// Access time in nanoseconds since 1970.
    #[prost(int64, tag = "7")]
    pub atime_ns: i64,
    /// Modification time in nanoseconds since 1970.
    #[prost(int64, tag = "8")]
    pub mtime_ns: i64,
    /// Status change time in nanoseconds since 1970.
    #[prost(int64, tag = "9")]
    pub ctime_ns: i64,
    /// Space in units of 512 bytes, on the backing file system.
    #[prost(uint64, tag = "10")]
    pub blocks: u64,
    /// Device number for special files.
    #[prost(uint64, tag = "11")]
    pub rdev: u64,
}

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
    /// The operation.
    #[prost(oneof = "NamespaceOp", tags = "10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22")]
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
}

/// Opens a file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpOpen {
    /// The path.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Flags of open(2), Linux x86-64 numbers.
    #[prost(int32, tag = "2")]
    pub flags: i32,
    /// Permissions of a new file.
    #[prost(uint32, tag = "3")]
    pub mode: u32,
    /// Set when the client reopens a file that it has open, because the server lost the open or the
    /// session expired.
    #[prost(message, optional, tag = "4")]
    pub reopen: Option<Reopen>,
}

/// Identifies a file to reopen, regardless of its current name.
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
    /// Attributes (open, stat, mkdir).
    #[prost(message, optional, tag = "1")]
    pub attributes: Option<Attributes>,
    /// For an open of a regular file: the handle for I/O. For stat: the file's identity, with a
    /// capability that grants no rights. The inode number is not enough, because inode numbers are
    /// reused.
    #[prost(message, optional, tag = "2")]
    pub file: Option<FileHandle>,
    /// A page of a directory, in byte order of the names.
    #[prost(message, repeated, tag = "3")]
    pub entries: Vec<DirEntry>,
    /// True if the page is the last.
    #[prost(bool, tag = "4")]
    pub last: bool,
    /// Space (statvfs).
    #[prost(message, optional, tag = "5")]
    pub space: Option<Space>,
}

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
    /// Free blocks.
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
}

/// The state that a client needs to read and write an open file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileHandle {
    /// Permission for the data.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// log2 of the region size in bytes.
    #[prost(uint32, tag = "2")]
    pub region_log2: u32,
    /// Truncate epoch.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// Size in bytes, including dirty data.
    #[prost(uint64, tag = "4")]
    pub size: u64,
    /// Id of this open in the file record. The client passes it to close.
    #[prost(uint64, tag = "5")]
    pub open_id: u64,
    /// Runs of 1,024 regions that are registered already: number = region / 1024.
    #[prost(uint32, repeated, tag = "6")]
    pub runs: Vec<u32>,
    /// The file's BFS handle, if the file was opened.
    #[prost(message, optional, tag = "7")]
    pub bfs_handle: Option<BfsHandle>,
    /// The fragment map and data of a small file that was opened for reading.
    #[prost(message, optional, tag = "8")]
    pub start: Option<FileStart>,
}

/// Sent with the open of a small file, so that reading it takes fewer requests or none.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileStart {
    /// Fragments up to the file's size: the body of a [`LookupReply`](crate::LookupReply).
    #[prost(bytes = "vec", tag = "1")]
    pub fragments: Vec<u8>,
    /// The data of the fragments' parity group, if there is only one and it is inline. Otherwise
    /// empty.
    #[prost(bytes = "vec", tag = "2")]
    pub contents: Vec<u8>,
}

/// Opens a file. Sent by the session's partition to the file's partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileOpen {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The file's BFS handle. All of its fields must match.
    #[prost(message, required, tag = "2")]
    pub bfs_handle: BfsHandle,
    /// The session it is opened for.
    #[prost(fixed64, tag = "3")]
    pub session: u64,
    /// The requested rights, already checked against the backing file system.
    #[prost(uint32, tag = "4")]
    pub rights: u32,
    /// The file's current size and mtime on the backing file system.
    #[prost(message, required, tag = "5")]
    pub stamp: BfsStamp,
    /// O_TRUNC.
    #[prost(bool, tag = "6")]
    pub truncate: bool,
    /// The user who owns the session. The capability is valid only on that user's connections.
    #[prost(uint32, optional, tag = "7")]
    pub owner: Option<u32>,
    /// Nonzero id of this open. A retry carries the same id, so that it counts as one open.
    #[prost(fixed64, tag = "8")]
    pub open_id: u64,
    /// The path, if the file is opened for writing, because its name will have to be made durable.
    /// Otherwise empty.
    #[prost(bytes = "vec", tag = "9")]
    pub path: Vec<u8>,
}

/// Closes a file, raises its size, or makes its name durable.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileSize {
    /// Permission.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// Truncate epoch under which the size was reached. With a stale epoch, the size is ignored.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// Size reached, in bytes; 0 for none.
    #[prost(uint64, tag = "3")]
    pub size: u64,
    /// Number of bytes to reserve at the end of the file for an append. The reply gives the offset.
    #[prost(uint64, tag = "4")]
    pub append: u64,
    /// Make inode and name durable on the backing file system (first fsync of a file).
    #[prost(bool, tag = "5")]
    pub durable_name: bool,
    /// For a close: the id of the open.
    #[prost(uint64, tag = "6")]
    pub open_id: u64,
    /// Modification time of the application's last write, in ns since 1970; 0 for none.
    #[prost(int64, tag = "7")]
    pub mtime_ns: i64,
}

/// State of a file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileState {
    /// Size in bytes, including dirty data.
    #[prost(uint64, tag = "1")]
    pub size: u64,
    /// Truncate epoch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// Modification time in nanoseconds since 1970, or 0 if the buffer has none on record.
    #[prost(int64, tag = "3")]
    pub mtime_ns: i64,
    /// Offset of the range reserved for an append.
    #[prost(uint64, tag = "4")]
    pub append_at: u64,
    /// True if the buffer has a record of the file.
    #[prost(bool, tag = "5")]
    pub known: bool,
    /// Bytes by state, if requested.
    #[prost(message, optional, tag = "6")]
    pub bytes: Option<ByteCounts>,
    /// Pinned.
    #[prost(bool, tag = "7")]
    pub pinned: bool,
    /// True if the file has dirty data in the buffer and was also changed on the backing file
    /// system.
    #[prost(bool, tag = "8")]
    pub conflict: bool,
    /// log2 of the region size in bytes.
    #[prost(uint32, tag = "9")]
    pub region_log2: u32,
    /// Runs of 1,024 regions that are registered as a whole.
    #[prost(uint32, repeated, tag = "10")]
    pub runs: Vec<u32>,
    /// The file's BFS handle, for other servers.
    #[prost(message, optional, tag = "11")]
    pub binding: Option<BfsHandle>,
    /// True if the latest truncate has not been applied to the backing file system yet.
    #[prost(bool, tag = "12")]
    pub truncating: bool,
    /// True if a client has the file open, or might have because the grace period after a restart
    /// is still running.
    #[prost(bool, tag = "13")]
    pub open: bool,
    /// For each partly registered run, the first region that is not registered.
    #[prost(uint32, repeated, tag = "14")]
    pub run_ends: Vec<u32>,
}

/// Bytes of a file, region or cluster by state.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ByteCounts {
    /// Stored only in the buffer.
    #[prost(uint64, tag = "1")]
    pub dirty: u64,
    /// Being synchronized.
    #[prost(uint64, tag = "2")]
    pub pending: u64,
    /// Identical on the backing file system.
    #[prost(uint64, tag = "3")]
    pub clean: u64,
    /// Clean and released. The space can be reclaimed at any time.
    #[prost(uint64, tag = "4")]
    pub deletable: u64,
    /// The offset just past the highest buffered byte.
    #[prost(uint64, tag = "5")]
    pub end: u64,
    /// Number of fragments.
    #[prost(uint64, tag = "6")]
    pub fragments: u64,
    /// Number of parity groups.
    #[prost(uint64, tag = "7")]
    pub groups: u64,
}

/// Requests the state of a file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileStat {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// Also count bytes by state. This queries every region.
    #[prost(bool, tag = "2")]
    pub counts: bool,
    /// Also summarize the truncates after this epoch, for a region that missed some. The reply's
    /// `epoch` is the latest one, and its `size` is the smallest size among them (`u64::MAX` if
    /// there is none).
    #[prost(uint64, optional, tag = "3")]
    pub truncates_after: Option<u64>,
}

/// Registers the first regions of a run of 1,024.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileRegions {
    /// Permission.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// Number of the run: region / 1024.
    #[prost(uint32, tag = "2")]
    pub run: u32,
    /// Number of regions to register from the start of the run, 1 to 1,024. Truncate, unlink and
    /// sync contact every registered region, so a small file should not register them all.
    #[prost(uint32, tag = "3")]
    pub regions: u32,
}

/// Truncates a file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileTruncate {
    /// Permission.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// New size in bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// The session. With `sequence`, it identifies a retry, so that the truncate is applied once.
    #[prost(fixed64, tag = "3")]
    pub session: u64,
    /// Sequence number within the session.
    #[prost(uint64, tag = "4")]
    pub sequence: u64,
}

/// Reports that the last link to a file is gone.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileDrop {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The file's BFS handle.
    #[prost(message, required, tag = "2")]
    pub bfs_handle: BfsHandle,
}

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
}

/// The checksum of the reply's payload. Transports do not check payloads.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReadThroughReply {
    /// CRC32C of the payload.
    #[prost(fixed32, tag = "1")]
    pub crc: u32,
}

/// State of a node.
#[derive(Clone, PartialEq, Message)]
pub struct NodeStatus {
    /// Node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Epoch of its map.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// Tick.
    #[prost(uint64, tag = "3")]
    pub tick: u64,
    /// Its devices.
    #[prost(message, repeated, tag = "4")]
    pub devices: Vec<DeviceStatus>,
    /// Bytes by state, summed over the partitions for which the node is primary.
    #[prost(message, required, tag = "5")]
    pub bytes: ByteCounts,
    /// Size of the commit log's ring in bytes.
    #[prost(uint64, tag = "6")]
    pub log_bytes: u64,
    /// Bytes of it in use.
    #[prost(uint64, tag = "7")]
    pub log_used_bytes: u64,
    /// Memory accounted to metadata, in bytes.
    #[prost(uint64, tag = "8")]
    pub metadata_bytes: u64,
    /// Limit of metadata memory, in bytes.
    #[prost(uint64, tag = "9")]
    pub metadata_bytes_max: u64,
    /// Process incarnation.
    #[prost(uint64, tag = "10")]
    pub incarnation: u64,
    /// Empty if the backing file system is healthy, otherwise a description of the problem.
    #[prost(string, tag = "11")]
    pub bfs_problem: String,
    /// Blocks that this server reconstructed in order to sync them. Clients count their own
    /// degraded reads.
    #[prost(uint64, tag = "12")]
    pub reconstructed_blocks: u64,
    /// Open sessions.
    #[prost(uint64, tag = "13")]
    pub sessions: u64,
    /// The Raft leader as known to this node, or 0 if unknown.
    #[prost(uint32, tag = "14")]
    pub leader: u32,
    /// The Raft term if this node is a voter, otherwise 0.
    #[prost(uint64, tag = "15")]
    pub term: u64,
    /// The Raft group's voter numbers as known to this node, if it is a voter.
    #[prost(uint64, repeated, tag = "16")]
    pub voters: Vec<u64>,
    /// True if the node holds a lease and may serve as a primary.
    #[prost(bool, tag = "17")]
    pub has_lease: bool,
    /// True if this server process is registered in the cluster map.
    #[prost(bool, tag = "18")]
    pub has_joined: bool,
    /// The node's replicas by role.
    #[prost(message, required, tag = "19")]
    pub replicas: ReplicaCounts,
    /// Parity groups with a member on a failed device or on a node that is down. Covers the
    /// partitions for which this node is primary, and may be a few seconds old.
    #[prost(uint64, tag = "20")]
    pub degraded_groups: u64,
    /// Degraded groups that have lost more members than they have parity blocks.
    #[prost(uint64, tag = "21")]
    pub unreadable_groups: u64,
    /// Parity groups with two blocks co-located on one node. Counted together with
    /// `degraded_groups`.
    #[prost(uint64, tag = "22")]
    pub crowded_groups: u64,
    /// Bytes written to the commit log device since the server started.
    #[prost(uint64, tag = "23")]
    pub log_written_bytes: u64,
    /// Flushes of the commit log device, including durable writes.
    #[prost(uint64, tag = "24")]
    pub log_flushes: u64,
    /// Bytes read from the commit log device.
    #[prost(uint64, tag = "25")]
    pub log_read_bytes: u64,
    /// The provider of the commit log's device.
    #[prost(string, tag = "30")]
    pub log_provider: String,
    /// SMART data of the commit log's device, if it reports any.
    #[prost(message, optional, tag = "31")]
    pub log_health: Option<DeviceHealth>,
    /// Calls on the backing file system completed since the server started.
    #[prost(uint64, tag = "26")]
    pub bfs_calls: u64,
    /// Sum of the durations of those calls, in microseconds.
    #[prost(uint64, tag = "27")]
    pub bfs_us: u64,
}

/// A node's replicas by role.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReplicaCounts {
    /// Primaries that are serving requests.
    #[prost(uint32, tag = "1")]
    pub serving: u32,
    /// Primaries that are taking over or handing over.
    #[prost(uint32, tag = "2")]
    pub changing: u32,
    /// Backups.
    #[prost(uint32, tag = "3")]
    pub following: u32,
    /// Replicas in backfill: they have a snapshot, but are not backups yet.
    #[prost(uint32, tag = "4")]
    pub filling: u32,
    /// Replicas that are not trusted. They are waiting for a snapshot or for removal.
    #[prost(uint32, tag = "5")]
    pub absent: u32,
}
