//! `df`: the space in the buffer and on the backing file system.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bb_client::Place;
use bb_cluster::{layout_over, slice_label, writable_bytes, write_candidates};
use bb_health::table::{Table, left, right};
use bb_proto::DeviceId;
use bb_proto::meta::{ByteCounts, NodeStatus, Space};
use bb_staging::paths::{Effect, Resolver};
use bb_staging::session::Session;
use clap::Args;
use serde::Serialize;
use serde_json::json;

use crate::error::CommandError;
use crate::output::{bytes, counted};
use crate::units::Units;
use crate::{console, report};

/// `df`
#[derive(Args, Debug)]
#[command(disable_help_flag = true)]
pub struct Df {
    /// How sizes are printed.
    #[command(flatten)]
    pub units: Units,
    /// Fail unless this path exists in the buffer; in a scratch directory, also show its space
    pub path: Option<OsString>,
}

const TABLE: Table<5> = Table([
    left("", 26),
    right("size", 11),
    right("used", 11),
    right("free", 11),
    right("use%", 5),
]);

/// The status of the active nodes. Any user may request it.
pub struct NodeStatuses {
    /// The replies.
    pub replies: Vec<NodeStatus>,
    /// The number of active nodes that did not reply.
    pub unreachable: u64,
    /// The age of their oldest unsynced data.
    pub unsynced_seconds: Option<u64>,
}

impl NodeStatuses {
    /// Queries all nodes.
    pub async fn query(session: &Session) -> Self {
        let reports = session.client.node_reports().await;
        let map = session.client.map();
        let is_active = |id| map.nodes.iter().any(|node| node.id == id && node.is_active());
        let unsynced_seconds = session.client.unsynced_seconds(&reports).await;
        let mut statuses = Self { replies: Vec::new(), unreachable: 0, unsynced_seconds };
        for report in reports.into_iter().filter(|report| is_active(report.node)) {
            match report.status {
                Ok(status) => statuses.replies.push(status),
                Err(_) => statuses.unreachable += 1,
            }
        }
        statuses
    }
}

#[derive(Clone, Copy, Default, Serialize)]
struct Usage {
    capacity_bytes: u64,
    used_bytes: u64,
    free_bytes: u64,
}

impl Usage {
    /// Blocks that are reserved for root count as neither used nor free, as in df(1).
    fn of_space(space: &Space) -> Self {
        let size = |blocks: u64| blocks.saturating_mul(space.block_bytes);
        Self {
            capacity_bytes: size(space.blocks),
            used_bytes: size(
                space.blocks.saturating_sub(space.free).saturating_sub(space.reserved),
            ),
            free_bytes: size(space.free),
        }
    }

    /// The share that holds data with the geometry `data`+`parity`.
    fn after_parity(self, data: u8, parity: u8) -> Self {
        let blocks = (u64::from(data) + u64::from(parity)).max(1);
        let share = |raw: u64| raw / blocks * u64::from(data);
        let (capacity_bytes, free_bytes) = (share(self.capacity_bytes), share(self.free_bytes));
        Self { capacity_bytes, used_bytes: capacity_bytes.saturating_sub(free_bytes), free_bytes }
    }

    fn row(self, name: &str, units: &Units) -> String {
        let bytes = |size| units.preferring_units(size);
        let [size, used, free] = [self.capacity_bytes, self.used_bytes, self.free_bytes].map(bytes);
        let whole = u128::from(self.used_bytes) + u128::from(self.free_bytes);
        let percent = (u128::from(self.used_bytes) * 100).div_ceil(whole.max(1));
        TABLE.row([&name, &size, &used, &free, &format!("{percent}%")])
    }
}

