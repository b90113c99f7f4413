//! An open file description of a buffer file. Duplicated descriptors share it.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bb_client::blocking::File;
use bb_proto::meta::Credentials;

use crate::ffi_boundary::{Errno, Result};
use crate::library::{self, Connection};
use crate::monitor;

/// Maximum size of one client read. A read's plan takes memory in proportion to its size.
const READ_BYTES_MAX: usize = 64 << 20;

/// An open file description.
pub struct OpenFile {
    /// The path within the cluster.
    pub path: Vec<u8>,
    /// The open(2) flags, without those that apply only to the first open.
    pub flags: i32,
    credentials: Credentials,
    /// `None` if the file must be reopened: after a fork, or after a failure of the client.
    backend: Mutex<Option<Backend>>,
    wrote: AtomicBool,
    failed: Mutex<Option<FailedWrite>>,
    async_close: AtomicBool,
    position: Mutex<()>,
    size: Mutex<()>,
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
        path: Vec<u8>,
        flags: i32,
        mode: u32,
        credentials: Credentials,
    ) -> Result<Self> {
        let file = connection.client.acting_as(credentials.clone()).open(&path, flags, mode)?;
        let backend = Backend { file: Arc::new(file), connection };
        let flags = flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC);
        Ok(Self::new(path, flags, credentials, Some(backend)))
    }

    fn new(path: Vec<u8>, flags: i32, credentials: Credentials, backend: Option<Backend>) -> Self {
        Self {
            path,
            flags,
            credentials,
            backend: Mutex::new(backend),
            wrote: AtomicBool::default(),
            failed: Mutex::default(),
            async_close: AtomicBool::default(),
            position: Mutex::default(),
            size: Mutex::default(),
        }
    }

    /// A copy for a forked child, which reopens the file on first use. It takes no lock, because a
    /// thread that does not exist in the child may hold one.
    pub fn clone_for_child(&self) -> Self {
        let new = Self::new(self.path.clone(), self.flags, self.credentials.clone(), None);
        new.async_close.store(self.async_close.load(Ordering::Relaxed), Ordering::Relaxed);
        new
    }

    /// Returns the client's file, and reopens it first if necessary.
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
        let file = Arc::new(client.open(&self.path, self.flags, 0)?);
        *slot = Some(Backend { file: file.clone(), connection });
        Ok(file)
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

    /// True if the file was opened with `O_APPEND`.
    pub fn appends(&self) -> bool {
        self.flags & libc::O_APPEND != 0
    }

    /// Checks that the access mode permits a write, or a read.
    ///
    /// # Errors
    /// `EBADF`.
    pub fn check_access(&self, write: bool) -> Result<()> {
        let refused = if write { libc::O_RDONLY } else { libc::O_WRONLY };
        if self.flags & libc::O_ACCMODE == refused { Err(Errno(libc::EBADF)) } else { Ok(()) }
    }

    /// Records a failed write.
    fn record_failure(&self, range: Range<u64>, errno: Errno) {
        if is_argument_error(errno.0) {
            return;
        }
        let mut failed = lock(&self.failed);
        match &mut *failed {
            Some(before) => {
                let range = before.range.start.min(range.start)..before.range.end.max(range.end);
                before.range = range;
            }
            none => *none = Some(FailedWrite { errno, range }),
        }
    }

    /// Records the result of a write to `range`, and returns it.
    ///
    /// # Errors
    /// The write's error.
    pub fn wrote(&self, range: Range<u64>, result: Result<usize>) -> Result<usize> {
        monitor::transferred(true, result.map_err(|errno| errno.0));
        self.wrote.store(true, Ordering::Release);
        match result {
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
        let result = self.pread_chunked(out, offset);
        monitor::transferred(false, result.map_err(|errno| errno.0));
        result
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
        let result = self.file().and_then(|file| Ok(file.preadv(outs, offset)?));
        monitor::transferred(false, result.map_err(|errno| errno.0));
        result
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
        let is_open = lock(&self.backend).is_some();
        // If the file is not open in this process, nothing was written here.
        let synced = if is_open { self.file().and_then(|file| Ok(file.fsync()?)) } else { Ok(()) };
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
