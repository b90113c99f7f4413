//! Opens a file by its inode number, on file systems without usable kernel handles.
//!
//! The sources of a path are tried from cheapest to dearest: this node's memory, the shared hints,
//! the private directory, the hinted directories, and a search. Whatever a path leads to is
//! verified against the handle.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bb_proto::meta::{Attributes, BfsHandle};

use super::hints::{self, Hint, Hints};
use super::method::Scheme;
use super::search::{self, Search, join, split};
use super::{UNREACHABLE, now, random};
use crate::posix::files::{may_be_opened, reopen, status_for};
use crate::posix::root::Root;
use crate::posix::single_user::{despite_mode, is_single_user, lock_modes};
use crate::posix::sys::{self, FileStatus};
use crate::{BfsError, PRIVATE_DIRECTORY};

/// Number of paths in each of the two generations of the memory cache.
const PATHS_MAX: usize = 32_768;

/// Number of suggested paths. Each is needed only for the request that brings it.
const SUGGESTIONS_MAX: usize = 8192;

/// Maximum length of a chain of hints. Stale hints can form a cycle.
const DEPTH_MAX: u32 = 256;

/// After a failed search, only the cheap sources are tried for this long.
const MISSING_TIMEOUT: Duration = Duration::from_secs(10);

/// Each node sweeps one bucket of hints at this interval.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// How long retired hints and notes of removals are kept.
const RETENTION: Duration = Duration::from_secs(3600);

/// Number of live hints that one sweep tests. Files deleted directly on the BFS leave theirs behind.
const SWEEP_SAMPLE: usize = 256;

/// Where a file was last seen.
#[derive(Clone)]
struct Location {
    path: Vec<u8>,
    /// True if the shared hint is probably out of date.
    moved: bool,
}

#[derive(Default)]
struct Memory {
    recent: BTreeMap<u64, Location>,
    older: BTreeMap<u64, Location>,
    /// Paths from clients' handles. They are kept apart, so that a wrong one displaces no right one.
    suggested: BTreeMap<u64, Vec<u8>>,
    /// The inode numbers of the directories whose hints this node has written since the last sweep.
    published: BTreeMap<Vec<u8>, u64>,
    /// When the search for an inode number and birth time last failed.
    missing: BTreeMap<(u64, i64), Duration>,
    next_sweep_at: Duration,
    /// Limits warnings to one per sweep interval.
    has_warned: bool,
}

impl Memory {
    fn insert(&mut self, inode: u64, location: Location) {
        if self.recent.len() >= PATHS_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(inode, location);
    }
}

/// Finds the files beneath one root.
#[derive(Default)]
pub(in crate::posix) struct Locator {
    memory: Mutex<Memory>,
    search: Mutex<Search>,
}

impl Locator {
    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn location(&self, inode: u64) -> Option<Location> {
        let memory = self.memory();
        memory.recent.get(&inode).or_else(|| memory.older.get(&inode)).cloned()
    }

