//! Tells whether pinned files are the reason why space is exhausted.

use bb_cluster::write_candidates;

use super::evaluate::Health;

const REMEDY: &str = "see `bbadm usage`, and unpin some with `bbadm usage release`";
/// Pins are named as the cause from this share of the used space on.
const NAMED_PERCENT: u64 = 50;

fn pinned_bytes(health: &Health<'_>) -> u64 {
    let engines = health.nodes.iter().filter_map(|node| node.status?.engine.as_ref());
    engines.map(|engine| engine.pinned_bytes).fold(0, u64::saturating_add)
}

/// The used and the free bytes of the devices that the writers of `slice` use.
fn space(health: &Health<'_>, slice: Option<&str>) -> (u64, u64) {
    let usable = write_candidates(health.map, slice, |_| 0);
    let devices = health.nodes.iter().filter_map(|node| node.status).flat_map(|s| &s.devices);
    let devices = devices.filter(|one| usable.iter().any(|c| c.device.0 == one.device));
    devices.fold((0, 0), |(used, free): (u64, u64), one| {
        let room = one.free_bytes.unwrap_or(one.capacity_bytes);
        (used.saturating_add(one.used_bytes), free.saturating_add(room))
    })
}

/// Whether less than a tenth of the space is free, from which on writers are slowed.
pub(crate) fn is_tight(health: &Health<'_>, slice: Option<&str>) -> bool {
    let (used, free) = space(health, slice);
    free < used / 9
}

/// Whether the warnings need [`Health::pinned`], which takes a request to each node.
pub fn are_wanted(health: &Health<'_>) -> bool {
    health.map.slices().len() > 1 && pinned_bytes(health) > 0
}

/// The cause and the remedy, if pinned files hold most of the data of `slice`, or of the buffer.
pub(crate) fn remedy(health: &Health<'_>, slice: Option<&str>) -> Option<String> {
    let all = &health.bytes;
    let (pinned, whole) = match slice.filter(|_| health.map.slices().len() > 1) {
        Some(name) => (*health.pinned.bytes.get(name)?, space(health, slice).0),
        None => (pinned_bytes(health), all.dirty + all.pending + all.clean + all.deletable),
    };
    let percent = pinned.saturating_mul(100).checked_div(whole)?.min(100);
    (percent >= NAMED_PERCENT)
        .then(|| format!("pinned files hold {percent} % of the data; {REMEDY}"))
}
