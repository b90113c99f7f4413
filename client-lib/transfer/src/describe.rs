//! Words for the state of a transfer.

use bb_proto::transfer::{Obstacle, Policy, State};
use bb_staging::text::line;

use crate::queue::{Entry, handle};

const HOSTS_SHOWN_MAX: usize = 5;

/// The name of a policy.
pub const fn policy(policy: Policy) -> &'static str {
    ["fifo", "shared-first", "idle"][policy as usize]
}

/// The name of a state.
pub const fn state(state: State) -> &'static str {
    ["queued", "held", "running", "done", "failed", "cancelled"][state as usize]
}

/// Escapes a mover's message, which can have several lines.
pub fn lines(text: &str) -> String {
    text.lines().map(line).collect::<Vec<_>>().join("\n  ")
}

/// The hosts on which a part waits for a mover.
pub fn hosts_without_mover(entry: &Entry) -> Vec<&str> {
    let parts = &entry.status.transfer.parts;
    let unserved = entry.status.unserved.iter().filter_map(|index| parts.get(*index as usize));
    unserved.map(|part| &*part.host).filter(|host| !host.is_empty()).collect()
}

/// Why a transfer does not advance, as the predicate of a sentence. It is empty if it does.
pub fn obstacle(entry: &Entry) -> String {
    match entry.status.obstacle() {
        _ if entry.status.state() == State::Held => "is held until `bbctl ops release`".to_owned(),
        Obstacle::None => String::new(),
        Obstacle::Dependency => format!("waits for {}", handle(entry.status.waits_for)),
        Obstacle::Busy => "waits until the cluster is idle".to_owned(),
        Obstacle::NoMover => match &hosts_without_mover(entry)[..] {
            [] => "has no mover; `bbctl ops wait` or `bbctl mover` starts one".to_owned(),
            hosts => {
                let (shown, more) = hosts.split_at(hosts.len().min(HOSTS_SHOWN_MAX));
                let more = if more.is_empty() {
                    String::new()
                } else {
                    format!(" and {} more", more.len())
                };
                format!(
                    "has no mover on {}{more}; run `bbctl mover` there",
                    line(&shown.join(", "))
                )
            }
        },
    }
}
