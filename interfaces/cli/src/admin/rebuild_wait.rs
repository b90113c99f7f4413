//! `--wait`: shows the progress of a rebuild or a drain until it ends.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use bb_client::Observer;
use bb_instances::admin::rebuild::{self, Goal, Unreached, Work};
use bb_proto::rebuild::RebuildStatus;
use bb_runtime::{Instant, Rt};
use serde_json::json;

use super::health::HealthState;
use super::report_unreachable;
use crate::FAILED;
use crate::connection::Connection;
use crate::output::{bytes, counted};

/// Time between two lines of progress, unless they overwrite each other on a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Waits for `goal`, after the change that produced the map of `epoch`. Returns the exit status: 0
/// if the goal is reached, 3 if it cannot be reached or nothing has progressed for `--timeout`, and
/// 1 if no server was reachable for that long.
pub async fn wait(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    epoch: u64,
    goal: Goal<'_>,
) -> u8 {
    let mut display = Display::new(goal, connection.json);
    let show = |work: &Work, done| display.show(rt.now(), work, done);
    let Err(unreached) = rebuild::wait(rt, observer, connection, epoch, goal, show).await else {
        return HealthState::Healthy.exit_code();
    };
    display.end_line();
    match unreached {
        Unreached::Stuck(why) => {
            crate::report::error(why);
            HealthState::Degraded.exit_code()
        }
        Unreached::NoReply(error) => {
            report_unreachable(connection, &error);
            FAILED
        }
    }
}

fn describe(work: &Work) -> String {
    let RebuildStatus { pending_blocks, pending_bytes, .. } = work.rebuild;
    let mut parts = Vec::new();
    if pending_blocks > 0 {
        let blocks = counted(pending_blocks, "block");
        parts.push(format!("{blocks} ({}) left", bytes(pending_bytes)));
    }
    if let Some(seconds) = work.seconds_left() {
        let rate = bytes(work.rebuild.bytes_per_second);
        let time = indicatif::HumanDuration(Duration::from_secs(seconds));
        parts.push(format!("{rate}/s, about {time}"));
    }
    if work.rebuild.no_space_blocks > 0 {
        parts.push("waiting for free space".to_owned());
    }
    if work.replicas > 0 {
        parts.push(format!("{} left", counted(work.replicas, "metadata replica")));
    }
    if work.commit_ticks > 0 {
        parts.push("waiting for uncommitted blocks to expire".to_owned());
    }
    if parts.is_empty() { "checking".to_owned() } else { parts.join(", ") }
}

/// Prints the progress as JSON lines, as one changing line on a terminal, or as lines of text.
pub struct Display {
    activity: &'static str,
    json: bool,
    overwrites: bool,
    shown: Option<(String, Instant)>,
}

impl Display {
    pub fn new(goal: Goal<'_>, json: bool) -> Self {
        let activity = goal.activity();
        Self { activity, json, overwrites: !json && std::io::stderr().is_terminal(), shown: None }
    }

    /// A closed output is no reason to stop waiting, so write errors are ignored.
    pub fn show(&mut self, now: Instant, work: &Work, done: bool) {
        let text = if done { "finished".to_owned() } else { describe(work) };
        let is_due = self.shown.as_ref().is_none_or(|(shown, at)| {
            *shown != text && (done || self.overwrites || now.since(*at) >= LINE_INTERVAL)
        });
        if !is_due {
            return;
        }
        let activity = self.activity;
        let _ = if self.json {
            let line = json!({
                "done": done,
                "pending_blocks": work.rebuild.pending_blocks,
                "pending_bytes": work.rebuild.pending_bytes,
                "pending_replicas": work.replicas,
                "bytes_per_second": work.rebuild.bytes_per_second,
                "seconds_left": work.seconds_left(),
            });
            writeln!(std::io::stdout(), "{line}")
        } else if self.overwrites {
            write!(std::io::stderr(), "\r{activity}: {text}\x1b[K{}", if done { "\n" } else { "" })
        } else {
            writeln!(std::io::stdout(), "{activity}: {text}")
        };
        self.shown = Some((text, now));
    }

    fn end_line(&self) {
        if self.overwrites && self.shown.is_some() {
            let _ = writeln!(std::io::stderr());
        }
    }
}
