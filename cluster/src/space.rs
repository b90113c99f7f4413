//! Calculates how much fits on a set of devices, given that a group's blocks must stay apart.

use std::collections::BTreeMap;

use bb_proto::DeviceId;
use bb_proto::meta::{DeviceStatus, NodeStatus};
use bb_proto::rebuild::RebuildDemand;

use crate::geometry::{FailureDomain, candidates, layout_over};
use crate::map::ClusterMap;
use crate::placement::Candidate;

/// The file data that full groups can store in the `free` bytes of `devices`. As in a client, N
/// shrinks when too few failure domains have space. The space of the last K domains is unusable.
pub fn writable_bytes(
    map: &ClusterMap,
    devices: &[Candidate],
    free: impl Fn(DeviceId) -> u64,
) -> u64 {
    let [data, parity] = [map.data, map.parity].map(|n| u8::try_from(n).unwrap_or(u8::MAX));
    let Some(layout) = layout_over(data, parity, devices) else { return 0 };
    let mut by_domain: BTreeMap<u32, u128> = BTreeMap::new();
    for one in devices {
        let domain = if layout.apart == FailureDomain::Nodes { one.node } else { one.device.0 };
        *by_domain.entry(domain).or_default() += u128::from(free(one.device));
    }
    let mut left: Vec<u128> = by_domain.into_values().collect();
    left.sort_unstable_by(|a, b| b.cmp(a));
    let mut total = 0;
    for data in (1..=layout.data).rev() {
        let width = usize::from(data) + usize::from(parity);
        // The largest domains take at most one block of each group. The rest must hold the others.
        let bound = |large| left.iter().skip(large).sum::<u128>() / (width - large) as u128;
        let per_member = (0..width).map(bound).min().unwrap_or(0);
        total += per_member * u128::from(data);
        for bytes in &mut left {
            *bytes = bytes.saturating_sub(per_member);
        }
    }
    u64::try_from(total).unwrap_or(u64::MAX)
}

/// What the rebuild of a node would do to the free space.
#[derive(Clone, Copy, Debug, Default)]
pub struct RebuildSpace {
    /// At least this many bytes would find no room.
    pub shortfall_bytes: u64,
    /// The rebuild would take all the space that clients can use.
    pub fills_buffer: bool,
}

impl RebuildSpace {
    /// Compares the `demand` of `node` with the free space in the other nodes' `statuses`. A device
    /// without a status counts as full.
    pub fn of<'a>(
        map: &ClusterMap,
        node: u32,
        demand: &RebuildDemand,
        statuses: impl IntoIterator<Item = &'a NodeStatus>,
    ) -> Self {
        let reported = statuses.into_iter().flat_map(|status| &status.devices);
        let devices: BTreeMap<DeviceId, &DeviceStatus> =
            reported.map(|device| (DeviceId(device.device), device)).collect();
        let mut spares = candidates(map, None, |_| 0);
        spares.retain(|spare| spare.node != node);
        // A rebuild may also use the reserve.
        let unused = |id: DeviceId| {
            let device = devices.get(&id);
            device.map_or(0, |device| device.capacity_bytes.saturating_sub(device.used_bytes))
        };
        let for_clients = spares.iter().map(|spare| {
            let free_bytes = devices.get(&spare.device).and_then(|device| device.free_bytes);
            free_bytes.unwrap_or_else(|| unused(spare.device))
        });
        Self {
            fills_buffer: demand.bytes > 0 && demand.bytes >= for_clients.sum::<u64>(),
            shortfall_bytes: rebuild_shortfall(demand, &spares, unused),
        }
    }
}

/// The bytes of a rebuild that cannot fit in the `free` bytes of `spares`. It is a lower bound.
pub fn rebuild_shortfall(
    demand: &RebuildDemand,
    spares: &[Candidate],
    free: impl Fn(DeviceId) -> u64,
) -> u64 {
    let room = |spare: &Candidate| {
        let excluded = demand.excluded_bytes.get(&spare.device.0).copied().unwrap_or(0);
        free(spare.device).min(demand.bytes.saturating_sub(excluded))
    };
    spares.iter().map(room).fold(demand.bytes, u64::saturating_sub)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(count: u32, per_node: u32) -> Vec<Candidate> {
        (0..count)
            .map(|id| Candidate { device: DeviceId(id), node: id / per_node, load: 0 })
            .collect()
    }

    #[test]
    fn writable_space_needs_enough_failure_domains() {
        let map = ClusterMap { data: 2, parity: 1, ..ClusterMap::default() };
        let writable = |per_node, free: [u64; 4]| {
            writable_bytes(&map, &candidates(4, per_node), |id| free[id.0 as usize])
        };
        assert_eq!(writable(1, [30, 30, 30, 30]), 80);
        assert_eq!(writable(1, [0, 0, 0, 60]), 0);
        assert_eq!(writable(1, [10, 10, 10, 60]), 30);
        assert_eq!(writable(1, [0, 10, 50, 60]), 20 + 40, "2+1, and then 1+1");
        assert_eq!(writable(2, [0, 0, 60, 60]), 0, "both devices are on one node");
        assert_eq!(writable(4, [0, 0, 60, 60]), 60, "a single node spreads over its devices");
    }

    #[test]
    fn free_space_of_a_member_does_not_help_its_own_groups() {
        let demand = RebuildDemand { bytes: 30, excluded_bytes: [(0, 25)].into() };
        let shortfall = |free: [u64; 2]| {
            rebuild_shortfall(&demand, &candidates(2, 1), |id| free[id.0 as usize])
        };
        assert_eq!([[900, 10], [900, 25], [0, 29]].map(shortfall), [15, 0, 1]);
    }
}
