//! `rm`, `mkdir`, `mv`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bb_client::Place;
use bb_hosted::paths::strip_ime_prefix;
use bb_staging::paths::{self, Effect, Resolver, syntax};
use bb_staging::session::Session;
use bb_staging::store::location::{join, means_directory};
use bb_staging::store::tree::{self, Entry, Kind, NAMESPACE_REQUESTS_MAX, kind_of_mode};
use clap::Args;
use futures_util::stream::{self, StreamExt};
use serde_json::json;

use crate::error::CommandError;
use crate::{console, output, report};

/// `rm`
#[derive(Args, Debug)]
pub struct Rm {
    /// Remove directories and their contents recursively
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    pub force: bool,
    /// Paths in the buffer
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

/// `mkdir`
#[derive(Args, Debug)]
pub struct Mkdir {
    /// Create missing parent directories, and accept directories that already exist
    #[arg(short, long)]
    pub parents: bool,
    /// Paths in the buffer
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

/// `mv`
#[derive(Args, Debug)]
pub struct Mv {
    /// Fail instead of overwriting an existing file
    #[arg(short, long)]
    pub no_clobber: bool,
    /// One or more paths in the buffer, followed by the new path or a directory to move them into
    #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "DESTINATION"])]
    pub paths: Vec<OsString>,
}

/// The number of entries that `rm` takes from its walk at a time.
const REMOVAL_BATCH_ENTRIES: usize = 4096;

/// One run of `rm`.
struct Removal<'a> {
    session: &'a Session,
    files: Cell<u64>,
    directories: Cell<u64>,
}

/// Removes files and directories.
pub async fn rm(session: &Session, rm: &Rm) -> u64 {
    report::hold_errors();
    let removal = Removal { session, files: Cell::new(0), directories: Cell::new(0) };
    let resolver = Resolver::new(session, Effect::Destructive);
    let resolved = resolver.each_existing(&rm.paths).await;
    for (text, result) in rm.paths.iter().zip(resolved) {
        // --force ignores a pattern without a match, but not an invalid path.
        let forced = || rm.force && resolver.parse(text.as_bytes()).is_ok();
        match result.and_then(|paths| protect(text.as_bytes(), paths)) {
            Ok(paths) => {
                for path in paths {
                    removal.remove(&path, rm).await;
                }
            }
            Err(error) if error.errno() == Some(libc::ENOENT) && forced() => {}
            Err(error) => session.report_error(error),
        }
    }
    let summary = json!({
        "operation": "rm", "files": removal.files.get(),
        "directories": removal.directories.get(), "failed": session.failures(),
    });
    console::print_summary(summary);
    session.failures()
}

/// Refuses "." and "..", as coreutils does, and the root, which `ime://$UNSET` also names. An
/// absolute path in the buffer is taken at its word.
fn protect(text: &[u8], paths: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, CommandError> {
    if matches!(syntax::exact(text), Some(Ok(exact)) if paths == [exact.path()]) {
        return Ok(paths);
    }
    let rest = text.strip_prefix(b"bb:").or_else(|| strip_ime_prefix(text)).unwrap_or(text);
    let why = match rest.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty()) {
        Some(b"." | b"..") => "the last component is '.' or '..'; name the directory instead",
        _ if paths == [b"/"] => "it is the root of the buffer; write bb:/ to remove all files",
        _ => return Ok(paths),
    };
    Err(CommandError::new(libc::EINVAL, why).cannot("remove", text))
}

impl Removal<'_> {
    async fn remove(&self, path: &[u8], rm: &Rm) {
        let session = self.session;
        match session.client.lstat(path).await {
            Ok(of) if kind_of_mode(of.mode) != Kind::Directory => self.unlink(path).await,
            Ok(_) if rm.recursive => self.remove_tree(path).await,
            Ok(_) => {
                let error = CommandError::from_errno(libc::EISDIR);
                session.report_error(error.cannot("remove", &session.shown(path)));
            }
            Err(error) if rm.force && error.errno() == libc::ENOENT => {}
            Err(error) => session.report_path_error("remove", path, &error),
        }
    }

    async fn unlink(&self, path: &[u8]) {
        match self.session.client.unlink(path).await {
            Ok(()) => self.files.set(self.files.get() + 1),
            Err(error) => self.session.report_path_error("remove", path, &error),
        }
    }

    async fn remove_tree(&self, root: &[u8]) {
        let session = self.session;
        let entries = tree::walk_buffer(session, root, false);
        let entries = tree::reporting(entries, |error| session.report_error(error));
        let mut batches = entries.chunks(REMOVAL_BATCH_ENTRIES);
        while let Some(mut batch) = batches.next().await {
            stream::iter(batch.iter().filter(|entry| entry.node.kind != Kind::Directory))
                .for_each_concurrent(NAMESPACE_REQUESTS_MAX, |entry| self.unlink(&entry.node.path))
                .await;
            // The root directory cannot be removed.
            batch.retain(|entry| entry.is_leaving && entry.node.path != b"/");
            let depth = |entry: &Entry| {
                entry.node.path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).count()
            };
            batch.sort_by_cached_key(depth);
            for level in batch.chunk_by(|a, b| depth(a) == depth(b)).rev() {
                stream::iter(level)
                    .for_each_concurrent(NAMESPACE_REQUESTS_MAX, |entry| {
                        self.rmdir(&entry.node.path)
                    })
                    .await;
            }
        }
    }

    async fn rmdir(&self, path: &[u8]) {
        match self.session.client.rmdir(path).await {
            Ok(()) => self.directories.set(self.directories.get() + 1),
            Err(error) => self.session.report_path_error("remove", path, &error),
        }
    }
}

