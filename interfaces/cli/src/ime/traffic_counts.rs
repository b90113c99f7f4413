//! The traffic of client nodes since their last reset.
//!
//! A reset changes nothing on the servers, so it needs no rights and disturbs no other user. It
//! records each server's counts as a baseline, which later readings subtract.

use std::collections::BTreeMap;

use bb_proto::accounting::Row;
use serde::{Deserialize, Serialize};

use super::hosts::{have_same_domain, short_name};
use crate::usage::ClusterUsage;

/// Bytes written and bytes read.
pub type Traffic = [u64; 2];

/// The counts of a client node at its reset.
#[derive(Default, Serialize, Deserialize)]
struct Baseline {
    /// Milliseconds since 1970.
    reset_ms: u64,
    /// By [`row_name`].
    rows: BTreeMap<String, Traffic>,
    /// The servers that did not reply. Their later counts cannot be split at the reset.
    missing: Vec<u32>,
}

/// The baselines of one cluster, by the name in the node list.
#[derive(Default, Serialize, Deserialize)]
pub struct Baselines(BTreeMap<String, Baseline>);

/// The servers' rows at one time.
pub struct Reading<'a> {
    usage: &'a ClusterUsage,
    /// Milliseconds since 1970, just after the replies.
    time_ms: u64,
    by_short_name: BTreeMap<String, Vec<(u32, &'a Row)>>,
}

fn row_name(node: u32, row: &Row) -> String {
    format!("{node} {} {}", row.account.uid, row.account.host)
}

const fn traffic(row: &Row) -> Traffic {
    [row.usage.written_bytes, row.usage.read_bytes]
}

impl<'a> Reading<'a> {
    pub fn new(usage: &'a ClusterUsage, time_ms: u64) -> Self {
        let mut by_short_name = BTreeMap::<_, Vec<_>>::new();
        for (node, row) in usage.rows() {
            by_short_name.entry(short_name(&row.account.host)).or_default().push((node, row));
        }
        Self { usage, time_ms, by_short_name }
    }

    fn rows_of(&self, host: &str) -> impl Iterator<Item = (u32, &Row)> {
        let rows = self.by_short_name.get(&short_name(host)).into_iter().flatten().copied();
        rows.filter(move |(_, row)| have_same_domain(host, &row.account.host))
    }
}

impl Baselines {
    pub fn reset(&mut self, reading: &Reading<'_>, hosts: &[String]) {
        let failed = reading.usage.0.iter().filter(|node| node.reply.is_err());
        let missing: Vec<u32> = failed.map(|usage| usage.node).collect();
        for host in hosts {
            let rows = reading.rows_of(host).map(|(node, row)| (row_name(node, row), traffic(row)));
            let (reset_ms, missing) = (reading.time_ms, missing.clone());
            self.0.insert(host.clone(), Baseline { reset_ms, rows: rows.collect(), missing });
        }
    }

    /// When `host` was reset, in milliseconds since 1970.
    pub fn reset_ms(&self, host: &str) -> Option<u64> {
        self.0.get(host).map(|baseline| baseline.reset_ms)
    }

    /// The traffic of `host` since its reset, or all that the servers know if it has had none.
    pub fn traffic(&self, reading: &Reading<'_>, host: &str) -> Traffic {
        let none = Baseline::default();
        let baseline = self.0.get(host).unwrap_or(&none);
        let period_ms = reading.time_ms.saturating_sub(baseline.reset_ms);
        let mut sum = Traffic::default();
        for (node, row) in reading.rows_of(host) {
            // After a restart or an eviction, the row has begun again at zero.
            let is_new = row.usage.first_age_ms < period_ms.saturating_sub(AGE_ERROR_MS);
            if !is_new && baseline.missing.contains(&node) {
                continue;
            }
            let before = baseline.rows.get(&row_name(node, row)).filter(|_| !is_new);
            let pairs = traffic(row).into_iter().zip(before.copied().unwrap_or_default());
            for (sum, (now, before)) in sum.iter_mut().zip(pairs) {
                *sum = sum.saturating_add(now.saturating_sub(before));
            }
        }
        sum
    }

    /// The reasons why the traffic of `hosts` may be too low.
    pub fn warnings(&self, reading: &Reading<'_>, hosts: &[String]) -> Vec<String> {
        let baselines = || hosts.iter().filter_map(|host| self.0.get(host));
        let earliest = baselines().map(|baseline| baseline.reset_ms).min();
        let period_ms = earliest.map_or(0, |reset_ms| reading.time_ms.saturating_sub(reset_ms));
        let mut warnings = reading.usage.gaps(period_ms, |_| true);
        let missed = |node: &u32| baselines().any(|baseline| baseline.missing.contains(node));
        warnings.extend(reading.usage.replies().map(|(node, _)| node).filter(missed).map(|node| {
            format!("the figures may be partial: node {node} did not reply at the reset")
        }));
        warnings
    }
}

/// A reply is older than its reading by up to the timeout of the slowest server.
const AGE_ERROR_MS: u64 = 2_500;

#[cfg(test)]
mod tests {
    use bb_client::{Error, NodeUsage};
    use bb_proto::accounting::{Account, AccountingReply, Usage};

    use super::*;

    /// The replies of two nodes, each with its uptime in seconds and the bytes that a host wrote.
    fn usage(nodes: [Option<(u64, u64)>; 2]) -> ClusterUsage {
        let reply = |(seconds, written_bytes): (u64, u64)| {
            let account = Account { host: "N1.example.org".to_owned(), ..Account::default() };
            let uptime_ms = seconds * 1_000;
            let usage = Usage { written_bytes, first_age_ms: uptime_ms, ..Usage::default() };
            let rows = vec![Row { account, usage }];
            AccountingReply { rows, uptime_ms, ..AccountingReply::default() }
        };
        let node = |(node, figures): (u32, Option<_>)| {
            let reply = figures.map(reply).ok_or(Error::TimedOut { seconds: 2 });
            NodeUsage { node, has_restarted: true, reply }
        };
        ClusterUsage((1..).zip(nodes).map(node).collect())
    }

    /// Resets at 100 s. Returns the bytes written and the number of warnings at 200 s.
    fn between(at_reset: [Option<(u64, u64)>; 2], later: [Option<(u64, u64)>; 2]) -> (u64, usize) {
        let (mut baselines, hosts, later) = (Baselines::default(), ["n1".to_owned()], usage(later));
        baselines.reset(&Reading::new(&usage(at_reset), 100_000), &hosts);
        let reading = Reading::new(&later, 200_000);
        assert_eq!(baselines.traffic(&reading, "n1.example.com"), [0, 0]);
        (baselines.traffic(&reading, "n1")[0], baselines.warnings(&reading, &hosts).len())
    }

    #[test]
    fn traffic_before_the_reset_never_counts() {
        let both = [Some((100, 50)), Some((100, 70))];
        assert_eq!(between(both, [Some((200, 51)), Some((200, 72))]), (3, 0));
        assert_eq!(between(both, [Some((200, 51)), None]), (1, 1), "down now");
        assert_eq!(between(both, [Some((200, 51)), Some((10, 2))]), (3, 1), "restarted");
        assert_eq!(between([both[0], None], [Some((200, 51)), Some((200, 72))]), (1, 1));
    }
}
