//! The metadata barrier, for file systems on which an fsync of a directory has no effect.
//!
//! The barrier creates an empty file on each metadata target (MDT) and fsyncs it. An MDT commits
//! transactions in order, so this commits every earlier change on it, whichever node made it.
//! Decision 12 says why the user's own file cannot serve.
//!
//! The files are Lustre's *volatile* files. A reserved name selects the MDT, the file gets no
//! directory entry, and it disappears at close.

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Mutex, PoisonError};

use rustix::fs::{AtFlags, fsync, unlinkat};
use rustix::rand::{GetRandomFlags, getrandom};

use super::Inner;
use super::dir_fsync_batch::DirFsyncBatcher;
use super::root::{Root, private_name};
use crate::BfsError;

/// The prefix of a volatile file's name. The MDT index and a random number follow.
const VOLATILE_PREFIX: &str = ".\x0c\x13\x14\x12:VOLATILE";
/// `LL_IOC_GETOBDCOUNT`. Given 1, it returns an upper bound on the MDT indexes.
const GET_TARGET_COUNT: libc::Ioctl = libc::_IOR::<libc::c_long>(b'f' as u32, 168);

/// The state of the barrier.
#[derive(Default)]
pub(super) struct Barrier {
    /// Concurrent callers share one barrier.
    batcher: DirFsyncBatcher,
    /// The MDTs that have taken part in a barrier.
    known: Mutex<BTreeSet<u32>>,
}

impl Inner {
    /// See `Bfs::commit_metadata`.
    pub(super) fn commit_metadata(&self) -> Result<(), BfsError> {
        self.barrier.batcher.sync(((0, 0), 0), || fsync_all(&self.create_barrier_files()?))
    }

    fn create_barrier_files(&self) -> Result<Vec<OwnedFd>, BfsError> {
        let root = self.root();
        let Some(bound) = mdt_index_bound(&root)? else {
            // Another file system creates an ordinary file.
            let name = volatile_name(0)?;
            let file = create(&root, &name)?;
            unlinkat(&root.private, &private_name(&name)?, AtFlags::empty())?;
            return Ok(vec![file]);
        };
        let mut known = self.barrier.known.lock().unwrap_or_else(PoisonError::into_inner);
        let mut files = Vec::new();
        for index in 0..bound {
            match create(&root, &volatile_name(index)?) {
                Ok(file) => {
                    known.insert(index);
                    files.push(file);
                }
                // The index is unused, which the client knows without a request. An MDT that has
                // become inactive gives the same error, and may have uncommitted changes.
                Err(BfsError::Errno(libc::ENODEV)) if !known.contains(&index) => {}
                Err(error) => return Err(error),
            }
        }
        if files.is_empty() { Err(BfsError::Errno(libc::ENODEV)) } else { Ok(files) }
    }
}

/// An upper bound on the MDT indexes, or `None` if the file system is not Lustre.
fn mdt_index_bound(root: &Root) -> Result<Option<u32>, BfsError> {
    // The request is declared with a long, but Lustre transfers 32 bits.
    let mut count: [u32; 2] = [1, 0];
    // SAFETY: the buffer is as large as the request declares, and outlives the call.
    if unsafe { libc::ioctl(root.fd.as_raw_fd(), GET_TARGET_COUNT, count.as_mut_ptr()) } == 0 {
        return Ok(Some(count[0]));
    }
    match std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) {
        libc::ENOTTY | libc::ENOSYS | libc::EOPNOTSUPP => Ok(None),
        errno => Err(BfsError::Errno(errno)),
    }
}

fn volatile_name(mdt: u32) -> Result<String, BfsError> {
    let mut random = [0; 8];
    getrandom(&mut random, GetRandomFlags::empty())?;
    Ok(format!("{VOLATILE_PREFIX}:{mdt:04X}:{:016X}", u64::from_le_bytes(random)))
}

/// The file is opened read-only, so that Lustre allocates no data objects for it.
fn create(root: &Root, name: &str) -> Result<OwnedFd, BfsError> {
    root.open_private(name, libc::O_RDONLY | libc::O_CREAT | libc::O_EXCL)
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
