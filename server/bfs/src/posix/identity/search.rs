//! Searches the BFS for an inode number, after a file was moved directly on the BFS.
//!
//! A search for a deleted file never succeeds, and servers stat such files periodically. All
//! searches therefore share one time budget, and one walk of the tree that each call continues.
//!
//! Paths are relative to the root, which is the empty path.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::CString;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::fs::{Dir, FileType};

use super::now;
use crate::posix::sys;
use crate::{BfsError, PRIVATE_DIRECTORY};

/// The largest budget, and therefore about the longest that a caller waits.
const BUDGET_MAX: Duration = Duration::from_secs(4);

/// The budget grows by this fraction of the elapsed time.
const BUDGET_DIVISOR: u32 = 10;

/// Number of directory entries that are examined around a file's last location.
const NEARBY_ENTRIES_MAX: usize = 100_000;

/// Minimum time between two walks of the whole tree.
const WALK_INTERVAL: Duration = Duration::from_secs(10);

/// An inode number is dropped from the search if no caller has asked for it for this long.
const WANTED_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}

/// Splits a path into its directory and its last component.
pub(in crate::posix) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(cut) => (&path[..cut], &path[cut + 1..]),
        None => (&[], path),
    }
}

/// Opens a path without following any symbolic link.
pub(super) fn open(root: BorrowedFd<'_>, path: &[u8], flags: i32) -> Result<OwnedFd, BfsError> {
    let path = CString::new([b"./", path].concat()).map_err(|_| BfsError::Errno(libc::EINVAL))?;
    sys::open_without_links(root, &path, flags | libc::O_NOFOLLOW, 0)
}

pub(in crate::posix) fn open_directory(
    root: BorrowedFd<'_>,
    path: &[u8],
) -> Result<OwnedFd, BfsError> {
    open(root, path, libc::O_RDONLY | libc::O_DIRECTORY)
}

/// Calls `each` with the name and inode number of every entry but "." and "..", and with whether
/// the entry may be a directory.
pub(in crate::posix) fn list(
    directory: &OwnedFd,
    mut each: impl FnMut(&[u8], u64, bool),
) -> Result<(), BfsError> {
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." {
            let may_be_directory =
                matches!(entry.file_type(), FileType::Directory | FileType::Unknown);
            each(name, entry.ino(), may_be_directory);
        }
    }
    Ok(())
}

/// Like [`list`], for a path. An unreadable directory counts as empty, so that it cannot stop the
/// search of the others.
pub(super) fn list_path(root: BorrowedFd<'_>, path: &[u8], each: impl FnMut(&[u8], u64, bool)) {
    let _ = open_directory(root, path).and_then(|directory| list(&directory, each));
}

/// Returns the name that an inode has in one directory.
pub(super) fn in_directory(root: BorrowedFd<'_>, directory: &[u8], inode: u64) -> Option<Vec<u8>> {
    let mut found = None;
    list_path(root, directory, |name, there, _| {
        if there == inode {
            found = Some(name.to_vec());
        }
    });
    found
}

struct Wanted {
    asked_at: Duration,
    /// True once the surroundings of the last location were searched.
    searched_nearby: bool,
    path: Option<Vec<u8>>,
}

/// The state that all searches beneath one root share.
#[derive(Default)]
pub(super) struct Search {
    wanted: BTreeMap<u64, Wanted>,
    /// Directories that the walk of the whole tree has yet to list.
    pending: Vec<Vec<u8>>,
    next_walk_at: Duration,
    /// The part of the budget that was used up at the time `charged_at`.
    spent: Duration,
    charged_at: Duration,
}

impl Search {
    /// Returns a path at which `inode` was seen, or `None` if it has not been found yet. The search
    /// starts in the directory `origin`.
    pub fn find(&mut self, root: BorrowedFd<'_>, inode: u64, origin: &[u8]) -> Option<Vec<u8>> {
        let start = now();
        let regained = start.saturating_sub(self.charged_at) / BUDGET_DIVISOR;
        self.spent = self.spent.saturating_sub(regained);
        let fresh = Wanted { asked_at: start, searched_nearby: false, path: None };
        let wanted = self.wanted.entry(inode).or_insert(fresh);
        wanted.asked_at = start;
        if !wanted.searched_nearby && self.spent < BUDGET_MAX {
            wanted.searched_nearby = true;
            self.search_nearby(root, inode, origin, start + (BUDGET_MAX - self.spent));
        }
        // The walk may never end, so it leaves half of the budget to the nearby searches.
        self.continue_walk(root, inode, start + (BUDGET_MAX / 2).saturating_sub(self.spent));
        self.charged_at = now();
        self.spent += self.charged_at - start;
        if self.is_found(inode) { self.wanted.remove(&inode)?.path } else { None }
    }

