//! The text output of `bbadm cluster status`. Eight nodes fit on one screen.

use std::fmt::Write as _;

use bb_client::{ClusterMap, DeviceState, slice_label, slice_labels};
use bb_health::smart;
use bb_health::table::{Table, left, right};
use bb_proto::meta::DeviceStatus;

use super::health::{Health, spread_text};
use crate::output::{line, path, uuid};

/// The columns that need a node's reply.
const USAGE: Table<7> = Table([
    right("used", 5),
    right("size", 5),
    right("dirty", 5),
    right("pending", 7),
    right("clean", 5),
    right("log", 4),
    right("clients", 7),
]);
const RAILS: Table<5> = Table([
    right("rail", 6),
    right("node", 4),
    left("protocol", 8),
    left("traffic", 7),
    left("address", 0),
]);
const DEVICES: Table<9> = Table([
    right("device", 6),
    right("node", 4),
    right("used", 5),
    right("size", 5),
    right("blocks", 7),
    right("unmap", 5),
    right("read", 5),
    right("written", 7),
    right("flushes", 7),
]);
const LOGS: Table<7> = Table([
    right("log", 6),
    right("node", 4),
    right("used", 5),
    right("size", 5),
    right("read", 20),
    right("written", 7),
    right("flushes", 7),
]);

/// Formats the status. `devices` adds the tables of devices, commit logs and rails.
pub fn text(health: &Health<'_>, devices: bool) -> String {
    let mut out = String::new();
    // Writing to a String cannot fail.
    let _ = heading(&mut out, health);
    let _ = nodes(&mut out, health);
    if devices {
        let _ = device_list(&mut out, health);
        let _ = rail_list(&mut out, health);
    }
    let warnings = bb_health::warnings(health);
    if !health.problems.is_empty() || !warnings.is_empty() {
        out.push('\n');
    }
    for problem in &health.problems {
        let _ = writeln!(out, "! {}", line(&health.explain(problem)));
    }
    for warning in &warnings {
        let _ = writeln!(out, "! warning: {}", line(&warning.message));
    }
    out
}

fn heading(out: &mut String, health: &Health<'_>) -> std::fmt::Result {
    let map = health.map;
    let placement = if map.deterministic { "deterministic" } else { "least-loaded" };
    writeln!(out, "cluster  {}: {}", uuid(&map.cluster), health.state().name())?;
    let leader = health.leader.map_or_else(|| "no leader".to_owned(), |id| format!("leader {id}"));
    let voters: Vec<String> = health.voters.iter().map(u32::to_string).collect();
    writeln!(
        out,
        "map      epoch {}, tick {}; Raft term {}, {leader}, voters {}",
        map.epoch,
        health.tick,
        health.term,
        voters.join(" ")
    )?;
    let counts = &health.redundancy;
    writeln!(
        out,
        "metadata {} partitions, replica count {}: {} healthy, {} degraded, {} down, {} lost; \
         {} backfilling",
        map.partitions.len(),
        counts.possible,
        counts.full,
        counts.reduced,
        counts.down - counts.lost.min(counts.down),
        counts.lost,
        counts.filling
    )?;
    let spread = spread_text(health);
    writeln!(out, "parity   {}+{}, {placement} placement; {spread}", map.data, map.parity)?;
    if map.has_named_slices() {
        writeln!(out, "slices   {}", slices(map))?;
    }
    if let Some(summary) = bb_health::domains::summary(health) {
        writeln!(out, "domains  {summary}")?;
        for domain in bb_health::domains::lines(health) {
            writeln!(out, "         {domain}")?;
        }
    }
    writeln!(out, "rebuild  {}", health.rebuild.text())?;
    if let Some(status) = &health.rebalance {
        writeln!(out, "balance  {}", bb_health::rebalance::text(status))?;
    }
    out.push_str(&super::scrub_output::ScrubState::of(health).text());
    let of = &health.bytes;
    writeln!(
        out,
        "data     {} dirty, {} pending, {} clean, {} deletable; {} parity groups, {} fragments",
        short(of.dirty),
        short(of.pending),
        short(of.clean),
        short(of.deletable),
        of.groups,
        of.fragments
    )?;
    if let Some(text) = bb_health::connections::encryption_text(health) {
        writeln!(out, "tls      {text}")?;
    }
    if let names @ 1.. = health.unpublished_names() {
        writeln!(out, "names    {names} unpublished in write-back trees")?;
    }
    writeln!(out)
}

fn slices(map: &ClusterMap) -> String {
    let describe = |label: &str| {
        let members = map.nodes.iter().filter(|node| !node.witness && !node.has_left());
        let members = members.filter(|node| slice_label(&node.slice) == label);
        format!("{label}: nodes {}", Vec::from_iter(members.map(|n| n.id.to_string())).join(" "))
    };
    Vec::from_iter(slice_labels(map.slices()).into_iter().map(describe)).join("; ")
}

