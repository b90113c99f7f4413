//! The state of the rebuild in `bbadm cluster status`.

use bb_cluster::{ClusterMap, DeviceState};
use bb_proto::meta::NodeStatus;
use bb_proto::rebuild::RebuildStatus;
use serde_json::{Value, json};

use crate::text::{bytes, counted};

/// The rebuild of the whole cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rebuild {
    /// The sums over the nodes that replied.
    pub counts: RebuildStatus,
    /// False while the counts may be too low, because the nodes are still counting.
    pub is_current: bool,
}

impl Rebuild {
    /// Sums the replies of the nodes.
    pub fn of(map: &ClusterMap, replies: &[&NodeStatus]) -> Self {
        let sum = |field: fn(&RebuildStatus) -> u64| -> u64 {
            replies.iter().map(|status| field(&status.rebuild)).sum()
        };
        let counting = || replies.iter().map(|status| status.rebuild).filter(|r| r.partitions > 0);
        let counts = RebuildStatus {
            epoch: counting().map(|counts| counts.epoch).min().unwrap_or(0),
            partitions: counting().map(|counts| counts.partitions).sum(),
            pending_blocks: sum(|r| r.pending_blocks),
            pending_bytes: sum(|r| r.pending_bytes),
            unplaceable_groups: sum(|r| r.unplaceable_groups),
            no_space_blocks: sum(|r| r.no_space_blocks),
            lost_groups: sum(|r| r.lost_groups),
            corrupt_blocks: sum(|r| r.corrupt_blocks),
            done_blocks: sum(|r| r.done_blocks),
            done_bytes: sum(|r| r.done_bytes),
            repaired_blocks: sum(|r| r.repaired_blocks),
            bytes_per_second: sum(|r| r.bytes_per_second),
        };
        // Most map changes only move partitions. Without a failed or draining device, counts from
        // before such a change cannot be too low.
        let needs_this_epoch = (map.devices.iter())
            .any(|device| device.state() == DeviceState::Failed || map.is_draining(device));
        let is_current = counts.partitions >= map.partition_count()
            && (counts.epoch >= map.epoch || !needs_this_epoch);
        Self { counts, is_current }
    }

    /// Whether blocks are waiting for the rebuild, or cannot be rebuilt.
    pub const fn is_unfinished(&self) -> bool {
        let counts = &self.counts;
        counts.pending_blocks > 0 || counts.unplaceable_groups > 0 || counts.lost_groups > 0
    }

    /// The estimated time to completion, if there is a rate, and work that has space to proceed.
    pub fn seconds_left(counts: &RebuildStatus) -> Option<u64> {
        let can_proceed = counts.pending_blocks > counts.no_space_blocks;
        (can_proceed && counts.bytes_per_second > 0)
            .then(|| counts.pending_bytes.div_ceil(counts.bytes_per_second))
    }

    /// A JSON value.
    pub const fn state(&self) -> &'static str {
        if self.counts.pending_blocks > self.counts.no_space_blocks {
            "running"
        } else if self.is_unfinished() {
            "blocked"
        } else if self.is_current {
            "idle"
        } else {
            "counting"
        }
    }

    /// The line in the text output.
    pub fn text(&self) -> String {
        let counts = &self.counts;
        let amount = |blocks, size| format!("{} ({})", counted(blocks, "block"), bytes(size));
        let mut text = self.state().to_owned();
        if counts.pending_blocks > 0 {
            text += &format!(": {} left", amount(counts.pending_blocks, counts.pending_bytes));
        }
        if let Some(seconds) = Self::seconds_left(counts) {
            text += &format!(", {}/s, about {}", bytes(counts.bytes_per_second), rounded(seconds));
        }
        if counts.done_blocks > 0 {
            text += &format!("; {} done", amount(counts.done_blocks, counts.done_bytes));
        }
        if counts.repaired_blocks > 0 {
            text += &format!(", including {} corrupt", counts.repaired_blocks);
        }
        text
    }

    /// The value of the JSON key `rebuild`.
    pub fn json(&self) -> Value {
        let counts = &self.counts;
        json!({
            "state": self.state(), "current": self.is_current,
            "pending_blocks": counts.pending_blocks, "pending_bytes": counts.pending_bytes,
            "done_blocks": counts.done_blocks, "done_bytes": counts.done_bytes,
            "bytes_per_second": counts.bytes_per_second, "seconds_left": Self::seconds_left(counts),
            "no_space_blocks": counts.no_space_blocks, "corrupt_blocks": counts.corrupt_blocks,
            "repaired_blocks": counts.repaired_blocks,
        })
    }
}

pub(crate) fn rounded(seconds: u64) -> String {
    let minutes = seconds.div_ceil(60);
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{minutes} min"),
        _ => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}
