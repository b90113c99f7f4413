//! An open file description of a buffer file. Duplicated descriptors share it.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};

use bb_client::blocking::File;
use bb_client::{Consistency, FileIdentity};
use bb_hosted::mpi;
use bb_proto::meta::Credentials;

use crate::ffi_boundary::{Errno, Result};
use crate::library::{self, Connection};
use crate::memfd::LastCloseProbe;
use crate::{closing, fork, log, monitor, syscalls};

/// Maximum size of one client read. A read's plan takes memory in proportion to its size.
const READ_BYTES_MAX: usize = 64 << 20;

/// An open file description.
pub struct OpenFile {
    identity: FileIdentity,
    /// The open(2) flags, without `O_APPEND`.
    flags: i32,
    /// The `O_APPEND` setting of the client's file. It changes only under the lock on `backend`.
    append: AtomicBool,
    credentials: Credentials,
    is_strict: bool,
    /// True if an MPI rank has opened the file for writing. ROMIO's driver ignores all failed
    /// transfers, so fsync and close must report them.
    is_for_mpi: bool,
    /// The value of [`fork::count`] at the open. `u64::MAX` if the file is inherited, or is already
    /// kept for its heirs.
    forks_before: AtomicU64,
    /// `None` if the file must be reopened: after a fork, or after a failure of the client.
    backend: Mutex<Option<Backend>>,
    wrote: AtomicBool,
    /// The number of completed writes, and how many of them a finished fsync has covered.
    writes: AtomicU64,
    writes_synced: AtomicU64,
    failed: Mutex<Option<FailedWrite>>,
    async_close: AtomicBool,
    position: Mutex<()>,
    size: Mutex<()>,
    close: Mutex<()>,
}

// The field order matters: the file is dropped before its connection.
struct Backend {
    file: Arc<File>,
    connection: Arc<Connection>,
}

/// A failed write. fsync and close report it again, for programs that ignored the error. A
/// successful rewrite of the same range clears it.
struct FailedWrite {
    errno: Errno,
    range: Range<u64>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// True for an error caused by invalid arguments, which loses no data.
fn is_argument_error(errno: i32) -> bool {
    matches!(errno, libc::EBADF | libc::EINVAL | libc::EFAULT | libc::EFBIG)
}

impl OpenFile {
    /// Opens a file.
    ///
    /// # Errors
    /// As open(2).
    pub fn open(
        connection: Arc<Connection>,
        path: &[u8],
        flags: i32,
        mode: u32,
        credentials: Credentials,
    ) -> Result<Self> {
        let is_for_mpi = flags & libc::O_ACCMODE != libc::O_RDONLY && mpi::is_rank();
        let is_strict = library::settings()?.consistency == Consistency::Strict;
        let client = connection.client.acting_as(credentials.clone());
        let open = |flags| client.open_with_identity(path, flags, mode).map(|open| (open, flags));
        // ROMIO's collective write reads the gaps between its blocks, also in a write-only file.
        let wanted = if is_for_mpi { flags & !libc::O_ACCMODE | libc::O_RDWR } else { flags };
        let ((file, identity), flags) = match open(wanted) {
            Err(error) if error.errno() == libc::EACCES && wanted != flags => open(flags),
            opened => opened,
        }?;
        if is_strict {
            file.make_strict()?;
            monitor::STRICT_OPENS.add(1);
        }
        closing::watch(&connection);
        let backend = Backend { file: Arc::new(file), connection };
        Ok(Self { is_strict, is_for_mpi, ..Self::new(identity, flags, credentials, Some(backend)) })
    }

    fn new(
        identity: FileIdentity,
        flags: i32,
        credentials: Credentials,
        backend: Option<Backend>,
    ) -> Self {
        Self {
            identity,
            flags: flags & !libc::O_APPEND,
            append: AtomicBool::new(flags & libc::O_APPEND != 0),
            credentials,
            is_strict: false,
            is_for_mpi: false,
            forks_before: AtomicU64::new(if backend.is_some() { fork::count() } else { u64::MAX }),
            backend: Mutex::new(backend),
            wrote: AtomicBool::default(),
            writes: AtomicU64::default(),
            writes_synced: AtomicU64::default(),
            failed: Mutex::default(),
            async_close: AtomicBool::default(),
            position: Mutex::default(),
            size: Mutex::default(),
            close: Mutex::default(),
        }
    }