fn nodes(out: &mut String, health: &Health<'_>) -> std::fmt::Result {
    let table = Table([
        right("node", 4),
        left("state", 11),
        left("address", 0).fit(health.nodes.iter().map(|node| &node.entry.address)),
        right("starts", 6),
        left("raft", 0).fit(health.nodes.iter().map(|node| node.role(health.leader))),
        right("primaries", 9),
        right("replicas", 8),
        right("backfills", 9),
        right("devices", 7),
    ]);
    writeln!(out, "{} {}", table.heading(), USAGE.heading())?;
    for node in &health.nodes {
        let devices = health.map.devices.iter().filter(|device| {
            device.node == node.entry.id && device.state == DeviceState::Active as i32
        });
        let row = table.row([
            &node.entry.id,
            &node.state_text(),
            &line(&node.entry.address),
            &node.entry.incarnation,
            &node.role(health.leader),
            &node.primaries,
            &node.replicas,
            &node.backfilling,
            &devices.clone().count(),
        ]);
        let Some(status) = node.status else {
            let size: u64 = devices.map(|device| device.capacity_bytes).sum();
            let usage = USAGE.row([&"-", &short(size), &"-", &"-", &"-", &"-", &"-"]);
            writeln!(out, "{row} {usage}")?;
            continue;
        };
        let used: u64 = status.devices.iter().map(|device| device.used_bytes).sum();
        let healthy = |device: &&DeviceStatus| device.problem.is_empty();
        let size: u64 = status.devices.iter().filter(healthy).map(|d| d.capacity_bytes).sum();
        let log = status.log_used_bytes.saturating_mul(100) / status.log_bytes.max(1);
        let of = &status.bytes;
        let (dirty, pending, clean) = (short(of.dirty), short(of.pending), short(of.clean));
        let (used, size, log) = (short(used), short(size), format!("{log}%"));
        let usage = USAGE.row([&used, &size, &dirty, &pending, &clean, &log, &status.sessions]);
        writeln!(out, "{row} {usage}")?;
    }
    Ok(())
}

fn rail_list(out: &mut String, health: &Health<'_>) -> std::fmt::Result {
    if health.nodes.iter().any(|node| !node.entry.rails.is_empty()) {
        writeln!(out, "\n{}", RAILS.heading())?;
    }
    for node in &health.nodes {
        for rail in &node.entry.rails {
            let (protocol, traffic) = (rail.protocol().name(), rail.traffic().name());
            let address = rail.address.escape_debug();
            writeln!(out, "{}", RAILS.row([&"", &node.entry.id, &protocol, &traffic, &address]))?;
        }
    }
    Ok(())
}

fn device_list(out: &mut String, health: &Health<'_>) -> std::fmt::Result {
    writeln!(out, "\n{} {} state", DEVICES.heading(), smart::TABLE.heading())?;
    for entry in health.map.devices.iter().filter(|entry| !entry.retired) {
        let status = health.nodes.iter().find(|node| node.entry.id == entry.node);
        let status = status.and_then(|node| node.status);
        let device = status.and_then(|s| s.devices.iter().find(|d| d.device == entry.id));
        let failed = entry.state == DeviceState::Failed as i32;
        match device {
            Some(device) => {
                let working = if health.map.is_draining(entry) { "draining" } else { "healthy" };
                let state = line(if device.problem.is_empty() { working } else { &device.problem });
                let row = DEVICES.row([
                    &entry.id,
                    &entry.node,
                    &short(device.used_bytes),
                    &short(device.capacity_bytes),
                    &device.blocks,
                    &short(device.unmap_bytes),
                    &short(device.read_bytes),
                    &short(device.written_bytes),
                    &device.flushes,
                ]);
                let smart = smart::columns(&device.provider, device.health.as_ref());
                writeln!(out, "{row} {smart} {state} ({})", path(device.name.as_bytes()))?;
            }
            None => {
                let state = if failed { "failed" } else { "offline" };
                let size = short(entry.capacity_bytes);
                let (id, node) = (entry.id, entry.node);
                let row = DEVICES.row([&id, &node, &"-", &size, &"-", &"-", &"-", &"-", &"-"]);
                writeln!(out, "{row} {} {state}", smart::columns("", None))?;
            }
        }
    }
    writeln!(out, "\n{} {}", LOGS.heading(), smart::TABLE.heading())?;
    for node in &health.nodes {
        let Some(status) = node.status else { continue };
        let row = LOGS.row([
            &"",
            &node.entry.id,
            &short(status.log_used_bytes),
            &short(status.log_bytes),
            &short(status.log_read_bytes),
            &short(status.log_written_bytes),
            &status.log_flushes,
        ]);
        let smart = smart::columns(&status.log_provider, status.log_health.as_ref());
        writeln!(out, "{row} {smart}")?;
    }
    Ok(())
}

/// Formats a size in at most five characters, rounding down: `512`, `1.5K`, `37M`, `1023G`.
pub fn short(bytes: u64) -> String {
    let units = ["", "K", "M", "G", "T", "P", "E"];
    let (mut unit, mut size) = (0, 1_u64);
    while unit + 1 < units.len() && bytes / size >= 1024 {
        size <<= 10;
        unit += 1;
    }
    let (whole, rest) = (bytes / size, u128::from(bytes % size) * 10 / u128::from(size));
    if unit > 0 && whole < 10 {
        return format!("{whole}.{rest}{}", units[unit]);
    }
    format!("{whole}{}", units[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_sizes_fit_five_characters_and_round_down() {
        let cases = [
            (0, "0"),
            (1023, "1023"),
            (1024, "1.0K"),
            (1535, "1.4K"),
            (10 << 20, "10M"),
            ((1 << 30) - 1, "1023M"),
            (u64::MAX, "15E"),
        ];
        for (bytes, text) in cases {
            assert_eq!(short(bytes), text);
        }
    }
}
