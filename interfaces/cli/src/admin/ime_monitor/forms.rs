//! The output forms of IME 1.2. Collectors match their labels, their order and their separators with
//! regular expressions that accept only unsigned numbers, so an unknown figure is printed as 0.

use bb_client::ClusterMap;
use bb_health::table::{Column, Table, centre, join, left, right};
use bb_proto::meta::NodeStatus;
use bb_runtime::WallTime;

use crate::admin::top::figures::{Device, Space, Usage};
use crate::admin::top::rates::OpRates;
use crate::output;

/// IME counts data in buckets of this size.
const BUCKET_BYTES: u64 = 8 << 20;

/// The first line. Collectors drop output whose time is old, and need two digits for the day.
pub fn origin(node: u32, time: WallTime) -> String {
    let time = output::format_time(time.0, c"%a %b %d %H:%M:%S %Y");
    format!("Data was produced by node {node} at {time}")
}

/// `--frgbs`. Collectors keep only the lines with digits, so no label may contain one.
pub fn utilization(map: &ClusterMap, usage: &Usage) -> String {
    let (sync, purge) = (map.policy().sync_percent(), map.policy().purge_percent());
    let switch = |percent: i32| if percent < 0 { "disabled" } else { "enabled" };
    let (space, metadata) = (usage.space.unwrap_or_default(), usage.metadata.unwrap_or_default());
    let [dirty, pending, clean, deletable, pinned] = [
        usage.dirty_bytes,
        usage.pending_bytes,
        usage.clean_bytes,
        usage.deletable_bytes,
        usage.pinned_bytes,
    ]
    .map(Option::unwrap_or_default);
    let (unsynced, clean) = (dirty.saturating_add(pending), clean.saturating_add(deletable));
    let full = |bytes: u64| (bytes / BUCKET_BYTES).to_string();
    let partial = |bytes: u64| u8::from(!bytes.is_multiple_of(BUCKET_BYTES)).to_string();
    let capacity = [
        ("InUse", space.used_bytes.to_string()),
        ("Total", space.capacity_bytes.to_string()),
        ("Percentage Free", format!("{:.2}", space.free_percent())),
        ("Apps Heap Rem", format!("{:.2}", metadata.free_percent())),
        ("Rsvd", format!("{:.2}", metadata.used_percent())),
        ("S", "-".to_owned()),
    ];
    let migration = [
        ("PrestageQueued", usage.prestage_bytes.unwrap_or_default().to_string()),
        ("SyncQueued", pending.to_string()),
        ("Clean", clean.to_string()),
        ("Pinned", pinned.to_string()),
    ];
    let buckets = [
        ("FullDirty", full(unsynced)),
        ("PartialDirty", partial(unsynced)),
        ("FullClean", full(clean)),
        ("PartialClean", partial(clean)),
        ("Pinned", pinned.div_ceil(BUCKET_BYTES).to_string()),
    ];
    [
        "Utilization and Migration Statistics:\n".to_owned(),
        // These two values never trigger, like a negative threshold.
        format!("\tMin Free Space Ratio   = {}", purge.max(0)),
        format!("\tSync Threshold         = {}", if sync < 0 { 100 } else { sync }),
        format!("\tAuto Flush:            {}", switch(sync)),
        format!("\tData Cleanup:          {}", switch(purge)),
        one_row_table("Capacity Utilization", &capacity),
        one_row_table("Data Migration", &migration),
        one_row_table("Frag Bucket Status", &buckets),
    ]
    .join("\n")
}

fn one_row_table(title: &str, columns: &[(&str, String)]) -> String {
    let (mut labels, mut values) = (String::new(), String::new());
    for (label, value) in columns {
        let column = right("", label.len().max(value.len()) + 2);
        labels += &(column.pad(label) + " |");
        values += &(column.pad(value) + " |");
    }
    format!("\n\t{title}\n\t{labels}\n\t{}\n\t{values}", "-".repeat(labels.len()))
}

