//! The nodes' connections: their JSON, and the warnings about limits, fallback and encryption.

use std::collections::BTreeSet;

use bb_proto::connections::ConnectionStatus;
use serde_json::{Value, json};

use crate::text::{bytes, counted};
use crate::{Health, Warning};

/// A warning lasts this long after its last cause.
const RECENT_SECONDS: u64 = 600;
/// A warning names this many peers.
const PEERS_NAMED: usize = 5;

/// The value of a node's key `connections`.
pub fn object(status: &ConnectionStatus) -> Value {
    json!({
        "tcp": status.tcp_connections, "tcp_max": status.tcp_connections_max,
        "queue_pairs": status.queue_pairs, "queue_pairs_max": status.queue_pairs_max,
        "pinned_bytes": status.pinned_bytes, "refused": status.refused,
        "evicted": status.evicted, "idle_closed": status.idle_closed,
        "fallback_bytes": status.fallback_bytes,
        "encryption": setting(status), "encrypted": status.encrypted,
        "unencrypted": status.unencrypted, "unencrypted_peers": status.unencrypted_peers,
    })
}

/// The nodes on which an event was recent, and their figures.
fn recent<'a>(
    health: &'a Health<'_>,
    age_s: fn(&ConnectionStatus) -> Option<u64>,
) -> (Vec<u32>, Vec<&'a ConnectionStatus>) {
    let all = health.connections.iter().map(|(node, status)| (*node, status));
    all.filter(|(_, status)| age_s(status).is_some_and(|age| age < RECENT_SECONDS)).unzip()
}

pub(crate) fn fallback_warning(health: &Health<'_>) -> Option<Warning> {
    let (nodes, figures) = recent(health, |status| status.fallback_age_s);
    let latest = figures.iter().min_by_key(|status| status.fallback_age_s)?;
    let message = format!(
        "file data uses the main address instead of a rail on {} ({} so far, last from host \
         '{}'); check that host's rails and locked memory, and the limits on queue pairs",
        counted(nodes.len() as u64, "node"),
        bytes(figures.iter().map(|status| status.fallback_bytes).sum()),
        latest.fallback_host,
    );
    Some(Warning { kind: "rail_fallback", nodes, message })
}

pub(crate) fn limit_warning(health: &Health<'_>) -> Option<Warning> {
    let (nodes, _) = recent(health, |status| status.full_age_s);
    let message = format!(
        "clients have reached a limit on connections on {}, and take turns; see \
         `tcp_connections` and `queue_pairs` under [network] in bb.conf",
        counted(nodes.len() as u64, "node"),
    );
    (!nodes.is_empty()).then_some(Warning { kind: "connection_limit", nodes, message })
}

fn setting(status: &ConnectionStatus) -> &str {
    if status.encryption.is_empty() { "off" } else { &status.encryption }
}

/// The settings of the nodes and their counts of connections, unless no node encrypts.
pub fn encryption_text(health: &Health<'_>) -> Option<String> {
    let all = || health.connections.values();
    all().find(|status| setting(status) != "off")?;
    let settings: Vec<&str> = all().map(setting).collect::<BTreeSet<_>>().into_iter().collect();
    Some(format!(
        "{}; {} encrypted, {} unencrypted",
        settings.join(" or "),
        counted(all().map(|status| status.encrypted).sum(), "TCP connection"),
        all().map(|status| status.unencrypted).sum::<u64>(),
    ))
}

pub(crate) fn encryption_warning(health: &Health<'_>) -> Option<Warning> {
    encryption_text(health)?;
    let all = health.connections.iter().map(|(node, status)| (*node, status));
    let (nodes, figures): (Vec<u32>, Vec<_>) =
        all.filter(|(_, status)| status.unencrypted > 0 || setting(status) == "off").unzip();
    let is_off = |node: &u32| setting(&health.connections[node]) == "off";
    let off: Vec<u32> = nodes.iter().copied().filter(is_off).collect();
    let peers: BTreeSet<&str> =
        figures.iter().flat_map(|status| &status.unencrypted_peers).map(String::as_str).collect();
    let more = if peers.len() > PEERS_NAMED { " and others" } else { "" };
    let (nodes, message) = if off.is_empty() {
        let peers: Vec<&str> = peers.into_iter().take(PEERS_NAMED).collect();
        let remedy = "upgrade or restart their programs before you require encryption";
        (nodes, format!("connections from {}{more} are not encrypted; {remedy}", peers.join(", ")))
    } else {
        let count = counted(off.len() as u64, "node");
        (
            off,
            format!(
                "encryption is off on {count}; upgrade the server, or remove `encryption` under [auth] there"
            ),
        )
    };
    (!nodes.is_empty()).then_some(Warning { kind: "unencrypted_connections", nodes, message })
}
