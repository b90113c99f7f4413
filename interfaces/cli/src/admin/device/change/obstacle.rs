//! Decides whether a healthy device can be drained and retired without harm.

use bb_client::{ClusterView, DeviceEntry, candidates, layout_over};
use bb_proto::rebuild::RiskReply;

use super::name::status_of;
use crate::output::{bytes, counted};

/// A reason to refuse the removal of a device, unless it is forced.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Obstacle {
    pub errno: i32,
    /// The cause and the remedy.
    pub text: String,
    /// A drain would not finish, so a forced removal retires the device with its blocks.
    pub prevents_drain: bool,
}

/// Returns the most severe obstacle. `risk` is about the loss of `device`.
pub(super) fn find(view: &ClusterView, device: &DeviceEntry, risk: &RiskReply) -> Option<Obstacle> {
    let (map, node) = (&view.map, device.node);
    let blocking = |errno, text| Some(Obstacle { errno, text, prevents_drain: true });
    let minor =
        |errno, text: &str| Some(Obstacle { errno, text: text.into(), prevents_drain: false });
    if !map.is_active(node) {
        let text = format!("node {node} is down, so the blocks cannot be copied; start it first");
        return blocking(libc::EHOSTDOWN, text);
    }
    if bb_health::stopped_devices(map, status_of(view, node)).contains(&device) {
        return blocking(
            libc::EIO,
            "it has stopped, so its blocks cannot be copied; restore it first".to_owned(),
        );
    }
    if risk.partitions.len() < map.partitions.len() {
        return minor(libc::EAGAIN, "some partitions do not reply, so the effect is unknown");
    }
    let mut others = candidates(map, None, |_| 0);
    others.retain(|other| other.device.0 != device.id);
    if risk.immovable_groups > 0 {
        let groups = counted(risk.immovable_groups, "parity group");
        let text = format!("no device can take the blocks of {groups}; add a device or node first");
        return blocking(libc::ENOSPC, text);
    }
    // If every node has a block of each group, a block can only move within its node.
    let spans_all_nodes = map.data_nodes().count() <= (map.data + map.parity) as usize
        && others.iter().any(|other| other.node == node);
    let targets = others.iter().filter(|other| !spans_all_nodes || other.node == node);
    // A device that did not report its space is assumed to have enough.
    let free = targets.fold(0_u64, |sum, other| {
        let reported = status_of(view, other.node)
            .and_then(|status| status.devices.iter().find(|d| d.device == other.device.0));
        sum.saturating_add(reported.and_then(|d| d.free_bytes).unwrap_or(u64::MAX))
    });
    if risk.bytes > free {
        let [needed, free] = [risk.bytes, free].map(bytes);
        let text = format!(
            "its blocks need {needed}, but the devices that can take them have {free} free; add a \
             device, or sync and purge files"
        );
        return blocking(libc::ENOSPC, text);
    }
    if device.draining && risk.blocks > 0 && is_stuck_on_lost_groups(view) {
        let text = "its last blocks belong to unreadable groups; see `bbadm cluster lost`";
        return blocking(libc::EIO, text.to_owned());
    }
    let [data, parity] = [map.data, map.parity].map(|count| u8::try_from(count).unwrap_or(u8::MAX));
    if layout_over(data, parity, &others).is_none() {
        return minor(
            libc::ENOSPC,
            "too few devices would remain for new data; add a device first",
        );
    }
    None
}

/// Whether some groups are lost, and the rebuild has nothing else to do.
fn is_stuck_on_lost_groups(view: &ClusterView) -> bool {
    let all = || view.reports.iter().filter_map(|r| r.status.as_ref().ok()).map(|s| s.rebuild);
    all().all(|rebuild| rebuild.epoch == view.map.epoch && rebuild.pending_blocks == 0)
        && all().any(|rebuild| rebuild.lost_groups > 0)
}

#[cfg(test)]
mod tests {
    use bb_client::{ClusterMap, NodeEntry, NodeReport, NodeState, PartitionEntry};
    use bb_proto::meta::{DeviceStatus, NodeStatus};

    use super::*;

    /// A 2+1 cluster. Device `id` is on node `nodes[id - 1]`, and has 100 bytes free.
    fn view(nodes: &[u32]) -> ClusterView {
        let state = NodeState::Active as i32;
        let ids = 1..=nodes.iter().copied().max().unwrap();
        let devices: Vec<DeviceEntry> = (1..)
            .zip(nodes)
            .map(|(id, node)| DeviceEntry { id, node: *node, ..DeviceEntry::default() })
            .collect();
        let report = |node| {
            let own = devices.iter().filter(|d| d.node == node).map(|d| DeviceStatus {
                device: d.id,
                free_bytes: Some(100),
                ..DeviceStatus::default()
            });
            let status = NodeStatus { node, devices: own.collect(), ..NodeStatus::default() };
            NodeReport { node, address: String::new(), status: Ok(status) }
        };
        let reports = ids.clone().map(report).collect();
        let nodes = ids.map(|id| NodeEntry { id, state, ..NodeEntry::default() }).collect();
        let partitions = vec![PartitionEntry::default()];
        let map =
            ClusterMap { data: 2, parity: 1, nodes, devices, partitions, ..Default::default() };
        ClusterView { map, reports }
    }

    fn judge(view: &ClusterView, bytes: u64, partitions: Vec<u32>) -> Option<(i32, bool)> {
        let risk = RiskReply { blocks: bytes, bytes, partitions, ..RiskReply::default() };
        find(view, &view.map.devices[0], &risk).map(|found| (found.errno, found.prevents_drain))
    }

    #[test]
    fn space_on_other_nodes_counts_only_if_a_node_is_free() {
        assert_eq!(judge(&view(&[1, 1, 2, 3]), 100, vec![0]), None);
        assert_eq!(judge(&view(&[1, 1, 2, 3]), 101, vec![0]), Some((libc::ENOSPC, true)));
        assert_eq!(judge(&view(&[1, 1, 2, 3, 4]), 101, vec![0]), None);
    }

    #[test]
    fn forced_removal_drains_unless_that_is_impossible() {
        assert_eq!(judge(&view(&[1, 1, 2, 3]), 0, vec![]), Some((libc::EAGAIN, false)));
        assert_eq!(judge(&view(&[1, 2]), 0, vec![0]), Some((libc::ENOSPC, false)));
        let mut down = view(&[1, 1, 2, 3]);
        down.map.nodes[0].set_state(NodeState::Down);
        assert_eq!(judge(&down, 0, vec![0]), Some((libc::EHOSTDOWN, true)));
    }
}
