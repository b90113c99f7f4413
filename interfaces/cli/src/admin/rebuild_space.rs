//! Finds out before an ejection whether the remaining devices have room for the rebuild.

use std::time::Duration;

use bb_client::{ClusterView, NodeEntry, Observer};
use bb_cluster::{RebuildSpace, devices_in_use};
use bb_proto::Kind;
use bb_proto::rebuild::{RebuildDemand, Risk};
use futures_util::future::join_all;

use crate::output::bytes;

/// How long a server may take to scan its groups.
const SCAN_TIMEOUT: Duration = Duration::from_secs(30);

/// Asks the servers. `held_bytes` is the size of the node's blocks.
pub(super) async fn query(
    observer: &Observer,
    view: &ClusterView,
    node: &NodeEntry,
    held_bytes: u64,
) -> RebuildSpace {
    let question = Risk { devices: devices_in_use(&view.map, node) };
    let reachable = || view.reports.iter().filter(|report| report.status.is_ok());
    let calls = reachable().filter(|report| view.map.is_active(report.node)).map(|report| {
        let kind = Kind::RebuildDemand;
        observer.request::<_, RebuildDemand>(&report.address, kind, &question, SCAN_TIMEOUT)
    });
    // Without all replies, only the totals are compared.
    let replies: Result<Vec<_>, _> = join_all(calls).await.into_iter().collect();
    let total = RebuildDemand { bytes: held_bytes, ..RebuildDemand::default() };
    let demand = replies.map_or(total, RebuildDemand::sum);
    RebuildSpace::of(&view.map, node.id, &demand, reachable().flat_map(|report| &report.status))
}

/// The lines for the preview.
pub(super) fn text(space: RebuildSpace) -> String {
    let effect = match space.shortfall_bytes {
        0 if space.fills_buffer => "would leave no space for new writes".to_owned(),
        0 => return String::new(),
        lack => format!("would NOT FIT: the other devices lack at least {}", bytes(lack)),
    };
    format!("  the rebuild {effect}\n  add a node first, or sync and purge files\n")
}
