//! The part of `bbctl ops` that concerns syncs, prestages and purges.

use std::time::Duration;

use bb_client::Error;
use bb_proto::engine::OperationEntry;
use bb_proto::meta::{OPERATION_UNKNOWN, OperationState, Residency};
use bb_proto::{Code, Fid, OpId};
use bb_staging::events::{Meter, Total};
use bb_staging::session::Session;
use futures_util::stream::{self, StreamExt};
use serde_json::{Value, json};

use crate::error::CommandError;
use crate::output::{bytes, client_error, json_path, line, path};
use crate::progress::ProgressMeter;
use crate::report;

/// The number of operations that are awaited or cancelled concurrently.
const REQUESTS_IN_FLIGHT: usize = 64;
/// How long one request waits at the server.
const WAIT: Duration = Duration::from_secs(5);
/// The pause before a query that has reached a former primary is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub async fn list(session: &Session, ended: bool) -> Vec<OperationEntry> {
    let listing = session.client.operations(ended).await;
    for (node, error) in &listing.unreachable {
        let reason = CommandError::new(error.errno(), client_error(error));
        session.report_error(
            reason.context(format_args!("cannot list the operations of node {node}")),
        );
    }
    listing.operations
}

/// Waits for the operations `ids`, or for all requested ones, and returns them as they ended.
pub async fn finish(session: &Session, ids: &[u64], cancel: bool) -> Vec<OperationEntry> {
    let mut operations = list(session, !ids.is_empty()).await;
    operations.retain(|entry| {
        if ids.is_empty() { !entry.automatic } else { ids.contains(&entry.state.op) }
    });
    if ids.is_empty() && !cancel {
        let mut failed = super::failed_syncs::find(&session.client).await;
        failed.retain(|failed| operations.iter().all(|entry| entry.state.op != failed.state.op));
        operations.extend(failed);
    }
    for id in ids.iter().filter(|id| operations.iter().all(|entry| entry.state.op != **id)) {
        let text = format!("operation {id:x} is unknown; results are kept for up to ten minutes");
        session.report_error(CommandError::new(libc::ENOENT, text));
    }
    let meter = ProgressMeter::new(if cancel { "cancel" } else { "wait" });
    meter.start(Total::Files(operations.len() as u64));
    let ended = stream::iter(operations).map(async |mut entry| {
        let outcome = end_of(session, &entry, cancel).await.and_then(|state| {
            entry.state = state;
            let is_expected = |code| cancel && code == Code::Cancelled;
            let failure =
                entry.state.failure.clone().filter(|failure| !is_expected(failure.kind()));
            failure.map_or(Ok(()), |failure| Err(failure.into()))
        });
        if let Err(error) = outcome {
            let what = format!("operation {:x} on '{}'", entry.state.op, file(&entry));
            meter.above(|| {
                session.report_error(
                    CommandError::new(error.errno(), client_error(&error)).context(what),
                );
            });
        }
        meter.advance(1);
        entry
    });
    ended.buffered(REQUESTS_IN_FLIGHT).collect().await
}

async fn end_of(
    session: &Session,
    entry: &OperationEntry,
    cancel: bool,
) -> Result<OperationState, Error> {
    let mut state = entry.state.clone();
    while !state.ended {
        state =
            session.client.query_operation(entry.fid.into(), OpId(state.op), WAIT, cancel).await?;
        match state.failure.as_ref().map(|failure| (failure.kind(), failure.value)) {
            Some((Code::Fenced, _)) => {
                state.ended = false;
                session.rt.sleep(RETRY_INTERVAL).await;
            }
            // A transfer leaves the queue only by ending.
            Some((Code::Cancelled, OPERATION_UNKNOWN))
                if matches!(entry.residency(), Residency::Sync | Residency::Prestage) =>
            {
                report::warning(format_args!(
                    "operation {:x} has ended, but its result is no longer known",
                    state.op
                ));
                state = OperationState { ended: true, ..entry.state.clone() };
            }
            _ => {}
        }
    }
    Ok(state)
}

fn kind(entry: &OperationEntry) -> &'static str {
    match entry.residency() {
        Residency::Sync => "sync",
        Residency::Prestage => "prestage",
        Residency::Purge | Residency::PurgeDirty | Residency::PurgeLost => "purge",
        Residency::Pin => "pin",
        Residency::Unpin => "unpin",
        Residency::CountLost | Residency::None => "check",
    }
}

fn state(entry: &OperationEntry) -> &'static str {
    match (&entry.state.failure, entry.state.ended, entry.started) {
        (Some(failure), ..) if failure.kind() == Code::Cancelled => "cancelled",
        (Some(_), ..) => "failed",
        (None, true, _) => "done",
        (None, false, true) => "running",
        (None, false, false) => "queued",
    }
}

fn reason(entry: &OperationEntry) -> Option<String> {
    let failure =
        entry.state.failure.clone().filter(|failure| failure.kind() != Code::Cancelled)?;
    Some(client_error(&failure.into()))
}

/// The file's path or, if that is unknown, its id.
fn file(entry: &OperationEntry) -> String {
    if entry.path.is_empty() { Fid::from(entry.fid).to_string() } else { path(&entry.path) }
}

pub fn cells(entry: &OperationEntry) -> [String; 6] {
    let OperationState { op, bytes_done, bytes_total, .. } = entry.state;
    let note = reason(entry).or_else(|| entry.automatic.then(|| "automatic".to_owned()));
    let note = note.map(|note| format!(" ({})", line(&note))).unwrap_or_default();
    let (id, done, total) = (format!("{op:x}"), bytes(bytes_done), bytes(bytes_total));
    [id, kind(entry).to_owned(), state(entry).to_owned(), done, total, file(entry) + &note]
}

pub fn object(entry: &OperationEntry) -> Value {
    json!({
        "id": format!("{:x}", entry.state.op), "operation": kind(entry), "state": state(entry),
        "automatic": entry.automatic, "uid": entry.owner, "fid": Fid::from(entry.fid).to_string(),
        "path": (!entry.path.is_empty()).then(|| json_path(&entry.path)),
        "bytes_done": entry.state.bytes_done, "bytes_total": entry.state.bytes_total,
        "reason": reason(entry),
    })
}
