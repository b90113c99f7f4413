//! Reads the servers' accounting tables.

use std::time::Duration;

use bb_cluster::{ClusterMap, NodeEntry, NodeState};
use bb_proto::Kind;
use bb_proto::accounting::{AccountingQuery, AccountingReply, UsagePage};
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
        let all = self.usage_in_detail(map, query, timeout).await;
        all.into_iter().map(|(usage, _)| usage).collect()
    }

    /// Like [`Self::usage`]. Each node's usage comes with its last page, without the rows.
    #[doc(hidden)]
    pub async fn usage_in_detail(
        &self,
        map: &ClusterMap,
        query: &AccountingQuery,
        timeout: Duration,
    ) -> Vec<(NodeUsage, UsagePage)> {
        let has_served =
            |node: &&NodeEntry| !node.has_left() && node.state != NodeState::Joining as i32;
        join_all(map.nodes.iter().filter(has_served).map(async |node| {
            let mut last = UsagePage::default();
            let reply =
                self.usage_of(&node.address, query.clone(), timeout).await.map(|mut all| {
                    let rows = std::mem::take(&mut all.rows);
                    last = all.clone();
                    AccountingReply { rows, ..all.into() }
                });
            (NodeUsage { node: node.id, has_restarted: node.incarnation > 1, reply }, last)
        }))
        .await
    }

    async fn usage_of(
        &self,
        address: &str,
        mut query: AccountingQuery,
        timeout: Duration,
    ) -> Result<UsagePage> {
        let mut rows = Vec::new();
        loop {
            let page: UsagePage = self.request(address, Kind::Accounting, &query, timeout).await?;
            let last = page.rows.last().map(|row| row.account.clone());
            rows.extend(page.rows);
            if !page.more || last <= query.after {
                return Ok(UsagePage { rows, more: false, ..page });
            }
            query.after = last;
        }
    }
}