    /// Opens the file that `bfs_handle` names, and returns its attributes.
    pub fn open(
        &self,
        root: &Root,
        scheme: Scheme,
        bfs_handle: &BfsHandle,
        flags: i32,
    ) -> Result<(OwnedFd, Attributes), BfsError> {
        let inode = scheme.inode_of(bfs_handle).ok_or(UNREACHABLE)?;
        let attempt = |path: Option<Vec<u8>>, moved: bool| -> Result<Option<_>, BfsError> {
            let Some(path) = path else { return Ok(None) };
            let Some(found) = open_verified(root, scheme, &path, flags, bfs_handle)? else {
                return Ok(None);
            };
            self.memory().insert(inode, Location { path, moved: false });
            if moved {
                self.publish(root, inode);
            }
            Ok(Some(found))
        };
        let known = self.location(inode);
        if let Some(known) = &known
            && let Some(found) = attempt(Some(known.path.clone()), known.moved)?
        {
            return Ok(found);
        }
        let suggested = self.memory().suggested.get(&inode).cloned();
        if let Ok(Some(found)) = attempt(suggested, false) {
            return Ok(found);
        }
        let is_removed = || hints_of(root).is_removed(inode, bfs_handle.birth_ns);
        let hint = match hints_of(root).live(inode) {
            None if is_removed() => return Err(UNREACHABLE),
            None => hints_of(root).revive(inode),
            live => live,
        };
        if let Some(hint) = hint
            && let Some(directory) = self.directory_path(root, hint.parent)
        {
            let is_new = |path: &Vec<u8>| known.as_ref().is_none_or(|known| known.path != *path);
            if let Some(found) = attempt(Some(join(&directory, &hint.name)).filter(is_new), false)?
            {
                return Ok(found);
            }
        }
        // The directory may have been renamed since this node saw it.
        let hinted = hinted_path(root, inode, DEPTH_MAX);
        if let Some(found) = attempt(hinted.clone(), false)? {
            return Ok(found);
        }
        let key = (inode, bfs_handle.birth_ns);
        let failed_at = self.memory().missing.get(&key).copied();
        if failed_at.is_some_and(|at| now() < at + MISSING_TIMEOUT) || is_removed() {
            return Err(UNREACHABLE);
        }
        let private = PRIVATE_DIRECTORY.as_bytes();
        let hidden = search::in_directory(root.fd.as_fd(), private, inode);
        if let Some(found) = attempt(hidden.map(|name| join(private, &name)), true)? {
            return Ok(found);
        }
        let path = repaired_path(root, inode, DEPTH_MAX).or_else(|| {
            let last = hinted.or(known.map(|known| known.path)).unwrap_or_default();
            let mut search = self.search.lock().unwrap_or_else(PoisonError::into_inner);
            search.find(root.fd.as_fd(), inode, split(&last).0)
        });
        if let Some(path) = &path {
            self.remember_directory(root, split(path).0);
        }
        attempt(path, true)?.ok_or_else(|| {
            self.memory().missing.insert(key, now());
            UNREACHABLE
        })
    }

    /// The last known path of a directory. Its files are used together, so only the first follows
    /// the hints up to the root.
    fn directory_path(&self, root: &Root, inode: u64) -> Option<Vec<u8>> {
        self.known_path(inode).or_else(|| {
            let path = hinted_path(root, inode, DEPTH_MAX)?;
            self.memory().insert(inode, Location { path: path.clone(), moved: false });
            Some(path)
        })
    }

    /// Files are usually moved together. Listing their directory for each would take quadratic
    /// time.
    fn remember_directory(&self, root: &Root, directory: &[u8]) {
        search::list_path(root.fd.as_fd(), directory, |name, inode, _| {
            self.memory().insert(inode, Location { path: join(directory, name), moved: true });
        });
    }

    /// Notes the path of an open file on this node.
    pub fn remember(&self, root: &Root, fd: BorrowedFd<'_>, inode: u64) {
        if let Some(path) = root.relative_path(fd) {
            self.memory().insert(inode, Location { path, moved: false });
        }
    }

    /// The path at which this node last saw a file.
    pub fn known_path(&self, inode: u64) -> Option<Vec<u8>> {
        self.location(inode).map(|location| location.path)
    }

    /// Notes the path at which another node saw a file. It is tried after this node's own.
    pub fn suggest(&self, inode: u64, path: &[u8]) {
        let suggested = &mut self.memory().suggested;
        if suggested.len() >= SUGGESTIONS_MAX {
            suggested.clear();
        }
        suggested.insert(inode, path.to_vec());
    }

    /// Shares the remembered path of a file with the other nodes.
    pub fn publish(&self, root: &Root, inode: u64) {
        if let Some(location) = self.location(inode) {
            self.warn_on_error(self.write_hints(root, inode, &location.path));
        }
    }

    /// Like [`Self::publish`], but only for a file that has a hint.
    pub fn update(&self, root: &Root, inode: u64) {
        if hints_of(root).exists(inode) {
            self.publish(root, inode);
        }
    }

