//! The cluster map: the authoritative record of nodes, devices and partitions.

use std::collections::{BTreeMap, BTreeSet};

use bb_proto::{ConfigNumber, DeviceId, Epoch, Incarnation, NodeId, PartitionId, Rail};
use prost::Message;

use crate::policy::Policy;

/// Version of the encoded map. A newer one is refused.
pub(crate) const FORMAT_VERSION: u32 = 1;

/// The state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum NodeState {
    /// The node is in service.
    Active = 0,
    /// The node is unresponsive, and its partitions have failed over. Its devices are offline but
    /// not lost, because it may return.
    Down = 1,
    /// The node has been assigned its ids but has never served.
    Joining = 2,
    /// The node was removed permanently. It can rejoin only after a format, under a new id.
    Left = 3,
}

/// The state of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum DeviceState {
    /// The device serves reads and accepts new blocks.
    Active = 0,
    /// The device has failed or was removed. Its blocks are reconstructed from the other members.
    Failed = 1,
}

/// A node.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeEntry {
    /// The node id.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// The listen address: `host:port` for TCP.
    #[prost(string, tag = "2")]
    pub address: String,
    /// Incarnation of the node's process.
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
    /// A [`NodeState`].
    #[prost(enumeration = "NodeState", tag = "4")]
    pub state: i32,
    /// UUID of the node's commit log, 16 bytes. It identifies a process as this node.
    #[prost(bytes = "vec", tag = "5")]
    pub log: Vec<u8>,
    /// The node's id in the Raft group, or 0 if it is not a voter. An id is never reused, not even
    /// by the same node after its log was corrupted.
    #[prost(uint64, tag = "6")]
    pub voter: u64,
    /// The node votes but holds no data or partitions.
    #[prost(bool, tag = "7")]
    pub witness: bool,
    /// The node's log is corrupt. No process may rejoin with that log.
    #[prost(bool, tag = "8")]
    pub damaged: bool,
    /// The tick at which the node went down, or 0 if it is not down.
    #[prost(uint64, tag = "9")]
    pub down_since: u64,
    /// The node's slice; empty for the default slice.
    #[prost(string, tag = "10")]
    pub slice: String,
    /// Endpoints in addition to `address`. Each process announces them when it starts.
    #[prost(message, repeated, tag = "11")]
    pub rails: Vec<Rail>,
    /// The node is being emptied. It still serves, but receives no new blocks or replicas.
    #[prost(bool, tag = "12")]
    pub draining: bool,
}

impl NodeEntry {
    /// Whether the node is in service.
    pub fn is_active(&self) -> bool {
        self.state == NodeState::Active as i32
    }

    /// Whether the node is in service and may hold partitions and blocks.
    pub fn holds_data(&self) -> bool {
        self.is_active() && !self.witness
    }

    /// Whether the node was removed permanently.
    pub fn has_left(&self) -> bool {
        self.state == NodeState::Left as i32
    }

    /// The node id.
    pub const fn node_id(&self) -> NodeId {
        NodeId(self.id)
    }
}

/// One incarnation of a device.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeviceEntry {
    /// The device id. It stands for (UUID, incarnation) and is never reused.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// UUID, 16 bytes.
    #[prost(bytes = "vec", tag = "2")]
    pub uuid: Vec<u8>,
    /// The incarnation, which increases when the device is formatted.
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
    /// The node that owns the device.
    #[prost(uint32, tag = "4")]
    pub node: u32,
    /// A [`DeviceState`].
    #[prost(enumeration = "DeviceState", tag = "5")]
    pub state: i32,
    /// Usable bytes.
    #[prost(uint64, tag = "6")]
    pub capacity_bytes: u64,
    /// The device is being emptied. It still serves, but receives no new blocks.
    #[prost(bool, tag = "7")]
    pub draining: bool,
    /// The device was removed on request. Its state is failed, but that needs no attention.
    #[prost(bool, tag = "8")]
    pub retired: bool,
}

