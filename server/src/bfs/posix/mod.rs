//! A POSIX directory as the backing file system.
//!
//! Paths are resolved beneath a held root descriptor with the caller's credentials. Files are
//! identified by their kernel file handles. Blocking calls run on two thread pools, one for
//! namespace operations and one for data, so that a long writeback does not delay a create. This
//! module makes no decisions about Burstbay's own state.

mod credentials;
mod dir_fsync_batch;
mod fd_cache;
mod files;
mod marker;
mod names;
mod root;
mod sys;
#[cfg(test)]
mod tests;

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use bb_proto::meta::{Attributes, BfsHandle, Credentials, Space};
use bb_runtime::{Buf, BufMut, ThreadPool};

use self::credentials::ServerCredentials;
pub use self::marker::MarkerError;
use self::root::{Root, display_path};
pub use self::root::{SetupError, format};
use super::{Bfs, BfsCalls, BfsError, BfsFuture, DirPage, FoundFile, Times};
use crate::process_id::ProcessId;

/// Resource limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Threads for calls by path. Each blocks for a round trip to the file system's servers.
    pub name_threads: usize,
    /// Threads for calls by handle.
    pub data_threads: usize,
    /// Maximum number of queued calls per thread pool.
    pub waiting_max: usize,
    /// Capacity of the descriptor cache.
    pub files_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { name_threads: 16, data_threads: 8, waiting_max: 4096, files_max: 256 }
    }
}

/// A POSIX directory.
pub struct PosixBfs {
    inner: Arc<Inner>,
    names: ThreadPool,
    data: ThreadPool,
}

/// State shared with the pool threads.
struct Inner {
    path: PathBuf,
    uuid: [u8; 16],
    credentials: ServerCredentials,
    files_max: usize,
    current: Mutex<Arc<Root>>,
    /// Lock files of this process. They stay open until it exits.
    locks: Mutex<Vec<OwnedFd>>,
    /// Directory fsyncs in flight.
    directories: dir_fsync_batch::DirFsyncBatcher,
}

impl PosixBfs {
    /// Opens the formatted directory `path` and checks that it supports all required operations.
    ///
    /// # Errors
    /// [`SetupError`].
    pub fn open(path: &Path, limits: Limits) -> Result<Self, SetupError> {
        let own = ServerCredentials::of_this_thread().map_err(|error| SetupError::Os {
            doing: "read the server's credentials".into(),
            error,
        })?;
        if !own.can_impersonate() {
            let missing = "the effective user is not root, or SECBIT_NO_SETUID_FIXUP is set";
            return Err(SetupError::Privileges { missing: missing.into() });
        }
        let root = Root::open(path, limits.files_max).map_err(|error| match error {
            BfsError::Errno(libc::ENOENT) if path.is_dir() => {
                SetupError::NoMarker { path: display_path(path) }
            }
            error => SetupError::Open { path: display_path(path), error },
        })?;
        let bytes = root.marker().map_err(|error| match error {
            BfsError::Errno(libc::ENOENT) => SetupError::NoMarker { path: display_path(path) },
            error => SetupError::Open { path: display_path(path), error },
        })?;
        let uuid = marker::decode(&bytes)
            .map_err(|error| SetupError::Marker { path: display_path(path), error })?;
        let inner = Inner {
            path: path.to_owned(),
            uuid,
            credentials: own,
            files_max: limits.files_max,
            current: Mutex::new(Arc::new(root)),
            locks: Mutex::new(Vec::new()),
            directories: dir_fsync_batch::DirFsyncBatcher::default(),
        };
        inner.probe()?;
        Ok(Self {
            inner: Arc::new(inner),
            names: ThreadPool::new("bfs-name", limits.name_threads, limits.waiting_max),
            data: ThreadPool::new("bfs-data", limits.data_threads, limits.waiting_max),
        })
    }

    /// Submits `call` to `pool` immediately. The call runs even if the future is dropped.
    ///
    /// An errno is trusted only if the file system is still the BFS. See invariant 11 (BFS
    /// identity). The same thread runs that check, because every create begins with a failed lookup
    /// and a second round trip to the pool would cost more than the check.
    fn run<T: Send + 'static>(
        &self,
        pool: &ThreadPool,
        call: impl FnOnce(&Inner) -> Result<T, BfsError> + Send + 'static,
    ) -> BfsFuture<T> {
        let inner = self.inner.clone();
        let completion = pool.run(move || {
            let root_before = inner.root();
            let result = call(&inner);
            if matches!(result, Err(BfsError::Errno(_))) {
                inner.check()?;
                if !Arc::ptr_eq(&root_before, &inner.root()) {
                    let why = "it was remounted during the operation";
                    return Err(BfsError::Unavailable(why.into()));
                }
            }
            result
        });
        Box::pin(async move {
            completion.await.unwrap_or_else(|error| Err(BfsError::Unavailable(error.to_string())))
        })
    }
}

