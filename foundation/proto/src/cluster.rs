//! Server-to-server messages for the cluster map, leases and replication. See
//! `docs/internals/replication.md`.
//!
//! All are protocol buffers, except the entries of a `Replicate` body, which are numerous and
//! small.

use prost::Message;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::wire::{DecodeError, Reader, Writer};
use crate::{ConfigNumber, PartitionId};

/// Raft messages for a voter. The voter sends an empty reply immediately.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RaftMessages {
    /// Encoded messages (crate consensus), in order.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub messages: Vec<Vec<u8>>,
    /// Voter number of the sender.
    #[prost(uint64, tag = "2")]
    pub from: u64,
    /// The sender's address. The cluster map may hold a stale one, which cannot be corrected until
    /// there is a leader.
    #[prost(string, tag = "3")]
    pub address: String,
}

/// A primary tells the Raft leader that these replicas are backfilled and already take part in
/// commits. It resends the message until the cluster map shows the change.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Filled {
    /// The replicas.
    #[prost(message, repeated, tag = "1")]
    pub replicas: Vec<FilledReplica>,
}

/// See [`Filled`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct FilledReplica {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The primary's configuration number.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// The node that was backfilled.
    #[prost(uint32, tag = "3")]
    pub node: u32,
}

/// The Raft leader requests a change of primaries. Each partition's current primary stops serving
/// it and then proposes the change itself.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HandOver {
    /// Encoded changes (crate cluster, `Reconfigure`).
    #[prost(bytes = "vec", tag = "1")]
    pub reconfigure: Vec<u8>,
}

/// Proposes a command to the Raft leader.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Propose {
    /// Encoded command (crate cluster).
    #[prost(bytes = "vec", tag = "1")]
    pub command: Vec<u8>,
}

/// Confirms that the command was applied.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ProposeReply {
    /// Epoch of the map afterwards.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// Encoded outcome of the command (crate cluster).
    #[prost(bytes = "vec", tag = "2")]
    pub outcome: Vec<u8>,
}

/// Requests a lease from the Raft leader.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Lease {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Incarnation of its process.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// Epoch of its cluster map.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// Number of the last grant received from this leader, or 0. Only a request that echoes this
    /// number proves that the leader's messages reach the node.
    #[prost(uint64, tag = "4")]
    pub granted: u64,
    /// The node's observations.
    #[prost(message, required, tag = "5")]
    pub observations: crate::observations::Observations,
    /// See [`crate::meta::GetMap::annex_epoch`].
    #[prost(uint64, optional, tag = "15")]
    pub annex_epoch: Option<u64>,
}

/// A lease. It runs from the time the request was sent.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LeaseReply {
    /// Duration in milliseconds.
    #[prost(uint32, tag = "1")]
    pub lease_ms: u32,
    /// The lease is valid only under a map of this epoch or a later one.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The current tick.
    #[prost(uint64, tag = "3")]
    pub tick: u64,
    /// The update from the caller's map to that epoch. See [`crate::meta::GetMapReply`].
    #[prost(message, optional, tag = "4")]
    pub map: Option<crate::meta::GetMapReply>,
    /// Number of this grant. Increases monotonically.
    #[prost(uint64, tag = "5")]
    pub grant: u64,
}

/// Checks that a given incarnation of a node is alive. The reply is `Done`, or `Fenced` from a
/// different incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Heartbeat {
    /// The sending node.
    #[prost(uint32, tag = "1")]
    pub from: u32,
    /// The target node.
    #[prost(uint32, tag = "2")]
    pub node: u32,
    /// The target's incarnation according to the cluster map.
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
    /// Epoch of the sender's map. A target with an older map fetches the new one from the sender.
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
}

/// Reports to the Raft leader that a node does not reply to heartbeats.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Suspect {
    /// The reporting node.
    #[prost(uint32, tag = "1")]
    pub reporter: u32,
    /// The suspected node.
    #[prost(uint32, tag = "2")]
    pub node: u32,
    /// The suspect's incarnation according to the cluster map.
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
}

/// During takeover, the new primary queries a replica's state and binds the replica to its
/// configuration.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReplicaStatus {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The sender's configuration number. The replica rejects older ones from now on.
    #[prost(uint64, tag = "2")]
    pub config: u64,
}

/// The state of one replica of a partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReplicaStatusReply {
    /// Sequence of the last mutation applied.
    #[prost(uint64, tag = "1")]
    pub applied: u64,
    /// Sequence of the last mutation logged. Everything up to it is durable.
    #[prost(uint64, tag = "2")]
    pub logged: u64,
    /// Configuration number of the last record logged.
    #[prost(uint64, tag = "3")]
    pub logged_config: u64,
    /// Configuration number of the last record applied.
    #[prost(uint64, tag = "6")]
    pub applied_config: u64,
    /// Highest commit point that the replica has recorded.
    #[prost(uint64, tag = "4")]
    pub committed: u64,
    /// Empty if the replica is usable. Otherwise the reason: it is corrupt, or was never
    /// backfilled.
    #[prost(string, tag = "5")]
    pub unusable: String,
}

/// Requests records from a replica's log tail.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FetchTail {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The sender's configuration number.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// First sequence wanted.
    #[prost(uint64, tag = "3")]
    pub from: u64,
}

/// As many tail records as fit in a reply, in order. An empty list marks the end.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FetchTailReply {
    /// The records, in log format.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub records: Vec<Vec<u8>>,
}

