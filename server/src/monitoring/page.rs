//! The status page, and the data that it fetches. The data has no names of users' files.

use bb_cluster::{DeviceEntry, DeviceState};
use bb_health::{Health, NodeHealth, Warning, smart, text};
use bb_proto::meta::NodeStatus;
use serde_json::{Value, json};

use super::http::Reply;
use super::sample::Sample;

pub(super) fn html() -> Reply {
    let page = concat!(
        include_str!("page/page.html"),
        "<style>\n",
        include_str!("page/page.css"),
        "</style>\n<script type=\"module\">\n",
        include_str!("page/page.js"),
        "</script>\n</html>\n"
    );
    Reply::ok("text/html; charset=utf-8", page)
}

/// `/status.json`. Only the page relies on its keys.
pub(super) fn status(sample: &Sample) -> Reply {
    let object = sample.health().map(|health| cluster(&health, sample.status.node));
    Reply::ok("application/json", &json!(object).to_string())
}

fn cluster(health: &Health<'_>, served_by: u32) -> Value {
    let (map, bytes, rebuild) = (health.map, &health.bytes, &health.rebuild);
    let nodes = health.nodes.iter().filter(|node| !node.entry.has_left());
    json!({
        "cluster": text::uuid(&map.cluster),
        "served_by": served_by,
        "state": health.state().name(),
        "problems": Vec::from_iter(health.problems.iter().map(ToString::to_string)),
        "warnings": Vec::from_iter(bb_health::warnings(health).into_iter().map(warning)),
        "geometry": format!("{}+{}", map.data, map.parity),
        "partitions": { "all": map.partitions.len(), "healthy": health.redundancy.full },
        "bytes": { "dirty": bytes.dirty, "pending": bytes.pending, "clean": bytes.clean },
        "rebuild": {
            "text": rebuild.text(),
            "pending": rebuild.counts.pending_bytes,
            "done": rebuild.counts.done_bytes,
            "degraded_groups": health.groups.degraded,
        },
        "nodes": Vec::from_iter(nodes.map(|one| node(health, one))),
    })
}

fn warning(warning: Warning) -> String {
    match warning.kind {
        // The message quotes errors, which can name files.
        "sync_paused" => {
            "the automatic sync of some files has failed; see `bbadm cluster status`".into()
        }
        _ => warning.message,
    }
}

fn node(health: &Health<'_>, node: &NodeHealth<'_>) -> Value {
    let own = health.map.devices.iter().filter(|d| d.node == node.entry.id && !d.retired);
    json!({
        "id": node.entry.id,
        "address": node.entry.address,
        "state": node.state_text(),
        "role": node.role(health.leader),
        "version": node.status.map(|status| &status.version),
        "devices": Vec::from_iter(own.map(|entry| device(health, entry, node.status))),
        "counters": node.status.and_then(counters),
    })
}

/// The page computes rates from two of these with the same incarnation.
fn counters(status: &NodeStatus) -> Option<Value> {
    let traffic = status.traffic.as_ref()?;
    Some(json!({
        "incarnation": status.incarnation,
        "seconds": traffic.sampled_ns as f64 / 1e9,
        "read": status.devices.iter().map(|device| device.read_bytes).sum::<u64>(),
        "written": status.devices.iter().map(|device| device.written_bytes).sum::<u64>(),
        "bfs_read": traffic.bfs.read_bytes,
        "bfs_written": traffic.bfs.written_bytes,
    }))
}

fn device(health: &Health<'_>, entry: &DeviceEntry, node: Option<&NodeStatus>) -> Value {
    let status = node.and_then(|node| node.devices.iter().find(|d| d.device == entry.id));
    let smart = status.and_then(|status| status.health);
    let warnings = smart.map(|smart| smart::warnings(&smart)).unwrap_or_default();
    let state = match status {
        _ if entry.state() == DeviceState::Failed => "failed",
        None => "offline",
        Some(status) if !status.problem.is_empty() => "failed",
        Some(_) if health.map.is_draining(entry) => "draining",
        Some(_) if !warnings.is_empty() => "warning",
        Some(_) => "healthy",
    };
    json!({
        "id": entry.id,
        "state": state,
        "name": status.map(|status| &status.name),
        "capacity": status.map_or(entry.capacity_bytes, |status| status.capacity_bytes),
        "used": status.map(|status| status.used_bytes),
        "celsius": smart.and_then(|smart| smart.temperature_celsius),
        "warnings": warnings,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paused_sync_is_shown_without_its_errors() {
        let message = "file 1: cannot write secret.dat".to_owned();
        assert!(
            !warning(Warning { kind: "sync_paused", nodes: vec![], message }).contains("secret")
        );
    }
}