    fn write_hints(&self, root: &Root, inode: u64, path: &[u8]) -> Result<(), BfsError> {
        let (mut inode, mut path) = (inode, path);
        let mut directories = Vec::new();
        while !path.is_empty() {
            let (directory, name) = split(path);
            let parent =
                if directory.is_empty() { hints::ROOT } else { inode_at(root, directory)? };
            hints_of(root).set(inode, &Hint { parent, name: name.to_vec() })?;
            if self.memory().published.get(directory) == Some(&parent) {
                break;
            }
            directories.push((directory.to_vec(), parent));
            (inode, path) = (parent, directory);
        }
        self.memory().published.extend(directories);
        Ok(())
    }

    /// Keeps this node from searching for a file for a while.
    pub fn note_missing(&self, inode: u64, birth_ns: i64) {
        self.memory().missing.insert((inode, birth_ns), now());
    }

    /// Notes that Burstbay removed the last name of a file.
    pub fn note_removal(&self, root: &Root, inode: u64, birth_ns: i64) {
        self.note_missing(inode, birth_ns);
        self.warn_on_error(hints_of(root).mark_removed(inode, birth_ns));
    }

    /// Retires the hint of a file that has left the buffer.
    pub fn forget(root: &Root, inode: u64) -> Result<(), BfsError> {
        hints_of(root).retire(inode)
    }

    /// Restricts the next attempts for a file to the memory and the hints.
    #[cfg(test)]
    pub fn forbid_search(&self, bfs_handle: &BfsHandle) {
        let inode = u64::from_le_bytes(*bfs_handle.handle.first_chunk().expect("an inode number"));
        self.memory().missing.insert((inode, bfs_handle.birth_ns), now() + RETENTION);
    }

    /// A full or read-only file system must still serve reads, so a hint is never required.
    fn warn_on_error(&self, result: Result<(), BfsError>) {
        match result {
            // The path was renamed or removed meanwhile.
            Ok(()) | Err(BfsError::Errno(libc::ENOENT)) => {}
            Err(_) if std::mem::replace(&mut self.memory().has_warned, true) => {}
            Err(error) => tracing::warn!(
                %error,
                "cannot update .burstbay/hints; other servers may have to search for files"
            ),
        }
    }

    /// Expires cached results and old hints. Call it periodically.
    pub fn maintain(&self, root: &Root) {
        let now = now();
        {
            let mut memory = self.memory();
            memory.missing.retain(|_, at| now < *at + MISSING_TIMEOUT);
            if now < memory.next_sweep_at {
                return;
            }
            memory.next_sweep_at = now + SWEEP_INTERVAL;
            memory.published.clear();
            memory.has_warned = false;
        }
        self.search.lock().unwrap_or_else(PoisonError::into_inner).expire();
        self.warn_on_error(random().and_then(|choice| sweep(root, choice, RETENTION)));
    }
}

/// Sweeps the bucket that the random number `choice` selects, so that nodes need no coordination.
pub(super) fn sweep(root: &Root, choice: u64, retention: Duration) -> Result<(), BfsError> {
    let mut live = hints_of(root).sweep(choice % hints::BUCKETS, retention)?;
    live.sort_unstable_by_key(|inode| xxhash_rust::xxh3::xxh3_64(&(inode ^ choice).to_le_bytes()));
    for inode in live.into_iter().take(SWEEP_SAMPLE) {
        let is_dangling = match hinted_path(root, inode, DEPTH_MAX) {
            Some(path) => inode_at(root, &path).map_or_else(|e| is_absent(&e), |at| at != inode),
            None => true,
        };
        if is_dangling {
            hints_of(root).retire(inode)?;
        }
    }
    Ok(())
}

fn hints_of(root: &Root) -> Hints<'_> {
    Hints(root.private.as_fd())
}

/// True for the errors of a path that no longer leads to the file that was there.
const fn is_absent(error: &BfsError) -> bool {
    matches!(
        error,
        BfsError::Errno(libc::ENOENT | libc::ENOTDIR | libc::ELOOP | libc::EXDEV | libc::ESTALE)
    )
}

