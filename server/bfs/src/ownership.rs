//! Decides which cluster may use a backing file system. This module does no I/O.
//!
//! Two clusters on one file system do not see each other's dirty data, so the clients of one would
//! read the other's files as empty. See invariant 11 (BFS identity).

use std::collections::BTreeMap;
use std::fmt::Write;

use bb_cluster::ClusterMap;
use bb_commitlog::ClusterUuid;

use crate::process_id::ProcessId;

/// The number of servers that a message lists.
const LISTED_MAX: usize = 5;

/// The cluster that a marker names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The marker has version 1 and names no cluster. The next server that starts names it.
    Unnamed,
    /// The marker names a cluster, but still has version 1. A server may have no [`NodeRecord`].
    Migrating(ClusterUuid),
    /// The marker names a cluster, and has version 2.
    Named(ClusterUuid),
}

impl Owner {
    /// The cluster's UUID, if the marker has it.
    pub const fn cluster(self) -> Option<ClusterUuid> {
        match self {
            Self::Unnamed => None,
            Self::Migrating(cluster) | Self::Named(cluster) => Some(cluster),
        }
    }

    /// Checks that the marker names no other cluster than `ours`.
    ///
    /// # Errors
    /// [`OwnershipError::OtherCluster`].
    pub fn admit(self, ours: ClusterUuid) -> Result<(), OwnershipError> {
        match self.cluster() {
            Some(owner) if owner != ours => Err(OwnershipError::OtherCluster { owner, ours }),
            _ => Ok(()),
        }
    }
}

/// The contents of the marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// UUID of the backing file system.
    pub bfs: [u8; 16],
    /// The cluster that uses it.
    pub owner: Owner,
}

/// What a server records about itself on the backing file system, at format and at each start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRecord {
    /// Its cluster.
    pub cluster: ClusterUuid,
    /// Its node id.
    pub node: u32,
    /// The last incarnation that is durable in its log, or 0 before the first start.
    pub incarnation: u64,
    /// A hash of its host name, listen address and log path. Identifies it after its log is gone.
    pub location: u128,
    /// Its listen address.
    pub address: String,
}

/// The traces of one node on the backing file system.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeTrace {
    /// Its record. Under a marker of version 1, a node may have only lock files.
    pub record: Option<NodeRecord>,
    /// True if a process holds the node's latest lock file.
    pub is_running: bool,
}

/// The marker, and the traces of its cluster's nodes by node id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The marker.
    pub marker: Marker,
    /// Every node that has a record or a lock file.
    pub nodes: BTreeMap<u32, NodeTrace>,
}

/// What a server that is about to be formatted knows of its past.
#[derive(Clone, Copy, Debug)]
pub struct Past<'a> {
    /// The cluster map in its commit log, if the log is readable.
    pub map: Option<&'a ClusterMap>,
    /// The clusters that its data devices belong to.
    pub device_clusters: &'a [ClusterUuid],
    /// See [`NodeRecord::location`].
    pub location: u128,
}

/// Why a server or a new cluster may not use the backing file system.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OwnershipError {
    /// A new cluster would displace one that may still have servers.
    #[error(
        "the backing file system belongs to {}, and other servers of that cluster may \
         exist{servers}\n\
         to add this server to that cluster, set `join` in [cluster] to one of its servers\n\
         to replace that cluster, use `bbd format --take-over`; its servers stop, and data that it \
         has not synced is lost",
        owner.map_or("a cluster of an earlier release".to_owned(), |id| format!("cluster {id}"))
    )]
    InUse {
        /// The cluster, if the marker names it.
        owner: Option<ClusterUuid>,
        /// A list of its servers that starts with a colon, or nothing.
        servers: String,
    },
    /// The marker names another cluster than the server's.
    #[error(
        "the backing file system belongs to cluster {owner}, which has taken it over from cluster \
         {ours}\n\
         to add this server to the new cluster, set `join` in [cluster] to one of its servers and \
         run `bbd format --force`\n\
         to return the file system to cluster {ours} and its unsynced data, run `bbd take-over` on \
         one of its servers"
    )]
    OtherCluster {
        /// The cluster that the marker names.
        owner: ClusterUuid,
        /// The server's cluster.
        ours: ClusterUuid,
    },
    /// Another process runs as the same node, at another address.
    #[error(
        "node {node} is already running at {address}, so this commit log is a copy; stop that \
         server, or set `join` in [cluster] and run `bbd format --force` to make this a new node"
    )]
    Cloned {
        /// The node id.
        node: u32,
        /// The address of the running server.
        address: String,
    },
    /// The node has run with a later state of this log.
    #[error(
        "this commit log is an old copy, so node {node} would lack writes that it has \
         acknowledged; restore its current log and devices, or replace the node as the manual \
         describes under \"An old copy of a server's disks\""
    )]
    OldCopy {
        /// The node id.
        node: u32,
    },
}

