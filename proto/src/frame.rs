//! The frame: a fixed header of 64 bytes, a body, a payload.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Length of the header.
pub const HEADER_BYTES: usize = 64;
/// Maximum body length. Longer lists are paginated.
pub const BODY_BYTES_MAX: u32 = 1 << 20;
/// Maximum payload length: one block, or the data of one read-through request.
pub const PAYLOAD_BYTES_MAX: u32 = 1 << 20;
/// Flag: this frame is the reply to the request with the same id.
pub const FLAG_REPLY: u8 = 1;
/// Flag of a reply: the body is a [`crate::Failure`].
pub const FLAG_ERROR: u8 = 2;

const MAGIC: u32 = u32::from_le_bytes(*b"BBF1");

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $value:literal,)*) => {
        /// The request type. A reply carries the kind of its request.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, PartialOrd, Ord)]
        #[repr(u16)]
        pub enum Kind { $($(#[$doc])* $name = $value,)* }

        impl Kind {
            /// Converts a wire value.
            pub const fn from_wire(value: u16) -> Option<Self> {
                match value { $($value => Some(Self::$name),)* _ => None }
            }
        }
    };
}

kinds! {
    /// First frame of a connection: versions, role, start of authentication.
    Hello = 1,
    /// A further step of authentication.
    Auth = 2,
    /// Liveness check. The reply also carries the server's load and tick.
    Ping = 3,

    /// Fetches the cluster map if it is newer than the caller's. Target: none.
    GetMap = 16,
    /// Opens a client session. Target: none.
    SessionOpen = 17,
    /// Renews a session. Target: session's partition.
    SessionRenew = 18,
    /// Closes a session. Target: session's partition.
    SessionClose = 19,
    /// State of a node: devices, space, counts. Target: none.
    NodeStatus = 20,
    /// Raft messages between voters. Target: none.
    Raft = 21,
    /// Proposes a cluster map change to the Raft leader. Target: none.
    Propose = 22,
    /// Requests a node's lease from the Raft leader. Target: none.
    Lease = 23,
    /// Checks that a peer node is alive. Target: none.
    Heartbeat = 24,
    /// Reports an unresponsive node to the Raft leader. Target: none.
    Suspect = 25,
    /// A primary reports completed backfills to the Raft leader. Target: none.
    Filled = 26,
    /// The Raft leader asks a primary to hand over. Target: none.
    HandOver = 27,
    /// An administrator proposes a cluster map change through any node. Target: none.
    AdminPropose = 28,
    /// An administrator previews or starts the restore of a lost Raft majority. Target: none.
    RestoreQuorum = 125,
    /// Asks a node for its newest cluster map and its Raft state, for a restore. Target: none.
    QuorumSurvey = 126,

    /// Writes a block. Target: device. Payload: the block.
    PutBlock = 32,
    /// Reads chunks of a block. Target: device. Payload of the reply: the chunks.
    GetBlock = 33,
    /// The home partition tells a member to free blocks. Target: device.
    FreeBlocks = 34,

    /// Commits the fragments of a new parity group at its home or at a participant. Target:
    /// partition. Payload: the data of an inline group.
    Commit = 48,
    /// Cancels a commit whose outcome the client does not know. Target: home or a participant.
    CancelCommit = 49,
    /// Queries the state of parity groups, for members and readers. Target: home.
    PgStatus = 50,
    /// A participant reports that it no longer holds fragments of these groups. Target: home.
    PgRelease = 51,
    /// Home asks a participant whether it still holds fragments. Target: participant.
    PgHolds = 52,
    /// Fetches the fragments of a range of a region, with their locations. Target: partition.
    Lookup = 53,
    /// Reads an inline parity group. Target: home, or a participant that stores it.
    GetInline = 54,

    /// Sends log records of many partitions from a primary to a backup. Target: none.
    Replicate = 56,
    /// Queries a replica's state and binds it to a configuration. Target: none.
    ReplicaStatus = 57,
    /// Fetches records from a replica's log tail. Target: none.
    FetchTail = 58,
    /// Sends a snapshot chunk to a replica that is being backfilled. Target: none.
    InstallSnapshot = 59,

    /// Namespace operation on the backing file system. Target: session's partition.
    Namespace = 64,
    /// Opens a file by its BFS handle. Target: partition of (file, region 0).
    FileOpen = 65,
    /// Closes a file, and may raise its size. Target: as above.
    FileClose = 66,
    /// Queries size, times, epoch and byte counts. Target: as above.
    FileStat = 67,
    /// Registers runs of regions before the first commit there. Target: as above.
    FileRegions = 68,
    /// Raises the size, reserves a range for an append, or makes the name durable. Target: as
    /// above.
    FileSize = 69,
    /// Truncates. Target: as above.
    FileTruncate = 70,
    /// Drops the data of a file whose last link is gone. Target: as above.
    FileDrop = 71,
    /// Starts sync, prestage, purge or pin. Target: as above.
    FileOperation = 72,
    /// Queries, waits for or cancels an operation. Target: as above.
    OperationStatus = 73,
    /// Like `FileStat`, after a check for an out-of-band change.
    FileCheck = 74,
    /// Reports a file's new name.
    FileRenamed = 75,
    /// Replaces an owner's advisory locks in a file. Target: partition of (file, region 0).
    SetLocks = 76,
    /// Tests or waits for an advisory lock. Target: as above.
    TestLock = 77,
    /// Sets a file's times. Target: as above.
    FileTimes = 78,

    /// Applies a truncate to a region. Target: partition of the region.
    RegionTruncate = 80,
    /// Drops all of a file's data in a region. Target: as above.
    RegionDrop = 81,
    /// Runs a region's part of a sync, prestage or purge. Target: as above.
    RegionOperation = 82,
    /// Queries a region's bytes by state and its highest offset. Target: as above.
    RegionStat = 83,
    /// Reads a range that no fragment covers from the backing file system. Target: as above.
    /// Payload of the reply: the data.
    ReadThrough = 84,
    /// Removes a region if it is empty.
    RegionEvict = 85,

    /// Lists stranded files, for root. Target: partition of (file, region 0).
    StrandedList = 91,
    /// Drops a stranded file, for root. Target: as above.
    StrandedDiscard = 92,
    /// Asks a node which files its sessions are deleting. Target: none.
    RemovalQuery = 93,
    /// Starts an unmap of a node's devices, or asks for its progress. Target: none.
    Unmap = 105,

    /// A node reports how full it is, and learns how full the cluster is. Target: none.
    UsageReport = 106,
    /// A region asks for its automatic sync, purge or prestage. Target: partition of region 0.
    AutoOperation = 107,
    /// Lists a node's residency operations. Target: none.
    OperationList = 108,
    /// An administrator starts a node's flush, or asks for its progress. Target: none.
    Flush = 109,

    /// Home tells a device to reconstruct or copy a block, and to store it. Target: device.
    RebuildBlock = 94,
    /// Home tells a device to ask again whether it is a member for some blocks. Target: device.
    RecheckBlocks = 95,
    /// Home tells a participant that the members of some groups have changed. Target: participant.
    UpdateStubs = 96,
    /// A server reports a corrupt block that it has verified. Target: home.
    ReportCorrupt = 97,
    /// Asks what the loss of some devices would mean for a node's groups. Target: none.
    Risk = 98,

    /// An administrator ejects a node, or previews that, through any node. Target: none.
    Eject = 100,

    /// An administrator tells a node to add a device from its configuration. Target: none.
    AddDevice = 110,
    /// Asks for the progress of that addition. Target: none.
    AddDeviceStatus = 111,

    /// Lists the buffered files under a directory. Target: partition of (file, region 0).
    BufferedList = 112,
    /// An administrator changes a server's log level. Target: none.
    SetLogLevel = 113,
    /// Commits for several partitions of one node. Target: none.
    CommitBatch = 114,

    /// An administrator starts a scrub pass on a node's partitions. Target: none.
    StartScrub = 115,
    /// Queries a node's part of a scrub pass. Target: none.
    ScrubProgress = 116,
    /// Home tells a member to verify a block. Target: device. Payload of the reply: the block.
    VerifyBlock = 117,
    /// Home tells a member to log and count a defective block. Target: device.
    NoteDefect = 118,
    /// A server asks for a file's last known path. Target: partition of (file, region 0).
    FilePath = 119,

    /// An administrator lists the unreadable data in a node's partitions. Target: none.
    LostList = 120,
    /// Asks whether groups are lost or offline. Target: home.
    GroupDamage = 121,
    /// Home tells a partition to drop its clean fragments of lost groups. Target: participant.
    DropClean = 122,
    /// Asks for the last known paths of files. Target: partition of region 0.
    FilePaths = 123,
    /// A recreated partition asks for the records that refer to it. Target: any partition.
    Survey = 124,

    /// Reads a node's usage by job or by client node. Target: none.
    Accounting = 127,
    /// Reads a node's buffered bytes by Unix group, or orders it to enforce quotas. Target: none.
    GroupUsage = 128,
    /// Lists the slices that hold a region's data. Target: the region's partition.
    RegionSlices = 129,

    /// Commits a group at the end of its file. Target: the partition of the file's last region.
    Append = 130,
    /// Finds the end of a region's whole appends. Target: the region's partition.
    RegionEnd = 131,
}

/// The priority of a request, most urgent first. Resources are reserved in the same order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum ServiceClass {
    /// Map, leases, heartbeats.
    Control = 0,
    /// Replication of metadata.
    Replication = 1,
    /// Freeing, checkpoints, and other work that reclaims space.
    Reclaim = 2,
    /// Requests that applications wait for.
    Client = 3,
    /// Rebuild, prestage, background sync.
    Background = 4,
}

impl ServiceClass {
    const fn from_wire(value: u8) -> Option<Self> {
        Some(match value {
            0 => Self::Control,
            1 => Self::Replication,
            2 => Self::Reclaim,
            3 => Self::Client,
            4 => Self::Background,
            _ => return None,
        })
    }
}

/// A malformed frame. The receiver closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Wrong magic number.
    #[error("not a Burstbay frame")]
    Magic,
    /// Header and body do not match their checksum.
    #[error("frame checksum mismatch")]
    Checksum,
    /// A kind, class or flag that this version does not know.
    #[error("invalid value in frame field {0}")]
    Field(&'static str),
    /// Body or payload longer than permitted.
    #[error("frame of {0} bytes is too long")]
    TooLong(u32),
}

/// The header of a frame, in host form.
///
/// The field descriptions apply to requests. A reply reuses three fields: `fence` is the server's
/// tick, `target` is its load (0 = idle, 1000 = saturated), and `deadline_ms` is its free space in
/// MiB. `credit_bytes` is the payload window that the server grants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The request type.
    pub kind: Kind,
    /// [`FLAG_REPLY`], [`FLAG_ERROR`].
    pub flags: u8,
    /// The request's priority.
    pub class: ServiceClass,
    /// Length of the body, in bytes.
    pub body_len: u32,
    /// Length of the payload, in bytes.
    pub payload_len: u32,
    /// Matches a reply to its request. Unique per connection.
    pub request: u64,
    /// Configuration number of the addressed partition, incarnation of the addressed device, or 0.
    pub fence: u64,
    /// Partition or device addressed, or 0.
    pub target: u32,
    /// The caller's remaining timeout in milliseconds, or 0 for none. It is relative because clocks
    /// differ.
    pub deadline_ms: u32,
    /// The client's node id, as reported by the client. Used for accounting.
    pub node: u32,
    /// Client's user id; for accounting.
    pub uid: u32,
    /// Client's job id; for accounting.
    pub job: u64,
    /// In a reply: payload bytes that the caller may have in flight on this connection.
    pub credit_bytes: u32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct HeaderWire {
    magic: U32,
    kind: U16,
    flags: u8,
    class: u8,
    body_len: U32,
    payload_len: U32,
    request: U64,
    fence: U64,
    target: U32,
    deadline_ms: U32,
    node: U32,
    uid: U32,
    job: U64,
    credit_bytes: U32,
    /// CRC32C of the preceding 60 bytes and the body. It detects a peer that has lost frame
    /// synchronization, and corruption that the TCP checksum misses. The payload has its own
    /// per-chunk checksums.
    crc: U32,
}

const _: () = assert!(size_of::<HeaderWire>() == HEADER_BYTES);

/// Extends a CRC32C with `bytes`. The caller supplies it, so that this crate needs no
/// implementation.
pub type Crc32c<'a> = &'a dyn Fn(u32, &[u8]) -> u32;

/// The checksum of a frame: CRC32C over the first 60 bytes of the header, then the body.
pub fn frame_crc(header: &[u8; HEADER_BYTES], body: &[u8], crc32c: Crc32c<'_>) -> u32 {
    crc32c(crc32c(0, &header[..HEADER_BYTES - 4]), body)
}

impl Header {
    /// A request header with all other fields zero.
    pub const fn request(kind: Kind, class: ServiceClass) -> Self {
        Self {
            kind,
            flags: 0,
            class,
            body_len: 0,
            payload_len: 0,
            request: 0,
            fence: 0,
            target: 0,
            deadline_ms: 0,
            node: 0,
            uid: 0,
            job: 0,
            credit_bytes: 0,
        }
    }

    /// True for a reply.
    pub const fn is_reply(&self) -> bool {
        self.flags & FLAG_REPLY != 0
    }

    /// Encodes the header, with a checksum that also covers `body`.
    pub fn encode(&self, body: &[u8], crc32c: Crc32c<'_>) -> [u8; HEADER_BYTES] {
        let wire = HeaderWire {
            magic: U32::new(MAGIC),
            kind: U16::new(self.kind as u16),
            flags: self.flags,
            class: self.class as u8,
            body_len: U32::new(self.body_len),
            payload_len: U32::new(self.payload_len),
            request: U64::new(self.request),
            fence: U64::new(self.fence),
            target: U32::new(self.target),
            deadline_ms: U32::new(self.deadline_ms),
            node: U32::new(self.node),
            uid: U32::new(self.uid),
            job: U64::new(self.job),
            credit_bytes: U32::new(self.credit_bytes),
            crc: U32::new(0),
        };
        let mut bytes: [u8; HEADER_BYTES] = zerocopy::transmute!(wire);
        let crc = frame_crc(&bytes, body, crc32c);
        bytes[HEADER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a header and checks its lengths. The checksum cannot be checked until the body
    /// arrives: see [`Header::verify`].
    ///
    /// # Errors
    /// [`FrameError`] if the header is malformed.
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let wire: HeaderWire = zerocopy::transmute!(*bytes);
        if wire.magic.get() != MAGIC {
            return Err(FrameError::Magic);
        }
        if wire.body_len.get() > BODY_BYTES_MAX {
            return Err(FrameError::TooLong(wire.body_len.get()));
        }
        if wire.payload_len.get() > PAYLOAD_BYTES_MAX {
            return Err(FrameError::TooLong(wire.payload_len.get()));
        }
        if wire.flags & !(FLAG_REPLY | FLAG_ERROR) != 0 {
            return Err(FrameError::Field("flags"));
        }
        Ok(Self {
            kind: Kind::from_wire(wire.kind.get()).ok_or(FrameError::Field("kind"))?,
            flags: wire.flags,
            class: ServiceClass::from_wire(wire.class).ok_or(FrameError::Field("class"))?,
            body_len: wire.body_len.get(),
            payload_len: wire.payload_len.get(),
            request: wire.request.get(),
            fence: wire.fence.get(),
            target: wire.target.get(),
            deadline_ms: wire.deadline_ms.get(),
            node: wire.node.get(),
            uid: wire.uid.get(),
            job: wire.job.get(),
            credit_bytes: wire.credit_bytes.get(),
        })
    }

    /// Checks header and body against the checksum in the header.
    ///
    /// # Errors
    /// [`FrameError::Checksum`].
    pub fn verify(
        bytes: &[u8; HEADER_BYTES],
        body: &[u8],
        crc32c: Crc32c<'_>,
    ) -> Result<(), FrameError> {
        let wire: HeaderWire = zerocopy::transmute!(*bytes);
        if wire.crc.get() == frame_crc(bytes, body, crc32c) {
            Ok(())
        } else {
            Err(FrameError::Checksum)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksum(seed: u32, bytes: &[u8]) -> u32 {
        bytes.iter().fold(seed, |a, b| a.rotate_left(5) ^ u32::from(*b))
    }

    #[test]
    fn header_round_trips_and_corruption_is_detected() {
        let mut header = Header::request(Kind::PutBlock, ServiceClass::Client);
        header.body_len = 3;
        header.request = 77;
        header.job = u64::MAX;
        let bytes = header.encode(b"abc", &checksum);
        assert_eq!(Header::decode(&bytes), Ok(header));
        assert_eq!(Header::verify(&bytes, b"abc", &checksum), Ok(()));
        assert_eq!(Header::verify(&bytes, b"abd", &checksum), Err(FrameError::Checksum));
    }

    #[test]
    fn decode_rejects_malformed_headers() {
        let good = Header::request(Kind::Ping, ServiceClass::Control).encode(b"", &checksum);
        let mut bad = good;
        bad[0] ^= 1;
        assert_eq!(Header::decode(&bad), Err(FrameError::Magic));
        bad = good;
        bad[4] = 0xFF;
        assert_eq!(Header::decode(&bad), Err(FrameError::Field("kind")));
        bad = good;
        bad[11] = 0xFF;
        assert!(matches!(Header::decode(&bad), Err(FrameError::TooLong(_))));
    }
}
