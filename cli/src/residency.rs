//! `sync`, `prestage`, `purge`, `pin` and `unpin`, run on many files concurrently.

use std::cell::Cell;

use bb_client::Error;
use bb_proto::meta::Residency;
use futures_util::stream::{self, StreamExt};
use serde_json::json;

use crate::arguments::{Command, Prestage, ResidencyArgs, Winner};
use crate::location::join;
use crate::output;
use crate::progress::ProgressMeter;
use crate::session::Session;
use crate::tree::{self, Kind};

/// The maximum number of concurrent operations.
const OPERATIONS_IN_FLIGHT: usize = 64;

/// Runs the command. Returns the number of failures.
pub async fn run(session: &Session, command: &Command) -> u64 {
    let (what, residency, arguments) = match command {
        Command::Sync(s) => ("sync", Residency::Sync, &s.residence),
        Command::Prestage(s) => ("prestage", Residency::Prestage, &s.transfer.residence),
        Command::Purge(p) if p.dirty => ("purge", Residency::PurgeDirty, &p.residence),
        Command::Purge(p) => ("purge", Residency::Purge, &p.residence),
        Command::Pin(r) => ("pin", Residency::Pin, r),
        Command::Unpin(r) => ("unpin", Residency::Unpin, r),
        _ => return 0,
    };
    let force = match command {
        Command::Sync(transfer) | Command::Prestage(Prestage { transfer, .. }) => transfer.force,
        _ => None,
    };
    let job = ResidencyJob {
        session,
        arguments,
        force,
        keep: matches!(command, Command::Prestage(Prestage { keep: true, .. })),
        residency,
        progress: ProgressMeter::bytes(what),
        bytes: Cell::new(0),
        files: Cell::new(0),
    };
    let mut paths = Vec::new();
    for root in session.paths(&arguments.paths) {
        let entries = tree::walk_buffer(session, &root, arguments.recursive, false).await;
        if !arguments.recursive && entries.first().is_some_and(|e| e.kind == Kind::Directory) {
            let shown = output::path(&root);
            session.report_error(&format!("-r not specified; omitting directory '{shown}'"));
            continue;
        }
        paths.extend(entries.into_iter().filter(|e| e.kind == Kind::File).map(|entry| {
            if entry.relative.is_empty() { root.clone() } else { join(&root, &entry.relative) }
        }));
    }
    stream::iter(paths)
        .for_each_concurrent(OPERATIONS_IN_FLIGHT, async |path| {
            match job.one(&path).await {
                Ok(()) => job.files.set(job.files.get() + 1),
                Err(error) => {
                    job.progress.above(|| session.report_path_error(what, &path, &error));
                }
            }
            job.progress.set_message(format!("{} files", job.files.get()));
        })
        .await;
    if session.json {
        let line = json!({
            "operation": what, "files": job.files.get(), "bytes": job.bytes.get(),
            "failed": session.failures(), "seconds": session.seconds(),
        });
        session.print(line);
    }
    session.failures()
}

struct ResidencyJob<'a> {
    session: &'a Session,
    arguments: &'a ResidencyArgs,
    force: Option<Winner>,
    /// Whether a prestage keeps the clean data that is already buffered.
    keep: bool,
    residency: Residency,
    progress: ProgressMeter,
    bytes: Cell<u64>,
    files: Cell<u64>,
}

impl ResidencyJob<'_> {
    async fn one(&self, path: &[u8]) -> Result<(), Error> {
        // Discarding dirty data and resolving a conflict both modify the file, so they need write
        // access.
        let changes = self.residency == Residency::PurgeDirty || self.force.is_some();
        let attempt = async |flags| {
            let file = self.session.client.open(path, flags, 0).await?;
            let done = self.operate(&file).await;
            let closed = file.close().await;
            done.and(closed)
        };
        match attempt(if changes { libc::O_WRONLY } else { libc::O_RDONLY }).await {
            // Write access permits every operation. If that is denied too, the first error says
            // more.
            Err(first) if !changes && first.errno() == libc::EACCES => attempt(libc::O_WRONLY)
                .await
                .map_err(|second| if second.errno() == libc::EACCES { first } else { second }),
            result => result,
        }
    }

    async fn operate(&self, file: &bb_client::File) -> Result<(), Error> {
        let force = match self.force {
            None => 0,
            Some(Winner::Buffer) => 1,
            Some(Winner::Backing) => 2,
        };
        let operation = if self.keep {
            file.start_prestage_keeping(0, 0, force).await?
        } else {
            file.start(self.residency, 0, 0, force).await?
        };
        if self.arguments.no_wait {
            return Ok(());
        }
        let (mut total, mut done) = (0, 0);
        let on_progress = |state: &bb_proto::meta::OperationState| {
            self.progress.add_total(state.bytes_total.saturating_sub(total));
            self.progress.advance(state.bytes_done.saturating_sub(done));
            total = total.max(state.bytes_total);
            done = done.max(state.bytes_done);
        };
        let end = operation.wait(on_progress).await?;
        self.bytes.set(self.bytes.get() + end.bytes_done);
        Ok(())
    }
}
