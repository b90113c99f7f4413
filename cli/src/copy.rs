//! `bbctl cp`: resolves the destinations, creates the directories, then copies files concurrently.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};

use bb_runtime::sync::Semaphore;
use futures_util::stream::{self, StreamExt};
use serde::Serialize;
use serde_json::json;

use crate::copy_plan::{CopyOptions, CopyPlan, Operand};
use crate::error::CommandError;
use crate::location::Location;
use crate::paths::{Effect, Resolver};
use crate::progress::{ProgressMeter, Total};
use crate::session::Session;
use crate::tree::{self, Entry, Kind, NAMESPACE_REQUESTS_MAX};
use crate::{copy_file, list, report};

/// One source argument, with its entries and its destination.
struct SourceTree<'s> {
    source: &'s Location,
    destination: Location,
    entries: Vec<Entry>,
}

impl SourceTree<'_> {
    fn of(&self, kind: Kind) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.kind == kind)
    }
}

/// What `--json` prints at the end.
#[derive(Serialize)]
struct Summary {
    files: u64,
    directories: u64,
    bytes: u64,
    skipped: u64,
    failed: u64,
    seconds: f64,
    bytes_per_second: f64,
    reconstructed_blocks: u64,
    /// The duration of the slowest call that wrote to the buffer.
    longest_call_seconds: f64,
    /// The longest time in which such calls were in flight and none completed.
    longest_gap_seconds: f64,
    errors: Vec<String>,
}

/// One run of `cp`.
pub struct Copy<'a> {
    /// The connection to the cluster.
    pub session: &'a Session,
    /// The copy options.
    pub options: CopyOptions,
    /// The progress bar.
    pub progress: ProgressMeter,
    /// Limits the total size of the copy buffers, in bytes.
    pub memory: Semaphore,
    /// Directories that `--parents` has created.
    created_parents: RefCell<BTreeSet<Location>>,
    files: Cell<u64>,
    directories: Cell<u64>,
    skipped: Cell<u64>,
    /// Bytes copied.
    pub bytes: Cell<u64>,
}

/// Runs the copy, and reports its failures.
///
/// # Errors
/// A usage error: an argument is not a valid path with the cluster's mount points.
pub async fn run(session: &Session, plan: &CopyPlan) -> Result<(), CommandError> {
    let resolver = Resolver::new(session, Effect::Harmless);
    for operand in plan.sources.iter().chain([&plan.destination]) {
        if let Operand::Buffer(text) = operand {
            resolver.parse(text.as_bytes())?;
        }
    }
    report::hold_errors();
    let copy = Copy {
        session,
        options: plan.options,
        progress: ProgressMeter::new("copy"),
        memory: Semaphore::new(copy_file::BUFFERS_BYTES_MAX),
        created_parents: RefCell::default(),
        files: Cell::new(0),
        directories: Cell::new(0),
        skipped: Cell::new(0),
        bytes: Cell::new(0),
    };
    let result = copy.execute(&resolver, plan).await;
    copy.progress.finish();
    match result {
        Ok(()) => copy.summarize(),
        Err(error) => session.report_error(error),
    }
    Ok(())
}