/// A server without privileges must also reach the files in its user's closed directories.
fn open_path(root: &Root, path: &[u8]) -> Result<OwnedFd, BfsError> {
    match search::open(root.fd.as_fd(), path, libc::O_PATH) {
        Err(BfsError::Errno(libc::EACCES)) if is_single_user() => {}
        opened => return opened,
    }
    let start = search::open(root.fd.as_fd(), b"", libc::O_PATH)?;
    path.split(|byte| *byte == b'/').try_fold(start, |directory, name| {
        let open = || search::open(directory.as_fd(), name, libc::O_PATH);
        despite_mode(directory.as_fd(), || lock_modes(root), open)
    })
}

fn inode_at(root: &Root, path: &[u8]) -> Result<u64, BfsError> {
    let fd = open_path(root, path)?;
    Ok(sys::local_status(fd.as_fd())?.attributes.inode)
}

/// Opens `path` if it leads to the handle's inode number. Fails if that now belongs to another file.
fn open_verified(
    root: &Root,
    scheme: Scheme,
    path: &[u8],
    flags: i32,
    bfs_handle: &BfsHandle,
) -> Result<Option<(OwnedFd, Attributes)>, BfsError> {
    let inode = scheme.inode_of(bfs_handle).ok_or(UNREACHABLE)?;
    let opened = open_path(root, path).and_then(|fd| open_if_inode(root, fd, inode, flags));
    let (fd, status) = match opened {
        Err(error) if is_absent(&error) => return Ok(None),
        opened => opened?,
    };
    if scheme.matches(fd.as_fd(), &status, bfs_handle)? {
        Ok(Some((fd, status.attributes)))
    } else {
        Err(UNREACHABLE)
    }
}

/// Opens the `O_PATH` descriptor `found` with `flags`. Fails with `ESTALE` unless it has the number
/// `inode`. The status follows the open, because a FUSE server opens whichever file has the path.
fn open_if_inode(
    root: &Root,
    found: OwnedFd,
    inode: u64,
    flags: i32,
) -> Result<(OwnedFd, FileStatus), BfsError> {
    let is_wanted =
        |status: &FileStatus| (status.dev, status.attributes.inode) == (root.dev, inode);
    let fd = if flags & libc::O_PATH != 0 {
        found
    } else {
        // The open of another file could fail, or have an effect.
        let is_safe = |status: FileStatus| is_wanted(&status) && may_be_opened(&status);
        if !is_safe(sys::local_status(found.as_fd())?) && !is_safe(sys::status(found.as_fd(), c"")?)
        {
            return Err(UNREACHABLE);
        }
        despite_mode(found.as_fd(), || lock_modes(root), || reopen(&found, flags))?
    };
    let status = status_for(root, &fd, flags & libc::O_RDWR != 0)?;
    if is_wanted(&status) { Ok((fd, status)) } else { Err(UNREACHABLE) }
}

/// Follows the hints from a file up to the root.
fn hinted_path(root: &Root, inode: u64, depth: u32) -> Option<Vec<u8>> {
    if inode == hints::ROOT || inode == root.inode {
        return Some(Vec::new());
    }
    let hint = hints_of(root).get(inode)?;
    Some(join(&hinted_path(root, hint.parent, depth.checked_sub(1)?)?, &hint.name))
}

/// Like [`hinted_path`], but tests each component, and finds one that was renamed within its
/// directory.
fn repaired_path(root: &Root, inode: u64, depth: u32) -> Option<Vec<u8>> {
    if inode == hints::ROOT {
        return Some(Vec::new());
    }
    let hint = hints_of(root).get(inode)?;
    let directory = repaired_path(root, hint.parent, depth.checked_sub(1)?)?;
    let path = join(&directory, &hint.name);
    if inode_at(root, &path) == Ok(inode) {
        return Some(path);
    }
    Some(join(&directory, &search::in_directory(root.fd.as_fd(), &directory, inode)?))
}