/// The replica set of a partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PartitionEntry {
    /// The configuration number, which increases with each change of this entry.
    #[prost(uint64, tag = "1")]
    pub config: u64,
    /// The node that serves the partition.
    #[prost(uint32, tag = "2")]
    pub primary: u32,
    /// The backups, sorted. A mutation commits only when all of them have acknowledged it.
    #[prost(uint32, repeated, tag = "3")]
    pub backups: Vec<u32>,
    /// Backfill targets, sorted. Each becomes a backup once it has caught up; commits do not wait
    /// for it.
    #[prost(uint32, repeated, tag = "4")]
    pub filling: Vec<u32>,
    /// The configuration number at which this incarnation of the primary got the role. It
    /// identifies the tenure.
    #[prost(uint64, tag = "5")]
    pub since: u64,
    /// The last replica is corrupt. The operator must decide what happens to the partition.
    #[prost(bool, tag = "6")]
    pub lost: bool,
    /// The configuration number at which the partition was recreated after the operator
    /// abandoned it, or 0 if it never was. Replica state from earlier configurations is stale. A
    /// recreated partition does not reply "unknown" until its loss is accepted: see invariant 1
    /// (orphan blocks).
    #[prost(uint64, tag = "7")]
    pub born: u64,
    /// The progress since the partition was recreated. It has no meaning if `born` is 0.
    #[prost(enumeration = "Recovery", tag = "8")]
    pub recovery: i32,
}

/// The stages of a recreated partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Recovery {
    /// The partition is collecting what the others know of its contents, and serves no file.
    Unexamined = 0,
    /// The partition serves. Blocks that it may have referred to are kept.
    Examined = 1,
    /// An administrator has accepted the loss. The partition acts like any other.
    Accepted = 2,
}

impl PartitionEntry {
    /// Whether the partition was recreated empty, and that loss is not yet accepted.
    pub fn is_abandoned(&self) -> bool {
        self.born != 0 && self.recovery() != Recovery::Accepted
    }

    /// Whether the partition was recreated empty, and serves no file yet.
    pub fn is_unexamined(&self) -> bool {
        self.born != 0 && self.recovery() == Recovery::Unexamined
    }

    /// The primary and the backups. A mutation is committed when all of them have logged it.
    pub fn replicas(&self) -> impl Iterator<Item = u32> + '_ {
        std::iter::once(self.primary).chain(self.backups.iter().copied())
    }

    /// The number of replicas: the primary and the backups.
    pub fn replica_count(&self) -> usize {
        1 + self.backups.len()
    }

    /// The replicas and the backfill targets.
    pub fn all_nodes(&self) -> impl Iterator<Item = u32> + '_ {
        self.replicas().chain(self.filling.iter().copied())
    }

    /// Whether `node` is a replica or a backfill target.
    pub fn includes(&self, node: u32) -> bool {
        self.all_nodes().any(|named| named == node)
    }
}