impl Copy<'_> {
    /// Fails if the destination is unusable. Failures of single sources are reported instead.
    async fn execute(&self, resolver: &Resolver<'_>, plan: &CopyPlan) -> Result<(), CommandError> {
        let sources = self.resolve_sources(resolver, plan).await;
        let target = match &plan.destination {
            Operand::Local(path) => Location::Local(path.clone()),
            Operand::Buffer(text) => Location::Buffer(resolver.destination(text.as_bytes()).await?),
            Operand::Stream => {
                let paths: Vec<_> = sources.iter().map(|from| from.as_bytes().to_vec()).collect();
                let (files, bytes) = list::concatenate(self.session, &paths).await;
                self.files.set(files);
                self.bytes.set(bytes);
                return Ok(());
            }
        };
        let into = self.is_directory(&target).await;
        if plan.sources == [Operand::Stream] {
            if into || plan.to_directory {
                let why = "standard input has no name; give the path of a file";
                return Err(target.error("cannot copy into", CommandError::new(libc::EISDIR, why)));
            }
            match copy_file::copy_input(self, &target).await {
                Ok(()) => self.files.set(1),
                Err(error) => self.report_error(error),
            }
            return Ok(());
        }
        if (plan.sources.len().max(sources.len()) > 1 || plan.options.parents) && !into {
            let why = format!("target '{}' is not a directory", target.display());
            return Err(CommandError::new(libc::ENOTDIR, why).at(target.as_bytes()));
        }
        let mut trees = Vec::new();
        for source in &sources {
            let Some(destination) = self.destination_of(source, &target, into).await else {
                continue;
            };
            let found = self.scan_source(source, destination).await;
            let is_directory = |tree: &SourceTree<'_>| {
                tree.entries.iter().all(|e| !e.relative.is_empty() || e.kind == Kind::Directory)
            };
            if plan.to_directory && !into && !found.as_ref().is_none_or(is_directory) {
                // Otherwise the name would become a file, which the next copy to it would
                // overwrite.
                let context = format!("cannot create '{}/'", target.display());
                let error = CommandError::from_errno(libc::ENOTDIR).context(context);
                self.report_error(error.at(target.as_bytes()));
                continue;
            }
            trees.extend(found);
        }
        self.trees(&trees).await;
        Ok(())
    }

    /// The source paths, with wildcards expanded.
    async fn resolve_sources(&self, resolver: &Resolver<'_>, plan: &CopyPlan) -> Vec<Location> {
        let mut sources = Vec::new();
        for operand in &plan.sources {
            match operand {
                Operand::Local(path) => sources.push(Location::Local(path.clone())),
                Operand::Buffer(text) => match resolver.existing(text.as_bytes()).await {
                    Ok(paths) => sources.extend(paths.into_iter().map(Location::Buffer)),
                    Err(error) => self.report_error(error),
                },
                Operand::Stream => {}
            }
        }
        sources
    }

    fn report_error(&self, error: CommandError) {
        self.progress.above(|| self.session.report_error(error));
    }

    async fn is_directory(&self, side: &Location) -> bool {
        match side {
            Location::Local(path) => path.is_dir(),
            Location::Buffer(path) => {
                let attributes = self.session.client.stat(path).await;
                attributes.is_ok_and(|a| tree::kind_of_mode(a.mode) == Kind::Directory)
            }
        }
    }

    /// The destination of `source`. Returns `None` if its parent directories cannot be created.
    async fn destination_of(
        &self,
        source: &Location,
        target: &Location,
        into: bool,
    ) -> Option<Location> {
        match (into, source.name()) {
            (true, Some(name)) if self.options.parents => {
                let above = source.relative_parent();
                let made = self.create_parents(source, target, &above).await;
                made.then(|| target.join(&above).join(&name))
            }
            (true, Some(name)) => Some(target.join(&name)),
            _ => Some(target.clone()),
        }
    }

    /// Lists the entries of one source.
    async fn scan_source<'s>(
        &self,
        source: &'s Location,
        destination: Location,
    ) -> Option<SourceTree<'s>> {
        let before = self.session.failures();
        let entries = self.walk(source).await;
        if self.session.failures() == before
            && !self.options.recursive
            && entries.first().is_some_and(|root| root.kind == Kind::Directory)
        {
            self.report_error(tree::omitted_directory(&source.display(), source.as_bytes()));
            return None;
        }
        let tree = SourceTree { source, destination, entries };
        for link in tree.of(Kind::Link).chain(tree.of(Kind::Other)) {
            self.skipped.set(self.skipped.get() + 1);
            if link.relative.is_empty() {
                let why = format!("'{}' is not a regular file", source.display());
                self.report_error(CommandError::new(libc::EINVAL, why).at(source.as_bytes()));
            }
        }
        Some(tree)
    }

    /// Copies all trees concurrently, so that many small sources are as fast as one large source.
    async fn trees(&self, trees: &[SourceTree<'_>]) {
        let all = |kind| trees.iter().flat_map(move |tree| tree.of(kind).map(move |e| (tree, e)));
        let sizes = all(Kind::File).filter_map(|(_, entry)| entry.attributes).map(|of| of.size);
        self.progress.start(Total::Bytes(sizes.fold(0, u64::saturating_add)));
        let mut directories: Vec<(Location, &Entry)> = all(Kind::Directory)
            .map(|(tree, entry)| (tree.destination.join(&entry.relative), entry))
            .collect();
        directories.sort_by_key(|(at, _)| at.depth());
        let levels: Vec<_> =
            directories.chunk_by(|(a, _), (b, _)| a.depth() == b.depth()).collect();
        for level in &levels {
            self.create_directories(level).await;
        }
        let mut taken = BTreeSet::new();
        let files = all(Kind::File).filter(|(tree, entry)| {
            let to = tree.destination.join(&entry.relative);
            // A single source cannot produce the same destination twice.
            let free = trees.len() == 1 || taken.insert(to.clone());
            if !free {
                let (from, to) = (tree.source.join(&entry.relative), to.display());
                let why =
                    format!("will not overwrite just-created '{to}' with '{}'", from.display());
                self.report_error(CommandError::new(libc::EEXIST, why).at(from.as_bytes()));
            }
            free
        });
        stream::iter(files)
            .for_each_concurrent(self.options.jobs, async |(tree, entry)| {
                self.file(entry, tree.source, &tree.destination).await;
            })
            .await;
        if self.options.preserve {
            // Set directory attributes last, deepest first. Creating a child changes its parent's
            // mtime, and the final mode may deny search permission.
            for level in levels.iter().rev() {
                stream::iter(level.iter())
                    .for_each_concurrent(NAMESPACE_REQUESTS_MAX, async |(at, entry)| {
                        self.finish_directory(entry, at).await;
                    })
                    .await;
            }
        }
        let skipped = self.skipped.get();
        if skipped > 0 && !self.session.json {
            self.progress.above(|| {
                eprintln!(
                    "{}: skipped {skipped} symbolic links and special files",
                    self.session.program
                );
            });
        }
    }

    async fn walk(&self, source: &Location) -> Vec<Entry> {
        match source {
            Location::Buffer(path) => {
                tree::walk_buffer(self.session, path, self.options.recursive, true).await
            }
            Location::Local(path) => {
                let (path, CopyOptions { recursive, dereference, .. }) =
                    (path.clone(), self.options);
                let walk = move || Ok(tree::walk_local(&path, recursive, dereference));
                match self.session.local(walk).await {
                    Ok((entries, errors)) => {
                        errors.into_iter().for_each(|error| self.report_error(error));
                        entries
                    }
                    Err(error) => {
                        self.report_error(error.into());
                        Vec::new()
                    }
                }
            }
        }
    }

    /// Creates the directories of `relative`, which are the ancestors of `source`, under `root`.
    async fn create_parents(&self, source: &Location, root: &Location, relative: &[u8]) -> bool {
        let ends = (1..=relative.len()).filter(|&end| relative.get(end).is_none_or(|b| *b == b'/'));
        for end in ends {
            let at = root.join(&relative[..end]);
            if !self.created_parents.borrow_mut().insert(at.clone()) {
                continue;
            }
            let below = relative[end..].iter().filter(|b| **b == b'/').count();
            let mode = self.mode_of(&source.ancestor(below + 1)).await;
            if let Err(why) = self.create_directory(&at, mode).await {
                self.report_error(at.error("cannot create directory", why));
                return false;
            }
        }
        true
    }

    /// The permissions of an ancestor of a source, or 0700 if they cannot be read.
    async fn mode_of(&self, side: &Location) -> u32 {
        let mode = match side {
            Location::Buffer(path) => self.session.client.stat(path).await.ok().map(|a| a.mode),
            Location::Local(path) => {
                let path = path.clone();
                self.session.local(move || path.metadata()).await.ok().map(|of| of.mode())
            }
        };
        mode.unwrap_or(0o700) & 0o777
    }

    /// Creates directories of equal depth concurrently.
    async fn create_directories(&self, level: &[(Location, &Entry)]) {
        stream::iter(level)
            .for_each_concurrent(NAMESPACE_REQUESTS_MAX, async |(at, entry)| {
                let mode = entry.attributes.map_or(0o755, |facts| facts.mode);
                match self.create_directory(at, mode).await {
                    Ok(()) => self.directories.set(self.directories.get() + 1),
                    Err(why) => self.report_error(at.error("cannot create directory", why)),
                }
            })
            .await;
    }

    async fn create_directory(&self, at: &Location, mode: u32) -> Result<(), CommandError> {
        // The owner must be able to create files in it, whatever its final mode is.
        let mode = mode | 0o700;
        match at {
            Location::Buffer(path) => match self.session.client.mkdir(path, mode).await {
                Err(error) if error.errno() == libc::EEXIST && self.is_directory(at).await => {
                    Ok(())
                }
                other => other.map_err(CommandError::from),
            },
            Location::Local(path) => match DirBuilder::new().mode(mode).create(path) {
                Err(error) if error.raw_os_error() == Some(libc::EEXIST) && path.is_dir() => Ok(()),
                Err(error) => Err(error.into()),
                Ok(()) => Ok(()),
            },
        }
    }

    async fn finish_directory(&self, entry: &Entry, at: &Location) {
        let Some(facts) = entry.attributes else { return };
        let result = match at {
            Location::Buffer(path) => {
                copy_file::finish_in_buffer(self.session, path, &facts, None).await
            }
            Location::Local(path) => copy_file::finish_locally(path, &facts),
        };
        if let Err(why) = result {
            self.report_error(at.error("cannot preserve attributes of", why));
        }
    }

    async fn file(&self, entry: &Entry, source: &Location, destination: &Location) {
        let Some(facts) = entry.attributes else { return };
        let (from, to) = (source.join(&entry.relative), destination.join(&entry.relative));
        match copy_file::copy(self, &from, &to, &facts).await {
            Ok(()) => self.files.set(self.files.get() + 1),
            Err(why) => self.report_error(why),
        }
        self.progress.set_files(self.files.get());
    }

    fn summarize(&self) {
        let seconds = self.session.seconds();
        let count = self.bytes.get();
        let summary = Summary {
            files: self.files.get(),
            directories: self.directories.get(),
            bytes: count,
            skipped: self.skipped.get(),
            failed: self.session.failures(),
            seconds,
            bytes_per_second: copy_file::rate(count, seconds),
            reconstructed_blocks: self.session.client.reconstructed_blocks(),
            longest_call_seconds: self.session.stalls.longest_call().as_secs_f64(),
            longest_gap_seconds: self.session.stalls.longest_gap().as_secs_f64(),
            errors: report::held_messages(),
        };
        report::print_summary(self.session, json!(summary));
    }
}
