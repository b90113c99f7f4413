//! Tracks the changes that must end before this process releases its lock: calls in flight, and
//! written data in the page cache. See invariant 10 (fencing).

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, Weak};

use bb_proto::meta::BfsHandle;
use rustix::fs::{fsync, syncfs};

use super::Inner;
use super::root::Root;
use crate::BfsError;

/// A failed sync of a file that is then deleted leaves its entry behind. Beyond this many entries,
/// the whole file system is flushed instead.
const UNFLUSHED_FILES_MAX: usize = 16_384;

/// The changes of one process.
#[derive(Default)]
pub(super) struct Changes {
    is_retired: AtomicBool,
    /// Each change holds this lock shared.
    in_flight: RwLock<()>,
    /// By handle. Each write replaces its file's entry.
    unflushed: Mutex<BTreeMap<Vec<u8>, Arc<UnflushedFile>>>,
    has_overflowed: AtomicBool,
}

/// A file that was written after its last fsync began.
struct UnflushedFile {
    bfs_handle: BfsHandle,
    /// The mount that caches the data.
    root: Arc<Root>,
    /// An open descriptor would keep the file from being executed or freed.
    fd: Weak<OwnedFd>,
}

impl Changes {
    /// Admits a change, which lasts until the guard is dropped.
    pub(super) fn begin(&self) -> Result<RwLockReadGuard<'_, ()>, BfsError> {
        // The lock makes a reader wait behind a drain.
        self.check_active()?;
        let guard = self.in_flight.read().unwrap_or_else(PoisonError::into_inner);
        self.check_active().map(|()| guard)
    }

    /// Fails once the process has retired.
    pub(super) fn check_active(&self) -> Result<(), BfsError> {
        if self.is_retired.load(Ordering::SeqCst) {
            return Err(BfsError::Unavailable("this server has stopped using it".into()));
        }
        Ok(())
    }

    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::SeqCst);
    }

    /// Waits for the changes in flight.
    pub(super) fn drain(&self) {
        drop(self.in_flight.write());
    }

    /// Notes that a write has returned. A failed one may have been partial, so it counts too.
    pub(super) fn note_write(&self, root: Arc<Root>, bfs_handle: &BfsHandle, fd: &Arc<OwnedFd>) {
        let file = UnflushedFile { bfs_handle: bfs_handle.clone(), root, fd: Arc::downgrade(fd) };
        let mut unflushed = self.unflushed();
        unflushed.insert(bfs_handle.handle.clone(), Arc::new(file));
        if unflushed.len() > UNFLUSHED_FILES_MAX {
            self.has_overflowed.store(true, Ordering::SeqCst);
            unflushed.clear();
        }
    }

    /// Runs an fsync. The file stays unflushed if a write returns meanwhile.
    pub(super) fn track_fsync(
        &self,
        bfs_handle: &BfsHandle,
        fsync: impl FnOnce() -> Result<(), BfsError>,
    ) -> Result<(), BfsError> {
        let before = self.unflushed().get(&bfs_handle.handle).cloned();
        fsync()?;
        let mut unflushed = self.unflushed();
        if unflushed.get(&bfs_handle.handle).map(Arc::as_ptr) == before.as_ref().map(Arc::as_ptr) {
            unflushed.remove(&bfs_handle.handle);
        }
        Ok(())
    }

    fn unflushed(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, Arc<UnflushedFile>>> {
        self.unflushed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of files that may have data in the page cache.
    #[cfg(test)]
    pub(super) fn unflushed_files(&self) -> usize {
        self.unflushed().len()
    }
}

impl Inner {
    /// See `Bfs::flush_writes`.
    pub(super) fn flush_writes(&self) {
        let files = std::mem::take(&mut *self.changes.unflushed());
        let failed = files.values().filter(|file| self.flush(file).is_err());
        let whole = self.changes.has_overflowed.load(Ordering::SeqCst).then(|| self.root());
        let roots = failed.map(|file| file.root.clone()).chain(whole);
        let mounts: BTreeMap<_, _> = roots.map(|root| (Arc::as_ptr(&root), root)).collect();
        for root in mounts.values() {
            // The kernel does not write a page again after its writeback has failed.
            if let Err(error) = syncfs(&root.fd) {
                tracing::warn!(%error, "an unfinished sync has failed; its data stays dirty");
            }
        }
    }

    fn flush(&self, file: &UnflushedFile) -> Result<(), BfsError> {
        Ok(match file.fd.upgrade() {
            Some(fd) => fsync(&fd),
            None => fsync(self.open_by_handle(&file.root, &file.bfs_handle, libc::O_RDONLY)?.0),
        }?)
    }
}
