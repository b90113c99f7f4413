//! `bbadm cluster lost`.

use std::fmt::Write as _;
use std::io::Write as _;
use std::time::Duration;

use bb_client::admin::{Change, RecoverPartitions, Recovery, RecreatedPartition};
use bb_client::lost::{Damage, LostFile, LostListing, LostRange};
use bb_client::{ClusterMap, ClusterView, Observer};
use bb_health::table::{Table, left, right};
use bb_proto::Fid;
use clap::Args;
use serde_json::{Value, json};

use super::{POLL_TIMEOUT, report_unreachable};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output::{self, counted};
use crate::{FAILED, report};

const TABLE: Table<4> =
    Table([left("state", 8), right("offset", 16), right("length", 14), left("path", 0)]);

/// The exit status if data is offline or the listing is incomplete.
const UNCERTAIN: u8 = 3;
/// The exit status if data is lost.
const LOST: u8 = 4;
/// How long one node may take to change the cluster map.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The tables in the help. Clap would reflow them in a doc comment.
pub const REFERENCE: &str = "\
States:
  lost      more blocks have failed or are corrupt than parity can reconstruct
  unknown   the range was recorded in an abandoned partition, and may have held
            unsynced data
  outdated  the data is from an outdated replica of its partition, and may have
            been overwritten since; it is readable after --accept
  offline   the data is readable again when the nodes that are down return

Exit status:
  0  no data is lost or offline
  3  data is offline, a device has stopped, or some partitions did not reply
  4  data is lost or unknown, or the loss of a partition is not yet accepted
  1  no server replied, or the caller is not an administrator
  2  usage error

With --accept, the exit status is 0 on success and 1 on failure.";

/// `lost`
#[derive(Args, Debug)]
pub struct Lost {
    /// Instead of listing, accept the loss of the abandoned partitions. Their outdated data becomes
    /// readable, and their unlisted files read as on the backing file system. Blocks that no file
    /// refers to are freed. Lost and unknown ranges stay listed
    #[arg(long)]
    pub accept: bool,
}

/// Runs the command. Returns the exit status.
pub async fn run(observer: &Observer, connection: &Connection, what: &Lost) -> u8 {
    let view = match observer.poll(POLL_TIMEOUT).await {
        Ok(view) => view,
        Err(error) => {
            report_unreachable(connection, &error);
            return FAILED;
        }
    };
    let done = if what.accept {
        accept(observer, &view.map, connection.json).await
    } else {
        list(observer, &view, connection.json).await
    };
    match done {
        Ok((text, status)) => {
            let mut out = std::io::stdout().lock();
            writeln!(out, "{text}").and_then(|()| out.flush()).map_or(FAILED, |()| status)
        }
        Err(error) => {
            report::error(error);
            FAILED
        }
    }
}

/// The abandoned partitions whose loss is not yet accepted.
fn abandoned(map: &ClusterMap) -> Vec<RecreatedPartition> {
    let entries = (0..).zip(&map.partitions).filter(|(_, entry)| entry.is_abandoned());
    entries.map(|(partition, entry)| RecreatedPartition { partition, born: entry.born }).collect()
}

async fn accept(
    observer: &Observer,
    map: &ClusterMap,
    json: bool,
) -> Result<(String, u8), CommandError> {
    let partitions = abandoned(map);
    let ids: Vec<u32> = partitions.iter().map(|name| name.partition).collect();
    if !ids.is_empty() {
        let wanted = RecoverPartitions { partitions, recovery: Recovery::Accepted.into() };
        let result = observer.propose(map, Change::Recover(wanted), PROPOSE_TIMEOUT).await;
        let result = result.map_err(|e| CommandError::from(e).context("cannot accept the loss"))?;
        if !result.rejection.is_empty() {
            let why = result.rejection;
            let remedy = "start or eject the nodes that are down, and retry";
            return Err(format!("cannot accept the loss: {why}; {remedy}").into());
        }
    }
    let text = if json {
        json!({ "accepted_partitions": ids }).to_string()
    } else if ids.is_empty() {
        "no partition is abandoned, so there is no loss to accept".to_owned()
    } else {
        format!("accepted the loss of {}", counted(ids.len() as u64, "abandoned partition"))
    };
    Ok((text, 0))
}

async fn list(
    observer: &Observer,
    view: &ClusterView,
    json: bool,
) -> Result<(String, u8), CommandError> {
    let map = &view.map;
    let stopped =
        bb_health::stopped_devices(map, view.reports.iter().flat_map(|report| &report.status));
    let listing = observer.lost_data(map).await;
    let listing = listing.map_err(|e| CommandError::from(e).context("cannot list lost data"))?;
    let abandoned: Vec<u32> = abandoned(map).iter().map(|name| name.partition).collect();
    let status = if is_any_lost(&listing) || !abandoned.is_empty() {
        LOST
    } else if !listing.files.is_empty()
        || !listing.unchecked_partitions.is_empty()
        || !stopped.is_empty()
    {
        UNCERTAIN
    } else {
        0
    };
    let annex = super::health::annex(observer, view).await;
    let rollbacks = annex.former_replicas().rollbacks();
    let complete_until_ms = rollbacks.iter().map(|rollback| rollback.complete_until_ms).min();
    if json {
        let mut object = object(&listing, &abandoned);
        object["rolled_back_partitions"] =
            rollbacks.iter().map(|rollback| rollback.partition).collect();
        object["complete_until_ms"] = complete_until_ms.into();
        object["stopped_devices"] = stopped.iter().map(|device| device.id).collect();
        if !stopped.is_empty() {
            object["complete"] = false.into();
        }
        return Ok((object.to_string(), status));
    }
    let mut text = text(&listing, &abandoned);
    if let Some(time_ms) = complete_until_ms {
        let _ = write!(
            text,
            "\n! {} fell back to an outdated replica; after `--accept`, an outdated range may lack \
             the writes since {}",
            counted(rollbacks.len() as u64, "partition"),
            output::time_ms(time_ms)
        );
    }
    if !stopped.is_empty() {
        let devices = bb_health::device_list(&stopped);
        let _ = write!(
            text,
            "\n! the list is incomplete: it omits the offline data on the stopped devices {devices}"
        );
    }
    Ok((text, status))
}

