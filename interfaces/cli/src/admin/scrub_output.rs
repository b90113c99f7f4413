//! The output of `bbadm cluster scrub`, and the scrub's part of `bbadm cluster status`.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use bb_proto::scrub::ScrubCounts;
use bb_runtime::Instant;
use indicatif::HumanDuration;
use serde_json::{Value, json};

use super::health::{Health, HealthState};
use crate::FAILED;
use crate::error::CommandError;
use crate::output::{bytes, counted};

/// Time between two lines of progress, unless they overwrite each other on a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// A pass and its repairs, summed over the cluster.
#[derive(Default)]
pub struct Summary {
    /// What the pass has checked and found.
    pub counts: ScrubCounts,
    /// The size of the partitions that have been started.
    pub total_bytes: u64,
    /// Partitions that the pass has not finished.
    pub unfinished_partitions: u64,
    /// Those among them that no server is working on.
    pub unstarted_partitions: u64,
    /// Partitions whose outstanding repairs are unknown, because no primary replied.
    pub unserved_partitions: u64,
    /// Partitions whose last replica is corrupt. The three counts above exclude them.
    pub lost_partitions: u64,
    /// Corrupt blocks that wait for their repair.
    pub repairable_blocks: u64,
    /// Corrupt blocks that cannot be repaired.
    pub lost_blocks: u64,
    /// Groups that cannot be reconstructed.
    pub lost_groups: u64,
    /// The data nodes that are down.
    pub down_nodes: Vec<u32>,
}

impl Summary {
    /// The values that change while the pass or its repairs make progress.
    pub const fn progress(&self) -> [u64; 3] {
        [self.counts.groups, self.unfinished_partitions, self.repairable_blocks]
    }

    /// Whether the pass has ended and no repair is outstanding.
    pub const fn is_settled(&self) -> bool {
        self.unfinished_partitions + self.unserved_partitions + self.repairable_blocks == 0
    }

    const fn unrepaired_blocks(&self) -> u64 {
        self.repairable_blocks + self.lost_blocks
    }

    /// Readers can report further blocks after the pass has visited them.
    fn found_blocks(&self) -> u64 {
        found_blocks(&self.counts).max(self.unrepaired_blocks())
    }

    fn repaired_blocks(&self) -> u64 {
        if self.unserved_partitions > 0 {
            0
        } else {
            self.found_blocks() - self.unrepaired_blocks()
        }
    }

    fn cause(&self) -> String {
        let nodes: Vec<String> = self.down_nodes.iter().map(u32::to_string).collect();
        match nodes.as_slice() {
            [] => "see `bbadm cluster status`".to_owned(),
            [node] => format!("node {node} is down"),
            _ => format!("nodes {} are down", nodes.join(", ")),
        }
    }

    /// The reasons why the pass did not succeed, most severe first.
    fn problems(&self) -> Vec<(HealthState, String)> {
        use HealthState::{Degraded, Unavailable};
        let (cause, counts) = (self.cause(), &self.counts);
        let lost = "`bbadm cluster lost` lists the files";
        let partitions = self.unfinished_partitions.max(self.unserved_partitions);
        let all = [
            (Unavailable, self.lost_groups, "parity group", format!("cannot be repaired; {lost}")),
            (Unavailable, self.lost_partitions, "lost partition", "cannot be checked".to_owned()),
            (
                Unavailable,
                counts.corrupt_inline_groups,
                "corrupt inline group",
                "cannot be repaired; see the servers' logs".to_owned(),
            ),
            (Degraded, partitions, "partition", format!("did not finish in time; {cause}")),
            (Degraded, counts.unchecked_blocks, "block", format!("could not be checked; {cause}")),
            (
                Degraded,
                self.repairable_blocks,
                "block",
                format!("could not be repaired yet; {cause}"),
            ),
        ];
        let present = all.into_iter().filter(|(_, count, ..)| *count > 0);
        present
            .map(|(state, n, noun, text)| (state, format!("{} {text}", counted(n, noun))))
            .collect()
    }

