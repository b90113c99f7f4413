//! The heartbeat graph. It is sparse, so heartbeat traffic grows linearly with the number of nodes.

use bb_proto::NodeId;

use crate::map::ClusterMap;
use crate::rendezvous::{HashPurpose, weight};

/// Number of monitors per node. Two must agree that the node has failed, and one may be down
/// itself.
pub const MONITORS_PER_NODE: usize = 3;

/// Returns the nodes that monitor `node`, sorted by id: the other active nodes with the highest
/// rendezvous weights. Witnesses are eligible.
pub fn monitors_of(map: &ClusterMap, node: NodeId) -> Vec<NodeId> {
    let mut all: Vec<u32> = map
        .nodes
        .iter()
        .filter(|other| other.is_active() && other.id != node.0)
        .map(|other| other.id)
        .collect();
    all.sort_by_key(|other| {
        std::cmp::Reverse((weight(HashPurpose::Heartbeat, node.0, *other), *other))
    });
    all.truncate(MONITORS_PER_NODE);
    all.sort_unstable();
    all.into_iter().map(NodeId).collect()
}

/// Returns the active nodes that `me` monitors, sorted by id.
pub fn monitored_by(map: &ClusterMap, me: NodeId) -> Vec<NodeId> {
    let active = map.nodes.iter().filter(|node| node.is_active() && node.id != me.0);
    active
        .map(|node| NodeId(node.id))
        .filter(|node| monitors_of(map, *node).contains(&me))
        .collect()
}
