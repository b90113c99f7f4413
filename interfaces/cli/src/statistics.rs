//! `frag-stat`: bytes by state.

use std::cell::Cell;
use std::ffi::OsString;

use bb_client::{Error, slice_labels};
use bb_health::table::{Table, left, right};
use bb_proto::meta::{ByteCounts, FileState};
use bb_staging::paths::{self, Effect};
use bb_staging::session::Session;
use bb_staging::store::tree::{self, NAMESPACE_REQUESTS_MAX};
use clap::Args;
use futures_util::stream::StreamExt;
use serde_json::{Value, json};

use crate::{console, output, report};

/// `frag-stat`
#[derive(Args, Debug)]
#[command(disable_help_flag = true)]
pub struct FragStatArgs {
    /// Include all files under directories
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    /// Print only the totals
    #[arg(short, long)]
    pub summarize: bool,
    /// How sizes are printed.
    #[command(flatten)]
    pub units: crate::units::Units,
    /// Paths in the buffer
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

const TABLE: Table<4> = Table([
    right("dirty", 14),
    right("pending", 14),
    right("clean", 14),
    left("file", 0).after("  "),
]);

/// Prints each file's bytes by state, and the totals.
pub async fn frag_stat(session: &Session, what: &FragStatArgs) -> u64 {
    if !report::is_json() {
        console::print(TABLE.heading());
    }
    let (files, sums) = (Cell::new(0_u64), Cell::new(ByteCounts::default()));
    let roots = paths::existing(session, &what.paths, Effect::Harmless).await;
    for root in &roots {
        let paths = tree::regular_files(session, root, what.recursive);
        let mut states = tree::reporting(paths, |error| session.report_error(error))
            .map(async |path| (state(session, &path).await, path))
            .buffered(NAMESPACE_REQUESTS_MAX);
        while let Some((state, path)) = states.next().await {
            match state {
                Ok(state) => {
                    let bytes = state.bytes.unwrap_or_default();
                    files.set(files.get() + 1);
                    sums.set(sums.get().plus(&bytes));
                    if !what.summarize {
                        print(what, &path, &state, &bytes);
                    }
                }
                Err(error) => session.report_path_error("stat", &path, &error),
            }
        }
    }
    let (files, sums) = (files.get(), sums.get());
    let unpublished = bb_staging::residency::publish::count(session, &roots).await;
    if report::is_json() {
        let mut line = counts(&sums);
        (line["files"], line["unpublished_names"]) = (json!(files), json!(unpublished));
        console::print(json!({ "total": line }));
    } else if what.recursive || files != 1 {
        console::print(row(what, &sums, &format!("total of {files} files")));
    }
    if unpublished > 0 && !report::is_json() {
        console::print(format!(
            "{} in write-back trees",
            output::counted(unpublished, "unpublished name")
        ));
    }
    session.failures()
}

/// The state of a file, with its bytes by state.
pub async fn state(session: &Session, path: &[u8]) -> Result<FileState, Error> {
    let file = session.client.open(path, libc::O_RDONLY, 0).await?;
    let state = file.fragment_statistics().await;
    let closed = file.close().await;
    state.and_then(|state| closed.map(|()| state))
}

fn print(what: &FragStatArgs, path: &[u8], state: &FileState, bytes: &ByteCounts) {
    if report::is_json() {
        let mut line = counts(bytes);
        line["path"] = json!(output::json_path(path));
        line["size"] = json!(state.size);
        line["slices"] = json!(slices(state));
        line["pinned"] = json!(state.pinned);
        line["kept"] = json!(state.kept);
        line["conflict"] = json!(state.conflict);
        console::print(line);
        return;
    }
    let mut name = output::path(path);
    if !state.slices.is_empty() {
        name = format!("{name} (slices: {})", slices(state).join(" "));
    }
    if state.pinned {
        name.push_str(" (pinned)");
    }
    if state.kept {
        name.push_str(" (kept)");
    }
    if state.conflict {
        name.push_str(" (conflict: also changed on the backing file system)");
    }
    console::print(row(what, bytes, &name));
}

fn row(what: &FragStatArgs, of: &ByteCounts, name: &str) -> String {
    let size = |bytes| what.units.preferring_units(bytes);
    TABLE.row([&size(of.dirty), &size(of.pending), &size(of.clean), &name])
}

/// Bytes by state as JSON.
pub fn counts(of: &ByteCounts) -> Value {
    json!({
        "dirty": of.dirty, "pending": of.pending, "clean": of.clean, "deletable": of.deletable,
        "fragments": of.fragments, "groups": of.groups,
    })
}

/// The slices that hold a file's data. A cluster without named slices has only slice 0.
pub fn slices(state: &FileState) -> Vec<&str> {
    if state.slices.is_empty() && state.bytes.is_some_and(|of| of.dirty + of.pending + of.clean > 0)
    {
        return slice_labels([""]);
    }
    slice_labels(state.slices.iter().map(String::as_str))
}
