//! The tables of the servers, for both the screen and the text output.

use bb_health::rates::Rates;
use bb_proto::activity::Counter;

use super::cells::{
    Cell, TIMING_COLUMNS, age, bytes, count, latency, percent, rate, throughput, timing,
};
use super::figures::{Device, Node, Snapshot, Space, Usage};
use super::rates::IoRates;
use super::table::{Column, Page, Row, Table};
use crate::output;

const IO_COLUMNS: [Column; 7] =
    [("r/s", 5), ("read", 5), ("r-lat", 5), ("w/s", 5), ("write", 5), ("w-lat", 5), ("queue", 5)];

/// The first line of the output.
pub fn title(snapshot: &Snapshot) -> String {
    let replied = snapshot.nodes.iter().filter(|node| node.usage.log.is_some()).count();
    format!(
        "{}  {}  {replied} of {} replied",
        output::time(snapshot.time.0),
        snapshot.state.name(),
        output::counted(snapshot.nodes.len() as u64, "node")
    )
}

/// The lines about problems and warnings.
fn problems(snapshot: &Snapshot) -> impl ExactSizeIterator<Item = String> {
    snapshot.problems.iter().map(|problem| format!("! {}", output::line(problem)))
}

/// The tables of the nodes' I/O, of their data and of the devices.
fn tables(snapshot: &Snapshot) -> [Table; 3] {
    // The sums come first, so that they are visible in a large cluster.
    let total = (snapshot.nodes.len() > 1).then_some((None, &snapshot.total));
    let nodes = || total.into_iter().chain(snapshot.nodes.iter().map(|n| (Some(n), &n.usage)));
    let devices = snapshot.nodes.iter().flat_map(|n| n.devices.iter().map(move |d| (n, d)));
    let space = [("free%", 5), ("log%", 4), ("meta%", 5), ("cpu%", 4), ("mem", 4), ("free", 5)];
    let has_domains = snapshot.nodes.iter().any(|node| node.domain.is_some());
    let names = [("slice", 5), ("domain", 6), ("address", 7)].into_iter();
    let names: Vec<_> = names.filter(|(name, _)| has_domains || *name != "domain").collect();
    let sums = usize::from(total.is_some());
    let data = [("dirty", 5), ("pending", 7), ("clean", 5), ("pinned", 6), ("ops", 4)];
    let bfs = [("bfs-read", 8), ("bfs-write", 9), ("bfs/s", 5), ("bfs-lat", 7), ("bfs-queue", 9)];
    let cache = [("in-use", 6), ("filled", 6), ("purge-age", 9)];
    let engine = [("synced", 6), ("purged", 6), ("paused", 6)];
    let device = [("now", 3), ("free", 5), ("free%", 5), ("name", 4)];
    [
        Table::new(
            1,
            &[&[("node", 4), ("state", 6)], &IO_COLUMNS, &space, &names],
            nodes().map(|(node, usage)| io_row(node, usage, has_domains)),
        )
        .with_fixed(sums),
        Table::new(
            1,
            &[&[("node", 4)], &data, &bfs, &cache, &engine],
            nodes().map(|(node, usage)| data_row(node, usage)),
        )
        .with_fixed(sums),
        Table::new(
            2,
            &[&[("node", 4), ("dev", 3), ("state", 7)], &IO_COLUMNS, &device],
            devices.map(|(node, device)| device_row(node, device)),
        ),
    ]
}

/// The calls of all applications. The rates are unknown in the first interval.
fn applications(rates: Option<Rates>) -> Table {
    let of = |counter| rates.map(|rates| rates.get(counter));
    let mut cells = vec![Cell::from("all")];
    cells.extend([Counter::ReadBytes, Counter::WrittenBytes].map(of).map(throughput));
    cells.extend([Counter::Reads, Counter::Writes, Counter::MetadataCalls].map(of).map(rate));
    cells.extend(timing(&rates.unwrap_or_default()));
    let calls = [("apps", 4), ("read", 6), ("write", 5), ("r/s", 5), ("w/s", 5), ("meta/s", 6)];
    let row = std::iter::once(Row { cells, is_alarming: false });
    Table::new(1, &[&calls, &TIMING_COLUMNS], row).with_fixed(1)
}

