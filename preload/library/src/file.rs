//! An open file of the buffer: the bottom of its stack of layers.

use std::ffi::CString;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bb_client::private_fd::GuardedFd;
use bb_client::{Place, blocking};
use bb_hosted::status::as_stat;
use bb_hosted::{credentials, syscalls};
use bb_intercept::{Errno, File, KernelFile, Lock, LockKind, LockOwner, Result};
use libc::c_int;

use crate::connection::{Connection, connection, errno, is_in_use, lock};
use crate::position::stat_of;
use crate::{stat_ahead, token};

/// Maximum size of one client read. A read's plan takes memory in proportion to its size.
const READ_BYTES_MAX: usize = 64 << 20;

pub struct BufferFile {
    token: Vec<u8>,
    flags: c_int,
    /// The absolute path at the time of the open.
    path: Vec<u8>,
    /// `None` until an inherited file is first used.
    open: Mutex<Option<Arc<Open>>>,
    mounted: OnceLock<GuardedFd>,
    /// True once the transfers go through the kernel's mount.
    uses_mount: AtomicBool,
    /// True if the client may hold writes that the servers lack.
    is_dirty: AtomicBool,
    has_locked: AtomicBool,
    /// True if a client has failed while it may have held such writes, or locks.
    has_lost: AtomicBool,
}

/// The file in one connection.
pub struct Open {
    file: blocking::File,
    /// The `O_APPEND` setting of `file`. A write holds the lock.
    appends: RwLock<bool>,
    connection: Arc<Connection>,
}

impl Open {
    /// `file` was opened without `O_APPEND`.
    pub fn new(file: blocking::File, connection: Arc<Connection>) -> Self {
        connection.files.fetch_add(1, Ordering::AcqRel);
        Self { file, appends: RwLock::new(false), connection }
    }

    fn write_at(&self, buffers: &[&[u8]], offset: u64) -> bb_client::Result<usize> {
        let appends = self.appends.read().unwrap_or_else(PoisonError::into_inner);
        if !*appends {
            return self.file.pwritev(buffers, offset);
        }
        drop(appends);
        self.write_alone(buffers, Some(offset)).map(|(len, _)| len)
    }

    /// Writes at `offset`, or else at the end. Also returns the size afterwards.
    fn write_alone(
        &self,
        buffers: &[&[u8]],
        offset: Option<u64>,
    ) -> bb_client::Result<(usize, u64)> {
        let mut appends = self.appends.write().unwrap_or_else(PoisonError::into_inner);
        if *appends != offset.is_none() {
            self.file.set_append(offset.is_none())?;
            *appends = offset.is_none();
        }
        Ok((self.file.pwritev(buffers, offset.unwrap_or(0))?, self.file.size_hint()?))
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.connection.files.fetch_sub(1, Ordering::AcqRel);
    }
}

impl BufferFile {
    pub fn new(token: Vec<u8>, flags: c_int, path: Vec<u8>, open: Option<Open>) -> Self {
        Self {
            token,
            flags: flags & !libc::O_APPEND,
            path,
            open: Mutex::new(open.map(Arc::new)),
            mounted: OnceLock::new(),
            uses_mount: AtomicBool::new(false),
            is_dirty: AtomicBool::new(false),
            has_locked: AtomicBool::new(false),
            has_lost: AtomicBool::new(false),
        }
    }

    /// The file, if it is open in a usable connection.
    fn current(&self) -> Option<Arc<Open>> {
        let mut slot = lock(&self.open);
        if slot.take_if(|open| !open.connection.is_usable()).is_some() {
            let had_state =
                [&self.is_dirty, &self.has_locked].iter().any(|flag| flag.load(Ordering::Acquire));
            self.has_lost.fetch_or(had_state, Ordering::AcqRel);
        }
        slot.clone()
    }

    /// The file, which is opened again if necessary.
    fn open(&self) -> Result<Arc<Open>> {
        if let Some(open) = self.current() {
            return Ok(open);
        }
        let connection = connection()?;
        let client = connection.client.acting_as(credentials::current());
        let file = client.reopen(&token::identity(&self.token)?, self.flags).map_err(errno)?;
        Ok(lock(&self.open).get_or_insert_with(|| Arc::new(Open::new(file, connection))).clone())
    }

