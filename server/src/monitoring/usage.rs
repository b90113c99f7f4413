//! The page's lists of the busiest jobs and the fullest quotas.

use std::collections::BTreeMap;

use bb_cluster::ClusterMap;
use bb_health::rates::Rates;
use bb_proto::activity::{NodeActivity, busiest};
use bb_proto::quota::GroupUsageReply;
use serde_json::{Value, json};

use super::names::{Id, Names};
use super::status::rounded;

/// The length of both lists.
const ROWS_MAX: usize = 10;

pub(super) fn jobs(nodes: &BTreeMap<u32, NodeActivity>, names: &Names) -> Value {
    let rows = nodes.values().flat_map(|node| &node.accounts);
    let chosen = busiest(rows.map(|row| (&row.account, &row.counters)), ROWS_MAX);
    let jobs = chosen.iter().map(|job| {
        let (account, mut rates) = (&job.account, Rates::default());
        for node in nodes.values() {
            if let Some(row) = node.accounts.iter().find(|row| row.account == *account) {
                rates.add(&row.counters, node.accounts_ms as f64 / 1e3);
            }
        }
        let user = names.of(Id::User(account.uid));
        json!({ "job": names.job(&account.job), "user": user, "rates": rounded(&rates) })
    });
    jobs.collect()
}

/// `/quotas.json`
pub(super) fn quotas(map: &ClusterMap, replies: Vec<GroupUsageReply>, names: &Names) -> Value {
    let usage = GroupUsageReply::sum(replies);
    let rows = map.quotas.iter().filter_map(|quota| {
        let at = usage.groups.binary_search_by_key(&quota.gid, |group| group.gid);
        let group = at.map(|at| usage.groups[at].clone()).unwrap_or_default();
        Some((quota.gid, group, quota.limit_bytes?))
    });
    let mut rows = Vec::from_iter(rows);
    rows.sort_by_key(|(_, group, limit)| {
        std::cmp::Reverse((u128::from(group.bytes()) << 32) / u128::from(*limit).max(1))
    });
    let fullest = rows.iter().take(ROWS_MAX).map(|(gid, group, limit)| {
        let name = names.of(Id::Group(*gid));
        json!({ "group": name, "used": group.bytes(), "dirty": group.dirty_bytes, "limit": limit })
    });
    json!({
        "count": rows.len(),
        "over": rows.iter().filter(|(_, group, limit)| group.bytes() > *limit).count(),
        "is_complete": !usage.is_counting && usage.partitions == map.partition_count(),
        "fullest": Vec::from_iter(fullest),
    })
}
