//! Finds out before an ejection whether the remaining devices have room for the rebuild.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_client::{ClusterView, NodeEntry, Observer, candidates};
use bb_cluster::{devices_in_use, rebuild_shortfall};
use bb_proto::meta::DeviceStatus;
use bb_proto::rebuild::{RebuildDemand, Risk};
use bb_proto::{DeviceId, Kind};
use futures_util::future::join_all;

use crate::output::bytes;

/// How long a server may take to scan its groups.
const SCAN_TIMEOUT: Duration = Duration::from_secs(30);

/// What the rebuild of a node would do to the free space.
#[derive(Clone, Copy, Default)]
pub(super) struct RebuildSpace {
    /// At least this many bytes would find no room.
    pub shortfall_bytes: u64,
    /// The rebuild would take all the space that clients can use.
    pub fills_buffer: bool,
}

impl RebuildSpace {
    /// Asks the servers. `held_bytes` is the size of the node's blocks.
    pub(super) async fn query(
        observer: &Observer,
        view: &ClusterView,
        node: &NodeEntry,
        held_bytes: u64,
    ) -> Self {
        let question = Risk { devices: devices_in_use(&view.map, node) };
        let reachable = || view.reports.iter().filter(|report| report.status.is_ok());
        let calls = reachable().filter(|report| view.map.is_active(report.node)).map(|report| {
            let (address, kind) = (&report.address, Kind::RebuildDemand);
            observer.request::<_, RebuildDemand>(address, kind, &question, SCAN_TIMEOUT)
        });
        // Without all replies, as from older servers, only the totals are compared.
        let replies: Result<Vec<_>, _> = join_all(calls).await.into_iter().collect();
        let total = RebuildDemand { bytes: held_bytes, ..RebuildDemand::default() };
        let demand = replies.map_or(total, RebuildDemand::sum);
        let statuses = reachable().filter_map(|report| report.status.as_ref().ok());
        let devices: BTreeMap<DeviceId, &DeviceStatus> =
            statuses.flat_map(|s| &s.devices).map(|one| (DeviceId(one.device), one)).collect();
        let mut spares = candidates(&view.map, None, |_| 0);
        spares.retain(|spare| spare.node != node.id);
        // A rebuild may also use the reserve.
        let unused = |id: DeviceId| {
            devices.get(&id).map_or(0, |one| one.capacity_bytes.saturating_sub(one.used_bytes))
        };
        let for_clients = spares.iter().map(|spare| {
            let reported = devices.get(&spare.device).and_then(|one| one.free_bytes);
            reported.unwrap_or_else(|| unused(spare.device))
        });
        Self {
            fills_buffer: demand.bytes > 0 && demand.bytes >= for_clients.sum::<u64>(),
            shortfall_bytes: rebuild_shortfall(&demand, &spares, unused),
        }
    }

    /// The lines for the preview.
    pub(super) fn text(self) -> String {
        let effect = match self.shortfall_bytes {
            0 if self.fills_buffer => "would leave no space for new writes".to_owned(),
            0 => return String::new(),
            lack => format!("would NOT FIT: the other devices lack at least {}", bytes(lack)),
        };
        format!("  the rebuild {effect}\n  add a node first, or sync and purge files\n")
    }
}