fn name(range: &LostRange) -> &'static str {
    match range.damage() {
        _ if range.damage == LostRange::OUTDATED => "outdated",
        Damage::Lost => "lost",
        Damage::Offline => "offline",
        Damage::Unknown | Damage::None => "unknown",
    }
}

const fn length(range: &LostRange) -> u64 {
    range.end.saturating_sub(range.start)
}

fn total_bytes(listing: &LostListing, damage: impl Into<i32>) -> u64 {
    let damage = damage.into();
    let ranges = listing.files.iter().flat_map(|file| &file.ranges);
    ranges.filter(|range| range.damage == damage).map(length).fold(0, u64::saturating_add)
}

fn is_any_lost(listing: &LostListing) -> bool {
    let mut ranges = listing.files.iter().flat_map(|file| &file.ranges);
    ranges.any(|range| matches!(name(range), "lost" | "unknown"))
}

fn object(listing: &LostListing, abandoned: &[u32]) -> Value {
    let range = |range: &LostRange| json!({ "offset": range.start, "length": length(range), "state": name(range) });
    let file = |file: &LostFile| {
        json!({
            "id": Fid::from(file.fid).to_string(),
            "path": (!file.path.is_empty()).then(|| output::json_path(&file.path)),
            "ranges": file.ranges.iter().map(range).collect::<Vec<_>>(),
        })
    };
    json!({
        "files": listing.files.iter().map(file).collect::<Vec<_>>(),
        "lost_bytes": total_bytes(listing, Damage::Lost),
        "unknown_bytes": total_bytes(listing, Damage::Unknown),
        "outdated_bytes": total_bytes(listing, LostRange::OUTDATED),
        "offline_bytes": total_bytes(listing, Damage::Offline),
        "complete": listing.unchecked_partitions.is_empty() && abandoned.is_empty(),
        "unchecked_partitions": listing.unchecked_partitions,
        "abandoned_partitions": abandoned,
    })
}

fn text(listing: &LostListing, abandoned: &[u32]) -> String {
    let mut text = String::new();
    let mut line = |line: String| {
        let _ = writeln!(text, "{line}");
    };
    if listing.files.is_empty() {
        let is_complete = listing.unchecked_partitions.is_empty();
        let scope = if is_complete { "" } else { " in the partitions that replied" };
        line(format!("no lost or offline data was found{scope}"));
    } else {
        line(TABLE.heading());
        for file in &listing.files {
            let path = if file.path.is_empty() {
                format!("(unknown; id {})", Fid::from(file.fid))
            } else {
                output::path(&file.path)
            };
            for range in &file.ranges {
                let state = name(range);
                line(TABLE.row([&state, &range.start, &length(range), &path]));
            }
        }
        let total = |damage: Damage| output::bytes(total_bytes(listing, damage));
        let outdated = match total_bytes(listing, LostRange::OUTDATED) {
            0 => String::new(),
            bytes => format!(", {} outdated", output::bytes(bytes)),
        };
        line(format!(
            "{}: {} lost, {} unknown, {} offline{outdated}",
            counted(listing.files.len() as u64, "file"),
            total(Damage::Lost),
            total(Damage::Unknown),
            total(Damage::Offline)
        ));
    }
    if total_bytes(listing, Damage::Lost) > 0 {
        line("! if a failed device or an ejected node is readable again, first run `bbd salvage` on its server".into());
    }
    if is_any_lost(listing) {
        line(
            "! to clear a file with lost or unknown ranges, rewrite or delete it, or run `bbctl sync` \
             and `bbctl purge`"
                .into(),
        );
    }
    if !listing.unchecked_partitions.is_empty() {
        line(format!(
            "! the list is incomplete: {} did not reply; see `bbadm cluster status`",
            counted(listing.unchecked_partitions.len() as u64, "partition")
        ));
    }
    if !abandoned.is_empty() {
        line(format!(
            "! the list is incomplete: the cluster has {}, and files that were first written in \
             the last seconds before the failure may be missing",
            counted(abandoned.len() as u64, "abandoned partition")
        ));
        line(
            "! every older file that belongs there fails with EIO; after `bbadm cluster lost \
             --accept`, the unlisted ones read as on the backing file system"
                .to_owned(),
        );
    }
    text.trim_end().to_owned()
}
