//! Identifiers. Each is a newtype, so that they cannot be mixed up.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $inner);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

id! {
    /// A node of the cluster. Never reused.
    NodeId(u32)
}
id! {
    /// One incarnation of a device. The cluster map assigns an id to each (device UUID,
    /// incarnation) when the device is formatted, and never reuses it.
    DeviceId(u32)
}
id! {
    /// A shard of the metadata key space.
    PartitionId(u32)
}
id! {
    /// Index of a region in a file: offset / region size.
    RegionIndex(u32)
}
id! {
    /// A client session. Issued by a server and never reused. Zero means no session.
    SessionId(u64)
}
id! {
    /// Sequence number of a namespace or file operation within its session, starting at 1.
    ClientSequence(u64)
}
id! {
    /// The coarse cluster clock. It advances about once per second and never goes back.
    Tick(u64)
}
id! {
    /// Increases each time a node's server process starts.
    Incarnation(u64)
}
id! {
    /// Number of a partition's configuration (its primary and backups).
    ConfigNumber(u64)
}
id! {
    /// Version of the cluster map.
    Epoch(u64)
}
id! {
    /// Increases with each truncate of a file. For a new file record it starts at the current tick.
    TruncateEpoch(u64)
}
id! {
    /// Identifies a sync, prestage, purge or pin, so that it can be queried, awaited and cancelled.
    OpId(u64)
}

/// Maximum number of members (data and parity blocks) of a parity group: 16+4.
pub const MEMBERS_MAX: usize = 20;

/// Identity of a file: 128 opaque bits that survive renames.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Fid(pub u128);

impl fmt::Debug for Fid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fid({:032x})", self.0)
    }
}

impl fmt::Display for Fid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Identity of a parity group. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct PgId {
    /// The tick at which the client sealed the group.
    pub slot: Tick,
    /// The session that wrote it.
    pub session: SessionId,
    /// Sequence number within the session.
    pub sequence: u32,
    /// The home partition, which owns the group's record.
    pub home: PartitionId,
}

impl PgId {
    /// The sequence numbers from this one on mark the groups of appends.
    pub const APPEND_SEQUENCES: u32 = 0xFF00_0000;

    /// Marks a new id as that of an append. It stays unique, because a session seals fewer than
    /// 2^24 groups in one slot.
    #[must_use]
    pub const fn for_append(self) -> Self {
        Self { sequence: self.sequence | Self::APPEND_SEQUENCES, ..self }
    }

    /// True if the group holds an append.
    pub const fn is_append(self) -> bool {
        self.sequence >= Self::APPEND_SEQUENCES
    }
}

impl fmt::Debug for PgId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pg({}.{:x}.{}@{})", self.home, self.session.0, self.sequence, self.slot)
    }
}

impl fmt::Display for PgId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Maps a region of a file to one of `partitions` partitions.
///
/// The result is XXH3-64 of the file id and the region index (little-endian), modulo the number of
/// partitions. Clients and servers both compute it, so it is part of the format.
pub fn partition_of(fid: Fid, region: RegionIndex, partitions: u32) -> PartitionId {
    let mut key = [0_u8; 20];
    key[..16].copy_from_slice(&fid.0.to_le_bytes());
    key[16..].copy_from_slice(&region.0.to_le_bytes());
    reduce(xxhash_rust::xxh3::xxh3_64(&key), partitions)
}

/// The partition that runs a session's namespace operations.
pub fn partition_of_session(session: SessionId, partitions: u32) -> PartitionId {
    reduce(xxhash_rust::xxh3::xxh3_64(&session.0.to_le_bytes()), partitions)
}

/// Derives a session id as XXH3-64 of the client's key, so that a retry reaches the same partition.
pub fn session_of_key(key: &[u8]) -> SessionId {
    SessionId(xxhash_rust::xxh3::xxh3_64(key).max(1))
}

/// The partition that holds a user's transfer queue. It is part of the format.
pub fn partition_of_user(uid: u32, partitions: u32) -> PartitionId {
    reduce(xxhash_rust::xxh3::xxh3_64(&uid.to_le_bytes()), partitions)
}

fn reduce(hash: u64, partitions: u32) -> PartitionId {
    let rest = hash % u64::from(partitions.max(1));
    PartitionId(u32::try_from(rest).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_hash_is_stable() {
        let partitions = 16_384;
        let seen: Vec<u32> =
            (0..4).map(|r| partition_of(Fid(0x1234), RegionIndex(r), partitions).0).collect();
        assert_eq!(seen, [8_890, 16_111, 13_646, 11_076]);
        assert_eq!(partition_of_session(SessionId(7), partitions).0, 5_807);
    }
}