/// Prints the space. Returns the number of failures.
pub async fn df(session: &Session, df: &Df) -> u64 {
    report::hold_errors();
    let mut scratch = None;
    if let Some(text) = &df.path {
        match check_path(session, text.as_bytes()).await {
            Ok(space) => scratch = space.as_ref().map(Usage::of_space),
            Err(error) => {
                session.report_error(error);
                return session.failures();
            }
        }
    }
    let nodes = NodeStatuses::query(session).await;
    let map = session.client.map();
    let slice = session.client.write_slice();
    let writable = write_candidates(&map, slice.as_deref(), |_| 0);
    let (mut raw, mut for_clients) = (Usage::default(), BTreeMap::new());
    for device in nodes.replies.iter().flat_map(|node| &node.devices) {
        if writable.iter().any(|candidate| candidate.device.0 == device.device) {
            raw.capacity_bytes += device.capacity_bytes;
            raw.used_bytes += device.used_bytes;
            let unused = device.capacity_bytes.saturating_sub(device.used_bytes);
            raw.free_bytes += unused;
            for_clients.insert(DeviceId(device.device), device.free_bytes.unwrap_or(unused));
        }
    }
    // New parity groups are narrower than configured if the cluster is too small for them.
    let [data, parity] = [map.data, map.parity].map(|count| u8::try_from(count).unwrap_or(0));
    let data = layout_over(data, parity, &writable).map_or(0, |layout| layout.data);
    let free_bytes =
        writable_bytes(&map, &writable, |id| for_clients.get(&id).copied().unwrap_or(0));
    let usable = Usage { free_bytes, ..raw.after_parity(data, parity) };
    let if_even =
        Usage { free_bytes: for_clients.values().sum(), ..raw }.after_parity(data, parity);
    let uneven_bytes = if_even.free_bytes.saturating_sub(free_bytes);
    let held = nodes.replies.iter().fold(ByteCounts::default(), |all, node| all.plus(&node.bytes));
    let unpublished: u64 = nodes.replies.iter().map(|node| node.unpublished_names()).sum();
    let engines = nodes.replies.iter().filter_map(|node| node.engine.as_ref());
    let scratch_bytes: u64 = engines.map(|engine| engine.scratch_bytes).sum();
    let backing = match session.client.statvfs(b"/").await {
        Ok(space) => Some(Usage::of_space(&space)),
        Err(error) => {
            let context = "cannot query the backing file system";
            session.report_error(CommandError::from(error).context(context));
            None
        }
    };
    if nodes.unreachable > 0 {
        let nodes = counted(nodes.unreachable, "node");
        report::warning(format_args!("the figures omit {nodes} that did not reply"));
    }
    if report::is_json() {
        let mut buffer = json!(raw);
        buffer["dirty_bytes"] = json!(held.dirty);
        buffer["pending_bytes"] = json!(held.pending);
        buffer["oldest_unsynced_seconds"] = json!(nodes.unsynced_seconds);
        buffer["clean_bytes"] = json!(held.clean);
        buffer["scratch_bytes"] = json!(scratch_bytes);
        buffer["unpublished_names"] = json!(unpublished);
        let summary = json!({
            "buffer": buffer, "usable": usable, "data": data, "parity": parity,
            "backing": backing, "scratch": scratch, "unreachable_nodes": nodes.unreachable,
            "slice": slice.as_deref().map(slice_label), "uneven_bytes": uneven_bytes,
        });
        console::print_summary(summary);
        return session.failures();
    }
    console::print(TABLE.heading());
    console::print(raw.row("buffer, raw", &df.units));
    console::print(usable.row(&format!("buffer, after {data}+{parity} parity"), &df.units));
    if let Some(backing) = backing {
        console::print(backing.row("backing file system", &df.units));
    }
    if let Some(scratch) = scratch {
        console::print(scratch.row("this scratch directory", &df.units));
    }
    let [dirty, pending, clean] =
        [held.dirty, held.pending, held.clean].map(|size| df.units.preferring_units(size));
    console::print(format!("buffered data: {dirty} dirty, {pending} pending, {clean} clean"));
    if scratch_bytes > 0 {
        console::print(format!(
            "scratch directories: {}",
            df.units.preferring_units(scratch_bytes)
        ));
    }
    if let Some(seconds) = nodes.unsynced_seconds {
        console::print(crate::output::unsynced_age(seconds));
    }
    if unpublished > 0 {
        console::print(format!("write-back trees: {}", counted(unpublished, "unpublished name")));
    }
    if let Some(slice) = slice.filter(|name| map.slices().len() > 1 && !map.slice_overflows(name)) {
        console::print(format!("the buffer's space is that of slice {}", slice_label(&slice)));
    }
    if uneven_bytes > usable.capacity_bytes / 100 {
        let amount = bytes(uneven_bytes);
        console::print(format!("{amount} more is on too few nodes; see `bbadm cluster rebalance`"));
    }
    session.failures()
}

/// Fails unless the argument names files in the buffer, to which the figures then apply. Returns the
/// space of their scratch directory, if they are in one.
async fn check_path(session: &Session, text: &[u8]) -> Result<Option<Space>, CommandError> {
    let mut space = None;
    for path in Resolver::new(session, Effect::Harmless).existing(text).await? {
        let cannot = |error| CommandError::from(error).cannot("stat", &path);
        if session.client.is_in_scratch(Place::Path(&path)).await.map_err(cannot)? {
            space = Some(session.client.statvfs(&path).await.map_err(cannot)?);
        }
    }
    Ok(space)
}