    fn progress_text(&self) -> String {
        let (checked, found) = (bytes(self.counts.bytes), self.found_blocks());
        let found = counted(found, "corrupt block");
        let activity = if self.unfinished_partitions > 0 {
            format!("{} left", counted(self.unfinished_partitions, "partition"))
        } else if self.repairable_blocks > 0 {
            format!("waiting for {}", counted(self.repairable_blocks, "repair"))
        } else {
            "waiting for a server".to_owned()
        };
        format!("{checked} of {} checked, {found}; {activity}", bytes(self.total_bytes))
    }

    fn json(&self, done: bool) -> Value {
        let mut object = counts_json(&self.counts);
        object["done"] = json!(done);
        object["total_bytes"] = json!(self.total_bytes);
        object["unfinished_partitions"] = json!(self.unfinished_partitions);
        object["corrupt_blocks"] = json!(self.found_blocks());
        object["repaired_blocks"] = json!(self.repaired_blocks());
        object["unrepaired_blocks"] = json!(self.unrepaired_blocks());
        object["lost_groups"] = json!(self.lost_groups);
        object
    }
}

const fn found_blocks(counts: &ScrubCounts) -> u64 {
    counts.corrupt_blocks + counts.known_corrupt_blocks
}

fn counts_json(counts: &ScrubCounts) -> Value {
    json!({
        "checked_groups": counts.groups, "checked_blocks": counts.blocks,
        "checked_bytes": counts.bytes, "unchecked_blocks": counts.unchecked_blocks,
        "corrupt_blocks": found_blocks(counts), "wrong_parity_blocks": counts.wrong_parity_blocks,
        "corrupt_inline_groups": counts.corrupt_inline_groups,
    })
}

/// Prints JSON lines, one changing line on a terminal, or lines of text. A closed output is no reason
/// to stop waiting, so write errors are ignored.
pub struct Output {
    json: bool,
    overwrites: bool,
    shown: Option<(String, Instant)>,
}

impl Output {
    /// Creates an output that has shown nothing.
    pub fn new(json: bool) -> Self {
        Self { json, overwrites: !json && std::io::stderr().is_terminal(), shown: None }
    }

    /// Shows the progress if it has changed.
    pub fn progress(&mut self, now: Instant, summary: &Summary) {
        let text = summary.progress_text();
        let is_due = self.shown.as_ref().is_none_or(|(shown, at)| {
            *shown != text && (self.overwrites || now.since(*at) >= LINE_INTERVAL)
        });
        if !is_due {
            return;
        }
        if self.overwrites {
            let _ = write!(std::io::stderr(), "\rscrub: {text}\x1b[K");
        } else {
            self.print(&format!("scrub: {text}"), &summary.json(false));
        }
        self.shown = Some((text, now));
    }

