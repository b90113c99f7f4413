//! A cluster of one node, for the tests of the server's crates. The server does not use it.

use std::rc::Rc;

use bb_cluster::{ClusterMap, DeviceEntry, NodeEntry, PartitionEntry};
use bb_proto::{Incarnation, NodeId, Tick};
use bb_runtime::Rt;
use bb_transport::Address;

use crate::Shared;

const NODE: NodeId = NodeId(1);
/// The node's address.
pub const ADDRESS: &str = "n1";

/// A device of the node.
pub fn device(id: u32) -> DeviceEntry {
    DeviceEntry {
        id,
        uuid: vec![9; 16],
        incarnation: 1,
        node: NODE.0,
        capacity_bytes: 1 << 30,
        ..DeviceEntry::default()
    }
}

/// A 2+1 map in which the node has four devices, and is the primary of all `partitions` in the
/// configuration `config`.
pub fn map(partitions: u32, config: u64) -> ClusterMap {
    let node =
        NodeEntry { id: NODE.0, address: ADDRESS.into(), incarnation: 1, ..NodeEntry::default() };
    let partition = PartitionEntry { config, primary: NODE.0, ..PartitionEntry::default() };
    ClusterMap {
        format: 1,
        epoch: 1,
        cluster: vec![1; 16],
        bfs: vec![2; 16],
        nodes: vec![node],
        devices: (0..4).map(device).collect(),
        partitions: vec![partition; partitions as usize],
        data: 2,
        parity: 1,
        codec: 1,
        region_log2: 26,
        window_ticks: 60,
        ..ClusterMap::default()
    }
}

/// The shared state of one incarnation of the node.
pub fn shared(rt: &Rt, incarnation: Incarnation, map: ClusterMap, tick: Tick) -> Rc<Shared> {
    Rc::new(Shared::new(rt, NODE, Address::from(ADDRESS), incarnation, map, tick))
}