    /// A copy for a forked child, which reopens the file on first use. It takes no lock, because a
    /// thread that does not exist in the child may hold one.
    pub fn clone_for_child(&self) -> Self {
        let new =
            Self::new(self.identity.clone(), self.current_flags(), self.credentials.clone(), None);
        new.async_close.store(self.async_close.load(Ordering::Relaxed), Ordering::Relaxed);
        Self { is_strict: self.is_strict, is_for_mpi: self.is_for_mpi, ..new }
    }

    fn current_flags(&self) -> i32 {
        if self.appends() { self.flags | libc::O_APPEND } else { self.flags }
    }

    /// The path within the cluster at the time of the open, for messages.
    pub fn path(&self) -> &[u8] {
        self.identity.path()
    }

    /// Returns the client's file, and reopens it by its identity first if necessary.
    ///
    /// # Errors
    /// As open(2).
    pub fn file(&self) -> Result<Arc<File>> {
        let mut slot = lock(&self.backend);
        if let Some(backend) = &*slot {
            if !backend.connection.client.is_broken() {
                return Ok(backend.file.clone());
            }
            if self.wrote.swap(false, Ordering::AcqRel) {
                // It is unknown which of the writes were stored.
                self.record_failure(0..u64::MAX, Errno(libc::EIO));
            }
            *slot = None;
        }
        let connection = library::connection()?;
        let client = connection.client.acting_as(self.credentials.clone());
        let file = Arc::new(client.reopen(&self.identity, self.current_flags())?);
        if self.is_strict {
            file.make_strict()?;
        }
        closing::watch(&connection);
        *slot = Some(Backend { file: file.clone(), connection });
        Ok(file)
    }

    /// True if this process has to keep the file open for children that may have inherited it.
    pub fn may_have_heirs(&self) -> bool {
        self.forks_before.load(Ordering::Acquire) < fork::count()
    }

    /// Keeps the file open on the servers until the last process has closed its descriptor.
    pub fn keep_for_heirs(&self, probe: LastCloseProbe) {
        let Some(connection) = library::connected().filter(|_| self.may_have_heirs()) else {
            return;
        };
        self.forks_before.store(u64::MAX, Ordering::Release);
        let client = connection.client.acting_as(self.credentials.clone());
        let kept =
            client.reopen(&self.identity, self.flags).map_err(Errno::from).and_then(|open| {
                let file = (self.identity.clone(), self.flags);
                connection.kept.add(&connection.config, file, probe.into_fd(), open)
            });
        if let Err(Errno(errno)) = kept {
            tracing::info!(errno, "cannot keep a file open for child processes");
        }
    }

    /// True if `close` does not wait for write-back.
    pub fn is_async_close(&self) -> bool {
        self.async_close.load(Ordering::Relaxed)
    }

    /// Turns asynchronous close on or off.
    pub fn set_async_close(&self, later: bool) {
        self.async_close.store(later, Ordering::Relaxed);
    }

    /// Serializes the read(2) and write(2) calls that use the file position.
    pub fn lock_position(&self) -> MutexGuard<'_, ()> {
        lock(&self.position)
    }

