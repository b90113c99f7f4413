//! The copy of `bbctl cp`, which writes each file under its final name. This module finds the
//! destination of each source, and `policy` writes the entries.

mod current;
mod file;
mod links;
mod overlap;
mod policy;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};

use bb_client::walk::Walk;
use bb_runtime::boxed;
use bb_runtime::sync::Semaphore;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream, StreamExt};

use self::overlap::{Written, destinations_collide};
use crate::error::Error;
use crate::events::{self, Meter, Total};
use crate::invariant::check;
use crate::paths::{Effect, Resolver};
use crate::session::Session;
use crate::store::local_tree::LocalTree;
use crate::store::location::Location;
use crate::store::tree::{self, Entries, Entry, Kind, NAMESPACE_REQUESTS_MAX};
use crate::store::{self};

/// One source argument, with its destination.
struct SourceTree<'s> {
    source: &'s Location,
    destination: Location,
    /// Whether `destination` may be a symbolic link. With `-r`, only the destination argument may.
    follows_destination: bool,
    root: Entry,
}

/// An entry of a source, with the tree that it belongs to.
#[derive(Clone)]
struct Item<'t> {
    tree: &'t SourceTree<'t>,
    entry: Entry,
}

impl Item<'_> {
    /// The path below the root of the tree; empty for the root itself.
    fn relative(&self) -> &[u8] {
        let rest = &self.entry.node.path[self.tree.root.node.path.len()..];
        rest.strip_prefix(b"/").unwrap_or(rest)
    }

    fn source(&self) -> Location {
        self.tree.source.join(self.relative())
    }

    fn destination(&self) -> Location {
        self.tree.destination.join(self.relative())
    }

    fn follows_destination(&self) -> bool {
        self.tree.follows_destination && self.relative().is_empty()
    }
}

/// The result of creating a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Directory {
    /// It is new, so it has no links that a copy could write through.
    Created,
    Existing,
    Failed,
}

/// One run of `cp`.
struct Copy<'a> {
    /// The connection to the cluster.
    pub session: &'a Session,
    resolver: Resolver<'a>,
    /// The copy options.
    pub options: CopyOptions,
    /// The progress bar.
    pub progress: Box<dyn Meter>,
    /// Limits the total size of the copy buffers, in bytes.
    pub memory: Semaphore,
    /// Limit the concurrent copies of files and of other entries.
    file_slots: Semaphore,
    name_slots: Semaphore,

    /// The directories that `parents` has created.
    destinations: RefCell<BTreeMap<Location, Directory>>,
    files: Cell<u64>,
    directories: Cell<u64>,
    skipped: Cell<u64>,
    symbolic_links: Cell<u64>,
    hard_links: Cell<u64>,
    bytes: Cell<u64>,
}

/// The work that a copy has done.
#[derive(Clone, Copy, Default)]
pub struct Copied {
    /// Names of regular files.
    pub files: u64,
    /// Directories, also those that existed.
    pub directories: u64,
    /// The total size of `files`, including holes.
    pub bytes: u64,
    /// Special files, and symbolic links that the server does not support.
    pub skipped: u64,
    /// Symbolic links that were copied as links.
    pub symbolic_links: u64,
    /// Those of `files` that became another name of an earlier copy.
    pub hard_links: u64,
}

/// The paths and options of a copy.
pub struct Request {
    /// The sources. `None` stands for standard input.
    pub sources: Option<Vec<Location>>,
    /// The destination, or its directory.
    pub target: Location,
    /// The user has named several sources, so the target must be an existing directory.
    pub has_many_sources: bool,
    /// The target was written with a final slash.
    pub to_directory: bool,
    /// The options.
    pub options: CopyOptions,
}

/// Runs a copy. The failures of single files go to the session.
///
/// # Errors
/// The target is unusable.
#[inline(never)]
pub fn run<'a>(
    session: &'a Session,
    plan: &'a Request,
) -> LocalBoxFuture<'a, Result<Copied, Error>> {
    boxed(|| async move {
        let copy = Copy {
            session,
            resolver: Resolver::new(session, Effect::Harmless),
            options: plan.options,
            progress: events::listener().meter("copy"),
            memory: Semaphore::new(file::BUFFERS_BYTES_MAX),
            file_slots: Semaphore::new(plan.options.jobs as u64),
            name_slots: Semaphore::new(NAMESPACE_REQUESTS_MAX as u64),

            destinations: RefCell::default(),
            files: Cell::new(0),
            directories: Cell::new(0),
            skipped: Cell::new(0),
            symbolic_links: Cell::new(0),
            hard_links: Cell::new(0),
            bytes: Cell::new(0),
        };
        copy.execute(plan).await?;
        copy.check_totals().unwrap_or_else(|error| session.report_error(error));
        Ok(Copied {
            files: copy.files.get(),
            directories: copy.directories.get(),
            bytes: copy.bytes.get(),
            skipped: copy.skipped.get(),
            symbolic_links: copy.symbolic_links.get(),
            hard_links: copy.hard_links.get(),
        })
    })
}

