//! `bbadm cluster unmap`.

use std::fmt::Write as _;
use std::time::Duration;

use bb_client::admin::{Change, Policy};
use bb_client::{NodeEntry, NodeState, Observer};
use bb_health::table::{Table, left, right};
use bb_proto::unmap::{UnmapReply, UnmapStatus};
use bb_proto::{Kind, unmap as message};
use bb_runtime::Rt;
use bb_staging::error::explain_refusal;
use bb_staging::events::{Meter, Total};
use clap::Args;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::setting_value::threshold;
use super::settings::apply;
use super::{first_view, print_result};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output::{bytes, counted, path};
use crate::progress::ProgressMeter;
use crate::{FAILED, report};

const TABLE: Table<6> = Table([
    right("node", 4),
    right("device", 6),
    right("unmapped", 11),
    right("commands", 8),
    right("modified", 8),
    left("name", 0),
]);

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// `unmap`
#[derive(Args, Debug)]
pub struct Unmap {
    /// First change the setting unmap-threshold: the percentage of modified blocks at which a busy
    /// device is unmapped from now on; a negative number disables that trigger
    #[arg(long, value_name = "PERCENT", allow_negative_numbers = true, value_parser = parse_threshold)]
    pub threshold: Option<i32>,
    /// Unmap all free space, including space that was freed before a server's last restart
    #[arg(long)]
    pub all: bool,
}

pub(crate) fn parse_threshold(text: &str) -> Result<i32, String> {
    threshold(text).map_err(|expected| format!("expected {expected}"))
}

/// Unmaps all devices and reports what was sent. Returns the exit status.
pub(super) async fn run(rt: &Rt, observer: &Observer, connection: &Connection, what: &Unmap) -> u8 {
    let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
    let map = &view.map;
    if what.threshold.is_some() {
        let change = Change::Policy(Policy { unmap_percent: what.threshold, ..Policy::default() });
        if let Err(error) = apply(rt, observer, connection, map, change.into()).await {
            report::error(error.context("cannot set unmap-threshold"));
            return FAILED;
        }
    }
    let job = Job { rt, observer, connection, meter: ProgressMeter::new("unmap") };
    let nodes =
        map.nodes.iter().filter(|n| matches!(n.state(), NodeState::Active | NodeState::Down));
    let start = message::Unmap { start: true, all: what.all };
    let started = join_all(nodes.map(async |node| (node, job.ask(node, start).await))).await;
    let left = started.iter().flat_map(|(_, reply)| reply).flat_map(|reply| &reply.devices);
    job.meter.start(Total::Bytes(left.map(|device| device.left_bytes).sum()));
    job.meter.hide_files();
    let results = join_all(started.into_iter().map(async |(node, first)| match first {
        Ok(first) => (node.id, job.wait(node, &first).await),
        Err(error) => (node.id, Err(error)),
    }))
    .await;
    drop(job);
    let (mut devices, mut failures) = (Vec::new(), Vec::new());
    for (node, result) in results {
        match result {
            Ok(sent) => devices.extend(sent.into_iter().map(|device| (node, device))),
            Err(error) => failures.push(error.context(format_args!("cannot unmap node {node}"))),
        }
    }
    for (node, device) in devices.iter().filter(|(_, device)| device.errors > 0) {
        let name = path(device.name.as_bytes());
        let text = format!("cannot unmap {name} on node {node}: {}", device.last_error);
        failures.push(CommandError::new(libc::EIO, text));
    }
    let status = if connection.json {
        let threshold = what.threshold.unwrap_or_else(|| map.policy().unmap_percent());
        print_result(object(&devices, threshold, &failures))
    } else {
        let status = if devices.is_empty() { 0 } else { print_result(table(&devices)) };
        failures.iter().cloned().for_each(report::error);
        status
    };
    if failures.is_empty() { status } else { FAILED }
}

struct Job<'a> {
    rt: &'a Rt,
    observer: &'a Observer,
    connection: &'a Connection,
    meter: ProgressMeter,
}

