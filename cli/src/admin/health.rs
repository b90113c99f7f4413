//! The health of a cluster, from one poll of an observer.

use bb_client::{ClusterView, Error, Observer};
use bb_cluster::Annex;
pub use bb_health::{Health, HealthState, NodeHealth, Spread, spread_text};
use bb_proto::Kind;
use bb_proto::meta::{GetMap, GetMapReply};

use crate::output::client_error;

/// Evaluates one poll of the cluster.
pub fn health(view: &ClusterView) -> Health<'_> {
    bb_health::evaluate(&view.map, |node| {
        let report = view.reports.iter().find(|report| report.node == node.0);
        report.ok_or_else(String::new)?.status.as_ref().map_err(|error| match error {
            Error::TimedOut { seconds } => format!("no answer for {seconds} s"),
            Error::Errno { errno: libc::ENOTCONN, .. } => {
                bb_health::connection_error(error.connection_failure())
            }
            error => client_error(error),
        })
    })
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