impl Copy<'_> {
    /// Fails if the destination is unusable. Failures of single sources are reported instead.
    async fn execute(&self, plan: &Request) -> Result<(), Error> {
        let target = plan.target.clone();
        let into = self.is_directory(&target).await;
        let Some(sources) = &plan.sources else {
            if into || plan.to_directory {
                let why = "standard input has no name; give the path of a file";
                return Err(target.error("cannot copy into", Error::new(libc::EISDIR, why)));
            }
            match file::copy_input(self, &target).await {
                Ok(()) => self.files.set(1),
                Err(error) => self.report_error(error),
            }
            return Ok(());
        };
        if (plan.has_many_sources || sources.len() > 1 || plan.options.parents) && !into {
            let why = format!("target '{}' is not a directory", target.display());
            return Err(Error::new(libc::ENOTDIR, why).at(target.as_bytes()));
        }
        let mut current = Vec::new();
        for source in sources {
            match self.current_version(source).await {
                Ok(version) => current.push((source, version)),
                Err(error) => self.report_error(error),
            }
        }
        let mut trees = Vec::new();
        for (named, source) in &current {
            let Some(destination) = self.destination_of(named, &target, into).await else {
                continue;
            };
            let follow = !self.options.recursive || destination == target;
            let found = self.examine_source(source, destination, follow).await;
            let is_directory = |tree: &SourceTree<'_>| tree.root.node.kind == Kind::Directory;
            if plan.to_directory && !into && !found.as_ref().is_none_or(is_directory) {
                // Otherwise the name would become a file, which the next copy to it would
                // overwrite.
                let context = format!("cannot create '{}/'", target.display());
                let error = Error::from_errno(libc::ENOTDIR).context(context);
                self.report_error(error.at(target.as_bytes()));
                continue;
            }
            trees.extend(found);
        }
        Box::pin(policy::run(self, &trees)).await;
        Ok(())
    }

    /// Checks the accounting of a copy that has ended.
    fn check_totals(&self) -> Result<(), Error> {
        check(self.memory.free() == file::BUFFERS_BYTES_MAX, "all copy buffers are returned")?;
        let are_slots_free = self.file_slots.free() == self.options.jobs as u64
            && self.name_slots.free() == NAMESPACE_REQUESTS_MAX as u64;
        check(are_slots_free, "no entry is still being copied")?;
        check(self.hard_links.get() <= self.files.get(), "each hard link counts as a file")
    }

    /// Counts bytes of the sources as copied.
    pub fn count_bytes(&self, count: u64) {
        self.bytes.set(self.bytes.get().saturating_add(count));
        self.progress.advance(count);
    }

    fn report_error(&self, error: Error) {
        self.session.report_error(error);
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

    /// Examines the root of one source.
    async fn examine_source<'s>(
        &self,
        source: &'s Location,
        destination: Location,
        follows_destination: bool,
    ) -> Option<SourceTree<'s>> {
        let root = self.walk(source).next().await?.map_err(|why| self.report_error(why)).ok()?;
        if root.node.kind == Kind::Directory && !self.options.recursive {
            self.report_error(tree::omitted_directory(&source.display(), source.as_bytes()));
            return None;
        }
        if root.node.kind == Kind::Other {
            let why = format!("'{}' is not a regular file", source.display());
            self.report_error(Error::new(libc::EINVAL, why).at(source.as_bytes()));
        }
        Some(SourceTree { source, destination, follows_destination, root })
    }

    /// Walks all trees as one, so that many small sources are as fast as one large source.
    fn items<'t>(
        &'t self,
        trees: &'t [SourceTree<'t>],
    ) -> LocalBoxStream<'t, Result<Item<'t>, Error>> {
        let items = stream::iter(trees).flat_map(move |tree| {
            let entries = match tree.root.node.kind {
                Kind::Directory => self.walk(tree.source),
                _ => stream::iter([Ok(tree.root.clone())]).boxed_local(),
            };
            entries.map(move |entry| Ok(Item { tree, entry: entry? }))
        });
        items.boxed_local()
    }

    /// Starts the progress bar. Returns the directories that the copy writes to, or `None` if it
    /// must not write before the walk has ended.
    async fn survey(&self, trees: &[SourceTree<'_>]) -> Option<Written> {
        let directories = || trees.iter().filter(|tree| tree.root.node.kind == Kind::Directory);
        let mut overlaps = destinations_collide(trees.iter().map(|tree| &tree.destination));
        let mut written = Written::new(self.session);
        for SourceTree { destination, .. } in directories() {
            written.add(self.session, destination, self.is_directory(destination).await).await;
        }
        for SourceTree { source, root, .. } in directories() {
            overlaps = overlaps || written.overlaps(self.session, source, root.node.inode).await;
        }
        // With -L, any link can lead to the destination.
        if events::listener().shows_progress() || (self.options.dereference && !overlaps) {
            let (mut items, mut total) = (tree::reporting(self.items(trees), drop), 0_u64);
            while let Some(Item { entry: Entry { node, .. }, .. }) = items.next().await {
                overlaps |= node.kind == Kind::Directory && written.is_under(node.inode);
                let file = node.attributes.filter(|_| node.kind == Kind::File);
                total = total.saturating_add(file.map_or(0, |of| of.size));
            }
            self.progress.start(Total::Bytes(total));
        }
        (!overlaps).then_some(written)
    }

    fn walk(&self, source: &Location) -> Entries<'_> {
        let (threads, dereference) = (&self.session.threads, self.options.dereference);
        match source {
            Location::Buffer(path) => tree::walk_buffer(self.session, path, true),
            Location::Local(_) => tree::local(Walk::new(
                // With -L, the policy finds the current version of each entry.
                LocalTree { threads, dereference, is_sorted: true, refuses_backing: !dereference },
                source.as_bytes(),
            )),
        }
    }

    /// Creates the directories of `relative`, which are the ancestors of `source`, under `root`.
    async fn create_parents(&self, source: &Location, root: &Location, relative: &[u8]) -> bool {
        let ends = (1..=relative.len()).filter(|&end| relative.get(end).is_none_or(|b| *b == b'/'));
        for end in ends {
            let at = root.join(&relative[..end]);
            let known = self.destinations.borrow().get(&at).copied();
            match known {
                Some(Directory::Failed) => return false,
                Some(_) => continue,
                None => {}
            }
            let below = relative[end..].iter().filter(|b| **b == b'/').count();
            let mode = self.mode_of(&source.ancestor(below + 1)).await;
            let state = self.create_directory(&at, mode, !self.options.recursive).await;
            self.destinations.borrow_mut().insert(at, state);
            if state == Directory::Failed {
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

    /// Creates a directory unless it exists. `follow` accepts a symbolic link to a directory.
    async fn create_directory(&self, at: &Location, mode: u32, follow: bool) -> Directory {
        self.mkdir(at, mode, follow).await.unwrap_or_else(|why| {
            self.report_error(at.error("cannot create directory", why));
            Directory::Failed
        })
    }

    async fn mkdir(&self, at: &Location, mode: u32, follow: bool) -> Result<Directory, Error> {
        // The owner must be able to create files in it, whatever its final mode is.
        let mode = mode | 0o700;
        let made: Result<(), Error> = match at {
            Location::Buffer(path) => {
                self.session.client.mkdir(path, mode).await.map_err(Into::into)
            }
            Location::Local(path) => DirBuilder::new().mode(mode).create(path).map_err(Into::into),
        };
        match made {
            Err(why) if why.errno() == Some(libc::EEXIST) => {
                match store::stat(self.session, at, follow).await {
                    Ok((Kind::Directory, _)) => Ok(Directory::Existing),
                    Ok((Kind::Link, _)) => Err(Error::new(
                        libc::EEXIST,
                        "it is a symbolic link; remove it, or give it as the destination",
                    )),
                    _ => Err(why),
                }
            }
            made => made.map(|()| Directory::Created),
        }
    }
}

/// Options of `cp`.
#[derive(Clone, Copy, Default)]
pub struct CopyOptions {
    /// Copy directories.
    pub recursive: bool,
    /// Follow symbolic links in local sources.
    pub dereference: bool,
    /// Append the full source path to the destination.
    pub parents: bool,
    /// Preserve permissions and timestamps.
    pub preserve: bool,
    /// Call fsync on each file before counting it as copied.
    pub fsync: bool,
    /// The number of files to copy concurrently.
    pub jobs: usize,
}
