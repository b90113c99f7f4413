//! Finds changes that bypassed Burstbay, by the ctimes of directories. The checks pause while a tree
//! has no holder, and catch up before the next lease.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::{BfsError, FoundFile, confirmed};
use bb_files::fid_of;
use bb_mutants::Mutant;
use bb_proto::Fid;
use bb_proto::lease::{EVERYTHING, file_key};
use bb_proto::meta::{BfsHandle, Credentials};
use bb_runtime::Instant;
use futures_util::stream::{self, StreamExt};

use super::owner::Owner;

/// The interval for the path from "/" to the root.
const PATH_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for the directories with cached answers.
const DIRECTORY_INTERVAL: Duration = Duration::from_secs(30);
/// No check covers files, so all answers of a cached tree are recalled after this time. Clients
/// then fetch those that they use again.
const ANSWER_TIME: Duration = Duration::from_secs(290);
/// A further directory displaces another, whose answers are recalled.
const DIRECTORIES_MAX: usize = 65_536;
/// A directory with a longer path is not cached.
const PATH_BYTES_MAX: usize = 1_024;
/// A quarter of the BFS threads.
const CHECKS_IN_FLIGHT: usize = 4;

/// A ctime, or `None` if it was too recent to reveal a further change.
type Stamp = Option<i64>;

#[derive(Clone, Copy)]
enum Check {
    Path,
    Directories,
    Age,
}

#[derive(Default)]
struct Schedule {
    is_running: Cell<bool>,
    /// The check has been overdue since a pause.
    is_behind: Cell<bool>,
    due: Cell<Instant>,
}

#[derive(Default)]
pub(super) struct Checks {
    schedules: [Schedule; 3],
    has_moved: Cell<bool>,
    ancestors: RefCell<BTreeMap<Fid, Stamp>>,
    directories: RefCell<BTreeMap<Fid, (Vec<u8>, Stamp)>>,
}

impl Checks {
    /// True if the root is not at its path. Changes then do not find the tree.
    pub fn has_moved(&self) -> bool {
        self.has_moved.get()
    }

    /// Follows a recall of all answers, after which any directory may leave the tree.
    pub fn forget_directories(&self) {
        self.directories.borrow_mut().clear();
    }

    pub fn are_fresh(&self) -> bool {
        !self.schedules.iter().any(|schedule| schedule.is_behind.get())
    }
}

impl Owner {
    pub(super) fn start_checks(self: &Rc<Self>) {
        let age = self.tree.write_back.is_none().then_some(Check::Age);
        for check in [Check::Path, Check::Directories].into_iter().chain(age) {
            let schedule = &self.checks.schedules[check as usize];
            if !schedule.is_running.replace(true) {
                schedule.is_behind.set(self.ctx.rt.now() >= schedule.due.get());
                self.ctx.rt.spawn(self.clone().run_check(check));
            }
        }
    }

    async fn run_check(self: Rc<Self>, check: Check) {
        let (rt, schedule) = (&self.ctx.rt, &self.checks.schedules[check as usize]);
        loop {
            if rt.now() >= schedule.due.get() {
                let interval = match check {
                    Check::Path => {
                        self.check_path().await;
                        PATH_INTERVAL
                    }
                    Check::Age => {
                        if schedule.due.get() != Instant::ZERO
                            && !Mutant::KeepOldAnswers.is_active()
                        {
                            self.recall(&[EVERYTHING]);
                        }
                        ANSWER_TIME
                    }
                    Check::Directories => {
                        self.check_directories().await;
                        DIRECTORY_INTERVAL
                    }
                };
                schedule.due.set(rt.now() + interval);
            }
            if schedule.is_behind.take() {
                self.news.notify_all();
            }
            rt.sleep(schedule.due.get().since(rt.now())).await;
            if !self.expire_holders() {
                return schedule.is_running.set(false);
            }
        }
    }

