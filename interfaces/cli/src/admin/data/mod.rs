//! `bbctl data` and `bbadm data`: list, recover and discard stranded files and retained data.

pub mod arguments;
mod confined;
mod manifest;
mod recover;

use std::collections::BTreeSet;
use std::process::ExitCode;

use bb_client::Error;
use bb_health::table::{Table, left, right};
use bb_proto::Fid;
use bb_proto::stranded::{Cause, RecoverableFile};
use bb_staging::connection::Interfaces;
use bb_staging::session::Session;
use futures_util::stream::{self, StreamExt};
use serde_json::{Value, json};

use self::arguments::{DataCommand, Discard};
use crate::confirm;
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

const RETAINED_TABLE: Table<7> = Table([
    left("id", 32),
    left("cause", 8),
    right("size", 14),
    right("buffered", 14),
    right("seconds", 7),
    left("modified", 19),
    left("path", 0),
]);

/// Maximum number of requests about single files in flight.
const REQUESTS_IN_FLIGHT: usize = 32;

/// Runs a `data` command of `program`.
pub fn run(
    program: &'static str,
    command: &DataCommand,
    connection: &ConnectionArgs,
    interfaces: Option<Interfaces>,
) -> ExitCode {
    if matches!(command, DataCommand::Discard(what) if !what.yes)
        && let Err(error) = confirm::require_terminal()
    {
        return ExitCode::from(report::usage_error(error.to_string()));
    }
    let failures = console::run(program, connection, interfaces, async |session| {
        report::hold_errors();
        match command {
            DataCommand::List => list(session).await,
            DataCommand::Recover(what) => recover::run(program, session, what).await,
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

/// Finds the files with these ids, or else all, with the stranded ones first. Reports the failures, and
/// returns `None` if nothing else is left to report.
async fn find(session: &Session, ids: &[Fid]) -> Option<Vec<RecoverableFile>> {
    if !ids.is_empty() {
        let find_one = async |fid| {
            let found = session.client.recoverable_file(fid).await;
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
    Some([listing.stranded, listing.retained].concat())
}

fn is_stranded(file: &RecoverableFile) -> bool {
    file.cause() == Cause::Stranded
}

fn cause(file: &RecoverableFile) -> &'static str {
    match file.cause() {
        Cause::Stranded => "stranded",
        Cause::Replaced => "replaced",
        Cause::Deleted => "deleted",
        Cause::Emptied => "emptied",
        _ => "retained",
    }
}

fn dirty_bytes(files: &[RecoverableFile]) -> u64 {
    files.iter().map(|file| file.dirty_bytes()).sum()
}

fn summary(files: u64, dirty_bytes: u64) -> String {
    format!("{} with {} of dirty data", counted(files, "stranded file"), output::bytes(dirty_bytes))
}

/// The last known path for text output, or the id if there is none.
fn name(file: &RecoverableFile) -> String {
    if file.path.is_empty() { file.fid().to_string() } else { output::path(&file.path) }
}

/// Attributes an error to a stranded file, in the form "cannot discard 'x': ...".
fn failure(doing: &str, file: &RecoverableFile, cause: CommandError) -> CommandError {
    let error = cause.context(format_args!("cannot {doing} '{}'", name(file)));
    if file.path.is_empty() { error } else { error.at(&file.path) }
}

/// The JSON keys that the list and the manifest share.
fn object(file: &RecoverableFile) -> Value {
    json!({
        "id": file.fid().to_string(),
        "path": (!file.path.is_empty()).then(|| output::json_path(&file.path)),
        "size": file.size,
        "mtime_ns": file.mtime_ns,
        "dirty_bytes": file.dirty_bytes(),
        "buffered_bytes": file.buffered_bytes(),
        "open": file.open,
        "cause": cause(file),
        "uid": file.owner.map(|owner| owner.uid),
        "seconds_left": file.seconds_left,
    })
}

fn shown_path(file: &RecoverableFile) -> String {
    if file.path.is_empty() { "(unknown)".to_owned() } else { name(file) }
}

async fn list(session: &Session) {
    let Some(all) = find(session, &[]).await else { return };
    let (files, retained): (Vec<_>, Vec<_>) = all.into_iter().partition(is_stranded);
    if report::is_json() {
        let objects = |files: &[RecoverableFile]| files.iter().map(object).collect::<Value>();
        return console::print_summary(json!({
            "files": objects(&files), "dirty_bytes": dirty_bytes(&files),
            "retained": objects(&retained),
        }));
    }
    if !files.is_empty() {
        console::print(TABLE.heading());
    }
    for file in &files {
        let (fid, size, dirty) = (file.fid(), file.size, file.dirty_bytes());
        let time = output::time(file.mtime_ns);
        console::print(TABLE.row([&fid, &size, &dirty, &time, &shown_path(file)]));
    }
    console::print(summary(files.len() as u64, dirty_bytes(&files)));
    if !retained.is_empty() {
        print_retained(&retained);
    }
}

fn print_retained(files: &[RecoverableFile]) {
    console::print("");
    console::print(RETAINED_TABLE.heading());
    for file in files {
        console::print(RETAINED_TABLE.row([
            &file.fid(),
            &cause(file),
            &file.size,
            &file.buffered_bytes(),
            &file.seconds_left.unwrap_or_default(),
            &output::time(file.mtime_ns),
            &shown_path(file),
        ]));
    }
    let count = counted(files.len() as u64, "file");
    console::print(format!(
        "the data of {count} is retained for a limited time; save it with `data recover`"
    ));
}

/// Describes files that are discarded.
fn discard_summary(files: &[&RecoverableFile]) -> String {
    let stranded: Vec<_> = files.iter().filter(|file| is_stranded(file)).collect();
    let text = summary(stranded.len() as u64, stranded.iter().map(|file| file.dirty_bytes()).sum());
    let retained = counted((files.len() - stranded.len()) as u64, "file");
    match stranded.len() {
        count if count == files.len() => text,
        0 => format!("the retained data of {retained}"),
        _ => format!("{text}, and the retained data of {retained}"),
    }
}

async fn discard(session: &Session, what: &Discard) {
    let Some(found) = find(session, &what.ids).await else { return };
    let files: Vec<&RecoverableFile> =
        found.iter().filter(|file| !what.all || is_stranded(file)).collect();
    if !files.is_empty() && !what.yes && !is_confirmed(session, &files).await {
        return session.report_error("nothing was discarded");
    }
    let discard_one = async |file| {
        let result = match is_stranded(file) {
            true => session.client.discard_stranded(file.fid()).await,
            false => session.client.purge_stale(file.fid()).await,
        };
        let report = |error| session.report_error(failure("discard", file, explain(&error)));
        result.map_err(report).ok().map(|()| file)
    };
    let results = stream::iter(files).map(discard_one).buffer_unordered(REQUESTS_IN_FLIGHT);
    let done: Vec<&RecoverableFile> = results.filter_map(std::future::ready).collect().await;
    if report::is_json() {
        let bytes: u64 = done.iter().map(|file| file.dirty_bytes()).sum();
        let failed = session.failures();
        console::print_summary(
            json!({ "files": done.len(), "dirty_bytes": bytes, "failed": failed }),
        );
    } else {
        console::print(format!("discarded {}", discard_summary(&done)));
    }
}

async fn is_confirmed(session: &Session, files: &[&RecoverableFile]) -> bool {
    let what = discard_summary(files);
    let question = format!("Discard {what}? This cannot be undone.");
    session.local(move || Ok(confirm::ask(&question).is_ok())).await.unwrap_or(false)
}
