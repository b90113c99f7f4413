//! Status reports of a cluster's nodes.

use std::time::Duration;

use bb_cluster::NodeEntry;
use bb_proto::Kind;
use bb_proto::activity::{ActivityRequest, NodeActivity};
use bb_proto::meta::{self, NodeStatus};
use bb_transport::CallReply;
use futures_util::future::join_all;

use super::observe::Observer;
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

fn dirty_nodes(reports: &[NodeReport]) -> impl Iterator<Item = &str> {
    let is_dirty = |status: &NodeStatus| status.bytes.dirty + status.bytes.pending > 0;
    reports
        .iter()
        .filter(move |report| report.status.as_ref().is_ok_and(is_dirty))
        .map(|report| &*report.address)
}

impl Observer {
    /// See [`Client::unsynced_seconds`].
    pub async fn unsynced_seconds(&self, reports: &[NodeReport], timeout: Duration) -> Option<u64> {
        let ask = async |address| {
            let reply: NodeActivity = self
                .request(address, Kind::Activity, &ActivityRequest::default(), timeout)
                .await
                .ok()?;
            reply.unsynced_seconds
        };
        join_all(dirty_nodes(reports).map(ask)).await.into_iter().flatten().max()
    }
}

impl Client {
    /// The age of the oldest data that the backing file system lacks. `None` if the `reports` show no
    /// such data, or if no server replies.
    pub async fn unsynced_seconds(&self, reports: &[NodeReport]) -> Option<u64> {
        let ask = async |address| {
            let reply = self.inner.rpc.call_node(address, Kind::Activity, Vec::new()).await.ok()?;
            meta::decode::<NodeActivity>(&reply.body).ok()?.unsynced_seconds
        };
        join_all(dirty_nodes(reports).map(ask)).await.into_iter().flatten().max()
    }

    /// The runtime on which this client runs.
    #[doc(hidden)]
    pub fn runtime(&self) -> bb_runtime::Rt {
        self.inner.rt().clone()
    }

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