/// The cluster map.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClusterMap {
    /// Version of this encoding.
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// Version of the contents.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// UUID of the cluster, 16 bytes.
    #[prost(bytes = "vec", tag = "3")]
    pub cluster: Vec<u8>,
    /// UUID of the backing file system, 16 bytes.
    #[prost(bytes = "vec", tag = "4")]
    pub bfs: Vec<u8>,
    /// Nodes, sorted by id.
    #[prost(message, repeated, tag = "5")]
    pub nodes: Vec<NodeEntry>,
    /// Devices, sorted by id.
    #[prost(message, repeated, tag = "6")]
    pub devices: Vec<DeviceEntry>,
    /// One entry per partition.
    #[prost(message, repeated, tag = "7")]
    pub partitions: Vec<PartitionEntry>,
    /// Data blocks of the default geometry.
    #[prost(uint32, tag = "8")]
    pub data: u32,
    /// Parity blocks of the default geometry.
    #[prost(uint32, tag = "9")]
    pub parity: u32,
    /// Erasure code of new groups.
    #[prost(uint32, tag = "10")]
    pub codec: u32,
    /// log2 of the region size of new files, in bytes.
    #[prost(uint32, tag = "11")]
    pub region_log2: u32,
    /// The window W of invariant 1 (orphan blocks), in ticks. Orphan checks and horizons apply only
    /// to parity groups older than this.
    #[prost(uint32, tag = "12")]
    pub window_ticks: u32,
    /// True for rendezvous placement, false for the least loaded of two.
    #[prost(bool, tag = "13")]
    pub deterministic: bool,
    /// Length of a lease in milliseconds.
    #[prost(uint32, tag = "14")]
    pub lease_ms: u32,
    /// How much longer a lease may appear to its holder than to the leader, in milliseconds.
    #[prost(uint32, tag = "15")]
    pub drift_ms: u32,
    /// Heartbeat interval in milliseconds.
    #[prost(uint32, tag = "16")]
    pub heartbeat_ms: u32,
    /// A node is suspected after this many milliseconds without a heartbeat reply.
    #[prost(uint32, tag = "17")]
    pub suspect_ms: u32,
    /// Number of backups of each partition: the K of the metadata.
    #[prost(uint32, tag = "18")]
    pub backups: u32,
    /// The next unused node id.
    #[prost(uint32, tag = "19")]
    pub next_node: u32,
    /// The next unused device id.
    #[prost(uint32, tag = "20")]
    pub next_device: u32,
    /// The next unused voter id.
    #[prost(uint64, tag = "21")]
    pub next_voter: u64,
    /// Settings that differ from their defaults. Read them with [`Self::policy`].
    #[prost(message, optional, tag = "22")]
    pub policy: Option<Policy>,
    /// The directories that had auto-prestage in release 0.5, sorted. The list has no effect.
    #[prost(bytes = "vec", repeated, tag = "23")]
    pub auto_prestage: Vec<Vec<u8>>,
    /// The quotas, sorted by group.
    #[prost(message, repeated, tag = "24")]
    pub quotas: Vec<Quota>,
    /// A version of the commands that every node is known to apply, or 0.
    #[prost(uint32, tag = "25")]
    pub command_version: u32,
}

/// A soft limit on the bytes that the files of a Unix group hold in the buffer.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Quota {
    /// The group.
    #[prost(uint32, tag = "1")]
    pub gid: u32,
    /// The limit. It is absent only in a command that removes the quota.
    #[prost(uint64, optional, tag = "2")]
    pub limit_bytes: Option<u64>,
}

/// An error from decoding or updating a map.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MapError {
    /// The bytes are not a map.
    #[error("cannot decode the cluster map: {0}")]
    Decode(String),
    /// Written by a newer version.
    #[error("cluster map has format {0}; this program supports up to {FORMAT_VERSION}")]
    Newer(u32),
    /// The map violates an invariant.
    #[error("cluster map is inconsistent: {0}")]
    Inconsistent(&'static str),
    /// The delta applies to a different map.
    #[error("map delta applies to epoch {base}, but the map has epoch {has}")]
    NotTheBase {
        /// Epoch of the map.
        has: u64,
        /// Epoch of the map to which the delta applies.
        base: u64,
    },
}

impl ClusterMap {
    /// Encodes the map.
    pub fn encode_map(&self) -> Vec<u8> {
        let mut map = self.clone();
        map.format = FORMAT_VERSION;
        map.encode_to_vec()
    }

    /// Decodes a map and checks that it is consistent.
    ///
    /// # Errors
    /// [`MapError`].
    pub fn decode_map(bytes: &[u8]) -> Result<Self, MapError> {
        let map = Self::decode(bytes).map_err(|error| MapError::Decode(error.to_string()))?;
        map.check_version()?;
        map.check()?;
        Ok(map)
    }

    pub(crate) const fn check_version(&self) -> Result<(), MapError> {
        if self.format > FORMAT_VERSION { Err(MapError::Newer(self.format)) } else { Ok(()) }
    }