    async fn check_path(&self) {
        // A write-back tree follows its root.
        let annex = self.ctx.shared.annex();
        let tree = annex.tree(self.tree.id).unwrap_or(&self.tree);
        for (path, fid) in tree.chain() {
            match self.find(path, fid).await {
                // A new entry in the root is no reason to recall all others every second.
                Ok(Some(_)) if fid == tree.root() => self.checks.has_moved.set(false),
                Ok(Some(found)) => {
                    let known = self.checks.ancestors.borrow_mut().insert(fid, self.stamp(&found));
                    if known.flatten() != Some(found.attributes.ctime_ns) {
                        self.recall(&[file_key(fid)]);
                    }
                }
                // Its root may move as soon as the tree has ended.
                Ok(None) if self.ctx.shared.annex().tree(self.tree.id).is_none() => return,
                Ok(None) => {
                    if !self.checks.has_moved.replace(true) {
                        let path = String::from_utf8_lossy(&tree.path);
                        // A rename through Burstbay holds everything until the tree has followed.
                        if !self.holds_everything() {
                            tracing::warn!(%path, "a cached tree was moved or removed directly; it is not cached");
                        }
                        self.recall(&[EVERYTHING]);
                    }
                    return;
                }
                Err(_) => return,
            }
        }
    }

    async fn check_directories(&self) {
        let directories = &self.checks.directories;
        let all: Vec<Fid> = directories.borrow().keys().copied().collect();
        let check = async |fid| {
            let Some((path, stamp)) = directories.borrow().get(&fid).cloned() else { return };
            match self.find(&path, fid).await {
                Ok(Some(found)) if stamp == Some(found.attributes.ctime_ns) => {}
                Err(BfsError::Unavailable(_)) => {}
                _ => {
                    directories.borrow_mut().remove(&fid);
                    self.recall(&[file_key(fid)]);
                }
            }
        };
        stream::iter(all).for_each_concurrent(CHECKS_IN_FLIGHT, check).await;
    }

    /// Returns the directory `fid` if it is at `path`.
    async fn find(&self, path: &[u8], fid: Fid) -> Result<Option<FoundFile>, BfsError> {
        let found = self.ctx.bfs.lookup(&Credentials::default(), path, true).await;
        match confirmed(&*self.ctx.bfs, found).await {
            Err(BfsError::Errno(libc::ENOENT | libc::ENOTDIR | libc::EXDEV)) => Ok(None),
            Ok(found) if found.bfs_handle.bfs != self.ctx.bfs.uuid() => {
                Err(BfsError::Unavailable("another file system is mounted".into()))
            }
            found => Ok(Some(found?).filter(|found| fid_of(&found.bfs_handle) == fid)),
        }
    }

    fn stamp(&self, found: &FoundFile) -> Stamp {
        Some(found.attributes.ctime_ns).filter(|ctime_ns| self.ctx.is_settled(*ctime_ns))
    }

    /// Checks a directory from now on, until its key is recalled. Returns false if it is not known to
    /// be in the tree.
    pub(super) async fn add_directory(&self, directory: &BfsHandle, location: &[u8]) -> bool {
        let fid = fid_of(directory);
        if self.checks.directories.borrow().contains_key(&fid) {
            return true;
        }
        // Changes assume that the root of a tree and its ancestors are in no other tree.
        let annex = self.ctx.shared.annex();
        if self.holds_everything() || annex.trees_through(fid).any(|tree| tree.id != self.tree.id) {
            return false;
        }
        let version = self.version();
        if (1..=PATH_BYTES_MAX).contains(&location.len()) {
            self.ctx.bfs.suggest_location(directory, location);
        }
        let Some((path, found)) = self.ctx.locate(directory).await else { return false };
        let is_directory = found.attributes.mode & libc::S_IFMT == libc::S_IFDIR;
        if !is_directory || !self.tree.contains(&path) || path.len() > PATH_BYTES_MAX {
            return false;
        }
        if self.has_recalled_all_since(version) {
            // The directory may have left the tree meanwhile.
            return false;
        }
        let mut directories = self.checks.directories.borrow_mut();
        if directories.len() >= DIRECTORIES_MAX {
            // FIDs are hashes, so the neighbour is a random choice.
            let next = directories.range(fid..).chain(&*directories).next().map(|(next, _)| *next);
            if let Some(displaced) = next {
                directories.remove(&displaced);
                self.recall(&[file_key(displaced)]);
            }
        }
        directories.entry(fid).or_insert((path, self.stamp(&found)));
        true
    }
}