impl Inner {
    fn root(&self) -> Arc<Root> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Uses the marker to test that files have a stable identity and can be opened by handle.
    fn probe(&self) -> Result<(), SetupError> {
        let root = self.root();
        let open = |error| SetupError::Open { path: display_path(&self.path), error };
        let fd = root.open_private(marker::NAME, libc::O_RDONLY).map_err(open)?;
        if let Err(error) = sys::handle_of(fd.as_fd(), c"") {
            return Err(SetupError::NoHandles { path: display_path(&self.path), error });
        }
        let bfs_handle = self
            .bfs_handle(&fd)
            .map_err(|_| SetupError::NoIdentity { path: display_path(&self.path) })?;
        match sys::open_handle(
            root.fd.as_fd(),
            bfs_handle.handle_type,
            &bfs_handle.handle,
            libc::O_RDONLY,
        ) {
            Ok(_) => Ok(()),
            Err(BfsError::Errno(libc::EPERM)) => {
                Err(SetupError::Privileges { missing: "open_by_handle_at is not permitted".into() })
            }
            Err(error) => Err(SetupError::NoHandles { path: display_path(&self.path), error }),
        }
    }

    /// Checks invariant 11: the path must lead to the held root, and the root must have this
    /// cluster's marker. If the file system was remounted, the new root replaces the old one.
    fn check(&self) -> Result<(), BfsError> {
        let lost =
            |why: String| BfsError::Unavailable(format!("{}: {why}", display_path(&self.path)));
        let held = self.root();
        let there = Root::open(&self.path, self.files_max);
        let there = there.map_err(|error| {
            lost(format!("cannot open .burstbay there: {error}; check the mount"))
        })?;
        let use_other = !held.same_as(&there);
        let checked = if use_other { &there } else { &*held };
        let bytes = checked
            .marker()
            .map_err(|error| lost(format!("cannot read the marker file: {error}")))?;
        let uuid = marker::decode(&bytes)
            .map_err(|error| lost(format!("invalid marker file: {error}")))?;
        if uuid != self.uuid {
            return Err(lost("another cluster's file system is mounted here".into()));
        }
        if use_other {
            *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(there);
        }
        Ok(())
    }

    fn hold_lock(&self, process: ProcessId) -> Result<(), BfsError> {
        let flags = libc::O_RDWR | libc::O_CREAT;
        let fd = self.root().open_private(&lock_name(process), flags)?;
        if !sys::try_lock(fd.as_fd())? {
            // Another process has the same incarnation number. Do not continue.
            return Err(BfsError::Errno(libc::EWOULDBLOCK));
        }
        self.locks.lock().unwrap_or_else(PoisonError::into_inner).push(fd);
        Ok(())
    }

