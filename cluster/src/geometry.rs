//! Fits the parity group geometry to the available nodes, and lists the devices that may receive
//! blocks.

use bb_proto::{DeviceId, NodeId};

use crate::map::{ClusterMap, DeviceState};
use crate::placement::Candidate;

/// The unit across which the blocks of a parity group are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureDomain {
    /// Each block is on a different node, so the group survives K node failures.
    Nodes,
    /// Each block is on a different device only. There are fewer than 1+K nodes, so one node
    /// failure may lose more than K blocks. `bbadm cluster status` reports this.
    Devices,
}

/// The geometry and failure domain of new parity groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// N: as configured, or smaller if there are too few failure domains.
    pub data: u8,
    /// K: always as configured.
    pub parity: u8,
    /// The failure domain.
    pub apart: FailureDomain,
}

/// Returns the layout of new N+K groups, given the numbers of active nodes and active devices. N
/// shrinks if necessary; K never does. Returns `None` if there are fewer than 1+K devices.
pub fn layout(data: u8, parity: u8, nodes: usize, devices: usize) -> Option<Layout> {
    let needed = 1 + usize::from(parity);
    let (domains, apart) = if nodes >= needed {
        (nodes, FailureDomain::Nodes)
    } else {
        (devices, FailureDomain::Devices)
    };
    let data_max = domains.checked_sub(usize::from(parity)).filter(|data_max| *data_max > 0)?;
    let data = u8::try_from(data_max).unwrap_or(u8::MAX).min(data);
    (data > 0).then_some(Layout { data, parity, apart })
}

/// Returns the active devices on the active data nodes of `slice`, or of all slices if it is
/// `None`, except those that are draining. `load` supplies the load of each device.
pub fn candidates(
    map: &ClusterMap,
    slice: Option<&str>,
    load: impl Fn(DeviceId) -> u32,
) -> Vec<Candidate> {
    let fits = |node: u32| {
        let node = map.node(NodeId(node)).filter(|node| node.holds_data());
        node.is_some_and(|node| slice.is_none_or(|slice| node.slice == slice))
    };
    map.devices
        .iter()
        .filter(|d| d.state == DeviceState::Active as i32 && fits(d.node) && !map.is_draining(d))
        .map(|d| Candidate { device: DeviceId(d.id), node: d.node, load: load(DeviceId(d.id)) })
        .collect()
}

/// Returns the layout of new N+K groups over `candidates`, or `None` if there are too few.
pub fn layout_over(data: u8, parity: u8, candidates: &[Candidate]) -> Option<Layout> {
    let mut nodes: Vec<u32> = candidates.iter().map(|c| c.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    layout(data, parity, nodes.len(), candidates.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layout_shrinks_n_keeps_k_and_falls_back_to_devices() {
        let over = |nodes, devices| layout(8, 2, nodes, devices).map(|l| (l.data, l.apart));
        assert_eq!(over(12, 24), Some((8, FailureDomain::Nodes)));
        assert_eq!(over(6, 12), Some((4, FailureDomain::Nodes)));
        assert_eq!(over(3, 30), Some((1, FailureDomain::Nodes)));
        assert_eq!(over(2, 30), Some((8, FailureDomain::Devices)));
        assert_eq!(over(2, 5), Some((3, FailureDomain::Devices)));
        assert_eq!(over(2, 2), None);
        assert_eq!(over(0, 0), None);
    }
}
