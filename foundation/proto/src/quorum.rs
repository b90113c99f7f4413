//! Messages that restore a lost Raft majority. See `docs/admin/procedures/quorum.md`.

use prost::Message;

/// An administrator previews or starts a restore, through any running node. The reply is a
/// [`RestorePlan`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RestoreQuorum {
    /// The nodes to declare lost. In a preview, an empty list means those that do not reply.
    #[prost(uint32, repeated, tag = "1")]
    pub lost: Vec<u32>,
    /// False for a preview, which changes nothing.
    #[prost(bool, tag = "2")]
    pub confirmed: bool,
}

/// The effects of a restore.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RestorePlan {
    /// The nodes that replied.
    #[prost(uint32, repeated, tag = "1")]
    pub survivors: Vec<u32>,
    /// The nodes that did not reply.
    #[prost(uint32, repeated, tag = "2")]
    pub lost: Vec<u32>,
    /// The survivor with the newest map.
    #[prost(uint32, tag = "3")]
    pub source: u32,
    /// The epoch of that map.
    #[prost(uint64, tag = "4")]
    pub source_epoch: u64,
    /// The epoch of the restored map.
    #[prost(uint64, tag = "5")]
    pub epoch: u64,
    /// The survivor that creates the new Raft group.
    #[prost(uint32, tag = "6")]
    pub founder: u32,
    /// Partitions with a replica on a survivor.
    #[prost(uint32, tag = "7")]
    pub available_partitions: u32,
    /// Partitions without one. Each stays down until the node that keeps it returns.
    #[prost(uint32, tag = "8")]
    pub down_partitions: u32,
    /// The lost nodes that keep those partitions.
    #[prost(uint32, repeated, tag = "9")]
    pub keepers: Vec<u32>,
    /// Partitions with a replica that is newer than the map, which proves that the map is outdated.
    #[prost(uint32, tag = "10")]
    pub outdated_partitions: u32,
}

/// A node's reply to `Kind::QuorumSurvey`: its newest state, and what it knows of the Raft group.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct QuorumSurvey {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Its listen address.
    #[prost(string, tag = "2")]
    pub address: String,
    /// Its encoded map. A voter includes the effect of commands that it has only logged.
    #[prost(bytes = "vec", tag = "3")]
    pub map: Vec<u8>,
    /// The epoch of the last map that the node knows to be committed.
    #[prost(uint64, tag = "4")]
    pub committed_epoch: u64,
    /// The number of its running voter, or 0.
    #[prost(uint64, tag = "5")]
    pub voter: u64,
    /// The term of the last entry in its Raft log.
    #[prost(uint64, tag = "6")]
    pub last_term: u64,
    /// The index of that entry.
    #[prost(uint64, tag = "7")]
    pub last_index: u64,
    /// The voters of its Raft configuration.
    #[prost(uint64, repeated, tag = "8")]
    pub voters: Vec<u64>,
    /// The voters that a change in progress replaces. A quorum needs a majority of them too.
    #[prost(uint64, repeated, tag = "9")]
    pub voters_outgoing: Vec<u64>,
    /// The node holds a lease, or its voter leads or follows a leader.
    #[prost(bool, tag = "10")]
    pub has_leader: bool,
    /// How long a lease that was granted before the survey can last, in milliseconds.
    #[prost(uint64, tag = "11")]
    pub lease_ms: u64,
    /// Its partition replicas, whatever their role, sorted by partition.
    #[prost(message, repeated, tag = "12")]
    pub replicas: Vec<ReplicaEnd>,
    /// The encoded annex of its map (crate cluster).
    #[prost(bytes = "vec", tag = "13")]
    pub annex: Vec<u8>,
    /// The encoded event log (crate cluster), if the node is a voter.
    #[prost(bytes = "vec", tag = "14")]
    pub events: Vec<u8>,
    /// Replaces `annex` if that is too large for the reply.
    #[prost(message, optional, tag = "15")]
    pub annex_parcel: Option<crate::meta::Parcel>,
}

/// The last record of a partition replica.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReplicaEnd {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The record's configuration number.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// The record's sequence.
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
}