/// One chunk of a snapshot, for a replica that is being backfilled.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct InstallSnapshot {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The primary's configuration number.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// The primary's tenure.
    #[prost(uint64, tag = "7")]
    pub since: u64,
    /// Identifies the snapshot within the tenure, so that chunks of different snapshots never mix
    /// and no snapshot is installed twice.
    #[prost(uint64, tag = "3")]
    pub snapshot: u64,
    /// Length of the whole snapshot in bytes.
    #[prost(uint64, tag = "4")]
    pub total: u64,
    /// Offset of this chunk in the snapshot.
    #[prost(uint64, tag = "5")]
    pub offset: u64,
    /// The chunk.
    #[prost(bytes = "vec", tag = "6")]
    pub bytes: Vec<u8>,
}

/// Progress of a snapshot transfer. Once all bytes have arrived, the snapshot is durable.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct InstallSnapshotReply {
    /// Bytes received so far, which is the offset of the next chunk.
    #[prost(uint64, tag = "1")]
    pub received: u64,
}

/// One entry of a `Replicate` body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicateEntry<'a> {
    /// The partition.
    pub partition: PartitionId,
    /// The sender's configuration number, used for fencing.
    pub config: ConfigNumber,
    /// The sender's commit point.
    pub committed: u64,
    /// Sequence of the record. If the entry has no record, sequence of the next one.
    pub sequence: u64,
    /// Configuration number of the preceding record. The backup's copy of that record must match.
    pub previous: ConfigNumber,
    /// The record, in log format. Empty if the entry only carries the commit point.
    pub record: &'a [u8],
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct EntryWire {
    config: U64,
    committed: U64,
    sequence: U64,
    previous: U64,
    partition: U32,
    len: U32,
}

const _: () = assert!(size_of::<EntryWire>() == REPLICATE_ENTRY_BYTES);

/// Size of the header that precedes the record in each `Replicate` entry.
pub const REPLICATE_ENTRY_BYTES: usize = 40;

/// Appends an entry to a `Replicate` body. The layout is: configuration u64, commit point u64,
/// sequence u64, configuration of the preceding record u64, partition u32, length u32, record.
pub fn put_replicate(out: &mut Writer, entry: &ReplicateEntry<'_>) {
    out.put(&EntryWire {
        config: U64::new(entry.config.0),
        committed: U64::new(entry.committed),
        sequence: U64::new(entry.sequence),
        previous: U64::new(entry.previous.0),
        partition: U32::new(entry.partition.0),
        len: U32::new(u32::try_from(entry.record.len()).expect("a record fits a frame")),
    });
    out.put(entry.record);
}

/// Decodes the entries of a `Replicate` body.
///
/// # Errors
/// [`DecodeError`].
pub fn take_replicate(body: &[u8]) -> Result<Vec<ReplicateEntry<'_>>, DecodeError> {
    let mut reader = Reader::new(body);
    let mut entries = Vec::new();
    while !reader.is_empty() {
        let wire: EntryWire = *reader.take()?;
        let len = usize::try_from(wire.len.get()).map_err(|_| DecodeError::Field("length"))?;
        entries.push(ReplicateEntry {
            partition: PartitionId(wire.partition.get()),
            config: ConfigNumber(wire.config.get()),
            committed: wire.committed.get(),
            sequence: wire.sequence.get(),
            previous: ConfigNumber(wire.previous.get()),
            record: reader.take_bytes(len)?,
        });
    }
    Ok(entries)
}

/// A backup's result for the entries of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum ReplicateVerdict {
    /// The backup's log matches the sender's and is durable up to [`ReplicateAck::matched`].
    Logged = 0,
    /// The backup knows a newer configuration number.
    Fenced = 1,
    /// Earlier records are missing or differ. Resume after [`ReplicateAck::matched`].
    Gap = 2,
    /// The backup's cluster map is stale and is being fetched. Retry.
    Behind = 3,
    /// The backup cannot accept records now (log full, or starting). Retry later.
    Busy = 4,
    /// The node has no replica, or a corrupt one. It needs a backfill.
    Absent = 5,
}

/// The acknowledgement for one partition of a `Replicate` frame.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReplicateAck {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The result for its entries.
    #[prost(enumeration = "ReplicateVerdict", tag = "2")]
    pub verdict: i32,
    /// Sequence up to which the backup's log is durable and verified against the sender's.
    #[prost(uint64, tag = "3")]
    pub matched: u64,
    /// Configuration number of the acknowledged entries. The sender ignores acknowledgements for
    /// any configuration but its current one. For `Fenced`, the number that the backup knows.
    #[prost(uint64, tag = "4")]
    pub config: u64,
}

/// The reply to a `Replicate` frame.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReplicateReply {
    /// One acknowledgement per partition in the frame.
    #[prost(message, repeated, tag = "1")]
    pub acks: Vec<ReplicateAck>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicate_entries_round_trip_and_truncated_body_is_rejected() {
        let entry = |partition, record| ReplicateEntry {
            partition: PartitionId(partition),
            config: ConfigNumber(7),
            committed: 9,
            sequence: 10,
            previous: ConfigNumber(6),
            record,
        };
        let entries = [entry(1, b"first".as_slice()), entry(2, b""), entry(1, b"third")];
        let mut out = Writer::default();
        entries.iter().for_each(|entry| put_replicate(&mut out, entry));
        let body = out.finish();
        assert_eq!(take_replicate(&body).expect("whole"), entries);
        assert!(take_replicate(&body[..body.len() - 1]).is_err());
        assert_eq!(take_replicate(&[]), Ok(Vec::new()));
    }
}
