//! The warnings of `bbadm cluster status` about exhausted space. A cluster in which writers wait for
//! space is degraded, although it has lost neither data nor redundancy.

use std::collections::{BTreeMap, BTreeSet};

use bb_cluster::{layout_over, slice_label, write_candidates};
use bb_proto::meta::NodeStatus;

use super::evaluate::Health;
use super::pins;
use super::warning::Warning;

const REMEDY: &str = "run `bbctl sync` and then `bbctl purge`, or remove files";

/// The warnings for a cluster. Servers that do not report their free space cause none.
pub fn warnings(health: &Health<'_>) -> Vec<Warning> {
    let mut all = warnings_for(health, None);
    let slices = health.map.slices();
    for slice in slices.iter().filter(|_| slices.len() > 1) {
        let full = devices(health, Some(slice)).filter(|warning| warning.kind == "buffer_full");
        all.extend(full.map(|warning| Warning { kind: "slice_full", ..warning }));
    }
    if slices.len() > 1 {
        all.extend(slices.iter().filter_map(|slice| pins_fill(health, Some(slice))));
    } else {
        all.extend(pins_fill(health, None));
    }
    all
}

/// The warning that precedes those about full devices, if automatic work cannot prevent them.
fn pins_fill(health: &Health<'_>, slice: Option<&str>) -> Option<Warning> {
    let remedy = pins::remedy(health, slice)?;
    let is_full = devices(health, slice).is_some_and(|warning| warning.kind == "buffer_full");
    let usable = write_candidates(health.map, slice, |_| 0);
    (pins::is_tight(health, slice) && !is_full).then(|| Warning {
        kind: "pins_fill_space",
        nodes: Vec::from_iter(BTreeSet::from_iter(usable.iter().map(|candidate| candidate.node))),
        message: format!("{} is nearly full: {remedy}", name(slice)),
    })
}

fn name(slice: Option<&str>) -> String {
    slice.map_or_else(|| "the buffer".into(), |slice| format!("slice {}", slice_label(slice)))
}

fn remedy(health: &Health<'_>, slice: Option<&str>) -> String {
    pins::remedy(health, slice).unwrap_or_else(|| REMEDY.to_owned())
}

/// The warnings that make the writers of `slice` wait, or those without a slice.
pub fn obstacles(health: &Health<'_>, slice: Option<&str>) -> Vec<Warning> {
    let mut warnings = warnings_for(health, slice);
    warnings.retain(|warning| warning.kind != "devices_full");
    warnings
}

/// The warnings that concern the writers of `slice`, or those without a slice.
fn warnings_for(health: &Health<'_>, slice: Option<&str>) -> Vec<Warning> {
    let metadata = on_nodes(health, |s| is_exhausted(s.metadata_free_bytes, s.metadata_bytes_max))
        .map(|(nodes, named)| Warning {
            kind: "metadata_full",
            nodes,
            message: format!(
                "metadata space is full on {named}, so writers wait; {}",
                remedy(health, None)
            ),
        });
    let log =
        on_nodes(health, |s| is_exhausted(s.log_free_bytes, s.log_bytes)).map(|(nodes, named)| {
            Warning {
                kind: "log_full",
                nodes,
                message: format!(
                    "the commit log is full on {named}, so writers wait for a checkpoint; if this \
                 lasts, check the log device"
                ),
            }
        });
    [devices(health, slice), metadata, log].into_iter().flatten().collect()
}

/// A server rejects a request that does not fit, so the free space never quite reaches zero.
fn is_exhausted(free_bytes: Option<u64>, total_bytes: u64) -> bool {
    free_bytes.is_some_and(|free_bytes| free_bytes <= total_bytes / 100)
}

/// The nodes that meet a condition, as numbers and as text. `None` if there are none.
fn on_nodes(
    health: &Health<'_>,
    condition: impl Fn(&NodeStatus) -> bool,
) -> Option<(Vec<u32>, String)> {
    let replies = health.nodes.iter().filter_map(|node| node.status);
    let nodes: BTreeSet<u32> = replies.filter(|s| condition(s)).map(|s| s.node).collect();
    let numbers: Vec<String> = nodes.iter().map(u32::to_string).collect();
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    (!nodes.is_empty()).then(|| (Vec::from_iter(nodes), format!("{noun} {}", numbers.join(", "))))
}

fn devices(health: &Health<'_>, slice: Option<&str>) -> Option<Warning> {
    let replies = health.nodes.iter().filter_map(|node| node.status);
    let free_bytes: BTreeMap<u32, Option<u64>> =
        replies.flat_map(|status| &status.devices).map(|d| (d.device, d.free_bytes)).collect();
    let all = write_candidates(health.map, slice, |_| 0);
    let (full, rest): (Vec<_>, Vec<_>) =
        all.iter().copied().partition(|c| free_bytes.get(&c.device.0) == Some(&Some(0)));
    if full.is_empty() {
        return None;
    }
    // A client reduces N to fit the devices with space, but does not put more blocks on one node.
    let small = |count: u32| u8::try_from(count).unwrap_or(u8::MAX);
    let (data, parity) = (small(health.map.data), small(health.map.parity));
    let domain = |devices| layout_over(data, parity, devices).map(|layout| layout.apart);
    let is_writable = domain(&rest).is_some() && domain(&rest) == domain(&all);
    let counts = format!("{} of {} data devices have no free space", full.len(), all.len());
    let (name, remedy) = (name(slice), remedy(health, slice));
    let (kind, message) = if is_writable {
        ("devices_full", format!("{counts}, so writers use only the others; {remedy}"))
    } else {
        ("buffer_full", format!("{name} is full, so writers wait: {counts}; {remedy}"))
    };
    let nodes: BTreeSet<u32> = full.iter().map(|candidate| candidate.node).collect();
    Some(Warning { kind, nodes: Vec::from_iter(nodes), message })
}
