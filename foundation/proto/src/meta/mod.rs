//! Bodies of the requests outside the data path, as protocol buffers.
//!
//! The encoding is derived, so there are no `.proto` files. A tag is never reused for another
//! meaning. The frame checksum covers every body.

mod append;
mod by_handle;
mod claim;
mod file;
mod lock;
mod namespace;
mod open;
mod removal;
mod residency;
mod status;
mod witness;

use prost::Message;

use crate::ids::Fid;

pub use crate::device_status::{DeviceHealth, DeviceStatus};
pub use append::*;
pub use by_handle::*;
pub use claim::*;
pub use file::*;
pub use lock::*;
pub use namespace::*;
pub use open::OpOpen;
pub use removal::*;
pub use residency::*;
pub use status::*;
pub use witness::Witness;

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
    /// From a client: it is an administrator's tool. This selects a limit, and grants no rights.
    #[prost(bool, tag = "10")]
    pub is_admin: bool,
    /// From a server: it takes no file data on this connection.
    #[prost(bool, tag = "11")]
    pub refuses_data: bool,
    /// From the connecting side: it offers TLS. In the reply: the TLS handshake follows.
    #[prost(bool, tag = "12")]
    pub encrypts: bool,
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
    /// Epoch of the caller's annex. It is absent if the caller needs no annex.
    #[prost(uint64, optional, tag = "3")]
    pub annex_epoch: Option<u64>,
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
    /// log2 of the chunk size for new parity groups of large writes, or 0 for 16 KiB.
    #[prost(uint32, tag = "3")]
    pub chunk_log2: u32,
    /// The encoded annex of the map (crate cluster), if the caller has an older one.
    #[prost(bytes = "vec", tag = "4")]
    pub annex: Vec<u8>,
    /// With `map` or `delta`: a number for the failure domain of each node id (crate cluster).
    #[prost(uint32, repeated, tag = "5")]
    pub domains: Vec<u32>,
    /// Replaces `annex`: its encoded changes since the caller's annex (crate cluster).
    #[prost(bytes = "vec", tag = "6")]
    pub annex_delta: Vec<u8>,
    /// Replaces `annex` if that is too large. The reply then has no map.
    #[prost(message, optional, tag = "7")]
    pub annex_parcel: Option<Parcel>,
}

/// Names bytes that a server keeps for a while, because they exceed one reply.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Parcel {
    /// The address of that server.
    #[prost(string, tag = "1")]
    pub address: String,
    /// The XXH3-64 of the bytes.
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
    /// Their length.
    #[prost(uint64, tag = "3")]
    pub len: u64,
}

/// The body of `Kind::GetParcel`. The reply's body is the next bytes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct GetParcel {
    /// See [`Parcel::hash`].
    #[prost(fixed64, tag = "1")]
    pub hash: u64,
    /// The number of bytes that the caller has.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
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
#[derive(Clone, PartialEq, Eq, Message)]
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
    /// The absolute path at which the server mounts the backing file system. Empty if it is unknown.
    #[prost(string, tag = "4")]
    pub mount_point: String,
    /// The authenticated user of the connection, if authentication is on.
    #[prost(uint32, optional, tag = "5")]
    pub uid: Option<u32>,
    /// The authenticated group of the connection.
    #[prost(uint32, optional, tag = "6")]
    pub gid: Option<u32>,
    /// The [digest](crate::tree::digest) of the active trees.
    #[prost(fixed64, tag = "7")]
    pub trees: u64,
    /// The [stamp](crate::qos::Stamp) of the QoS rules.
    #[prost(uint64, tag = "8")]
    pub rules: u64,
}

/// Starts the detail of an `EACCES` or `EPERM` if the server did not accept the caller's ids.
pub const IDENTITY_DETAIL: &str = "with munge, ";
/// The id that Linux shows for a user or group that has none in a user namespace.
pub const OVERFLOW_ID: u32 = 65_534;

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
    /// The usage reports that no server has confirmed yet, oldest first.
    #[prost(message, repeated, tag = "3")]
    pub usage: Vec<crate::accounting::UsageDelta>,
}

/// The reply to a renewal.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SessionRenewReply {
    /// The epoch of the server's map.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The [digest](crate::tree::digest) of the active trees.
    #[prost(fixed64, tag = "2")]
    pub trees: u64,
    /// The [stamp](crate::qos::Stamp) of the QoS rules.
    #[prost(uint64, tag = "3")]
    pub rules: u64,
}

/// The reply to [`crate::Kind::SessionClient`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SessionClient {
    /// Describes the session's client for a log. It is absent if the client's connection has ended, or
    /// if the session has ended and the server does not have that connection.
    #[prost(string, optional, tag = "1")]
    pub description: Option<String>,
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
    /// Home replies `Busy` until its map has at least this epoch. A member that has returned sets
    /// it, so that home knows of the return before it confirms a block.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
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
    /// home partition queries these again.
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
    /// For strided reads: also return, beyond the reply's `end`, the region's fragments of the group
    /// at this offset and of its writer's later groups.
    #[prost(uint64, optional, tag = "5")]
    pub rest_of_group: Option<u64>,
    /// For strided reads: after the range, the reply describes only these records. It replaces
    /// `rest_of_group`.
    #[prost(message, optional, tag = "6")]
    pub records: Option<crate::Records>,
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
