//! The state of the rebalance, as text and as JSON.

use bb_cluster::slice_label;
use bb_proto::rebalance::{RebalanceState, RebalanceStatus, SliceBalance};
use serde_json::{Value, json};

use crate::rebuild::rounded;
use crate::text::bytes;

/// Converts a device's level to a whole percentage.
pub const fn percent(level_ppm: u64) -> u64 {
    level_ppm.saturating_add(5_000) / 10_000
}

/// Describes the levels of the emptiest and the fullest device.
pub fn levels(lowest_ppm: u64, highest_ppm: u64) -> String {
    match (percent(lowest_ppm), percent(highest_ppm)) {
        (lowest, highest) if lowest == highest => format!("devices {lowest}% full"),
        (lowest, highest) => format!("devices {lowest}-{highest}% full"),
    }
}

fn seconds_left(status: &RebalanceStatus) -> Option<u64> {
    (status.bytes_per_second > 0).then(|| status.pending_bytes().div_ceil(status.bytes_per_second))
}

/// One line, with the levels of the most uneven slice.
pub fn text(status: &RebalanceStatus) -> String {
    let mut text = status.state().name().to_owned();
    match status.state() {
        RebalanceState::Running => text += &format!(": {} left", bytes(status.pending_bytes())),
        RebalanceState::Waiting => text += &format!(" for {}", status.waits_for),
        RebalanceState::Limited => text += " by placement",
        RebalanceState::Balanced | RebalanceState::Stopped => {}
    }
    if let Some(seconds) = seconds_left(status) {
        text += &format!(", {}/s, about {}", bytes(status.bytes_per_second), rounded(seconds));
    }
    let spread = |slice: &&SliceBalance| slice.highest_ppm.saturating_sub(slice.lowest_ppm);
    if let Some(worst) = status.slices.iter().max_by_key(spread) {
        text += &format!("; {}", levels(worst.lowest_ppm, worst.highest_ppm));
        if status.slices.len() > 1 {
            text += &format!(" in slice {}", slice_label(&worst.slice));
        }
    }
    text
}

/// The value of the JSON key `rebalance`.
pub fn object(status: &RebalanceStatus) -> Value {
    let slice = |one: &SliceBalance| {
        json!({
            "slice": slice_label(&one.slice), "state": one.state().name(),
            "lowest_percent": percent(one.lowest_ppm), "highest_percent": percent(one.highest_ppm),
            "pending_bytes": one.pending_bytes,
        })
    };
    let slices: Vec<Value> = status.slices.iter().map(slice).collect();
    let waits_for = Some(&status.waits_for).filter(|text| !text.is_empty());
    json!({
        "state": status.state().name(), "waits_for": waits_for,
        "pending_bytes": status.pending_bytes(), "moved_bytes": status.moved_bytes,
        "bytes_per_second": status.bytes_per_second, "seconds_left": seconds_left(status),
        "slices": slices,
    })
}
