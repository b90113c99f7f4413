//! `sync`, `prestage`, `purge`, `pin` and `unpin`.

use std::ffi::OsString;
use std::fmt::Display;

use bb_proto::meta::Residency;
use bb_staging::paths::{self, Effect};
use bb_staging::residency::{self, Step, Summary, Task, verb};
use bb_staging::session::Session;
use clap::Args;
use serde_json::{Value, json};

use crate::help::example;
use crate::interrupt::unless_interrupted;
use crate::output::{bytes, counted};
use crate::space::NodeStatuses;
use crate::{console, report};

/// The commands.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Write dirty data to the backing file system
    #[command(after_help = example("sync -r /run17/output"))]
    Sync(TransferArgs),
    /// Load data from the backing file system into the buffer.
    ///
    /// Data that is already there is not read again. The command fails if the data does not fit.
    #[command(after_help = example("prestage -r /run17/input"))]
    Prestage(Prestage),
    /// Evict clean data from the buffer; it remains on the backing file system.
    ///
    /// Dirty data stays, unless it is lost (see `bbadm cluster lost`). Lost data is discarded with
    /// a warning, which needs write access. Its ranges then read as on the backing file system.
    #[command(after_help = example("purge -r /run17"))]
    Purge(Purge),
    /// Exempt files from automatic sync and purge
    #[command(after_help = example("pin -r /run17/input"))]
    Pin(ResidencyArgs),
    /// Allow automatic sync and purge again
    #[command(after_help = example("unpin -r /run17/input"))]
    Unpin(ResidencyArgs),
}

/// Arguments of `pin` and `unpin`, which `sync`, `prestage` and `purge` also take.
#[derive(Args, Debug)]
pub struct ResidencyArgs {
    /// Apply to all files under directories
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    /// Start the operation and return without waiting for it to finish
    #[arg(long)]
    pub no_wait: bool,
    /// Print each file when it is done
    #[arg(short, long)]
    pub verbose: bool,
    /// Paths in the buffer
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

/// `sync`, `prestage`
#[derive(Args, Debug)]
pub struct TransferArgs {
    /// Resolve a conflict: the version to keep if a file changed both in the buffer and on the
    /// backing file system
    #[arg(long, value_name = "VERSION", value_enum, ignore_case = true)]
    pub force: Option<Winner>,
    /// Arguments that all residency commands share.
    #[command(flatten)]
    pub residence: ResidencyArgs,
}

/// Arguments of `prestage`.
#[derive(Args, Debug)]
pub struct Prestage {
    /// The arguments shared with `sync`.
    #[command(flatten)]
    pub transfer: TransferArgs,
    /// Has no effect: a prestage never reads current data again
    #[arg(short = 'K', long, hide = true)]
    pub keep: bool,
}

/// The version of a file to keep after a conflict.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Winner {
    /// Write the dirty data over the file on the backing file system; this can mix both versions
    Buffer,
    /// Keep the file on the backing file system and discard the dirty data in the buffer
    Backing,
}

/// `purge`
#[derive(Args, Debug)]
pub struct Purge {
    /// Also discard dirty data; changes that were not synced to the backing file system are lost
    #[arg(long)]
    pub dirty: bool,
    /// Arguments that all residency commands share.
    #[command(flatten)]
    pub residence: ResidencyArgs,
}

/// A line of `--verbose`, which also suits a job's log.
pub fn progress_line(residency: Residency, path: &[u8], state: impl Display) -> String {
    format!("{} '{}': {state}", verb(residency), crate::output::path(path))
}

