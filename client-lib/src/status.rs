//! Status reports of a cluster's nodes.

use bb_cluster::NodeEntry;
use bb_proto::Kind;
use bb_proto::meta::{self, NodeStatus};
use bb_transport::CallReply;
use futures_util::future::join_all;

use crate::client::Client;
use crate::error::{Error, Result};

/// A node of the cluster map, and its status.
#[derive(Debug, Clone)]
pub struct NodeReport {
    /// The node's id.
    pub node: u32,
    /// The node's address.
    pub address: String,
    /// The node's status, or the error from querying it.
    pub status: Result<NodeStatus>,
}

impl NodeReport {
    /// Builds the report from the reply to a request that was sent to the node's address. A reply
    /// of another node does not count: that node has taken over the address.
    pub(crate) fn new(node: &NodeEntry, reply: Result<CallReply>) -> Self {
        let status = reply.and_then(|reply| match meta::decode::<NodeStatus>(&reply.body)? {
            status if status.node == node.id => Ok(status),
            other => {
                Err(Error::not_connected(Some(&format!("node {} has its address", other.node))))
            }
        });
        Self { node: node.id, address: node.address.clone(), status }
    }
}

impl Client {
    /// Refreshes the cluster map and queries its nodes in parallel. Ejected nodes are omitted.
    pub async fn node_reports(&self) -> Vec<NodeReport> {
        let rpc = &self.inner.rpc;
        rpc.refresh_map().await;
        let map = rpc.map();
        join_all(map.nodes.iter().filter(|node| !node.has_left()).map(async |node| {
            NodeReport::new(node, rpc.call_node(&node.address, Kind::NodeStatus, Vec::new()).await)
        }))
        .await
    }
}
