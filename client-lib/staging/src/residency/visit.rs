//! Finds the regular files of trees, and works on many at once.
//!
//! A rename can move a file behind the walk, or away between its listing and its open. A sync
//! therefore walks again, and handles the inodes that it has not handled yet.

use crate::error::{Error, Result};
use crate::invariant::check;
use crate::store::tree::{Entries, Entry, Kind, SourceAttributes};
use bb_client::walk::Node;
use bb_mutants::Mutant;
use bb_proto::scratch::SYNC_REFUSAL;
use futures_util::future::{Either, FutureExt, select};
use futures_util::stream::{self, StreamExt};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::{pending, ready};

/// The usual maximum number of concurrent operations.
pub const FILES_IN_FLIGHT: usize = 64;
/// A job that keeps removing files must not keep a sync from ending.
const WALKS_MAX: u32 = 6;
/// A file that this many walks have listed and missed still exists, and is a failure.
const MISSES_MAX: u32 = 4;

/// A regular file that a walk has listed.
pub type Listed = Node<SourceAttributes>;

/// How a caller stops waiting for the servers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Interruption {
    /// The remaining operations are only queued.
    Detach,
    /// They are cancelled.
    Cancel,
}

/// The success of the work on one file.
pub struct Processed {
    /// The file that the name led to, which may have replaced the listed one.
    pub inode: u64,
    /// The bytes that the servers have moved.
    pub bytes: u64,
}

/// The part of a run that differs between callers.
#[expect(async_fn_in_trait, reason = "all futures stay on one thread")]
pub trait Work {
    /// Whether files finish in the order of the walk. A large one then holds up the others.
    const IS_ORDERED: bool = false;

    /// The maximum number of files that are processed concurrently.
    fn files_max(&self) -> usize {
        FILES_IN_FLIGHT
    }

    /// Starts a walk. `with_attributes` asks for the attributes of all entries.
    fn walk(&self, root: &[u8], with_attributes: bool) -> Entries<'_>;

    /// Works on one file. The error is a complete message.
    async fn process(&self, file: &Listed) -> Result<Processed>;

    /// Takes the result of [`Self::process`]: the bytes, or `None` if the file has vanished or was
    /// counted before.
    fn finished(&self, file: &Listed, result: Result<Option<u64>>);

    /// Takes any other failure.
    fn fail(&self, error: Error);

    /// Returns when the caller stops waiting.
    async fn interruption(&self) -> Interruption {
        pending().await
    }

    /// Whether the caller has cancelled the run.
    fn is_cancelled(&self) -> bool {
        self.interruption().now_or_never() == Some(Interruption::Cancel)
    }

    /// The result of `wait`, unless the caller stops waiting first.
    async fn unless_interrupted<T>(
        &self,
        wait: impl Future<Output = T>,
    ) -> std::result::Result<T, Interruption> {
        match select(Box::pin(self.interruption()), Box::pin(wait)).await {
            Either::Left((interruption, _)) => Err(interruption),
            Either::Right((result, _)) => Ok(result),
        }
    }
}

/// Recognizes a missed file in the next walk.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Identity {
    /// The access time survives a rename, and tells a file from a later one with its number.
    Inode {
        number: u64,
        atime_ns: Option<i64>,
    },
    Path(Vec<u8>),
}

impl Identity {
    fn of(node: &Listed) -> Self {
        Self::Inode { number: node.inode, atime_ns: node.attributes.map(|found| found.atime_ns) }
    }
}

/// The state that the walks of one run share.
#[derive(Default)]
struct History {
    /// The number of completed walks.
    walks: u32,
    handled: BTreeSet<u64>,
    /// The paths whose failure has been reported.
    failed: BTreeSet<Vec<u8>>,
    /// The files and directories that have vanished during the current walk.
    missed: BTreeMap<Identity, Error>,
    /// The directories that the walks have entered through symbolic links.
    linked: BTreeSet<Vec<u8>>,
}

struct Run<'a, W> {
    work: &'a W,
    repeats: bool,
    history: RefCell<History>,
}

