//! The health of a cluster, from one poll of an observer.

use bb_client::{ClusterView, Observer};
use bb_cluster::Annex;
pub use bb_health::{Health, HealthState, NodeHealth, Spread, spread_text};
pub use bb_instances::admin::health;
use bb_proto::Kind;
use bb_proto::meta::{GetMap, GetMapReply};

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
