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
    for syncs in last_syncs(client.operations(true).await.operations).into_values() {
        // The wait reports the result of a repetition that is in progress.
        let is_being_repeated = |failed: &OperationEntry| {
            syncs.iter().any(|sync| !sync.state.ended && covers(sync, failed))
        };
        let mut failures = syncs.iter().filter(|sync| sync.state.failure.is_some());
        let Some(failed) = failures.find(|failed| !is_being_repeated(failed)) else { continue };
        // Another primary's success may be earlier or later, and several parts may cover the failed
        // range together, so the file's state decides.
        let success = syncs.iter().find(|sync| sync.state.failure.is_none());
        if let Some(success) = success
            && (is_synced(client, success).await || is_synced(client, failed).await)
        {
            continue;
        }
        unresolved.push(failed.clone());
    }
    unresolved
}

fn covers(sync: &OperationEntry, other: &OperationEntry) -> bool {
    sync.start <= other.start && other.end.unwrap_or(u64::MAX) <= sync.end.unwrap_or(u64::MAX)
}

/// The requested syncs of each file that no later one of the same server process covers. A cancelled
/// sync repeats nothing.
fn last_syncs(mut operations: Vec<OperationEntry>) -> BTreeMap<Fid, Vec<OperationEntry>> {
    operations.retain(|entry| {
        let is_cancelled = entry.state.failure.as_ref().map(Failure::kind) == Some(Code::Cancelled);
        entry.residency() == Residency::Sync && !entry.automatic && !is_cancelled
    });
    let plain_id = |entry: &OperationEntry| entry.state.op & !OPERATION_DISCARDS;
    operations.sort_by_key(plain_id);
    let process_of = |entry: &OperationEntry| plain_id(entry) >> COUNTER_BITS;
    let mut by_file: BTreeMap<Fid, Vec<OperationEntry>> = BTreeMap::new();
    for sync in operations {
        let syncs = by_file.entry(sync.fid.into()).or_default();
        syncs.retain(|earlier| process_of(earlier) != process_of(&sync) || !covers(&sync, earlier));
        syncs.push(sync);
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

    fn sync(op: u64, failure: Option<Code>, range: std::ops::Range<u64>) -> OperationEntry {
        let failure = failure.map(|code| Failure::new(code, "test"));
        OperationEntry {
            state: OperationState { op, ended: true, failure, ..OperationState::default() },
            residency: Residency::Sync.into(),
            start: range.start,
            end: Some(range.end),
            ..OperationEntry::default()
        }
    }

    fn kept(syncs: &[OperationEntry]) -> Vec<u64> {
        last_syncs(syncs.to_vec()).into_values().flatten().map(|entry| entry.state.op).collect()
    }

    #[test]
    fn only_a_sync_that_covers_a_failed_one_repeats_it() {
        let failed = sync(1, Some(Code::NoSpace), 10..20);
        assert_eq!(kept(&[failed.clone(), sync(2, Some(Code::Cancelled), 0..30)]), [1]);
        assert_eq!(kept(&[failed.clone(), sync(2, None, 10..15)]), [1, 2]);
        assert_eq!(kept(&[failed.clone(), sync(2, None, 15..30)]), [1, 2]);
        assert_eq!(kept(&[failed, sync(2, None, 10..20)]), [2]);
    }
}
