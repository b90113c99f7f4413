//! `bbadm data`: lists, recovers and discards stranded files.

pub mod arguments;
mod confined;
mod manifest;
mod recover;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::process::ExitCode;

use bb_client::Error;
use bb_health::table::{Table, left, right};
use bb_proto::Fid;
use bb_proto::stranded::StrandedFile;
use bb_staging::session::Session;
use futures_util::stream::{self, StreamExt};
use serde_json::{Value, json};

use self::arguments::{DataCommand, Discard};
use super::confirm;
use crate::connection::ConnectionArgs;
use crate::error::CommandError;
use crate::output::{self, counted};
use crate::{FAILED, console, report};

const TABLE: Table<5> = Table([
    left("id", 32),
    right("size", 14),
    right("dirty", 14),
    left("modified", 19),
    left("path", 0),
]);

/// Maximum number of requests about single files in flight.
const REQUESTS_IN_FLIGHT: usize = 32;

/// Runs a `bbadm data` command.
pub fn run(command: &DataCommand, connection: &ConnectionArgs) -> ExitCode {
    if matches!(command, DataCommand::Discard(what) if !what.yes)
        && let Err(error) = confirm::require_terminal()
    {
        return ExitCode::from(report::usage_error(error.to_string()));
    }
    let failures = console::run("bbadm", connection, None, async |session| {
        report::hold_errors();
        match command {
            DataCommand::List => list(session).await,
            DataCommand::Recover(what) => recover::run(session, what).await,
            DataCommand::Discard(what) => discard(session, what).await,
        }
        session.failures()
    });
    ExitCode::from(if failures == 0 { 0 } else { FAILED })
}

/// The server's explanation of an error, which says more than its errno.
fn explain(error: &Error) -> CommandError {
    let message = match error {
        Error::Errno { detail, .. } if !detail.is_empty() => detail.clone(),
        Error::Refused(failure) => failure.to_string(),
        other => output::client_error(other),
    };
    CommandError::new(error.errno(), message)
}

/// Finds the stranded files with these ids, or all if there are none. Reports the failures, and
/// returns `None` if nothing else is left to report.
async fn find(session: &Session, ids: &[Fid]) -> Option<Vec<StrandedFile>> {
    if !ids.is_empty() {
        let find_one = async |fid| {
            let found = session.client.stranded_file(fid).await;
            found.map_err(|error| session.report_error(explain(&error).context(fid))).ok()
        };
        let unique = stream::iter(ids.iter().copied().collect::<BTreeSet<_>>());
        let found: Vec<_> = unique.map(find_one).buffered(REQUESTS_IN_FLIGHT).collect().await;
        let files: Vec<_> = found.into_iter().flatten().collect();
        return (!files.is_empty()).then_some(files);
    }
    let listing = session.client.stranded_files().await;
    let listing = listing.map_err(|error| session.report_error(explain(&error))).ok()?;
    if listing.unchecked_files > 0 || listing.unchecked_partitions > 0 {
        session.report_error(format!(
            "more files may be stranded; cannot check {} and {}: {}",
            counted(listing.unchecked_files, "file"),
            counted(listing.unchecked_partitions.into(), "partition"),
            listing.problem
        ));
    }
    Some(listing.files)
}

fn dirty_bytes(files: &[StrandedFile]) -> u64 {
    files.iter().map(StrandedFile::dirty_bytes).sum()
}

fn summary(files: u64, dirty_bytes: u64) -> String {
    format!("{} with {} of dirty data", counted(files, "stranded file"), output::bytes(dirty_bytes))
}

/// The last known path for text output, or the id if there is none.
fn name(file: &StrandedFile) -> String {
    if file.path.is_empty() { file.fid().to_string() } else { output::path(&file.path) }
}

/// Attributes an error to a stranded file, in the form "cannot discard 'x': ...".
fn failure(doing: &str, file: &StrandedFile, cause: CommandError) -> CommandError {
    let error = cause.context(format_args!("cannot {doing} '{}'", name(file)));
    if file.path.is_empty() { error } else { error.at(&file.path) }
}

/// The JSON keys that the list and the manifest share.
fn object(file: &StrandedFile) -> Value {
    json!({
        "id": file.fid().to_string(),
        "path": (!file.path.is_empty()).then(|| output::json_path(&file.path)),
        "size": file.size,
        "mtime_ns": file.mtime_ns,
        "dirty_bytes": file.dirty_bytes(),
        "buffered_bytes": file.buffered_bytes(),
        "open": file.open,
    })
}

async fn list(session: &Session) {
    let Some(files) = find(session, &[]).await else { return };
    if report::is_json() {
        let objects: Vec<Value> = files.iter().map(object).collect();
        return console::print_summary(
            json!({ "files": objects, "dirty_bytes": dirty_bytes(&files) }),
        );
    }
    if !files.is_empty() {
        console::print(TABLE.heading());
    }
    for file in &files {
        let path = if file.path.is_empty() { "(unknown)".to_owned() } else { name(file) };
        let (fid, size, dirty) = (file.fid(), file.size, file.dirty_bytes());
        let time = output::time(file.mtime_ns);
        console::print(TABLE.row([&fid, &size, &dirty, &time, &path]));
    }
    console::print(summary(files.len() as u64, dirty_bytes(&files)));
}

async fn discard(session: &Session, what: &Discard) {
    let Some(files) = find(session, &what.ids).await else { return };
    if !files.is_empty() && !what.yes && !is_confirmed(session, &files).await {
        return session.report_error("nothing was discarded");
    }
    let (count, bytes) = (Cell::new(0), Cell::new(0));
    let discard_one =
        async |file: &StrandedFile| match session.client.discard_stranded(file.fid()).await {
            Ok(()) => {
                count.set(count.get() + 1);
                bytes.set(bytes.get() + file.dirty_bytes());
            }
            Err(error) => session.report_error(failure("discard", file, explain(&error))),
        };
    stream::iter(&files).for_each_concurrent(REQUESTS_IN_FLIGHT, discard_one).await;
    let (files, bytes, failed) = (count.get(), bytes.get(), session.failures());
    if report::is_json() {
        console::print_summary(json!({ "files": files, "dirty_bytes": bytes, "failed": failed }));
    } else {
        console::print(format!("discarded {}", summary(files, bytes)));
    }
}

async fn is_confirmed(session: &Session, files: &[StrandedFile]) -> bool {
    let what = summary(files.len() as u64, dirty_bytes(files));
    let question = format!("Discard {what}? This cannot be undone.");
    session.local(move || Ok(confirm::ask(&question).is_ok())).await.unwrap_or(false)
}