/// Works on the files at and below the `roots`, except those that have `failed` already. With
/// `repeats`, renames hide no file. Returns the directories that were entered through links.
pub async fn files(
    work: &impl Work,
    roots: &[Vec<u8>],
    failed: &BTreeSet<Vec<u8>>,
    repeats: bool,
) -> Vec<Vec<u8>> {
    let run = Run {
        work,
        repeats,
        history: RefCell::new(History { failed: failed.clone(), ..History::default() }),
    };
    let mut misses = BTreeMap::<Identity, u32>::new();
    let mut roots = roots.to_vec();
    loop {
        roots = Box::pin(run.walk(&roots, !misses.is_empty())).await;
        let mut history = run.history.borrow_mut();
        history.walks += 1;
        let is_settled =
            history.walks > 1 && history.missed.is_empty() || Mutant::WalkOnce.is_active();
        for (identity, error) in std::mem::take(&mut history.missed) {
            let count = misses.entry(identity).or_default();
            *count += 1;
            check(*count <= history.walks, "a walk misses a file at most once")
                .unwrap_or_else(|broken| work.fail(broken));
            if history.walks == WALKS_MAX && *count >= MISSES_MAX {
                let why = Error::new(libc::EAGAIN, format!("{error}; the names keep changing"));
                work.fail(why.at(error.path().unwrap_or_default()));
            }
        }
        if !repeats || is_settled || history.walks == WALKS_MAX {
            return std::mem::take(&mut history.linked).into_iter().collect();
        }
    }
}

impl<W: Work> Run<'_, W> {
    /// Walks each root once. Returns those that are directories.
    async fn walk(&self, roots: &[Vec<u8>], with_attributes: bool) -> Vec<Vec<u8>> {
        let directories = &RefCell::new(Vec::new());
        let listed = stream::iter(roots).flat_map(|root| {
            let mut entered = None;
            self.work.walk(root, with_attributes).enumerate().filter_map(move |(index, entry)| {
                let is_root = index == 0;
                let file = self.select(entry, is_root, &mut entered);
                if is_root && entered.is_some() {
                    directories.borrow_mut().push(root.clone());
                }
                ready(file.map(|file| (file, is_root)))
            })
        });
        let calls =
            listed.take_while(|_| ready(!self.work.is_cancelled())).map(async |(file, is_root)| {
                let result = self.work.process(&file).await;
                (file, is_root, result)
            });
        let mut results = if W::IS_ORDERED {
            calls.buffered(self.work.files_max()).boxed_local()
        } else {
            calls.buffer_unordered(self.work.files_max()).boxed_local()
        };
        while let Some((file, is_root, result)) = results.next().await {
            self.work.finished(&file, self.record(&file, is_root, result));
        }
        directories.take()
    }

    /// `ESTALE` can also be a lasting failure, which only another walk shows.
    fn has_vanished(&self, error: &Error) -> bool {
        match error.errno() {
            Some(libc::ENOENT | libc::ENOTDIR) => true,
            Some(libc::ESTALE) => self.repeats,
            _ => false,
        }
    }

    /// Returns the entry if it is a file to work on. `entered` is the directory of the last step.
    fn select(
        &self,
        entry: Result<Entry>,
        is_root: bool,
        entered: &mut Option<Listed>,
    ) -> Option<Listed> {
        let mut history = self.history.borrow_mut();
        let directory = entered.take();
        match entry {
            Ok(Entry { node, .. }) if node.kind == Kind::File => {
                let is_handled = history.walks > 0 && history.handled.contains(&node.inode);
                return (!is_handled && !history.failed.contains(&node.path)).then_some(node);
            }
            Ok(Entry { node, is_leaving: false }) if node.kind == Kind::Directory => {
                if node.link.is_some() {
                    history.linked.insert(node.path.clone());
                }
                *entered = Some(node);
            }
            Ok(_) => {}
            Err(error) => {
                let path = error.path().unwrap_or_default().to_vec();
                let is_named = is_root && history.walks == 0;
                if self.has_vanished(&error) && !is_named {
                    let directory =
                        directory.filter(|node| last_name(&node.path) == last_name(&path));
                    history.missed.insert(
                        directory.as_ref().map_or(Identity::Path(path), Identity::of),
                        error,
                    );
                } else if history.failed.insert(path) || history.walks == 0 {
                    self.work.fail(error);
                }
            }
        }
        None
    }

    fn record(
        &self,
        file: &Listed,
        is_root: bool,
        result: Result<Processed>,
    ) -> Result<Option<u64>> {
        let mut history = self.history.borrow_mut();
        match result {
            Ok(Processed { inode, bytes }) => {
                let is_new = !self.repeats || history.handled.insert(inode);
                Ok((is_new || history.walks == 0).then_some(bytes))
            }
            Err(error) if !is_root && self.has_vanished(&error) => {
                history.missed.insert(Identity::of(file), error);
                Ok(None)
            }
            // The sync of a directory leaves out the scratch directories in it.
            Err(error) if !is_root && error.to_string().ends_with(SYNC_REFUSAL) => Ok(None),
            Err(error) => {
                history.failed.insert(file.path.clone());
                Err(error)
            }
        }
    }
}

/// An error has its path as the user wrote it, so only this part can be compared.
fn last_name(path: &[u8]) -> Option<&[u8]> {
    path.rsplit(|byte| *byte == b'/').next()
}
