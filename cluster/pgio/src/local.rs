//! Local placement: the first block of each group stays on the writer's host.

use bb_cluster::NodeEntry;
use bb_proto::{DeviceId, NodeId};

use crate::io::PgIo;

impl PgIo {
    /// Puts the first block of each new group on a node whose address has one of these hosts, as
    /// long as such a node accepts it. An empty list spreads all blocks.
    pub fn place_on(&self, hosts: Vec<String>) {
        *self.local_hosts.borrow_mut() = hosts;
    }

    /// True if placement is local, and the host has a server.
    pub fn has_local_node(&self) -> bool {
        self.places_locally() && self.view.map().data_nodes().any(|node| self.is_local_node(node))
    }

    pub(crate) fn places_locally(&self) -> bool {
        !self.local_hosts.borrow().is_empty()
    }

    pub(crate) fn is_local(&self, device: DeviceId) -> bool {
        self.places_locally() && {
            let map = self.view.map();
            let node = map.device(device).and_then(|entry| map.node(NodeId(entry.node)));
            node.is_some_and(|node| self.is_local_node(node))
        }
    }

    fn is_local_node(&self, node: &NodeEntry) -> bool {
        let host = node.address.rsplit_once(':').map_or(&*node.address, |(host, _)| host);
        self.local_hosts.borrow().iter().any(|own| own == host.trim_matches(['[', ']']))
    }
}
