//! The status that a node reports.

use prost::Message;

use super::{ByteCounts, DeviceHealth, DeviceStatus};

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
    /// Memory accounted to the partitions, in bytes.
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
    /// True if this server process is registered in the cluster map, and is not
    /// [checking its blocks](Self::is_checking_blocks).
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
    /// The stranded files in the partitions that this node serves.
    #[prost(message, required, tag = "37")]
    pub stranded: crate::stranded::StrandedTotals,
    /// The I/O of the commit log and the backing file system.
    #[prost(message, optional, tag = "60")]
    pub traffic: Option<crate::traffic::NodeTraffic>,
    /// The unmap counters of the node's devices.
    #[prost(message, optional, tag = "43")]
    pub unmap: Option<crate::unmap::UnmapReply>,
    /// Bytes of the commit log that clients' requests can use.
    #[prost(uint64, optional, tag = "39")]
    pub log_free_bytes: Option<u64>,
    /// Bytes of metadata that commits can still add.
    #[prost(uint64, optional, tag = "40")]
    pub metadata_free_bytes: Option<u64>,
    /// The rebuild of the groups whose home this node serves.
    #[prost(message, required, tag = "41")]
    pub rebuild: crate::rebuild::RebuildStatus,
    /// The overdue nodes that this node, as the Raft leader, does not eject.
    #[prost(message, repeated, tag = "42")]
    pub deferred_ejections: Vec<crate::eject::DeferredEjection>,
    /// The scrub of those groups.
    #[prost(message, optional, tag = "46")]
    pub scrub: Option<crate::scrub::ScrubStatus>,
    /// Automatic sync and purge.
    #[prost(message, optional, tag = "50")]
    pub engine: Option<crate::engine::EngineStatus>,
    /// Whether the server authenticates its peers.
    #[prost(bool, optional, tag = "61")]
    pub authenticates: Option<bool>,
    /// The server's release, such as "0.1.0".
    #[prost(string, tag = "62")]
    pub version: String,
    /// The node's shards, in order.
    #[prost(message, repeated, tag = "63")]
    pub shards: Vec<ShardStatus>,
    /// The newest version of Raft commands that the server can apply. It is 0 before version 4.
    #[prost(uint32, tag = "64")]
    pub command_version: u32,
}

impl NodeStatus {
    /// Whether the node serves, but has not yet confirmed that it has all its blocks.
    pub const fn is_checking_blocks(&self) -> bool {
        self.has_lease && !self.has_joined
    }

    /// The names and attributes in write-back trees that differ on the backing file system.
    ///
    /// On the wire, the count is in `bytes.end`, which has no other meaning for a node.
    pub const fn unpublished_names(&self) -> u64 {
        self.bytes.end
    }
}

/// One shard's part of a [`NodeStatus`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ShardStatus {
    /// The ids of its data devices.
    #[prost(uint32, repeated, tag = "1")]
    pub devices: Vec<u32>,
    /// The partitions that it serves as their primary.
    #[prost(uint32, tag = "2")]
    pub partitions: u32,
    /// Requests that it has served since the server started.
    #[prost(uint64, tag = "3")]
    pub requests: u64,
    /// Bytes in use in its ring of the commit log.
    #[prost(uint64, tag = "4")]
    pub log_used_bytes: u64,
    /// Memory accounted to its partitions and its block tables, in bytes.
    #[prost(uint64, tag = "5")]
    pub metadata_bytes: u64,
}

/// The body of a status request. It may be empty.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct StatusRequest {
    /// Report the stranded files that are known, without starting a search. Periodic monitoring
    /// would otherwise keep the search running on the backing file system.
    #[prost(bool, tag = "1")]
    pub passive: bool,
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