    fn is_fenced(&self, process: ProcessId) -> Result<bool, BfsError> {
        // Another file system would lack the lock file too, which would prove nothing.
        self.check()?;
        match self.root().open_private(&lock_name(process), libc::O_RDWR) {
            Ok(fd) => sys::try_lock(fd.as_fd()),
            // Every process takes its lock before any other BFS operation, so this one never did
            // any.
            Err(BfsError::Errno(libc::ENOENT)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn statvfs(&self) -> Result<Space, BfsError> {
        let raw = rustix::fs::fstatvfs(&self.root().fd)?;
        Ok(Space {
            block_bytes: raw.f_frsize,
            blocks: raw.f_blocks,
            free: raw.f_bavail,
            files: raw.f_files,
            files_free: raw.f_favail,
            name_max: u32::try_from(raw.f_namemax).unwrap_or(255),
        })
    }
}

/// The name of a process's lock file. Each start creates an empty one. They are never removed,
/// because a missing lock file must mean that the process never reached the BFS.
fn lock_name(process: ProcessId) -> String {
    format!("lock.{}.{}", process.node, process.incarnation)
}

impl Bfs for PosixBfs {
    fn check(&self) -> BfsFuture<()> {
        self.run(&self.data, Inner::check)
    }

    fn checks_errors(&self) -> bool {
        true
    }

    fn uuid(&self) -> [u8; 16] {
        self.inner.uuid
    }

    fn calls(&self) -> BfsCalls {
        let of = [self.names.stats(), self.data.stats()];
        let took = of[0].worked + of[1].worked;
        BfsCalls {
            count: of[0].completed + of[1].completed,
            took_us: u64::try_from(took.as_micros()).unwrap_or(u64::MAX),
        }
    }

    fn hold_lock(&self, process: ProcessId) -> BfsFuture<()> {
        self.run(&self.data, move |inner| inner.hold_lock(process))
    }

    fn is_fenced(&self, process: ProcessId) -> BfsFuture<bool> {
        self.run(&self.data, move |inner| inner.is_fenced(process))
    }

    fn lookup(&self, caller: &Credentials, path: &[u8], no_follow: bool) -> BfsFuture<FoundFile> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.run(&self.names, move |inner| inner.lookup(&caller, &path, no_follow))
    }

    fn open(
        &self,
        caller: &Credentials,
        path: &[u8],
        flags: i32,
        mode: u32,
    ) -> BfsFuture<FoundFile> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.run(&self.names, move |inner| inner.open(&caller, &path, flags, mode))
    }

    fn mkdir(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<FoundFile> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.run(&self.names, move |inner| inner.mkdir(&caller, &path, mode))
    }

    fn rmdir(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.run(&self.names, move |inner| {
            inner.remove(&caller, &path, libc::AT_REMOVEDIR).map(drop)
        })
    }

    fn unlink(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<Option<u64>> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.run(&self.names, move |inner| inner.remove(&caller, &path, 0))
    }

    fn rename(
        &self,
        caller: &Credentials,
        from: &[u8],
        to: &[u8],
        flags: u32,
    ) -> BfsFuture<Option<u64>> {
        let (caller, from, to) = (caller.clone(), from.to_vec(), to.to_vec());
        self.run(&self.names, move |inner| inner.rename(&caller, &from, &to, flags))
    }

    fn readdir(
        &self,
        caller: &Credentials,
        path: &[u8],
        after: &[u8],
        limit: usize,
    ) -> BfsFuture<DirPage> {
        let (caller, path, after) = (caller.clone(), path.to_vec(), after.to_vec());
        self.run(&self.names, move |inner| inner.readdir(&caller, &path, &after, limit))
    }

    fn chmod(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.run(&self.names, move |inner| inner.chmod(&caller, &path, mode))
    }

    fn chown(
        &self,
        caller: &Credentials,
        path: &[u8],
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.run(&self.names, move |inner| inner.chown(&caller, &path, uid, gid))
    }

    fn utimens(&self, caller: &Credentials, path: &[u8], times: Times) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.run(&self.names, move |inner| inner.utimens(&caller, &path, times))
    }

    fn access(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.run(&self.names, move |inner| inner.access(&caller, &path, mode))
    }

    fn statvfs(&self) -> BfsFuture<Space> {
        self.run(&self.names, Inner::statvfs)
    }

    fn link_hidden(&self, bfs_handle: &BfsHandle, name: &str, _path: &[u8]) -> BfsFuture<()> {
        let (bfs_handle, name) = (bfs_handle.clone(), name.to_owned());
        self.run(&self.names, move |inner| inner.link_hidden(&bfs_handle, &name))
    }

    fn hidden_links(&self, name: &str) -> BfsFuture<Option<u32>> {
        let name = name.to_owned();
        self.run(&self.names, move |inner| inner.hidden_links(&name))
    }

    fn remove_hidden(&self, name: &str) -> BfsFuture<()> {
        let name = name.to_owned();
        self.run(&self.names, move |inner| inner.remove_hidden(&name))
    }

    fn stat(&self, bfs_handle: &BfsHandle) -> BfsFuture<Attributes> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.stat(&bfs_handle))
    }

    fn read(&self, bfs_handle: &BfsHandle, offset: u64, buf: BufMut) -> BfsFuture<(BufMut, usize)> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.read(&bfs_handle, offset, buf))
    }

    fn write(&self, bfs_handle: &BfsHandle, extents: Vec<(u64, Buf)>) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.write(&bfs_handle, &extents))
    }

    fn fsync(&self, bfs_handle: &BfsHandle) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.fsync(&bfs_handle))
    }

    fn release(&self, bfs_handle: &BfsHandle) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| {
            inner.root().files().evict_writable(&bfs_handle);
            Ok(())
        })
    }

    fn release_deleted(&self) -> BfsFuture<()> {
        self.run(&self.data, |inner| {
            inner.release_deleted();
            Ok(())
        })
    }

    fn fsync_name(&self, bfs_handle: &BfsHandle) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.fsync_name(&bfs_handle))
    }

    fn fsync_names(
        &self,
        directory: &[u8],
        files: Vec<(Vec<u8>, BfsHandle)>,
    ) -> BfsFuture<Vec<bool>> {
        let directory = directory.to_vec();
        self.run(&self.data, move |inner| inner.fsync_names(&directory, &files))
    }

    fn fsync_removals(&self, directory: Option<&[u8]>) -> BfsFuture<bool> {
        let directory = directory.map(<[u8]>::to_vec);
        self.run(&self.data, move |inner| inner.fsync_removals(directory.as_deref()))
    }

    fn truncate(&self, bfs_handle: &BfsHandle, size: u64) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.truncate(&bfs_handle, size))
    }

    fn set_times(&self, bfs_handle: &BfsHandle, times: Times) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.set_times(&bfs_handle, times))
    }
}
