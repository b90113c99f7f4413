//! `bbadm top --json`. Scripts depend on the keys, which `docs/reference/top.md` lists.

use bb_health::rates::Rates;
use bb_proto::activity::{Counter, Timed};
use serde_json::{Value, json};

use super::figures::{Device, Node, Snapshot, Usage};
use super::rates::{IoRates, OpRates};

/// One interval as one object.
pub fn object(snapshot: &Snapshot) -> Value {
    json!({
        "time_ns": snapshot.time.0,
        "cluster": snapshot.cluster,
        "problems": snapshot.problems,
        "applications": snapshot.applications.as_ref().map(applications_object),
        "throttled": super::throttled::objects(&snapshot.throttled),
        "total": usage_object(&snapshot.total),
        "nodes": snapshot.nodes.iter().map(node_object).collect::<Vec<_>>(),
    })
}

fn applications_object(rates: &Rates) -> Value {
    let of = |counter| number(Some(rates.get(counter)));
    let mut object = json!({
        "read_bytes_per_s": of(Counter::ReadBytes),
        "written_bytes_per_s": of(Counter::WrittenBytes),
        "reads_per_s": of(Counter::Reads),
        "writes_per_s": of(Counter::Writes),
        "metadata_ops_per_s": of(Counter::MetadataCalls),
    });
    add_timing(&mut object, rates);
    object
}

/// Adds the latencies of applications and the sources of their reads to `object`.
pub fn add_timing(object: &mut Value, rates: &Rates) {
    for (name, class) in ["read", "write", "flush", "metadata"].into_iter().zip(Timed::ALL) {
        object[format!("{name}_latency_us")] = number(rates.latency_us(class));
    }
    object["cache_hit_percent"] = number(rates.local_percent());
    object["buffer_hit_percent"] = number(rates.hit_percent());
    object["hit_bytes_per_s"] = number(Some(rates.get(Counter::HitBytes)));
    object["miss_bytes_per_s"] = number(Some(rates.get(Counter::MissBytes)));
}

/// An element of `nodes`.
pub fn node_object(node: &Node) -> Value {
    let mut object = usage_object(&node.usage);
    object["node"] = json!(node.id);
    object["address"] = json!(node.address);
    object["slice"] = json!(node.slice);
    object["domain"] = json!(node.domain);
    object["state"] = json!(node.state);
    object["error"] = text(&node.error);
    object["devices"] = node.devices.iter().map(device_object).collect();
    object
}

fn usage_object(usage: &Usage) -> Value {
    json!({
        "io": io_object(&usage.io),
        "space": usage.space,
        "log": usage.log,
        "metadata": usage.metadata,
        "dirty_bytes": usage.dirty_bytes,
        "pending_bytes": usage.pending_bytes,
        "clean_bytes": usage.clean_bytes,
        "deletable_bytes": usage.deletable_bytes,
        "pinned_bytes": usage.pinned_bytes,
        "in_use_bytes": usage.in_use_bytes,
        "cpu_percent": number(usage.cpu_percent),
        "memory_bytes": usage.memory_bytes,
        "engine": {
            "operations": usage.operations,
            "paused_files": usage.paused_files,
            "synced_bytes_per_s": number(usage.synced_bytes_per_s),
            "purged_bytes_per_s": number(usage.purged_bytes_per_s),
            "filled_bytes_per_s": number(usage.filled_bytes_per_s),
            "purged_age_seconds": usage.purged_age_seconds,
        },
        "bfs": {
            "read_bytes_per_s": number(usage.bfs_read_bytes_per_s),
            "written_bytes_per_s": number(usage.bfs_written_bytes_per_s),
            "calls_per_s": number(usage.bfs_calls.ops_per_s),
            "latency_us": number(usage.bfs_calls.latency_us()),
            "in_flight": usage.bfs_in_flight,
        },
    })
}

fn device_object(device: &Device) -> Value {
    json!({
        "device": device.id,
        "name": text(&device.name),
        "state": device.state,
        "problem": text(&device.problem),
        "io": io_object(&device.io),
        "in_flight": device.in_flight,
        "space": device.space,
    })
}

fn io_object(io: &IoRates) -> Value {
    let ops = |of: &OpRates| {
        json!({
            "ops_per_s": number(of.ops_per_s),
            "errors_per_s": number(of.errors_per_s),
            "latency_us": number(of.latency_us()),
        })
    };
    let transfers = |of: &OpRates| {
        let mut object = ops(of);
        object["bytes_per_s"] = number(of.bytes_per_s);
        object
    };
    json!({
        "read": transfers(&io.read),
        "write": transfers(&io.write),
        "flush": ops(&io.flush),
        "unmap": ops(&io.unmap),
        "queue_depth": number(io.queue_depth()),
    })
}

/// Six decimals keep one event per day visible, and the lines short.
pub fn number(value: Option<f64>) -> Value {
    json!(value.map(|value| (value * 1e6).round() / 1e6))
}

fn text(text: &str) -> Value {
    json!((!text.is_empty()).then_some(text))
}
