//! Compares the settings of a file with the cluster map, and a geometry with the devices. This
//! module does no I/O.

use bb_bfs::ownership::cluster_of;
use bb_cluster::{ClusterMap, DeviceState, NodeEntry, layout};
use bb_proto::NodeId;
use serde::Serialize;

use super::Finding;
use crate::config::Config;

/// The current settings of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterSettings {
    /// The cluster's UUID.
    pub uuid: String,
    /// N+K.
    pub geometry: String,
    /// Number of partitions.
    pub partitions: u32,
    /// Region size of new files.
    pub region_bytes: u64,
    /// The placement, as bb.conf names it.
    pub placement: &'static str,
}

impl ClusterSettings {
    pub(super) fn of(map: &ClusterMap) -> Self {
        Self {
            uuid: cluster_of(map).to_string(),
            geometry: format!("{}+{}", map.data, map.parity),
            partitions: map.partition_count(),
            region_bytes: 1 << map.region_log2,
            placement: placement_name(map.deterministic),
        }
    }
}

const fn placement_name(deterministic: bool) -> &'static str {
    if deterministic { "deterministic" } else { "least-loaded" }
}

/// The values in the file that differ from `map`. `node` is this node's id, if it is a member. An
/// omitted key is not compared, because a joining node omits them all.
pub fn differences(config: &Config, map: &ClusterMap, node: Option<u32>) -> Vec<Finding> {
    let (file, lines, cluster) = (&config.cluster, config.lines, ClusterSettings::of(map));
    let mib = |bytes: u64| format!("{}MiB", bytes >> 20);
    let mut keys = vec![
        ("geometry", lines.geometry, format!("{}+{}", file.data, file.parity), cluster.geometry),
        (
            "partitions",
            lines.partitions,
            file.partitions.unwrap_or_default().to_string(),
            cluster.partitions.to_string(),
        ),
        ("region", lines.region, mib(file.region_bytes), mib(cluster.region_bytes)),
        (
            "placement",
            lines.placement,
            placement_name(file.deterministic).into(),
            cluster.placement.into(),
        ),
    ];
    let percent = |value: i32| if value < 0 { "never".to_owned() } else { format!("{value}%") };
    let policy = map.policy();
    let thresholds = [
        ("sync_threshold", lines.sync_threshold, file.sync_percent, policy.sync_percent()),
        ("purge_threshold", lines.purge_threshold, file.purge_percent, policy.purge_percent()),
    ];
    keys.extend(
        thresholds.map(|(key, line, here, there)| (key, line, percent(here), percent(there))),
    );
    let entry = node.and_then(|node| map.node(NodeId(node)));
    // The cluster assigns the id of a node that joins.
    if let Some(entry) = entry.filter(|_| file.join.is_empty()) {
        keys.push(("id", lines.id, config.node.id.to_string(), entry.id.to_string()));
    }
    let differing =
        keys.into_iter().filter(|(_, line, here, there)| line.is_some() && here != there);
    let differing = differing.map(|(key, line, here, there)| {
        let text = if bb_cluster::setting_named(key).is_some_and(|setting| !setting.is_fixed()) {
            format!(
                "{key} is {here} in the configuration, but the cluster uses {there}; correct or \
                 remove the key, or run `bbadm cluster set {key} {here}`"
            )
        } else {
            format!(
                "{key} is {here} in the configuration, but the cluster was formatted with \
                 {there}, which stays in effect"
            )
        };
        Finding { line, ..Finding::warning(key, text) }
    });
    differing.chain(entry.into_iter().flat_map(|entry| membership(config, entry))).collect()
}