impl From<&Snapshot> for Page {
    fn from(snapshot: &Snapshot) -> Self {
        let applications = snapshot.has_activity.then(|| applications(snapshot.applications));
        let tables = applications
            .into_iter()
            .chain(super::throttled::table(&snapshot.throttled))
            .chain(tables(snapshot))
            .collect();
        let progress = snapshot.progress.iter().map(|line| output::line(line)).collect();
        Self { title: title(snapshot), problems: problems(snapshot).collect(), progress, tables }
    }
}

/// A row of a node, or of the sums if `node` is `None`.
fn node_row(node: Option<&Node>, figures: impl IntoIterator<Item = Cell>) -> Row {
    let name = node.map_or_else(|| "all".to_owned(), |node| node.id.to_string());
    Row {
        cells: std::iter::once(Cell::from(name)).chain(figures).collect(),
        is_alarming: node.is_some_and(|node| !matches!(node.state, "active" | "draining")),
    }
}

fn io_row(node: Option<&Node>, usage: &Usage, has_domains: bool) -> Row {
    let mut cells = vec![Cell::from(node.map_or("-", |node| node.state))];
    cells.extend(io_cells(&usage.io));
    cells.extend([
        percent(usage.space.map(Space::free_percent)),
        percent(usage.log.map(Space::filled_percent)),
        percent(usage.metadata.map(Space::used_percent)),
        percent(usage.cpu_percent),
        bytes(usage.memory_bytes),
        bytes(usage.space.map(|space| space.free_bytes)),
    ]);
    let text = |name: Option<&String>| Cell::from(output::path(name.map_or(&[], String::as_bytes)));
    cells.push(text(node.map(|node| &node.slice)));
    cells.extend(has_domains.then(|| text(node.and_then(|node| node.domain.as_ref()))));
    cells.push(text(node.map(|node| &node.address)));
    node_row(node, cells)
}

fn data_row(node: Option<&Node>, usage: &Usage) -> Row {
    let cells = [
        bytes(usage.dirty_bytes),
        bytes(usage.pending_bytes),
        bytes(usage.clean_bytes),
        bytes(usage.pinned_bytes),
        count(usage.operations),
        throughput(usage.bfs_read_bytes_per_s),
        throughput(usage.bfs_written_bytes_per_s),
        rate(usage.bfs_calls.ops_per_s),
        latency(usage.bfs_calls.latency_us()),
        count(usage.bfs_in_flight),
        bytes(usage.in_use_bytes),
        throughput(usage.filled_bytes_per_s),
        age(usage.purged_age_seconds),
        throughput(usage.synced_bytes_per_s),
        throughput(usage.purged_bytes_per_s),
        count(usage.paused_files),
    ];
    node_row(node, cells)
}

fn device_row(node: &Node, device: &Device) -> Row {
    let id = device.id.map_or_else(|| "log".to_owned(), |id| id.to_string());
    let mut cells = vec![Cell::from(node.id.to_string()), id.into(), device.state.into()];
    cells.extend(io_cells(&device.io));
    cells.push(count(device.in_flight));
    cells.push(bytes(device.space.map(|space| space.free_bytes)));
    cells.push(percent(device.space.map(|space| match device.id {
        Some(_) => space.free_percent(),
        None => 100.0 - space.filled_percent(),
    })));
    let name = match device.problem.as_str() {
        "" => device.name.clone(),
        problem => format!("{} ({problem})", device.name),
    };
    cells.push(output::path(name.trim_start().as_bytes()).into());
    Row { cells, is_alarming: matches!(device.state, "failed" | "offline") }
}

fn io_cells(io: &IoRates) -> impl Iterator<Item = Cell> {
    let transfers = [io.read, io.write]
        .into_iter()
        .flat_map(|of| [rate(of.ops_per_s), throughput(of.bytes_per_s), latency(of.latency_us())]);
    transfers.chain([rate(io.queue_depth())])
}
