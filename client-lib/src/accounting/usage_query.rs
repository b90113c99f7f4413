//! Reads the servers' accounting tables.

use std::time::Duration;

use bb_cluster::{ClusterMap, NodeEntry, NodeState};
use bb_proto::Kind;
use bb_proto::accounting::{AccountingQuery, AccountingReply};
use futures_util::future::join_all;

use crate::cluster::observe::Observer;
use crate::error::Result;

/// One node's part of the cluster's usage.
#[derive(Debug, Clone)]
pub struct NodeUsage {
    /// The node's id.
    pub node: u32,
    /// False while the node's first server process runs.
    pub has_restarted: bool,
    /// All selected rows, or the error from querying the node.
    pub reply: Result<AccountingReply>,
}

impl Observer {
    /// Queries all nodes that have served, in parallel. `timeout` applies to each page.
    pub async fn usage(
        &self,
        map: &ClusterMap,
        query: &AccountingQuery,
        timeout: Duration,
    ) -> Vec<NodeUsage> {
        let has_served =
            |node: &&NodeEntry| !node.has_left() && node.state != NodeState::Joining as i32;
        join_all(map.nodes.iter().filter(has_served).map(async |node| {
            let reply = self.usage_of(&node.address, query.clone(), timeout).await;
            NodeUsage { node: node.id, has_restarted: node.incarnation > 1, reply }
        }))
        .await
    }

    async fn usage_of(
        &self,
        address: &str,
        mut query: AccountingQuery,
        timeout: Duration,
    ) -> Result<AccountingReply> {
        let mut rows = Vec::new();
        loop {
            let page: AccountingReply =
                self.request(address, Kind::Accounting, &query, timeout).await?;
            let last = page.rows.last().map(|row| row.account.clone());
            rows.extend(page.rows);
            if !page.more || last <= query.after {
                return Ok(AccountingReply { rows, more: false, ..page });
            }
            query.after = last;
        }
    }
}