    /// Serializes changes of the memfd's size.
    pub fn lock_size(&self) -> MutexGuard<'_, ()> {
        lock(&self.size)
    }

    /// Serializes the closes of the file's descriptors.
    pub fn lock_close(&self) -> MutexGuard<'_, ()> {
        lock(&self.close)
    }

    /// Like [`Self::lock_close`], but returns `None` instead of waiting.
    pub fn try_lock_close(&self) -> Option<MutexGuard<'_, ()>> {
        match self.close.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    fn appends(&self) -> bool {
        self.append.load(Ordering::Acquire)
    }

    /// Applies the `O_APPEND` flag of `fd`, which fcntl(2) may have changed in any process.
    ///
    /// # Errors
    /// `EBADF`.
    pub fn load_append(&self, fd: i32) -> Result<()> {
        let append = syscalls::fcntl(fd, libc::F_GETFL, 0)? & libc::O_APPEND != 0;
        if append != self.appends() {
            let backend = lock(&self.backend);
            if let Some(backend) = backend.as_ref().filter(|b| !b.connection.client.is_broken()) {
                backend.file.set_append(append)?;
            }
            self.append.store(append, Ordering::Release);
        }
        Ok(())
    }

    /// The offset at which a completed write ended. With `O_APPEND` that is the end of the file.
    ///
    /// # Errors
    /// `EBADF` if the file was closed meanwhile.
    pub fn end_of_write(&self, offset: u64, written: usize) -> Result<u64> {
        if !self.appends() {
            return Ok(offset + written as u64);
        }
        let file = lock(&self.backend).as_ref().map(|backend| backend.file.clone());
        Ok(file.ok_or(Errno(libc::EBADF))?.size_hint()?)
    }

    /// True if a write has completed that no fsync has covered yet.
    pub fn has_unsynced_writes(&self) -> bool {
        self.writes.load(Ordering::Acquire) > self.writes_synced.load(Ordering::Acquire)
    }

    /// Checks that the access mode permits a write, or a read.
    ///
    /// # Errors
    /// `EBADF`.
    pub fn check_access(&self, write: bool) -> Result<()> {
        let refused = if write { libc::O_RDONLY } else { libc::O_WRONLY };
        if self.flags & libc::O_ACCMODE == refused {
            self.record_failure(0..u64::MAX, Errno(libc::EBADF));
            return Err(Errno(libc::EBADF));
        }
        Ok(())
    }

    /// Records the result of a read, and returns it. After a failure, ROMIO's collective write
    /// would fill the gaps with the old contents of its buffer.
    fn finish_read(&self, result: Result<usize>) -> Result<usize> {
        monitor::transferred(false, result.map_err(|errno| errno.0));
        if let Err(errno) = result
            && self.is_for_mpi
        {
            self.record_failure(0..u64::MAX, errno);
        }
        result
    }

    /// Records a failed write.
    fn record_failure(&self, range: Range<u64>, errno: Errno) {
        if is_argument_error(errno.0) && !self.is_for_mpi {
            return;
        }
        let mut failed = lock(&self.failed);
        match &mut *failed {
            Some(before) => {
                let range = before.range.start.min(range.start)..before.range.end.max(range.end);
                before.range = range;
            }
            None => {
                *failed = Some(FailedWrite { errno, range });
                drop(failed);
                let path = self.path().escape_ascii();
                let error = std::io::Error::from_raw_os_error(errno.0);
                log::error(&format!("I/O on '{path}' failed: {error}; fsync and close will fail"));
            }
        }
    }

    /// Records the result of a write to `range`, and returns it.
    ///
    /// # Errors
    /// The write's error.
    pub fn wrote(&self, range: Range<u64>, result: Result<usize>) -> Result<usize> {
        monitor::transferred(true, result.map_err(|errno| errno.0));
        self.wrote.store(true, Ordering::Release);
        self.writes.fetch_add(1, Ordering::AcqRel);
        match result {
            // A later write never clears the failure, because it may only fill a gap with old data.
            Ok(bytes) if self.is_for_mpi => {
                if (bytes as u64) < range.end - range.start {
                    self.record_failure(range, Errno(libc::EFBIG));
                }
                Ok(bytes)
            }
            Ok(bytes) => {
                let mut failed = lock(&self.failed);
                let again =
                    |f: &FailedWrite| range.start <= f.range.start && f.range.end <= range.end;
                if failed.as_ref().is_some_and(again) {
                    *failed = None;
                }
                Ok(bytes)
            }
            Err(errno) => {
                self.record_failure(range, errno);
                Err(errno)
            }
        }
    }

    /// Checks for an earlier failed write.
    ///
    /// # Errors
    /// The error of that write.
    pub fn check(&self) -> Result<()> {
        lock(&self.failed).as_ref().map_or(Ok(()), |failed| Err(failed.errno))
    }

    /// Fills `out`, unless the file ends first.
    ///
    /// # Errors
    /// As pread(2).
    pub fn pread(&self, out: &mut [u8], offset: u64) -> Result<usize> {
        self.finish_read(self.pread_chunked(out, offset))
    }

    fn pread_chunked(&self, out: &mut [u8], offset: u64) -> Result<usize> {
        let file = self.file()?;
        if out.len() <= READ_BYTES_MAX {
            return Ok(file.pread(out, offset)?);
        }
        let mut done = 0;
        for chunk in out.chunks_mut(READ_BYTES_MAX) {
            let read = file.pread(chunk, offset + done as u64)?;
            done += read;
            if read < chunk.len() {
                break;
            }
        }
        Ok(done)
    }

    /// Writes `data`, up to the maximum file size.
    ///
    /// # Errors
    /// As pwrite(2).
    pub fn pwrite(&self, data: &[u8], offset: u64) -> Result<usize> {
        let range = offset..offset.saturating_add(data.len() as u64);
        let result = self.file().and_then(|file| Ok(file.pwrite(data, offset)?));
        self.wrote(range, result)
    }

    /// Fills all buffers, unless the file ends first.
    ///
    /// # Errors
    /// As preadv(2).
    pub fn preadv(&self, outs: &mut [&mut [u8]], offset: u64) -> Result<usize> {
        self.finish_read(self.file().and_then(|file| Ok(file.preadv(outs, offset)?)))
    }

    /// Writes the buffers, up to the maximum file size.
    ///
    /// # Errors
    /// As pwritev(2).
    pub fn pwritev(&self, datas: &[&[u8]], offset: u64) -> Result<usize> {
        let len: u64 = datas.iter().map(|data| data.len() as u64).sum();
        let result = self.file().and_then(|file| Ok(file.pwritev(datas, offset)?));
        self.wrote(offset..offset.saturating_add(len), result)
    }

    /// Flushes the client's write buffer to the servers.
    ///
    /// # Errors
    /// Also reports the errors of earlier writes.
    pub fn fsync(&self) -> Result<()> {
        monitor::FSYNCS.add(1);
        let writes = self.writes.load(Ordering::Acquire);
        let is_open = lock(&self.backend).is_some();
        // If the file is not open in this process, nothing was written here.
        let synced = if is_open { self.file().and_then(|file| Ok(file.fsync()?)) } else { Ok(()) };
        self.writes_synced.fetch_max(writes, Ordering::AcqRel);
        let result = self.check().and(synced);
        if let Err(errno) = result {
            monitor::FAILURES.add(1);
            // The error is sticky: a later fsync must not report lost data as durable.
            self.record_failure(0..u64::MAX, errno);
        }
        result
    }

    /// Queries the file's current size.
    ///
    /// # Errors
    /// As fstat(2).
    pub fn size(&self) -> Result<u64> {
        Ok(self.file()?.size()?)
    }

    /// Writes back and closes.
    ///
    /// # Errors
    /// The errors of earlier writes.
    pub fn close(&self) -> Result<()> {
        let backend = lock(&self.backend).take();
        let closed = match &backend {
            None => Ok(()),
            Some(backend) if backend.connection.client.is_broken() => {
                let lost = self.wrote.load(Ordering::Acquire);
                if lost { Err(Errno(libc::EIO)) } else { Ok(()) }
            }
            Some(backend) => backend.file.close_shared().map_err(Errno::from),
        };
        self.check().and(closed)
    }

    /// Writes back and closes asynchronously.
    pub fn close_async(&self, done: impl FnOnce(Result<()>) + Send + 'static) {
        let before = self.check();
        let backend = lock(&self.backend).take();
        match backend {
            None => done(before),
            Some(Backend { file, connection }) => {
                file.start_close(move |result| {
                    done(before.and(result.map(drop).map_err(Errno::from)));
                    drop(connection);
                });
            }
        }
    }
}