/// Runs a command of `bbctl`. Returns the number of failures.
pub async fn run(session: &Session, command: &Command) -> u64 {
    let (residency, arguments) = match command {
        Command::Sync(s) => (Residency::Sync, &s.residence),
        Command::Prestage(s) => (Residency::Prestage, &s.transfer.residence),
        Command::Purge(p) if p.dirty => (Residency::PurgeDirty, &p.residence),
        Command::Purge(p) => (Residency::Purge, &p.residence),
        Command::Pin(r) => (Residency::Pin, r),
        Command::Unpin(r) => (Residency::Unpin, r),
    };
    let force = match command {
        Command::Sync(transfer) | Command::Prestage(Prestage { transfer, .. }) => transfer.force,
        _ => None,
    };
    let print_file = |residency, path: &[u8], step: Step<'_>| {
        if let Step::Done(done) = step {
            let line = progress_line(residency, &session.shown(path), bytes(done));
            report::to_stderr(format_args!("{line}\n"));
        }
    };
    let task = Task {
        force: force.map(|winner| match winner {
            Winner::Buffer => residency::Winner::Buffer,
            Winner::Backing => residency::Winner::Backing,
        }),
        no_wait: arguments.no_wait,
        examines_dirty: residency == Residency::Purge,
        counts_kept: matches!(command, Command::Purge(_)),
        recursive: arguments.recursive,
        shows_progress: !arguments.verbose,
        watcher: arguments.verbose.then_some(&print_file),
        ..Task::new(residency)
    };
    report::hold_errors();
    let destroys = matches!(command, Command::Purge(_)) || force.is_some();
    let effect = if destroys {
        Effect::Destructive
    } else if residency == Residency::Sync {
        Effect::Saving
    } else {
        Effect::Harmless
    };
    let roots = paths::existing(session, &arguments.paths, effect).await;
    let report_interruption = || {
        report::warning(format_args!(
            "the {} was interrupted, and may be incomplete. The files that it has started continue; \
             see `bbctl ops`. Repeat the command for the others",
            verb(residency)
        ));
    };
    let done = unless_interrupted(session, task.run(session, &roots), report_interruption).await;
    let mut summary = json!({
        "operation": verb(residency),
        "files": done.files,
        "bytes": done.bytes,
        "failed": session.failures(),
        "seconds": session.seconds(),
    });
    if task.examines_dirty {
        report_dirty(&done, &mut summary);
    }
    if task.counts_kept {
        summary["kept_files"] = json!(done.kept_files);
        if done.kept_files > 0 {
            let files = counted(done.kept_files, "kept file");
            report::warning(format_args!("left {files} in the buffer; see `bbctl keep`"));
        }
    }
    if residency == Residency::Sync {
        summary["names"] = json!(done.synced.published.names);
        summary["stranded_files"] = json!(done.synced.stranded.files);
        summary["stranded_bytes"] = json!(done.synced.stranded.bytes);
    }
    if residency == Residency::Sync && arguments.recursive && roots.iter().any(|at| at == b"/") {
        report_stranded(session, &mut summary).await;
    }
    console::print_summary(summary);
    session.failures()
}

/// Warns about the stranded files of all users, after a sync of the whole namespace.
async fn report_stranded(session: &Session, summary: &mut Value) {
    let nodes = NodeStatuses::query(session).await;
    let files: u64 = nodes.replies.iter().map(|node| node.stranded.files).sum();
    let dirty: u64 = nodes.replies.iter().map(|node| node.stranded.bytes).sum();
    summary["stranded_files"] = json!(files);
    summary["stranded_bytes"] = json!(dirty);
    if files > 0 {
        report::warning(format_args!(
            "did not sync {} with {} of dirty data; such files were deleted or replaced directly \
             on the backing file system; see `bbctl data list`",
            counted(files, "stranded file"),
            bytes(dirty)
        ));
    }
    if nodes.unreachable > 0 {
        let nodes = counted(nodes.unreachable, "node");
        report::warning(format_args!("cannot check for stranded files: {nodes} did not reply"));
    }
}

fn report_dirty(done: &Summary, summary: &mut Value) {
    summary["dirty_files"] = json!(done.dirty_files);
    summary["dirty_bytes"] = json!(done.dirty_bytes);
    summary["lost_files"] = json!(done.lost_files);
    summary["lost_bytes"] = json!(done.lost_bytes);
    summary["unpublished_names"] = json!(done.unpublished_names);
    if done.dirty_files > 0 {
        report::warning(format_args!(
            "left {} of dirty data in {}; run `bbctl sync` and purge again, or discard it with \
             `bbctl purge --dirty`",
            bytes(done.dirty_bytes),
            counted(done.dirty_files, "file")
        ));
    }
    if done.unpublished_names > 0 {
        let names = counted(done.unpublished_names, "unpublished name");
        report::warning(format_args!("left {names} in write-back trees; run `bbctl sync -r`"));
    }
}

/// Prints the progress of one file.
pub fn print_step(session: &Session, residency: Residency, path: &[u8], step: &Step<'_>) {
    let state = match step {
        Step::Started => "started".to_owned(),
        Step::Running(state) => format!("{} of {} bytes", state.bytes_done, state.bytes_total),
        Step::Done(bytes) => format!("done, {bytes} bytes"),
    };
    console::print(progress_line(residency, &session.shown(path), state));
}
