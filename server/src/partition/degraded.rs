//! Counts the parity groups that have missing members under the current map.
//!
//! The counts are recomputed periodically, not maintained incrementally. They depend on the map
//! rather than on partition state, and one map change can affect millions of groups.

use bb_cluster::{ClusterMap, DeviceEntry, DeviceState};
use bb_proto::{DeviceId, Member, PgBody};

use super::host::PartitionHost;
use super::pg::Pg;

/// Counts of degraded groups whose home this node serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DegradedCounts {
    /// Groups with a missing member: its device has failed or its node is down.
    pub groups: u64,
    /// The subset of `groups` that miss more members than they have parity blocks.
    pub unreadable: u64,
    /// Groups with parity that have two blocks on one node. They were written while there were too
    /// few nodes, and tolerate fewer node failures than their geometry suggests.
    pub colocated: u64,
}

/// The node of each device, sorted by device id. It is `None` if the device is unavailable.
struct DeviceNodes(Vec<(DeviceId, Option<u32>)>);

impl DeviceNodes {
    fn of(map: &ClusterMap) -> Self {
        let is_available =
            |entry: &DeviceEntry| entry.state() == DeviceState::Active && map.is_active(entry.node);
        let node_of = |entry: &DeviceEntry| is_available(entry).then_some(entry.node);
        Self(map.devices.iter().map(|entry| (DeviceId(entry.id), node_of(entry))).collect())
    }

    /// An unknown device is not missing: it belongs to a newer map.
    fn is_missing(&self, device: DeviceId) -> bool {
        self.find(device) == Some(None)
    }

    fn node(&self, device: DeviceId) -> Option<u32> {
        self.find(device).flatten()
    }

    fn find(&self, device: DeviceId) -> Option<Option<u32>> {
        let at = self.0.binary_search_by_key(&device, |(device, _)| *device).ok()?;
        Some(self.0[at].1)
    }
}

impl DegradedCounts {
    fn add(&mut self, pg: &Pg, nodes: &DeviceNodes) {
        let PgBody::Blocks { members, parity, .. } = &pg.descriptor.body else { return };
        if pg.home.as_ref().is_none_or(|home| home.dead) {
            return;
        }
        let lost = members.iter().filter(|m| nodes.is_missing(m.device)).count();
        self.groups += u64::from(lost > 0);
        self.unreadable += u64::from(lost > usize::from(*parity));
        let shares = |(at, member): (usize, &Member)| {
            let node = nodes.node(member.device);
            node.is_some() && members[..at].iter().any(|other| nodes.node(other.device) == node)
        };
        self.colocated += u64::from(*parity > 0 && members.iter().enumerate().any(shares));
    }
}

impl PartitionHost {
    /// The latest counts, at most a few seconds old.
    pub fn degraded(&self) -> DegradedCounts {
        self.degraded.get()
    }

    /// Recomputes the counts.
    pub async fn count_degraded(&self) {
        let nodes = DeviceNodes::of(&self.env.shared.map());
        let mut sum = DegradedCounts::default();
        for partition in self.partitions() {
            for (_, pg) in partition.state().pgs.iter() {
                sum.add(pg, &nodes);
            }
            // Yield, so that the scan does not stall requests.
            self.env.rt.yield_now().await;
        }
        self.degraded.set(sum);
    }
}