/// `--bfs`.
pub fn bfs(map: &ClusterMap, status: &NodeStatus) -> String {
    let of = status.traffic.as_ref().map(|traffic| traffic.bfs.clone()).unwrap_or_default();
    let state = match status.bfs_problem.as_str() {
        "" => "Open".to_owned(),
        problem => format!("Unavailable ({problem})"),
    };
    let name = of.path.rsplit('/').find(|part| !part.is_empty()).unwrap_or(&of.path);
    let uuid = output::uuid(&map.bfs);
    let facts = [
        ("Name", name),
        ("Mount", &of.path),
        ("UUID", &uuid),
        ("Type", &of.kind),
        ("State", &state),
    ];
    let counters = [
        ("Read bytes", of.read_bytes),
        ("Write bytes", of.written_bytes),
        ("Reads", of.read.count),
        ("Writes", of.write.count),
        ("Creates", of.create.count),
        ("Unlinks", of.unlink.count),
        ("fsync", of.fsync.count),
        ("fstat", of.stat.count),
        ("ftruncate", of.truncate.count),
        ("ns_multi", of.by_path.count),
        ("create errors", of.create.errors),
        ("unlink errors", of.unlink.errors),
        ("read errors", of.read.errors),
        ("write errors", of.write.errors),
        ("fsync errors", of.fsync.errors),
        ("fstat errors", of.stat.errors),
        ("ftruncate errors", of.truncate.errors),
        ("ns_multi errors", of.by_path.errors),
    ];
    let facts = facts.map(|(label, text)| (label, printable(text)));
    let counters = counters.map(|(label, count)| (label, count.to_string()));
    let lines = facts.into_iter().chain(counters);
    let table = Table([left("", 17), left("", 0)]);
    let lines =
        lines.map(|(label, value)| format!("\n{}", table.row([&format!("{label}:"), &value])));
    format!("BFS Information:{}", lines.collect::<String>())
}

/// `--nvm-stat`.
pub fn devices(devices: &[Device]) -> String {
    // A collector takes the name up to the first blank.
    let name = |device: &Device| printable(&device.name).replace(char::is_whitespace, "_");
    let [names, name_title] =
        [right("", 4), centre("", 4)].map(|column| column.fit(devices.iter().map(name)));
    let [id, ios, latency, rate, free, status] = [3, 7, 8, 8, 6, 12].map(|width| right("", width));
    let columns = [id, names, ios, latency, rate, ios, latency, rate, ios, latency, free, status];
    // A title spans the columns of its operation.
    let titles =
        [id, name_title, centre("", 29), centre("", 29), centre("", 18), free, centre("", 12)];
    let labels =
        ["", "", "IOs", "Lat (us)", "MBs", "IOs", "Lat (us)", "MBs", "IOs", "Lat (us)", "", ""];
    let mut lines = vec![
        "CML Device Stats".to_owned(),
        boxed(titles, ["ID", "NAME", "READ", "WRITE", "UNMAP", "%FREE", "STATUS"]),
        boxed(columns, labels),
    ];
    let ios = |of: &OpRates| format!("{:.0}", of.ops_per_s.unwrap_or(0.0));
    let latency = |of: &OpRates| format!("{:.0}", of.latency_us().unwrap_or(0.0));
    let rate = |of: &OpRates| format!("{:.1}", of.bytes_per_s.unwrap_or(0.0) / f64::from(1 << 20));
    lines.extend(devices.iter().map(|device| {
        let io = &device.io;
        let cells: [&str; 12] = [
            &device.id.unwrap_or(0).to_string(),
            &name(device),
            &ios(&io.read),
            &latency(&io.read),
            &rate(&io.read),
            &ios(&io.write),
            &latency(&io.write),
            &rate(&io.write),
            &ios(&io.unmap),
            &latency(&io.unmap),
            &format!("{:.2}", device.space.map_or(0.0, Space::free_percent)),
            if device.state == "healthy" { "Device is OK" } else { device.state },
        ];
        boxed(columns, cells)
    }));
    lines.join("\n")
}

/// A line with a bar on both sides of each cell.
fn boxed<const N: usize>(columns: [Column; N], cells: [&str; N]) -> String {
    format!("| {} |", join(columns.map(|column| column.after(" | ")).into_iter().zip(cells)))
}

fn printable(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { output::path(text.as_bytes()) }
}