    pub(crate) fn check(&self) -> Result<(), MapError> {
        if self.cluster.len() != 16 || self.bfs.len() != 16 {
            return Err(MapError::Inconsistent("a UUID is not 16 bytes long"));
        }
        if self.partitions.is_empty() {
            return Err(MapError::Inconsistent("no partitions"));
        }
        if !self.nodes.is_sorted_by_key(|n| n.id) || !self.devices.is_sorted_by_key(|d| d.id) {
            return Err(MapError::Inconsistent("entries are not sorted"));
        }
        let known = |id: u32| self.nodes.binary_search_by_key(&id, |n| n.id).is_ok();
        if !self.partitions.iter().all(|p| p.all_nodes().all(known))
            || !self.devices.iter().all(|d| known(d.node))
        {
            return Err(MapError::Inconsistent("an entry refers to an unknown node"));
        }
        if !(1..=16).contains(&self.data) || self.parity > 4 {
            return Err(MapError::Inconsistent("the geometry is not between 1+0 and 16+4"));
        }
        if !(20..=40).contains(&self.region_log2) {
            return Err(MapError::Inconsistent("the region size is not between 1 MiB and 1 TiB"));
        }
        Ok(())
    }

    /// The main address and the rails of each node that has not been removed. If several nodes
    /// have one address, the active one comes last.
    ///
    /// A server starts without a rail's address, so two can claim one by mistake. Neither then gets
    /// any rails, because requests could reach the wrong server.
    pub fn rails(&self) -> Vec<(&str, &[Rail])> {
        let mut nodes: Vec<&NodeEntry> = self.nodes.iter().filter(|n| !n.has_left()).collect();
        nodes.sort_by_key(|node| node.is_active());
        let mut owners = BTreeMap::<&str, BTreeSet<&str>>::new();
        for node in nodes.iter().filter(|node| node.is_active()) {
            for rail in &node.rails {
                owners.entry(&rail.address).or_default().insert(&node.address);
            }
        }
        let is_disputed =
            |rail: &Rail| owners.get(rail.address.as_str()).is_some_and(|owners| owners.len() > 1);
        let usable = |rails| if <[Rail]>::iter(rails).any(is_disputed) { &[] } else { rails };
        nodes.into_iter().map(|node| (node.address.as_str(), usable(&node.rails[..]))).collect()
    }

    /// Version of the contents.
    pub const fn map_epoch(&self) -> Epoch {
        Epoch(self.epoch)
    }

    /// Number of partitions.
    pub fn partition_count(&self) -> u32 {
        u32::try_from(self.partitions.len()).unwrap_or(u32::MAX)
    }

    /// The entry of a partition.
    pub fn partition(&self, id: PartitionId) -> Option<&PartitionEntry> {
        self.partitions.get(id.0 as usize)
    }

    /// The configuration number of a partition.
    pub fn config(&self, id: PartitionId) -> ConfigNumber {
        ConfigNumber(self.partition(id).map_or(0, |entry| entry.config))
    }

    /// Looks up a node.
    pub fn node(&self, id: NodeId) -> Option<&NodeEntry> {
        self.nodes.binary_search_by_key(&id.0, |n| n.id).ok().map(|at| &self.nodes[at])
    }

    /// Whether the node exists and is in service.
    pub fn is_active(&self, id: u32) -> bool {
        self.node(NodeId(id)).is_some_and(NodeEntry::is_active)
    }

    /// The active nodes that may hold partitions and blocks, in id order.
    pub fn data_nodes(&self) -> impl Iterator<Item = &NodeEntry> {
        self.nodes.iter().filter(|node| node.holds_data())
    }

    /// The data nodes that are down and can return, in id order.
    #[doc(hidden)]
    pub fn startable_nodes(&self) -> impl Iterator<Item = &NodeEntry> {
        let down = self.nodes.iter().filter(|node| node.state() == NodeState::Down);
        down.filter(|node| !node.witness && !node.damaged)
    }