async fn is_directory(session: &Session, path: &[u8]) -> bool {
    session.client.stat(path).await.is_ok_and(|of| kind_of_mode(of.mode) == Kind::Directory)
}

/// Creates directories.
pub async fn mkdir(session: &Session, mkdir: &Mkdir) -> u64 {
    report::hold_errors();
    let resolver = Resolver::new(session, Effect::Harmless);
    let mut created = 0;
    // One argument can create the parent of the next, so each is resolved in its turn.
    for text in &mkdir.paths {
        match resolver.new_names(text.as_bytes(), mkdir.parents).await {
            Ok(paths) => {
                for path in paths {
                    created += create_directory(session, &path, mkdir.parents).await;
                }
            }
            Err(error) => session.report_error(error),
        }
    }
    let summary =
        json!({ "operation": "mkdir", "directories": created, "failed": session.failures() });
    console::print_summary(summary);
    session.failures()
}

/// Returns the number of directories that were created.
async fn create_directory(session: &Session, path: &[u8], parents: bool) -> u64 {
    let borders = (1..=path.len()).filter(|&end| end == path.len() || path[end] == b'/');
    let mut created = 0;
    for end in borders.filter(|&end| parents || end == path.len()) {
        let path = &path[..end];
        let Err(error) = session.client.mkdir(path, 0o777).await else {
            created += 1;
            continue;
        };
        if !(parents && error.errno() == libc::EEXIST && is_directory(session, path).await) {
            session.report_path_error("create directory", path, &error);
            break;
        }
    }
    created
}

/// Renames files or directories.
pub async fn mv(session: &Session, mv: &Mv) -> u64 {
    report::hold_errors();
    match move_all(session, mv).await {
        Ok(moved) => {
            let summary =
                json!({ "operation": "mv", "moved": moved, "failed": session.failures() });
            console::print_summary(summary);
        }
        Err(error) => session.report_error(error),
    }
    session.failures()
}

/// Returns the number of sources that were moved.
async fn move_all(session: &Session, mv: &Mv) -> Result<usize, CommandError> {
    let (text, sources) = mv.paths.split_last().ok_or("missing destination operand")?;
    let target = Resolver::new(session, Effect::Destructive).destination(text.as_bytes()).await?;
    let paths = paths::existing(session, sources, Effect::Destructive).await;
    let into = is_directory(session, &target).await;
    if sources.len().max(paths.len()) > 1 && !into {
        let why = format!("target '{}' is not a directory", output::path(&target));
        return Err(CommandError::new(libc::ENOTDIR, why).at(&target));
    }
    let mut taken = BTreeSet::new();
    for from in paths {
        let name = from.rsplit(|b| *b == b'/').next().unwrap_or_default();
        let to = if into { join(&target, name) } else { target.clone() };
        let (source, mut shown) = (output::path(&from), output::path(&to));
        let result = if taken.contains(&to) {
            Err(CommandError::new(libc::EEXIST, "another source was just moved there"))
        } else if !into && means_directory(text.as_bytes()) && is_file(session, &from).await {
            // Otherwise the name would become a file, which the next move to it would overwrite.
            shown.push('/');
            Err(CommandError::from_errno(libc::ENOTDIR))
        } else if mv.no_clobber {
            move_without_replacing(session, &from, &to).await
        } else {
            session.client.rename(&from, &to, 0).await.map_err(CommandError::from)
        };
        if let Err(error) = result {
            let context = format!("cannot move '{source}' to '{shown}'");
            session.report_error(error.context(context).at(&from));
        } else {
            taken.insert(to);
        }
    }
    Ok(taken.len())
}

/// Lustre, BeeGFS and NFS refuse `RENAME_NOREPLACE`. A new link fails as well if its name exists.
async fn move_without_replacing(
    session: &Session,
    from: &[u8],
    to: &[u8],
) -> Result<(), CommandError> {
    let client = &session.client;
    match client.rename(from, to, libc::RENAME_NOREPLACE).await {
        Err(error) if error.errno() == libc::EINVAL => {}
        result => return Ok(result?),
    }
    match client.link(Place::NoFollow(from), Place::Path(to)).await {
        Ok(_) => return Ok(client.unlink(from).await?),
        // A directory cannot be linked, and on some systems another user's file cannot.
        Err(error)
            if matches!(
                error.errno(),
                libc::EPERM | libc::EOPNOTSUPP | libc::EXDEV | libc::EMLINK
            ) => {}
        Err(error) => return Err(error.into()),
    }
    match client.lstat(to).await {
        Err(error) if error.errno() == libc::ENOENT => Ok(client.rename(from, to, 0).await?),
        Err(error) => Err(error.into()),
        Ok(_) => Err(CommandError::from_errno(libc::EEXIST)),
    }
}

/// Whether `path` exists and is not a directory.
async fn is_file(session: &Session, path: &[u8]) -> bool {
    session.client.lstat(path).await.is_ok_and(|of| kind_of_mode(of.mode) != Kind::Directory)
}
