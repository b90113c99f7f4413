//! The metadata barrier, for file systems on which an fsync of a directory has no effect.
//!
//! The barrier creates an empty file on a metadata target (MDT) and fsyncs it. An MDT commits
//! transactions in order, so this commits every earlier change on it, whichever node made it.
//! Decision 12 says why the user's own file cannot serve.
//!
//! The files are Lustre's *volatile* files. A reserved name selects the MDT, the file gets no
//! directory entry, and it disappears at close.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::{AtFlags, fsync, unlinkat};
use rustix::rand::{GetRandomFlags, getrandom};

use super::targets::mdt_index_bound;
use crate::posix::Inner;
use crate::posix::root::{Root, private_name};
use crate::{BfsError, Touched};

/// The prefix of a volatile file's name. The MDT index and a random number follow.
const VOLATILE_PREFIX: &str = ".\x0c\x13\x14\x12:VOLATILE";

/// Orders the requests for barriers and the starts of commits. A commit serves every request with a
/// lower ticket, including those that still wait for a thread.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::posix) struct Ticket(u64);

/// The ticket of an MDT's last successful commit. A commit in flight holds the lock.
type LastCommit = Arc<Mutex<Option<Ticket>>>;

/// The state of the barrier.
#[derive(Default)]
pub(in crate::posix) struct Barrier {
    tickets: AtomicU64,
    targets: Mutex<BTreeMap<u32, LastCommit>>,
}

impl Barrier {
    pub fn ticket(&self) -> Ticket {
        Ticket(self.tickets.fetch_add(1, Ordering::SeqCst))
    }

    fn last_commit(&self, index: u32) -> LastCommit {
        let mut targets = self.targets.lock().unwrap_or_else(PoisonError::into_inner);
        targets.entry(index).or_default().clone()
    }

    /// Commits those MDTs whose last commit began before `request`. With `has_gaps`, an index may be
    /// unused.
    fn commit(
        &self,
        root: &Root,
        request: Ticket,
        indexes: &BTreeSet<u32>,
        has_gaps: bool,
    ) -> Result<(), BfsError> {
        let targets: Vec<LastCommit> =
            indexes.iter().map(|index| self.last_commit(*index)).collect();
        let mut files = Vec::new();
        let mut begun = Vec::new();
        let mut unused = 0;
        // All callers take the locks in the order of the indexes.
        for (index, target) in indexes.iter().zip(&targets) {
            let last = target.lock().unwrap_or_else(PoisonError::into_inner);
            if *last > Some(request) {
                continue;
            }
            let ticket = self.ticket();
            match create(root, &volatile_name(*index)?) {
                Ok(file) => {
                    files.push(file);
                    begun.push((last, ticket));
                }
                // The index is unused, which the client knows without a request. An MDT that has
                // become inactive gives the same error, and may have uncommitted changes.
                Err(BfsError::Errno(libc::ENODEV)) if has_gaps && last.is_none() => unused += 1,
                Err(error) => return Err(error),
            }
        }
        if has_gaps && unused == indexes.len() {
            return Err(BfsError::Errno(libc::ENODEV));
        }
        fsync_all(&files)?;
        for (mut last, ticket) in begun {
            *last = Some(ticket);
        }
        Ok(())
    }
}

impl Inner {
    /// See `Bfs::commit_touched`. `None` stands for all changes.
    pub(in crate::posix) fn commit_metadata(
        &self,
        request: Ticket,
        touched: Option<&[Touched]>,
    ) -> Result<(), BfsError> {
        let root = self.root();
        let Some(bound) = mdt_index_bound(&root)? else {
            // Another file system creates an ordinary file.
            let name = volatile_name(0)?;
            let file = create(&root, &name)?;
            unlinkat(&root.private, &private_name(&name)?, AtFlags::empty())?;
            return Ok(fsync(file)?);
        };
        match touched.and_then(|touched| self.touched_mdts(&root, touched)) {
            Some(indexes) => self.barrier.commit(&root, request, &indexes, false),
            None => self.barrier.commit(&root, request, &(0..bound).collect(), true),
        }
    }
}

fn volatile_name(mdt: u32) -> Result<String, BfsError> {
    let mut random = [0; 8];
    getrandom(&mut random, GetRandomFlags::empty())?;
    Ok(format!("{VOLATILE_PREFIX}:{mdt:04X}:{:016X}", u64::from_le_bytes(random)))
}

fn create(root: &Root, name: &str) -> Result<OwnedFd, BfsError> {
    root.open_private(name, super::WITHOUT_LAYOUT | libc::O_CREAT | libc::O_EXCL)
}

/// Fsyncs the files concurrently, because each fsync waits for a journal commit on its own MDT.
fn fsync_all(files: &[OwnedFd]) -> Result<(), BfsError> {
    let Some((first, others)) = files.split_first() else { return Ok(()) };
    std::thread::scope(|scope| {
        let spawn = |file| std::thread::Builder::new().spawn_scoped(scope, move || fsync(file));
        let threads: Vec<_> = others.iter().map(spawn).collect();
        fsync(first)?;
        for (thread, file) in threads.into_iter().zip(others) {
            match thread {
                Ok(thread) => thread.join().map_err(|_| BfsError::Errno(libc::EIO))??,
                Err(_) => fsync(file)?,
            }
        }
        Ok(())
    })
}