    /// Drops the inode numbers that callers have stopped asking for.
    pub fn expire(&mut self) {
        let now = now();
        self.wanted.retain(|_, wanted| now < wanted.asked_at + WANTED_TIMEOUT);
    }

    fn is_found(&self, inode: u64) -> bool {
        self.wanted.get(&inode).is_some_and(|wanted| wanted.path.is_some())
    }

    /// Lists a directory, and notes the wanted inodes in it. Returns its subdirectories and the
    /// number of its entries.
    fn visit(&mut self, root: BorrowedFd<'_>, directory: &[u8]) -> (Vec<Vec<u8>>, usize) {
        let (mut children, mut entries) = (Vec::new(), 0);
        list_path(root, directory, |name, inode, may_be_directory| {
            entries += 1;
            if let Some(wanted) = self.wanted.get_mut(&inode) {
                wanted.path = Some(join(directory, name));
            }
            let is_private = directory.is_empty() && name == PRIVATE_DIRECTORY.as_bytes();
            if may_be_directory && !is_private {
                children.push(join(directory, name));
            }
        });
        (children, entries)
    }

    /// Lists directories in the order of their distance from `origin`.
    fn search_nearby(&mut self, root: BorrowedFd<'_>, inode: u64, origin: &[u8], until: Duration) {
        // Each directory is queued with the neighbour from which it was reached.
        let mut queue = VecDeque::from([(origin.to_vec(), origin.to_vec())]);
        let mut examined = 0;
        while examined < NEARBY_ENTRIES_MAX && !self.is_found(inode) && now() < until {
            let Some((directory, from)) = queue.pop_front() else { return };
            let (mut neighbours, entries) = self.visit(root, &directory);
            examined += entries;
            if !directory.is_empty() {
                neighbours.insert(0, split(&directory).0.to_vec());
            }
            neighbours.retain(|neighbour| *neighbour != from);
            queue.extend(neighbours.into_iter().map(|next| (next, directory.clone())));
        }
    }

    /// Walks the whole tree depth first, which bounds the number of pending directories.
    fn continue_walk(&mut self, root: BorrowedFd<'_>, inode: u64, until: Duration) {
        while !self.is_found(inode) && now() < until {
            let starts_walk = || (now() >= self.next_walk_at).then(Vec::new);
            let Some(directory) = self.pending.pop().or_else(starts_walk) else { return };
            let (children, _) = self.visit(root, &directory);
            self.pending.extend(children);
            self.next_walk_at = now() + WALK_INTERVAL;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn search_stops_without_budget_and_one_walk_serves_all_callers() {
        let top = tempfile::tempdir().expect("a temporary directory");
        let inodes = ["a/b/one", "c/two", "c/d/e/three"].map(|name| {
            let path = top.path().join(name);
            std::fs::create_dir_all(&path).expect("mkdir");
            std::fs::metadata(path).expect("stat").ino()
        });
        let root = std::fs::File::open(top.path()).expect("open");
        let exhausted = || (BUDGET_MAX * 1000, now());
        let mut search = Search::default();
        (search.spent, search.charged_at) = exhausted();
        for inode in inodes {
            assert_eq!(search.find(root.as_fd(), inode, b""), None);
        }
        // The search for a deleted file walks the whole tree.
        search.spent = Duration::ZERO;
        assert_eq!(search.find(root.as_fd(), u64::MAX, b"c/d"), None);
        (search.spent, search.charged_at) = exhausted();
        let found = inodes.map(|inode| search.find(root.as_fd(), inode, b"").expect("was seen"));
        assert_eq!(found, [&b"a/b/one"[..], b"c/two", b"c/d/e/three"]);
    }
}
