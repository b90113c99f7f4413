//! Finds the requested syncs that have failed recently and were not repeated. The status of a wait
//! must not depend on whether such a sync has failed before the wait began.

use std::collections::BTreeMap;

use bb_client::Client;
use bb_proto::engine::OperationEntry;
use bb_proto::meta::{OPERATION_DISCARDS, Residency};
use bb_proto::{Code, Failure, Fid};

/// The low bits of an operation's id, which count within one server process. The higher bits name
/// the process, so ids do not order the operations of different processes.
const COUNTER_BITS: u32 = 24;

/// Returns at most one failed sync for each file.
pub async fn find(client: &Client) -> Vec<OperationEntry> {
    let mut unresolved = Vec::new();
    for by_process in last_syncs(client.operations(true).await.operations).into_values() {
        let syncs = || by_process.values();
        let Some(failed) = syncs().find(|sync| sync.state.failure.is_some()) else { continue };
        if syncs().any(|sync| !sync.state.ended) {
            // That sync is the repetition, and the wait reports its result.
            continue;
        }
        // Another primary's success may be earlier or later, so the file's state decides.
        let success = syncs().find(|sync| sync.state.failure.is_none());
        if let Some(success) = success
            && (is_synced(client, success).await || is_synced(client, failed).await)
        {
            continue;
        }
        unresolved.push(failed.clone());
    }
    unresolved
}

/// Each server process's last requested sync of each file. A cancelled sync repeats nothing.
fn last_syncs(mut operations: Vec<OperationEntry>) -> BTreeMap<Fid, BTreeMap<u64, OperationEntry>> {
    operations.retain(|entry| {
        let is_cancelled = entry.state.failure.as_ref().map(Failure::kind) == Some(Code::Cancelled);
        entry.residency() == Residency::Sync && !entry.automatic && !is_cancelled
    });
    let plain_id = |entry: &OperationEntry| entry.state.op & !OPERATION_DISCARDS;
    operations.sort_by_key(plain_id);
    let mut by_file: BTreeMap<Fid, BTreeMap<u64, OperationEntry>> = BTreeMap::new();
    for sync in operations {
        let process = plain_id(&sync) >> COUNTER_BITS;
        by_file.entry(sync.fid.into()).or_default().insert(process, sync);
    }
    by_file
}

/// Whether the entry's path leads to its file, and that file has no unsynced data. A former primary
/// may no longer know the path.
async fn is_synced(client: &Client, entry: &OperationEntry) -> bool {
    let Ok(file) = client.open(&entry.path, libc::O_RDONLY, 0).await else { return false };
    let is_same_file = file.fid() == Fid::from(entry.fid);
    let state = file.fragment_statistics().await;
    let Ok(state) = file.close().await.and(state) else { return false };
    let bytes = state.bytes.unwrap_or_default();
    is_same_file && !state.conflict && bytes.dirty == 0 && bytes.pending == 0
}

#[cfg(test)]
mod tests {
    use bb_proto::meta::OperationState;

    use super::*;

    #[test]
    fn cancelled_sync_does_not_hide_an_earlier_failure() {
        let sync = |op, code| OperationEntry {
            state: OperationState {
                op,
                ended: true,
                failure: Some(Failure::new(code, "test")),
                ..OperationState::default()
            },
            residency: Residency::Sync.into(),
            ..OperationEntry::default()
        };
        let last = last_syncs(vec![sync(1, Code::NoSpace), sync(2, Code::Cancelled)]);
        let kept = last.values().flat_map(BTreeMap::values);
        assert_eq!(kept.map(|entry| entry.state.op).collect::<Vec<_>>(), [1]);
    }
}
