//! Automatic sync and purge in `bbadm cluster status`.

use std::collections::BTreeMap;

use bb_proto::Fid;
use bb_proto::engine::EngineStatus;
use serde_json::{Value, json};

use super::evaluate::Health;
use super::warning::Warning;
use crate::text::{counted, line};

/// The number of paused files that the warning names.
const FILES_NAMED: usize = 3;

fn engines<'a>(health: &'a Health<'_>) -> impl Iterator<Item = (u32, &'a EngineStatus)> {
    let replies = health.nodes.iter().filter_map(|node| node.status);
    replies.filter_map(|status| Some((status.node, status.engine.as_ref()?)))
}

/// The number of paused files, and those that the nodes list. Several nodes can report one file.
fn paused<'a>(health: &'a Health<'_>) -> (u64, BTreeMap<Fid, &'a str>) {
    let files = engines(health).flat_map(|(_, engine)| &engine.paused);
    let listed: BTreeMap<Fid, &str> = files.map(|file| (file.fid.into(), &*file.reason)).collect();
    let unlisted = engines(health)
        .map(|(_, engine)| engine.paused_files.saturating_sub(engine.paused.len() as u64));
    (listed.len() as u64 + unlisted.sum::<u64>(), listed)
}

/// The warning about files whose automatic sync has failed.
pub fn warning(health: &Health<'_>) -> Option<Warning> {
    let (count, listed) = paused(health);
    let name = |(fid, reason): (&Fid, &&str)| format!("file {fid}: {}", line(reason));
    let named: Vec<String> = listed.iter().take(FILES_NAMED).map(name).collect();
    (!named.is_empty()).then(|| Warning {
        kind: "sync_paused",
        nodes: engines(health)
            .filter(|(_, engine)| engine.paused_files > 0)
            .map(|(node, _)| node)
            .collect(),
        message: format!(
            "the automatic sync of {} has failed and will be retried; {}",
            counted(count, "file"),
            named.join("; ")
        ),
    })
}

/// The value of the key `engine`.
pub fn object(health: &Health<'_>) -> Value {
    let sum = |value: fn(&EngineStatus) -> u64| {
        engines(health).map(|(_, engine)| value(engine)).sum::<u64>()
    };
    let (policy, (paused_files, listed)) = (health.map.policy(), paused(health));
    let paused =
        listed.iter().map(|(fid, reason)| json!({ "fid": fid.to_string(), "reason": reason }));
    json!({
        "sync_threshold": policy.sync_percent(), "purge_threshold": policy.purge_percent(),
        "synced_bytes": sum(|engine| engine.synced_bytes), "purged_bytes": sum(|engine| engine.purged_bytes),
        "pinned_bytes": sum(|engine| engine.pinned_bytes), "operations": sum(|engine| engine.operations),
        "paused_files": paused_files, "paused": paused.collect::<Vec<_>>(),
    })
}
