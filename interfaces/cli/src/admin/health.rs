//! The health of a cluster, from the polls of an observer.

use std::time::Duration;

use bb_client::{ClusterView, Observer};
use bb_cluster::Annex;
use bb_health::Problem;
pub use bb_health::{Health, HealthState, NodeHealth, Spread, spread_text};
pub use bb_instances::admin::health;
use bb_proto::Kind;
use bb_proto::meta::{GetMap, GetMapReply};
use bb_runtime::Rt;

/// How long to wait for a transient state to end. A handover usually takes milliseconds, and the
/// nodes start to count their groups within a second of a change.
const SETTLE_WAIT: Duration = Duration::from_secs(4);

/// Polls until `is_transient` is false, for at most [`SETTLE_WAIT`]. Thus a planned change of the
/// map does not appear as a failure.
pub async fn poll_settled(
    rt: &Rt,
    observer: &Observer,
    is_transient: fn(&Health<'_>) -> bool,
) -> bb_client::Result<ClusterView> {
    let deadline = rt.now() + SETTLE_WAIT;
    loop {
        let view = observer.poll(super::POLL_TIMEOUT).await?;
        if !is_transient(&health(&view)) || rt.now() >= deadline {
            return Ok(view);
        }
        rt.sleep(Duration::from_millis(200)).await;
    }
}

/// Whether partitions are not served although every primary works, as during a handover.
pub fn primaries_are_changing(health: &Health<'_>) -> bool {
    let is_waiting = |problem: &Problem| matches!(problem, Problem::PartitionsWaiting(_));
    let mut primaries = health.nodes.iter().filter(|node| node.primaries > 0);
    health.problems.iter().any(is_waiting) && primaries.all(|node| node.state() == "active")
}

/// Fetches the annex from the node with the newest map. It is empty if that node does not reply.
pub async fn annex(observer: &Observer, view: &ClusterView) -> Annex {
    try_annex(observer, view).await.unwrap_or_default()
}

/// Like [`annex`], but returns `None` without a reply.
pub async fn try_annex(observer: &Observer, view: &ClusterView) -> Option<Annex> {
    let replied = view
        .reports
        .iter()
        .filter_map(|report| Some((report.status.as_ref().ok()?.epoch, &report.address)));
    let (_, address) = replied.max()?;
    let request = GetMap { epoch: u64::MAX, deltas: false, annex_epoch: Some(0) };
    let reply: Result<GetMapReply, _> =
        observer.request(address, Kind::GetMap, &request, super::POLL_TIMEOUT).await;
    reply.ok().and_then(|reply| Annex::decode_annex(&reply.annex).ok())
}

#[cfg(test)]
#[path = "health_tests.rs"]
pub(super) mod tests;
