//! `bbadm cluster rebalance`.

use std::io::Write;
use std::time::Duration;

use bb_client::{Observer, slice_label};
use bb_cluster::{AnnexChange, AnnexSettings, Command};
use bb_health::rebalance::{object, percent, text};
use bb_health::table::{Table, left, right};
use bb_proto::rebalance::{RebalanceState, RebalanceStatus};
use bb_runtime::Rt;
use clap::{Args, ValueEnum};

use super::health::HealthState;
use super::{POLL_TIMEOUT, report_unreachable};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output::bytes;
use crate::{FAILED, report};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// A lower `--timeout` would expire between two of the coordinator's polls.
const PATIENCE_MIN: Duration = Duration::from_secs(15);

const TABLE: Table<5> = Table([
    left("slice", 12),
    left("state", 8),
    right("emptiest", 8),
    right("fullest", 8),
    right("to move", 11),
]);

/// `rebalance`
#[derive(Args, Debug)]
pub struct Rebalance {
    /// What to do
    #[arg(value_enum, default_value = "status")]
    pub action: Action,
    /// Show the progress until the rebalance ends
    #[arg(long)]
    pub wait: bool,
}

/// The actions of `rebalance`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Action {
    /// Show the state of each slice
    Status,
    /// Switch automatic rebalancing on
    Start,
    /// Switch it off until the next `start`
    Stop,
}

/// Runs the command. Returns the exit status.
pub async fn run(rt: &Rt, observer: &Observer, connection: &Connection, what: &Rebalance) -> u8 {
    let view = match observer.poll(POLL_TIMEOUT).await {
        Ok(view) => view,
        Err(error) => {
            report_unreachable(connection, &error);
            return FAILED;
        }
    };
    let enable = (what.action != Action::Status).then_some(what.action == Action::Start);
    if enable.is_some() {
        let command = Command::annex(AnnexChange::Settings(AnnexSettings { rebalance: enable }));
        let error = match observer.propose_command(&view.map, &command, PROPOSE_TIMEOUT).await {
            Ok(result) if result.rejection.is_empty() => None,
            Ok(result) => Some(CommandError::new(libc::EINVAL, result.rejection)),
            Err(error) => Some(CommandError::from(error)),
        };
        if let Some(error) = error {
            report::error(error.context("cannot switch rebalancing"));
            return FAILED;
        }
    }
    let ticks = view.reports.iter().filter_map(|report| Some(report.status.as_ref().ok()?.tick));
    let began = ticks.max().unwrap_or(0);
    // A measurement from before the command may miss the change that the caller waits for.
    let is_current = |status: &RebalanceStatus| {
        status.epoch >= view.map.epoch
            && (!what.wait || status.tick > began)
            && enable != Some(status.state() == RebalanceState::Stopped)
    };
    let patience = Duration::from_secs(connection.timeout).max(PATIENCE_MIN);
    let (mut map, mut progressed_at) = (view.map.clone(), rt.now());
    let mut last: Option<RebalanceStatus> = None;
    while rt.now().since(progressed_at) < patience {
        match observer.rebalance_status(&map, POLL_TIMEOUT).await.filter(is_current) {
            Some(status) if !what.wait || status.state().is_settled() => {
                show(&status, connection.json, true);
                if what.wait && enable.is_none() && status.state() == RebalanceState::Stopped {
                    let why = "rebalancing is stopped; run `bbadm cluster rebalance start`";
                    report::error(CommandError::new(libc::ECANCELED, why));
                    return HealthState::Degraded.exit_code();
                }
                return 0;
            }
            Some(status) => {
                if last.as_ref().is_none_or(|last| text(last) != text(&status)) {
                    show(&status, connection.json, false);
                }
                let progress = |of: &RebalanceStatus| (of.moved_bytes, of.pending_bytes());
                if last.as_ref().map(progress) != Some(progress(&status)) {
                    progressed_at = rt.now();
                }
                last = Some(status);
            }
            None => map = observer.map(POLL_TIMEOUT).await.unwrap_or(map),
        }
        rt.sleep(POLL_INTERVAL).await;
    }
    let problem = match last {
        Some(_) => "the rebalance continues in the background, but has not progressed",
        None => "no server has measured the devices",
    };
    let why = format!("{problem} for {} s; see `bbadm cluster status`", patience.as_secs());
    report::error(CommandError::new(libc::ETIMEDOUT, why));
    HealthState::Degraded.exit_code()
}

/// A closed output is no reason to stop waiting, so write errors are ignored.
fn show(status: &RebalanceStatus, as_json: bool, is_final: bool) {
    let mut lines = vec![format!("rebalance: {}", text(status))];
    if as_json {
        lines = vec![object(status).to_string()];
    } else if is_final {
        lines.push(TABLE.heading());
        for slice in &status.slices {
            let [lowest, highest] =
                [slice.lowest_ppm, slice.highest_ppm].map(|level| format!("{}%", percent(level)));
            let (name, state) = (slice_label(&slice.slice), slice.state().name());
            lines.push(TABLE.row([&name, &state, &lowest, &highest, &bytes(slice.pending_bytes)]));
        }
        lines.push(format!("moved since the servers started: {}", bytes(status.moved_bytes)));
    }
    let _ = writeln!(std::io::stdout(), "{}", lines.join("\n"));
}