/// The UUID of the cluster that `map` describes.
pub fn cluster_of(map: &ClusterMap) -> ClusterUuid {
    ClusterUuid(map.cluster.as_slice().try_into().unwrap_or_default())
}

impl Marker {
    /// True if `map` describes the cluster that this marker stands for.
    pub fn belongs_to(&self, map: &ClusterMap) -> bool {
        map.bfs == self.bfs && self.owner.admit(cluster_of(map)).is_ok()
    }
}

impl Evidence {
    /// Checks that a new cluster may replace the marker's without an explicit takeover. That needs
    /// proof that the server being formatted is the old cluster's only one.
    ///
    /// # Errors
    /// [`OwnershipError::InUse`].
    pub fn check_fresh_start(&self, past: Past<'_>) -> Result<(), OwnershipError> {
        let map = past.map.filter(|map| self.marker.belongs_to(map));
        let servers = self.servers(map);
        // Until the migration ends, only the map lists a node that joined and never started.
        let is_member = map.is_some()
            || matches!(self.marker.owner, Owner::Named(cluster)
                if past.device_clusters.contains(&cluster)
                    || self.records().any(|record| record.location == past.location));
        if is_member && servers.len() <= 1 && !self.nodes.values().any(|node| node.is_running) {
            return Ok(());
        }
        let mut text = String::new();
        for (at, (id, address)) in servers.iter().take(LISTED_MAX).enumerate() {
            let _ = write!(text, "{} node {id}", if at == 0 { ":" } else { "," });
            text.extend(address.map(|address| format!(" at {address}")));
            if self.nodes.get(id).is_some_and(|node| node.is_running) {
                text.push_str(" (running)");
            }
        }
        if servers.len() > LISTED_MAX {
            let _ = write!(text, " and {} more", servers.len() - LISTED_MAX);
        }
        Err(OwnershipError::InUse { owner: self.marker.owner.cluster(), servers: text })
    }

    /// True if every node of the cluster has a record, so that the marker can get version 2.
    pub fn is_fully_upgraded(&self, map: &ClusterMap) -> bool {
        let has_record = |id| self.nodes.get(id).is_some_and(|node| node.record.is_some());
        self.servers(Some(map)).keys().all(has_record)
    }

    fn records(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.values().filter_map(|node| node.record.as_ref())
    }

    /// The nodes that may exist, each with its address if that is known.
    fn servers<'a>(&'a self, map: Option<&'a ClusterMap>) -> BTreeMap<u32, Option<&'a str>> {
        let address = |node: &'a NodeTrace| node.record.as_ref().map(|r| r.address.as_str());
        let mut servers: BTreeMap<_, _> =
            self.nodes.iter().map(|(id, node)| (*id, address(node))).collect();
        for node in map.iter().flat_map(|map| &map.nodes) {
            if node.has_left() {
                servers.remove(&node.id);
            } else {
                servers.insert(node.id, Some(node.address.as_str()));
            }
        }
        servers
    }
}