    /// The advice for an operation that lacks an active data node.
    #[doc(hidden)]
    pub fn how_to_gain_a_node(&self) -> String {
        self.startable_nodes().next().map_or_else(
            || "add a node".to_owned(),
            |node| format!("start node {}, which is down", node.id),
        )
    }

    /// The partition entries with their ids.
    pub fn numbered(&self) -> impl Iterator<Item = (u32, &PartitionEntry)> {
        (0_u32..).zip(&self.partitions)
    }

    pub(crate) fn node_mut(&mut self, id: u32) -> Option<&mut NodeEntry> {
        let at = self.nodes.binary_search_by_key(&id, |n| n.id).ok()?;
        self.nodes.get_mut(at)
    }

    /// Looks up a device.
    pub fn device(&self, id: DeviceId) -> Option<&DeviceEntry> {
        self.devices.binary_search_by_key(&id.0, |d| d.id).ok().map(|at| &self.devices[at])
    }

    /// Whether a device or its node is being emptied.
    pub fn is_draining(&self, device: &DeviceEntry) -> bool {
        device.draining || self.node(NodeId(device.node)).is_some_and(|node| node.draining)
    }

    /// Whether the voter id was in use and has been retired, or belongs to an ejected node.
    pub fn is_former_voter(&self, voter: u64) -> bool {
        voter < self.next_voter && !self.nodes.iter().any(|n| n.voter == voter && !n.has_left())
    }

    /// Whether `node` is a voter, and a node that is not draining could take over its vote.
    pub fn vote_can_move(&self, node: &NodeEntry) -> bool {
        node.voter != 0 && self.nodes.iter().any(|n| n.is_active() && n.voter == 0 && !n.draining)
    }

    /// The quota of a group in bytes, if it has one.
    pub fn quota(&self, gid: u32) -> Option<u64> {
        self.quotas[self.quotas.binary_search_by_key(&gid, |quota| quota.gid).ok()?].limit_bytes
    }

    /// The settings for ejection, rebuild, scrub, unmap, and automatic sync and purge.
    pub fn policy(&self) -> Policy {
        self.policy.unwrap_or_default()
    }

    /// Incarnation of a device.
    pub fn device_incarnation(&self, id: DeviceId) -> Incarnation {
        Incarnation(self.device(id).map_or(0, |entry| entry.incarnation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn sample() -> ClusterMap {
        ClusterMap {
            format: 1,
            epoch: 3,
            cluster: vec![1; 16],
            bfs: vec![2; 16],
            nodes: vec![NodeEntry {
                id: 1,
                address: "a:1".into(),
                incarnation: 1,
                ..NodeEntry::default()
            }],
            devices: (0..4)
                .map(|id| DeviceEntry {
                    id,
                    uuid: vec![u8::try_from(id).expect("small"); 16],
                    incarnation: 1,
                    node: 1,
                    state: 0,
                    capacity_bytes: 1 << 30,
                    draining: false,
                    retired: false,
                })
                .collect(),
            partitions: vec![
                PartitionEntry { config: 1, primary: 1, ..PartitionEntry::default() };
                8
            ],
            data: 2,
            parity: 1,
            codec: 1,
            region_log2: 26,
            window_ticks: 60,
            deterministic: false,
            ..ClusterMap::default()
        }
    }

    #[test]
    fn map_round_trips_and_newer_format_is_rejected() {
        let map = sample();
        assert_eq!(ClusterMap::decode_map(&map.encode_map()), Ok(map.clone()));
        let newer = ClusterMap { format: 2, ..map };
        assert_eq!(ClusterMap::decode_map(&newer.encode_to_vec()), Err(MapError::Newer(2)));
    }

    #[test]
    fn inconsistent_map_is_rejected() {
        let mut map = sample();
        map.devices[2].node = 9;
        assert!(matches!(
            ClusterMap::decode_map(&map.encode_map()),
            Err(MapError::Inconsistent(_))
        ));
    }
}