fn membership(config: &Config, entry: &NodeEntry) -> Vec<Finding> {
    let (id, listen, mut findings) = (entry.id, &config.node.listen, Vec::new());
    if entry.has_left() || entry.damaged {
        let text = format!(
            "the cluster no longer accepts node {id} with this commit log. {}",
            crate::daemon::REJOIN_ADVICE
        );
        findings.push(Finding::unusable("log", text));
    }
    if entry.witness != config.node.witness {
        let text = format!(
            "witness is {} in the configuration, but node {id} was formatted with {}",
            config.node.witness, entry.witness
        );
        findings.push(Finding::warning("witness", text));
    }
    if entry.address != *listen {
        let text = format!(
            "listen is {listen} in the configuration, but the cluster knows node {id} at {}; the \
             node announces the new address when it starts",
            entry.address
        );
        findings.push(Finding::warning("listen", text));
    }
    findings
}

/// A warning if the node creates a cluster, and alone has too few devices for its geometry.
pub fn first_node_geometry(config: &Config) -> Option<Finding> {
    let cluster = &config.cluster;
    let finding = geometry("this node", cluster.data, cluster.parity, 1, config.devices.len())?;
    cluster.join.is_empty().then_some(Finding { line: config.lines.geometry, ..finding })
}

/// A warning if the cluster is too small for its geometry, even with all of its nodes running and
/// with one more node that has `joining` devices.
pub(super) fn cluster_geometry(map: &ClusterMap, joining: usize) -> Option<Finding> {
    let is_member = |id| map.node(NodeId(id)).is_some_and(|node| !node.has_left());
    let usable =
        map.devices.iter().filter(|d| d.state() == DeviceState::Active && is_member(d.node));
    let mut nodes: Vec<u32> = usable.map(|device| device.node).collect();
    let devices = nodes.len() + joining;
    nodes.sort_unstable();
    nodes.dedup();
    let (data, parity) = (u8::try_from(map.data).ok()?, u8::try_from(map.parity).ok()?);
    let owner = if joining > 0 { "the cluster with this node" } else { "the cluster" };
    geometry(owner, data, parity, nodes.len() + usize::from(joining > 0), devices)
}

/// Never an error: every cluster is too small until its other nodes have joined.
fn geometry(owner: &str, data: u8, parity: u8, nodes: usize, devices: usize) -> Option<Finding> {
    let width = u32::from(data) + u32::from(parity);
    let (needs, has, effect) = match layout(data, parity, nodes, devices) {
        Some(layout) if layout.data == data => return None,
        Some(layout) => {
            let by_nodes = layout.apart == bb_cluster::FailureDomain::Nodes;
            let (unit, has) = if by_nodes { ("nodes", nodes) } else { ("devices", devices) };
            (format!("{width} {unit}"), has, format!("parity groups are {}+{parity}", layout.data))
        }
        None => {
            let needs = format!("at least {} devices", u32::from(parity) + 1);
            (needs, devices, "nothing can be written".to_owned())
        }
    };
    let text = format!(
        "geometry {data}+{parity} needs {needs}, but {owner} has {has}; until more nodes join, {effect}"
    );
    Some(Finding::warning("geometry", text))
}

#[cfg(test)]
mod tests {
    use bb_cluster::{DeviceEntry, NodeState};

    use super::*;

    #[test]
    fn geometry_counts_stopped_and_joining_nodes_but_not_failed_devices() {
        let node =
            |id, state: NodeState| NodeEntry { id, state: state as i32, ..Default::default() };
        let device = |node, state: DeviceState| DeviceEntry {
            node,
            state: state as i32,
            ..Default::default()
        };
        let mut map = ClusterMap {
            data: 2,
            parity: 2,
            nodes: vec![
                node(1, NodeState::Active),
                node(2, NodeState::Down),
                node(3, NodeState::Left),
            ],
            devices: (1..=3).map(|node| device(node, DeviceState::Active)).collect(),
            ..ClusterMap::default()
        };
        map.devices.push(device(1, DeviceState::Failed));
        let text =
            |map: &ClusterMap, joining| cluster_geometry(map, joining).map(|f| f.detail.message);
        assert!(text(&map, 0).is_some_and(|t| t.contains("has 2; until more nodes join, nothing")));
        assert!(text(&map, 5).is_some_and(|t| t.contains("4 nodes") && t.ends_with("are 1+2")));
        map.parity = 1;
        assert_eq!(text(&map, 1), None);
    }
}