    fn modify<T>(&self, call: impl FnOnce(&Open) -> bb_client::Result<T>) -> Result<T> {
        let result = call(&*self.open()?).map_err(errno);
        self.is_dirty.store(true, Ordering::Release);
        stat_ahead::note_change();
        result
    }

    /// Runs a call that sends the buffered writes, unless the file is not open in this process.
    fn flush(&self, call: impl FnOnce(&blocking::File) -> bb_client::Result<()>) -> Result<()> {
        if let Some(open) = self.current() {
            self.is_dirty.store(false, Ordering::Release);
            call(&open.file)
                .map_err(errno)
                .inspect_err(|_| self.is_dirty.store(true, Ordering::Release))?;
        }
        if self.has_lost.load(Ordering::Acquire) { Err(Errno(libc::EIO)) } else { Ok(()) }
    }

    /// The descriptor on the mount, if the transfers have to use it.
    fn io_descriptor(&self) -> Result<Option<c_int>> {
        let mounted = self.mounted.get().filter(|_| self.uses_mount.load(Ordering::Acquire));
        mounted.map(|fd| fd.checked().map_err(|_| Errno(libc::EIO))).transpose()
    }

    /// Opens the same file on the kernel's mount. Fails with `ENODEV` if it is not there.
    fn open_on_mount(&self) -> Result<GuardedFd> {
        let missing = Errno(libc::ENODEV);
        let path = CString::new(self.path.clone()).map_err(|_| missing)?;
        let flags = self.flags & libc::O_ACCMODE | libc::O_CLOEXEC | libc::O_NONBLOCK;
        let fd = syscalls::open(&path, flags, 0).map_err(|_| missing)?;
        // SAFETY: the descriptor is new.
        let owned = unsafe { OwnedFd::from_raw_fd(fd) };
        if KernelFile.stat(fd)?.st_ino != self.stat(fd)?.st_ino {
            return Err(missing);
        }
        GuardedFd::private(owned).map_err(|_| Errno(libc::ENOMEM))
    }

    /// Makes the mount send its buffered writes, which it does when any descriptor is closed.
    fn flush_mount(&self) -> Result<()> {
        let Some(fd) = self.io_descriptor()? else { return Ok(()) };
        syscalls::fcntl(fd, libc::F_DUPFD_CLOEXEC, 0)
            .and_then(syscalls::close)
            .map(drop)
            .map_err(errno)
    }
}

fn client_lock(owner: LockOwner, lock: &Lock) -> bb_client::Lock {
    let owner = match owner {
        LockOwner::Process => bb_client::LockOwner::Fcntl(0),
        LockOwner::Description(number) => bb_client::LockOwner::Fcntl(number),
        LockOwner::Flock(number) => bb_client::LockOwner::Flock(number),
    };
    let exclusive = lock.kind == LockKind::Exclusive;
    bb_client::Lock { owner, range: lock.range.clone(), exclusive, pid: lock.pid }
}

/// Makes the call on the mount and returns, if the transfers have to use it.
macro_rules! prefer_mount {
    ($self:ident.$name:ident($($argument:expr),*)) => {
        if let Some(fd) = $self.io_descriptor()? {
            return KernelFile.$name(fd, $($argument),*);
        }
    };
}

impl File for BufferFile {
    fn below(&self) -> Option<&dyn File> {
        None
    }

    fn read_at(&self, _: c_int, buffers: &mut [&mut [u8]], offset: u64) -> Result<usize> {
        prefer_mount!(self.read_at(buffers, offset));
        let open = self.open()?;
        let [out] = buffers else { return open.file.preadv(buffers, offset).map_err(errno) };
        let mut done = 0;
        for chunk in out.chunks_mut(READ_BYTES_MAX) {
            let len = open.file.pread(chunk, offset + done as u64).map_err(errno)?;
            done += len;
            if len < chunk.len() {
                break;
            }
        }
        Ok(done)
    }

    fn write_at(&self, _: c_int, buffers: &[&[u8]], offset: u64) -> Result<usize> {
        prefer_mount!(self.write_at(buffers, offset));
        self.modify(|open| open.write_at(buffers, offset))
    }

    fn append(&self, _: c_int, buffers: &[&[u8]]) -> Result<(usize, u64)> {
        prefer_mount!(self.append(buffers));
        self.modify(|open| open.write_alone(buffers, None))
    }