impl NodeTrace {
    /// Checks that `process`, which is about to start at `address`, has the node's current log.
    ///
    /// # Errors
    /// [`OwnershipError::Cloned`] or [`OwnershipError::OldCopy`].
    pub fn check_start(&self, process: ProcessId, address: &str) -> Result<(), OwnershipError> {
        let Some(record) = &self.record else { return Ok(()) };
        let node = record.node;
        // A held lock alone proves nothing: it can outlive a power loss of this machine.
        if self.is_running && record.address != address {
            return Err(OwnershipError::Cloned { node, address: record.address.clone() });
        }
        let logged = process.incarnation.0.saturating_sub(1);
        if logged < record.incarnation {
            return Err(OwnershipError::OldCopy { node });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bb_cluster::NodeEntry;

    use super::*;

    const OURS: ClusterUuid = ClusterUuid([1; 16]);
    const BFS: [u8; 16] = [2; 16];
    const HERE: u128 = 3;
    const BLANK: Past<'_> = Past { map: None, device_clusters: &[], location: HERE + 1 };

    fn map(ids: &[u32]) -> ClusterMap {
        let nodes = ids.iter().map(|id| NodeEntry { id: *id, ..NodeEntry::default() }).collect();
        ClusterMap { cluster: OURS.0.to_vec(), bfs: BFS.to_vec(), nodes, ..ClusterMap::default() }
    }

    /// The nodes in `recorded` have a record, and those in `locked` have only lock files.
    fn evidence(owner: Owner, recorded: &[u32], locked: &[u32]) -> Evidence {
        let mut nodes: BTreeMap<_, _> =
            locked.iter().map(|id| (*id, NodeTrace::default())).collect();
        for &node in recorded {
            let address = format!("n{node}");
            let record =
                NodeRecord { cluster: OURS, node, incarnation: 1, location: HERE, address };
            nodes.insert(node, NodeTrace { record: Some(record), is_running: false });
        }
        Evidence { marker: Marker { bfs: BFS, owner }, nodes }
    }

    #[test]
    fn only_server_may_start_afresh_if_it_proves_its_identity() {
        let (map, mut single) = (map(&[1]), evidence(Owner::Named(OURS), &[1], &[]));
        let by_log = Past { map: Some(&map), ..BLANK };
        let by_device = Past { device_clusters: &[OURS], ..BLANK };
        let by_location = Past { location: HERE, ..BLANK };
        for past in [by_log, by_device, by_location] {
            assert_eq!(single.check_fresh_start(past), Ok(()));
        }
        assert!(single.check_fresh_start(BLANK).is_err());

        for owner in [Owner::Unnamed, Owner::Migrating(OURS)] {
            let old = evidence(owner, &[], &[1]);
            assert_eq!(old.check_fresh_start(by_log), Ok(()));
            assert!(old.check_fresh_start(by_device).is_err());
        }
        let displaced = evidence(Owner::Named(ClusterUuid([9; 16])), &[], &[1]);
        assert!(displaced.check_fresh_start(by_log).is_err());

        single.nodes.values_mut().for_each(|node| node.is_running = true);
        assert!(single.check_fresh_start(by_log).is_err());
    }

    #[test]
    fn any_trace_of_a_second_server_prevents_a_fresh_start() {
        let cases = [
            (evidence(Owner::Named(OURS), &[1, 2], &[]), map(&[1])),
            (evidence(Owner::Unnamed, &[], &[1, 2]), map(&[1])),
            (evidence(Owner::Unnamed, &[], &[1]), map(&[1, 2])),
        ];
        for (evidence, map) in cases {
            let refused = evidence.check_fresh_start(Past { map: Some(&map), ..BLANK });
            let text = refused.unwrap_err().to_string();
            assert!(["node 2", "`join`", "--take-over"].iter().all(|w| text.contains(w)), "{text}");
        }
    }

    #[test]
    fn migration_ends_when_every_node_has_a_record() {
        let owner = Owner::Migrating(OURS);
        assert!(!evidence(owner, &[1], &[]).is_fully_upgraded(&map(&[1, 2])));
        assert!(!evidence(owner, &[1], &[2]).is_fully_upgraded(&map(&[1])));
        assert!(evidence(owner, &[1, 2], &[]).is_fully_upgraded(&map(&[1, 2])));
    }
}
