//! Fetches the nodes' activity: the latencies of applications, and the servers' own load.

use std::collections::BTreeMap;

use bb_client::{ClusterView, Observer};
use bb_proto::Kind;
use bb_proto::activity::{ActivityRequest, NodeActivity};
use futures_util::future::join_all;

use crate::admin::POLL_TIMEOUT;

/// Queries the nodes that replied in `view`, by node id. A node that fails is omitted.
pub async fn fetch(
    observer: &Observer,
    view: &ClusterView,
    request: ActivityRequest,
) -> BTreeMap<u32, NodeActivity> {
    let reachable = view.reports.iter().filter(|report| report.status.is_ok());
    let replies = reachable.map(async |report| {
        let reply = observer.request(&report.address, Kind::Activity, &request, POLL_TIMEOUT);
        let reply: NodeActivity = reply.await.ok()?;
        Some((report.node, reply))
    });
    join_all(replies).await.into_iter().flatten().collect()
}

/// The seconds between two replies. `None` if the server has restarted in between.
pub fn seconds_between(before: &NodeActivity, after: &NodeActivity) -> Option<f64> {
    let ns = after.sampled_ns.checked_sub(before.sampled_ns)?;
    (before.incarnation == after.incarnation && ns > 0).then(|| ns as f64 / 1e9)
}
