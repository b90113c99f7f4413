//! Status reports of a cluster's nodes.

use bb_proto::Kind;
use bb_proto::meta::{self, NodeStatus};
use futures_util::future::join_all;

use crate::client::Client;
use crate::error::Result;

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

impl Client {
    /// Refreshes the cluster map and queries all its nodes in parallel.
    pub async fn node_reports(&self) -> Vec<NodeReport> {
        let rpc = &self.inner.rpc;
        rpc.refresh_map().await;
        let map = rpc.map();
        join_all(map.nodes.iter().map(async |node| {
            let status = match rpc.call_node(&node.address, Kind::NodeStatus).await {
                Ok(reply) => meta::decode(&reply.body).map_err(Into::into),
                Err(error) => Err(error),
            };
            NodeReport { node: node.id, address: node.address.clone(), status }
        }))
        .await
    }
}