impl Job<'_> {
    async fn ask(
        &self,
        node: &NodeEntry,
        what: message::Unmap,
    ) -> Result<UnmapReply, CommandError> {
        if !node.is_active() {
            return Err(CommandError::new(libc::EHOSTDOWN, "it is down"));
        }
        let reply = self.observer.request(&node.address, Kind::Unmap, &what, REQUEST_TIMEOUT).await;
        reply.map_err(|error| explain_refusal(&error))
    }

    /// Waits until the node has finished, and returns its counters relative to `first`.
    async fn wait(
        &self,
        node: &NodeEntry,
        first: &UnmapReply,
    ) -> Result<Vec<UnmapStatus>, CommandError> {
        let (mut sent, mut progressed_at) = (0, self.rt.now());
        loop {
            let reply = self.ask(node, message::Unmap::default()).await?;
            if reply.incarnation != first.incarnation {
                return Err(CommandError::new(libc::EINTR, "it restarted; repeat the command"));
            }
            let devices = since(first, &reply);
            let sum: u64 = devices.iter().map(|device| device.sent_bytes).sum();
            if sum > sent {
                self.meter.advance(sum - sent);
                (sent, progressed_at) = (sum, self.rt.now());
            }
            if devices.iter().all(|device| device.left_bytes == 0) {
                return Ok(devices);
            }
            // The lowest rate limit sends one command per second.
            let seconds = self.connection.timeout.max(2);
            if self.rt.now().since(progressed_at) > Duration::from_secs(seconds) {
                let text = format!("no progress for {seconds} s; the node keeps trying");
                return Err(CommandError::new(libc::ETIMEDOUT, text));
            }
            self.rt.sleep(POLL_INTERVAL).await;
        }
    }
}

/// The counters of the devices in `first`, as differences.
fn since(first: &UnmapReply, now: &UnmapReply) -> Vec<UnmapStatus> {
    let difference = |old: &UnmapStatus| match now.devices.iter().find(|d| d.device == old.device) {
        Some(new) => UnmapStatus {
            sent_bytes: new.sent_bytes.saturating_sub(old.sent_bytes),
            commands: new.commands.saturating_sub(old.commands),
            errors: new.errors.saturating_sub(old.errors),
            ..new.clone()
        },
        None => UnmapStatus {
            device: old.device,
            name: old.name.clone(),
            errors: 1,
            last_error: "the device has failed or was removed".to_owned(),
            ..UnmapStatus::default()
        },
    };
    first.devices.iter().map(difference).collect()
}

/// The bytes and the commands that were sent.
fn totals(devices: &[(u32, UnmapStatus)]) -> (u64, u64) {
    devices.iter().fold((0, 0), |sum, (_, d)| (sum.0 + d.sent_bytes, sum.1 + d.commands))
}

fn table(devices: &[(u32, UnmapStatus)]) -> String {
    let mut text = TABLE.heading() + "\n";
    for (node, device) in devices {
        let id = device.device.map_or_else(|| "log".to_owned(), |id| id.to_string());
        let note = if device.skipped { " (skipped: a log file keeps its space)" } else { "" };
        let (sent, name) = (bytes(device.sent_bytes), path(device.name.as_bytes()));
        let modified = format!("{}%", device.modified_percent);
        let row = TABLE.row([node, &id, &sent, &device.commands, &modified, &name]);
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{row}{note}");
    }
    let (sent, commands) = totals(devices);
    text + &format!("unmapped {} with {}", bytes(sent), counted(commands, "command"))
}

fn object(devices: &[(u32, UnmapStatus)], threshold: i32, failures: &[CommandError]) -> Value {
    let entry = |(node, device): &(u32, UnmapStatus)| {
        json!({
            "node": node, "device": device.device, "name": device.name, "bytes": device.sent_bytes,
            "commands": device.commands, "modified_percent": device.modified_percent,
            "skipped": device.skipped,
        })
    };
    let (sent, commands) = totals(devices);
    let devices: Vec<Value> = devices.iter().map(entry).collect();
    let mut object =
        json!({ "bytes": sent, "commands": commands, "threshold": threshold, "devices": devices });
    report::add_failures(&mut object, failures);
    object
}