    /// Erases the progress from a terminal.
    pub fn end_line(&self) {
        if self.overwrites && self.shown.is_some() {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }

    /// Reports an error. Returns the exit status.
    pub fn fail(&self, error: CommandError) -> u8 {
        self.end_line();
        crate::report::error(error);
        FAILED
    }

    /// Prints the result of a command that does not wait. Returns the exit status.
    pub fn started(&self, summary: &Summary) -> u8 {
        if summary.unstarted_partitions > 0 {
            let partitions = counted(summary.unstarted_partitions, "partition");
            crate::report::error(format!(
                "cannot start the scrub of {partitions}; {}",
                summary.cause()
            ));
            return HealthState::Degraded.exit_code();
        }
        let size = bytes(summary.total_bytes);
        let text = format!("started a scrub of {size}; `bbadm cluster status` shows the result");
        self.print(&text, &json!({ "started": true, "total_bytes": summary.total_bytes }));
        HealthState::Healthy.exit_code()
    }

    /// Prints the result of a pass. Returns the exit status.
    pub fn finish(&self, summary: &Summary) -> u8 {
        self.end_line();
        let (counts, problems) = (&summary.counts, summary.problems());
        let mut text = format!(
            "checked {} in {} ({})\nfound {}",
            counted(counts.blocks, "block"),
            counted(counts.groups, "parity group"),
            bytes(counts.bytes),
            counted(summary.found_blocks(), "corrupt block"),
        );
        if counts.wrong_parity_blocks > 0 {
            text += &format!(" ({} with wrong parity)", counts.wrong_parity_blocks);
        }
        if summary.found_blocks() > 0 {
            text += &format!(", repaired {}", summary.repaired_blocks());
        }
        let mut object = summary.json(true);
        object["problems"] = problems.iter().map(|(_, problem)| problem.as_str()).collect();
        self.print(&text, &object);
        for (_, problem) in &problems {
            let _ = writeln!(std::io::stderr(), "bbadm: {problem}");
        }
        problems.first().map_or(HealthState::Healthy, |(state, _)| *state).exit_code()
    }

    fn print(&self, text: &str, object: &Value) {
        let mut out = std::io::stdout();
        let _ = if self.json { writeln!(out, "{object}") } else { writeln!(out, "{text}") };
    }
}

/// The scrub according to the nodes' status replies.
#[derive(Default)]
pub struct ScrubState {
    pending_partitions: u64,
    /// The age of the oldest of the nodes' last passes, in seconds, and the sum of their results.
    last_pass: Option<(u64, ScrubCounts)>,
    /// The devices that have had corrupt blocks, with their number.
    corrupt: Vec<(u32, u64)>,
}

impl ScrubState {
    /// Sums the replies.
    pub fn of(health: &Health<'_>) -> Self {
        let mut state = Self::default();
        for status in health.nodes.iter().filter_map(|node| node.status) {
            let corrupt = status.devices.iter().filter(|device| device.corrupt_blocks > 0);
            state.corrupt.extend(corrupt.map(|device| (device.device, device.corrupt_blocks)));
            let scrub = status.scrub.unwrap_or_default();
            state.pending_partitions += u64::from(scrub.pending_partitions);
            if let Some(tick) = scrub.last_pass_tick {
                let (age_s, counts) = state.last_pass.get_or_insert_default();
                *age_s = health.tick.saturating_sub(tick).max(*age_s);
                *counts += scrub.last_pass;
            }
        }
        state
    }

    /// The lines for the heading of the status. There are none until there is something to report.
    pub fn text(&self) -> String {
        let mut parts = Vec::new();
        if self.pending_partitions > 0 {
            parts.push(format!("running, {} left", counted(self.pending_partitions, "partition")));
        }
        if let Some((age_s, counts)) = &self.last_pass {
            let age = HumanDuration(Duration::from_secs(*age_s));
            let found = counted(found_blocks(counts), "corrupt block");
            parts.push(format!("last pass {age} ago: {} checked, {found}", bytes(counts.bytes)));
            if counts.unchecked_blocks > 0 {
                parts.push(format!("{} not checked", counted(counts.unchecked_blocks, "block")));
            }
            if counts.corrupt_inline_groups > 0 {
                parts.push(counted(counts.corrupt_inline_groups, "corrupt inline group"));
            }
        }
        let mut text = String::new();
        if !parts.is_empty() {
            text += &format!("scrub    {}\n", parts.join("; "));
        }
        if !self.corrupt.is_empty() {
            let each = self.corrupt.iter().map(|(id, count)| format!("{count} on device {id}"));
            let each = each.collect::<Vec<_>>().join(", ");
            text += &format!("corrupt  blocks found since their server started: {each}\n");
        }
        text
    }

    /// The value of the status's JSON key `scrub`.
    pub fn json(&self) -> Value {
        let last_pass = self.last_pass.map(|(age_s, counts)| {
            let mut object = counts_json(&counts);
            object["age_seconds"] = json!(age_s);
            object
        });
        json!({ "pending_partitions": self.pending_partitions, "last_pass": last_pass })
    }
}
