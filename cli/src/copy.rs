//! `bbctl cp`: resolves the destinations, creates the directories, then copies files concurrently.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};

use bb_runtime::sync::Semaphore;
use futures_util::stream::{self, StreamExt};
use serde::Serialize;

use crate::arguments::Cp;
use crate::copy_file;
use crate::location::{Location, means_directory};
use crate::output::{bytes, client_error, local_error};
use crate::progress::ProgressMeter;
use crate::session::Session;
use crate::tree::{self, Entry, Kind, NAMESPACE_REQUESTS_MAX};

/// The validated arguments of `cp`.
pub struct CopyPlan {
    sources: Vec<Location>,
    destination: Location,
    /// The destination argument ends with a slash, so it must be a directory.
    to_directory: bool,
    /// The copy options.
    pub options: CopyOptions,
}

/// Options of `cp`.
#[derive(Clone, Copy)]
pub struct CopyOptions {
    recursive: bool,
    dereference: bool,
    parents: bool,
    /// Preserve permissions and timestamps.
    pub preserve: bool,
    /// Call fsync on each file before counting it as copied.
    pub fsync: bool,
    jobs: usize,
}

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
    errors: RefCell<Vec<String>>,
}

impl CopyPlan {
    /// Validates the arguments without accessing any file system.
    pub fn new(cp: &Cp) -> Result<Self, String> {
        let mut sides =
            cp.paths.iter().map(|text| Location::parse(text)).collect::<Result<Vec<_>, _>>()?;
        let destination = sides.pop().ok_or("missing destination operand")?;
        let local = |side: &Location| matches!(side, Location::Local(_));
        if local(&destination) && sides.iter().any(local) {
            return Err(
                "source or destination must be in the buffer; prefix buffer paths with bb:, as \
                 in bb:/dir/file"
                    .to_owned(),
            );
        }
        let options = CopyOptions {
            recursive: cp.recursive,
            dereference: cp.dereference,
            parents: cp.parents,
            preserve: cp.preserve,
            fsync: cp.fsync,
            jobs: usize::from(cp.jobs),
        };
        let to_directory = cp.paths.last().is_some_and(|text| means_directory(text));
        Ok(Self { sources: sides, destination, to_directory, options })
    }
}

/// Runs the copy. Returns the number of failures.
pub async fn run(session: &Session, plan: &CopyPlan) -> u64 {
    let copy = Copy {
        session,
        options: plan.options,
        progress: ProgressMeter::bytes("copy"),
        memory: Semaphore::new(copy_file::BUFFERS_BYTES_MAX),
        created_parents: RefCell::default(),
        files: Cell::new(0),
        directories: Cell::new(0),
        skipped: Cell::new(0),
        bytes: Cell::new(0),
        errors: RefCell::default(),
    };
    let into = copy.is_directory(&plan.destination).await;
    if (plan.sources.len() > 1 || plan.options.parents) && !into {
        copy.report_error(format!("target '{}' is not a directory", plan.destination.display()));
        return session.failures();
    }
    let mut trees = Vec::new();
    for source in &plan.sources {
        if let Some(destination) = copy.destination_of(source, plan, into).await {
            let found = copy.scan_source(source, destination).await;
            let is_directory = |tree: &SourceTree<'_>| {
                tree.entries.iter().all(|e| !e.relative.is_empty() || e.kind == Kind::Directory)
            };
            if plan.to_directory && !into && !found.as_ref().is_none_or(is_directory) {
                // Otherwise the name would become a file, which the next copy to it would
                // overwrite.
                let shown = plan.destination.display();
                copy.report_error(format!("cannot create '{shown}/': Not a directory"));
                continue;
            }
            trees.extend(found);
        }
    }
    copy.trees(&trees).await;
    if session.json {
        copy.summarize();
    }
    session.failures()
}

impl Copy<'_> {
    /// Reports a failure and records it for the JSON summary.
    pub fn report_error(&self, text: String) {
        self.progress.above(|| self.session.report_error(&text));
        self.errors.borrow_mut().push(text);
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
        plan: &CopyPlan,
        into: bool,
    ) -> Option<Location> {
        match (into, source.name()) {
            (true, Some(name)) if plan.options.parents => {
                let above = source.relative_parent();
                let made = self.create_parents(source, &plan.destination, &above).await;
                made.then(|| plan.destination.join(&above).join(&name))
            }
            (true, Some(name)) => Some(plan.destination.join(&name)),
            _ => Some(plan.destination.clone()),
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
            self.report_error(format!(
                "-r not specified; omitting directory '{}'",
                source.display()
            ));
            return None;
        }
        let tree = SourceTree { source, destination, entries };
        let sizes = tree.of(Kind::File).filter_map(|entry| entry.attributes);
        self.progress.add_total(sizes.map(|facts| facts.size).sum());
        for link in tree.of(Kind::Link).chain(tree.of(Kind::Other)) {
            self.skipped.set(self.skipped.get() + 1);
            if link.relative.is_empty() {
                self.report_error(format!("'{}' is not a regular file", source.display()));
            }
        }
        Some(tree)
    }

    /// Copies all trees concurrently, so that many small sources are as fast as one large source.
    async fn trees(&self, trees: &[SourceTree<'_>]) {
        let all = |kind| trees.iter().flat_map(move |tree| tree.of(kind).map(move |e| (tree, e)));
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
                let (from, to) = (tree.source.join(&entry.relative).display(), to.display());
                self.report_error(format!("will not overwrite just-created '{to}' with '{from}'"));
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
                        errors.into_iter().for_each(|text| self.report_error(text));
                        entries
                    }
                    Err(error) => {
                        self.report_error(local_error(&error));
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
                self.report_error(format!("cannot create directory '{}': {why}", at.display()));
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
                    Err(why) => {
                        self.report_error(format!(
                            "cannot create directory '{}': {why}",
                            at.display()
                        ));
                    }
                }
            })
            .await;
    }

    async fn create_directory(&self, at: &Location, mode: u32) -> Result<(), String> {
        // The owner must be able to create files in it, whatever its final mode is.
        let mode = mode | 0o700;
        match at {
            Location::Buffer(path) => match self.session.client.mkdir(path, mode).await {
                Err(error) if error.errno() == libc::EEXIST && self.is_directory(at).await => {
                    Ok(())
                }
                other => other.map_err(|error| client_error(&error)),
            },
            Location::Local(path) => match DirBuilder::new().mode(mode).create(path) {
                Err(error) if error.raw_os_error() == Some(libc::EEXIST) && path.is_dir() => Ok(()),
                Err(error) => Err(local_error(&error)),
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
            self.report_error(format!("cannot preserve attributes of '{}': {why}", at.display()));
        }
    }

    async fn file(&self, entry: &Entry, source: &Location, destination: &Location) {
        let Some(facts) = entry.attributes else { return };
        let (from, to) = (source.join(&entry.relative), destination.join(&entry.relative));
        match copy_file::copy(self, &from, &to, &facts).await {
            Ok(()) => self.files.set(self.files.get() + 1),
            Err(why) => self.report_error(why),
        }
        self.progress.set_message(format!("{} files", self.files.get()));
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
            errors: self.errors.take(),
        };
        match serde_json::to_string(&summary) {
            Ok(line) => self.session.print(line),
            Err(error) => self.session.report_error(&format!("{}: {error}", bytes(count))),
        }
    }
}