    fn size(&self, _: c_int) -> Result<u64> {
        prefer_mount!(self.size());
        self.open()?.file.size().map_err(errno)
    }

    fn stat(&self, fd: c_int) -> Result<libc::stat> {
        let open = self.open()?;
        let client = open.connection.client.acting_as(credentials::current());
        let mut stat = match client.lookup(Place::Handle(&token::handle(&self.token)?)) {
            Ok(entry) => stat_of(&entry),
            // The file has no name any more, or the backing file system is down.
            Err(error) => {
                let mut stat = as_stat(&open.file.fstat().map_err(errno)?);
                if error.errno() == libc::ESTALE {
                    stat.st_nlink = 0;
                }
                stat
            }
        };
        if open.file.size_hint().map_err(errno)?.cast_signed() != stat.st_size {
            // Later reads must agree with this size.
            stat.st_size = open.file.size().map_err(errno)?.cast_signed();
        }
        if self.io_descriptor()?.is_some() {
            stat.st_size = self.size(fd)?.cast_signed();
        }
        Ok(stat)
    }

    fn truncate(&self, _: c_int, size: u64) -> Result<()> {
        prefer_mount!(self.truncate(size));
        self.modify(|open| open.file.truncate(size))
    }

    fn allocate(&self, _: c_int, mode: c_int, offset: u64, len: u64) -> Result<()> {
        prefer_mount!(self.allocate(mode, offset, len));
        self.modify(|open| open.file.allocate(mode, offset, len))
    }

    fn find_extent(&self, _: c_int, offset: u64, is_hole: bool) -> Result<u64> {
        prefer_mount!(self.find_extent(offset, is_hole));
        let file = &self.open()?.file;
        if is_hole { file.seek_hole(offset) } else { file.seek_data(offset) }.map_err(errno)
    }

    fn sync(&self, _: c_int) -> Result<()> {
        prefer_mount!(self.sync());
        self.flush(blocking::File::fsync)
    }

    fn write_back(&self, _: c_int) -> Result<()> {
        self.flush_mount().and(self.flush(blocking::File::write_back))
    }

    fn invalidate(&self, _: c_int) -> Result<()> {
        self.current().map_or(Ok(()), |open| open.file.discard_cached_state().map_err(errno))
    }

    fn set_lock(&self, _: c_int, owner: LockOwner, lock: &Lock, patience: Duration) -> Result<()> {
        let wanted = client_lock(owner, lock);
        if lock.kind == LockKind::Unlocked {
            // Another descriptor of the file may have taken the process's locks.
            let open = if owner == LockOwner::Process && is_in_use() {
                Some(self.open()?)
            } else {
                self.current()
            };
            return open.map_or(Ok(()), |open| {
                open.file.unlock(wanted.owner, wanted.range).map_err(errno)
            });
        }
        let open = self.open()?;
        open.connection.is_irreplaceable.store(true, Ordering::Release);
        self.has_locked.store(true, Ordering::Release);
        stat_ahead::note_change();
        open.file.lock(&wanted, Some(patience)).map_err(errno)
    }

    fn test_lock(&self, _: c_int, owner: LockOwner, lock: &Lock) -> Result<Option<Lock>> {
        let conflict = self.open()?.file.test_lock(&client_lock(owner, lock)).map_err(errno)?;
        Ok(conflict.map(|held| {
            let kind = if held.exclusive { LockKind::Exclusive } else { LockKind::Shared };
            Lock { kind, range: held.range, pid: held.pid }
        }))
    }

    fn mounted_descriptor(&self, _: c_int, is_for_io: bool) -> Result<c_int> {
        // An open makes the mount drop outdated pages, so it happens even if one has been kept.
        let fresh = self.open_on_mount();
        let mounted = match self.mounted.get() {
            Some(kept) => kept,
            None => fresh.map(|fresh| self.mounted.get_or_init(|| fresh))?,
        };
        self.uses_mount.fetch_or(is_for_io, Ordering::AcqRel);
        mounted.checked().map_err(|_| Errno(libc::EIO))
    }

    fn close(&self, _: c_int) -> Result<()> {
        self.flush_mount().and(self.flush(blocking::File::close_shared))
    }
}
