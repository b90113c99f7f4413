//! The cluster's usage, as the accounting commands fetch it, and the reasons why it may be partial.

use std::time::Duration;

use bb_client::{ClusterMap, NodeUsage, Observer};
use bb_proto::accounting::{AccountingQuery, AccountingReply, Row};

use crate::output::{client_error, line};

/// The time within which a running client has reported a call: its interval, and a margin.
pub const REPORT_DELAY: Duration = Duration::from_millis(1_300);
/// How long to wait for a page. The server replies from memory.
pub const TIMEOUT: Duration = Duration::from_secs(2);

/// The replies of all nodes to one query.
pub struct ClusterUsage(pub Vec<NodeUsage>);

impl ClusterUsage {
    /// Queries the nodes of `map`.
    pub async fn fetch(observer: &Observer, map: &ClusterMap, query: &AccountingQuery) -> Self {
        Self(observer.usage(map, query, TIMEOUT).await)
    }

    /// Whether the replies count each partition exactly once.
    pub fn has_all_partitions(&self, map: &ClusterMap) -> bool {
        let mut counted: Vec<u32> =
            self.replies().flat_map(|(_, reply)| reply.partitions.clone()).collect();
        counted.sort_unstable();
        counted.into_iter().eq(0..map.partition_count())
    }

    /// Leaves out the nodes that have not replied if the others have all partitions, because no
    /// rows are missing then.
    pub fn without_needless_failures(mut self, map: &ClusterMap) -> Self {
        if self.has_all_partitions(map) {
            self.0.retain(|usage| usage.reply.is_ok());
        }
        self
    }

    /// The nodes that have replied, by id.
    pub fn replies(&self) -> impl Iterator<Item = (u32, &AccountingReply)> {
        self.0.iter().filter_map(|usage| Some((usage.node, usage.reply.as_ref().ok()?)))
    }

    /// The rows of all nodes, each with its node. An account can have a row on each node.
    pub fn rows(&self) -> impl Iterator<Item = (u32, &Row)> {
        self.replies().flat_map(|(node, reply)| reply.rows.iter().map(move |row| (node, row)))
    }

    /// True if the servers have left out the rows of other users.
    pub fn is_restricted(&self) -> bool {
        self.replies().any(|(_, reply)| reply.is_restricted)
    }

    /// A warning for each node that has not replied.
    pub fn missing(&self) -> Vec<String> {
        let warning = |usage: &NodeUsage| {
            let why = line(&client_error(usage.reply.as_ref().err()?));
            Some(format!("the figures are partial: node {} did not reply ({why})", usage.node))
        };
        self.0.iter().filter_map(warning).collect()
    }

    /// Like [`Self::missing`], and also warns of each node that has lost rows within the last
    /// `period_ms`: all rows at a restart, or those of a user that `is_shown` by eviction.
    pub fn gaps(&self, period_ms: u64, is_shown: impl Fn(u32) -> bool) -> Vec<String> {
        let warning = |usage: &NodeUsage| {
            let reply = usage.reply.as_ref().ok()?;
            let mut evictions = reply.evictions.iter().filter(|eviction| is_shown(eviction.uid));
            let why = if usage.has_restarted && reply.uptime_ms < period_ms {
                "has restarted, which resets its counts"
            } else if evictions.any(|eviction| eviction.last_age_ms <= period_ms) {
                "has evicted rows from its full table, or rows have expired"
            } else {
                return None;
            };
            Some(format!("the figures may be partial: node {} {why}", usage.node))
        };
        self.missing().into_iter().chain(self.0.iter().filter_map(warning)).collect()
    }
}
