//! `/status.json`. Only the page relies on its keys, which `page/data.d.ts` describes.

use bb_cluster::{DeviceEntry, DeviceState, Event, slice_label};
use bb_health::rates::Rates;
use bb_health::{Health, HealthState, NodeHealth, Problem, smart, text};
use bb_proto::Tick;
use bb_proto::activity::{Counter, Counters, NodeActivity};
use bb_proto::meta::NodeStatus;
use bb_proto::rebalance::RebalanceStatus;
use serde_json::{Value, json};

use super::names::{self, Names};
use super::sample::Details;
use super::usage;

pub(super) fn document(health: &Health<'_>, details: &Details, names: &Names) -> Value {
    let (map, bytes, rebuild) = (health.map, &health.bytes, &health.rebuild);
    let nodes = health.nodes.iter().filter(|node| !node.entry.has_left());
    let nodes = nodes.map(|one| node(health, one, details.activity.get(&one.entry.id)));
    let engines = health.nodes.iter().filter_map(|node| node.status?.engine.as_ref());
    let pinned: u64 = engines.clone().map(|engine| engine.pinned_bytes).sum();
    let in_use: u64 = engines.clone().map(|engine| engine.in_use_bytes).sum();
    let purged_age_seconds = engines.filter_map(|engine| engine.purged_age_seconds).min();
    let events = details
        .events
        .as_ref()
        .map(|all| Vec::from_iter(all.iter().rev().map(|one| event(one, names))));
    let policy = map.policy();
    json!({
        "cluster": text::uuid(&map.cluster),
        "served_by": details.served_by,
        "time_ms": details.time_ms,
        "state": health.state().name(),
        "notes": notes(health),
        "geometry": format!("{}+{}", map.data, map.parity),
        "partitions": { "all": map.partitions.len(), "healthy": health.redundancy.full },
        "bytes": {
            "dirty": bytes.dirty, "pending": bytes.pending, "clean": bytes.clean, "pinned": pinned,
            "in_use": in_use,
        },
        "purged_age_seconds": purged_age_seconds,
        "unpublished_names": health.unpublished_names(),
        "thresholds": { "sync": policy.sync_percent(), "purge": policy.purge_percent() },
        "rebuild": {
            "text": rebuild.text(),
            "pending": rebuild.counts.pending_bytes,
            "done": rebuild.counts.done_bytes,
            "degraded_groups": health.groups.degraded,
            "after_seconds": policy.rebuild_after_s(),
        },
        "unsynced_seconds": details.activity.values().filter_map(|node| node.unsynced_seconds).max(),
        "rebalance": health.rebalance.as_ref().map(rebalance),
        "domains": bb_health::domains::summary(health),
        "encryption": bb_health::connections::encryption_text(health),
        "counter_names": Counter::NAMES,
        "nodes": Vec::from_iter(nodes),
        "events": events,
        "jobs": usage::jobs(&details.activity, names),
        "shows_names": names.are_shown,
    })
}

/// Three decimals keep a document short.
pub(super) fn rounded(rates: &Rates) -> Vec<f64> {
    rates.0.iter().map(|rate| (rate * 1e3).round() / 1e3).collect()
}

fn notes(health: &Health<'_>) -> Vec<Value> {
    let problems = health.problems.iter().map(|problem| {
        let (level, node) = match problem {
            Problem::NodeInactive { node, state, .. } if *state != "joining" => {
                ("down", Some(*node))
            }
            _ if problem.severity() == HealthState::Healthy => ("warning", None),
            _ => (problem.severity().name(), None),
        };
        (level, node, health.explain(problem))
    });
    let warnings = bb_health::warnings(health).into_iter().map(names::warning);
    let is_exposed = bb_health::domains::survives(health) == Some(false);
    let warnings = warnings.chain(bb_health::domains::summary(health).filter(|_| is_exposed));
    let all = problems.chain(warnings.map(|message| ("warning", None, message)));
    all.map(
        |(level, node, note)| json!({ "level": level, "node": node, "text": text::line(&note) }),
    )
    .collect()
}

fn rebalance(status: &RebalanceStatus) -> Value {
    json!({
        "state": status.state().name(),
        "text": bb_health::rebalance::text(status),
        "pending": status.pending_bytes(),
        "moved": status.moved_bytes,
    })
}

fn event(event: &Event, names: &Names) -> Value {
    let event = names.event(event);
    json!({
        "time_ms": event.time_ms,
        "kind": event.kind,
        "node": event.node,
        "text": text::line(&event.text),
        "cause": text::line(&event.cause),
    })
}

fn node(health: &Health<'_>, node: &NodeHealth<'_>, activity: Option<&NodeActivity>) -> Value {
    let own = health.map.devices.iter().filter(|d| d.node == node.entry.id && !d.retired);
    let impairment = health.annex.impairment(node.entry.id).map(|one| (one.since_ms, one.reason()));
    let outage = health.annex.outage(node.entry.id).map(|one| (one.since_ms, one.cause.clone()));
    let (since_ms, cause) = outage.or(impairment).unzip();
    json!({
        "id": node.entry.id,
        "address": node.entry.address,
        "state": node.state_text(),
        "slice": (!node.entry.witness).then(|| slice_label(&node.entry.slice)),
        "domain": health.annex.domains().name(node.entry.id),
        "maintenance": health.annex.domains().maintenance_left(node.entry.id, Tick(health.tick)) > 0,
        "since_ms": since_ms,
        "cause": text::line(cause.as_ref().unwrap_or(&node.error)),
        "memory": activity.and_then(|activity| activity.memory_bytes),
        "role": node.role(health.leader),
        "version": node.status.map(|status| &status.version),
        "devices": Vec::from_iter(own.map(|entry| device(health, entry, node.status))),
        "counters": activity.map(counters).or_else(|| node.status.and_then(status_counters)),
    })
}

/// The page computes rates from two of these with the same incarnation.
fn counters(activity: &NodeActivity) -> Value {
    json!({
        "incarnation": activity.incarnation,
        "seconds": activity.sampled_ns as f64 / 1e9,
        "cpu_us": activity.cpu_us,
        "values": activity.totals.values,
    })
}

/// The counters of a server that has reported its status, but not its activity.
fn status_counters(status: &NodeStatus) -> Option<Value> {
    let (traffic, devices) = (status.traffic.as_ref()?, &status.devices);
    let totals = Counters::of([
        (Counter::DeviceReadBytes, devices.iter().map(|one| one.read_bytes).sum::<u64>()),
        (Counter::DeviceWrittenBytes, devices.iter().map(|one| one.written_bytes).sum::<u64>()),
        (Counter::BfsReadBytes, traffic.bfs.read_bytes),
        (Counter::BfsWrittenBytes, traffic.bfs.written_bytes),
    ]);
    Some(json!({
        "incarnation": status.incarnation,
        "seconds": traffic.sampled_ns as f64 / 1e9,
        "cpu_us": null,
        "values": totals.values,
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
