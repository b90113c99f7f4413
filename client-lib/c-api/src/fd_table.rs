//! The descriptor table. Each descriptor of a buffer file is a memfd that is kept at the file's
//! size. The kernel therefore allocates the numbers, and the C library's fstat, lseek, fcntl and
//! dup2 work on them.
//!
//! A descriptor is identified by its memfd's inode, not by its number. This recognizes duplicates
//! made outside the library, and numbers that were closed outside it and reused. The memfd is
//! sealed against writing, so a write(2) that bypasses the library fails instead of being lost.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::ffi_boundary::{Errno, Result, fail};
use crate::open_file::OpenFile;
use crate::{library, syscalls};

/// Two redundant write seals. Other code has no reason to set both, so they identify this library's
/// memfds even after they have left the table.
const SEALS: i32 = libc::F_SEAL_WRITE | libc::F_SEAL_FUTURE_WRITE;
/// Seals that this library's memfds never have. (The kernel may add one against execution.)
const OTHER_SEALS: i32 = libc::F_SEAL_SEAL | libc::F_SEAL_SHRINK | libc::F_SEAL_GROW;

static TABLE: RwLock<FdTable> = RwLock::new(FdTable::new());
/// The device number of memfds. It is 0 until the first buffer file is opened.
static DEVICE: AtomicU64 = AtomicU64::new(0);
/// Increases whenever a descriptor is added or removed.
static CHANGES: AtomicU64 = AtomicU64::new(0);
/// The largest size that a memfd can have.
static SIZE_MAX: AtomicU64 = AtomicU64::new(u64::MAX);
/// Signalled when an asynchronous close completes.
static CLOSED: Condvar = Condvar::new();

/// All open files.
pub struct FdTable {
    files: BTreeMap<u64, FdEntry>,
    inodes: BTreeMap<i32, u64>,
}

struct FdEntry {
    file: Arc<OpenFile>,
    fds: BTreeSet<i32>,
}

impl FdTable {
    const fn new() -> Self {
        Self { files: BTreeMap::new(), inodes: BTreeMap::new() }
    }

    /// Resets the table in a forked child. The parent's open files are leaked and replaced with
    /// entries that reopen on first use.
    pub fn reset_after_fork(&mut self) {
        for entry in self.files.values_mut() {
            let own = Arc::new(entry.file.clone_for_child());
            let _never_dropped = ManuallyDrop::new(std::mem::replace(&mut entry.file, own));
        }
    }

    /// Removes a descriptor. Returns the file if this was its last descriptor.
    fn remove_fd(&mut self, fd: i32, inode: u64) -> Option<Arc<OpenFile>> {
        CHANGES.fetch_add(1, Ordering::AcqRel);
        if self.inodes.get(&fd) == Some(&inode) {
            self.inodes.remove(&fd);
        }
        let entry = self.files.get_mut(&inode)?;
        entry.fds.remove(&fd);
        if entry.fds.is_empty() { self.files.remove(&inode).map(|entry| entry.file) } else { None }
    }

    /// Adds a descriptor. A previous entry with this number was closed outside the library. Returns
    /// that entry's file if it has no descriptor left.
    fn add_fd(&mut self, fd: i32, inode: u64) -> Option<Arc<OpenFile>> {
        CHANGES.fetch_add(1, Ordering::AcqRel);
        let before = self.inodes.insert(fd, inode).filter(|before| *before != inode);
        let orphan = before.and_then(|before| self.remove_fd(fd, before));
        match self.files.get_mut(&inode) {
            Some(entry) => {
                entry.fds.insert(fd);
                self.inodes.insert(fd, inode);
            }
            // Another thread closed the file meanwhile.
            None => {
                self.inodes.remove(&fd);
            }
        }
        orphan
    }
}

/// Locks the table. Hold the lock only briefly.
pub fn lock() -> RwLockWriteGuard<'static, FdTable> {
    TABLE.write().unwrap_or_else(PoisonError::into_inner)
}

fn read() -> RwLockReadGuard<'static, FdTable> {
    TABLE.read().unwrap_or_else(PoisonError::into_inner)
}

/// True if no file is open.
pub fn is_empty() -> bool {
    read().files.is_empty()
}

/// A descriptor and the buffer file that it refers to.
pub struct BufferFd {
    /// The descriptor.
    pub fd: i32,
    /// The file.
    pub file: Arc<OpenFile>,
    /// Size of the memfd.
    pub size: u64,
    inode: u64,
}

/// The table's change counter. A result of [`find`] is invalid once it changes. Do not cache
/// results for long, because close(2) and dup2(2) outside the library do not change it.
pub fn changes() -> u64 {
    CHANGES.load(Ordering::Acquire)
}

/// Returns the buffer file of a descriptor, or `None` if the descriptor is of another kind or not
/// open.
///
/// # Errors
/// `EBADF` for a duplicate made outside the library whose file was closed before the duplicate was
/// first used. The remaining memfd would read as zeros.
pub fn find(fd: i32) -> Result<Option<BufferFd>> {
    let device = DEVICE.load(Ordering::Acquire);
    if device == 0 || fd < 0 {
        return Ok(None);
    }
    let before = syscalls::errno();
    let Ok(stat) = syscalls::fstat(fd) else {
        syscalls::set_errno(before);
        return Ok(None);
    };
    if stat.st_dev != device {
        return Ok(None);
    }
    let found = {
        let table = read();
        let known = table.inodes.get(&fd) == Some(&stat.st_ino);
        table.files.get(&stat.st_ino).map(|entry| (entry.file.clone(), known))
    };
    let Some((file, known)) = found else {
        return match syscalls::fcntl(fd, libc::F_GET_SEALS, 0) {
            Ok(seals) if seals & (SEALS | OTHER_SEALS) == SEALS => {
                fail(libc::EBADF, "the descriptor is a duplicate of a file that has been closed")
            }
            _ => Ok(None),
        };
    };
    if !known {
        // A duplicate made outside the library. Track it from now on.
        let orphan = lock().add_fd(fd, stat.st_ino);
        drop_orphan(orphan);
    }
    let size = u64::try_from(stat.st_size).unwrap_or(0);
    Ok(Some(BufferFd { fd, file, size, inode: stat.st_ino }))
}

/// Allocates a descriptor. It is close-on-exec, because it is useless to another program.
///
/// # Errors
/// The kernel's error, typically too many open files.
pub fn new_descriptor() -> Result<Descriptor> {
    let fd = syscalls::memfd(c"burstbay")?;
    let descriptor = Descriptor { fd };
    // Linux 5.0 and older have only the first seal. There, a memfd that has left the table is not
    // recognized.
    syscalls::fcntl(fd, libc::F_ADD_SEALS, SEALS)
        .or_else(|_| syscalls::fcntl(fd, libc::F_ADD_SEALS, libc::F_SEAL_WRITE))?;
    Ok(descriptor)
}

/// A new descriptor. It is closed on drop unless a file is attached to it.
pub struct Descriptor {
    fd: i32,
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        let _ = syscalls::close(self.fd);
    }
}

impl Descriptor {
    /// Attaches a file of `size` bytes and adds the descriptor to the table.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn attach(self, file: OpenFile, size: u64) -> Result<i32> {
        if size > 0 {
            set_size(self.fd, size);
        }
        let stat = syscalls::fstat(self.fd)?;
        let status = file.flags & (libc::O_APPEND | libc::O_NONBLOCK);
        if status != 0 {
            syscalls::fcntl(self.fd, libc::F_SETFL, status)?;
        }
        DEVICE.store(stat.st_dev, Ordering::Release);
        let fd = ManuallyDrop::new(self).fd;
        let orphan = {
            let mut table = lock();
            let entry = FdEntry { file: Arc::new(file), fds: BTreeSet::new() };
            table.files.insert(stat.st_ino, entry);
            table.add_fd(fd, stat.st_ino)
        };
        drop_orphan(orphan);
        Ok(fd)
    }
}

/// Writes back a file whose last descriptor was closed outside the library.
fn drop_orphan(orphan: Option<Arc<OpenFile>>) {
    if let Some(file) = orphan {
        tracing::warn!("a descriptor was closed outside this library; writing back its file");
        close_async(&file);
    }
}

/// Sets the memfd's size, if `fd` still refers to this file.
pub fn resize(fd: i32, file: &OpenFile, size: u64, only_grow: bool) {
    let _one = file.lock_size();
    let Ok(Some(found_fd)) = find(fd) else { return };
    let same = std::ptr::eq(&raw const *found_fd.file, file);
    if same && (found_fd.size < size || found_fd.size > size && !only_grow) {
        set_size(fd, size);
    }
}

/// Reads the process's file size limit (`ulimit -f`). This is done once per connection, because
/// otherwise every open and every extending write would have to read it.
pub fn load_size_limit() {
    SIZE_MAX.store(syscalls::file_size_max(), Ordering::Relaxed);
}

fn set_size(fd: i32, size: u64) {
    if size > SIZE_MAX.load(Ordering::Relaxed) {
        // The attempt would raise SIGXFSZ and kill a program that may only want to read.
        tracing::debug!(
            size,
            "file size exceeds RLIMIT_FSIZE; fstat on the descriptor reports a smaller size"
        );
        return;
    }
    let size = i64::try_from(size).unwrap_or(i64::MAX);
    if let Err(Errno(errno)) = syscalls::ftruncate(fd, size) {
        tracing::warn!(errno, "cannot resize the descriptor; fstat on it may report a stale size");
    }
}

/// close(2) for a buffer file.
///
/// # Errors
/// Write-back errors.
pub fn close(found_fd: &BufferFd) -> Result<()> {
    let removed = lock().remove_fd(found_fd.fd, found_fd.inode);
    let last = removed.or_else(|| remove_closed(found_fd.inode));
    let result = match last {
        Some(file) if file.is_async_close() => {
            close_async(&file);
            Ok(())
        }
        Some(file) => file.close(),
        None => found_fd.file.fsync(),
    };
    // Release the number last, so that it cannot be reused while the table is being updated.
    let closed = syscalls::close(found_fd.fd).map(drop);
    library::disconnect_unused();
    result.and(closed)
}

/// Removes the duplicates that were closed outside the library. Returns the file if it has no
/// descriptor left.
fn remove_closed(inode: u64) -> Option<Arc<OpenFile>> {
    let fds = read().files.get(&inode).map(|entry| entry.fds.clone())?;
    let device = DEVICE.load(Ordering::Acquire);
    let is_its = |fd: &i32| {
        syscalls::fstat(*fd).is_ok_and(|stat| stat.st_ino == inode && stat.st_dev == device)
    };
    let mut closed = fds.into_iter().filter(|fd| !is_its(fd));
    closed.find_map(|fd| lock().remove_fd(fd, inode))
}

fn close_async(file: &Arc<OpenFile>) {
    library::state().closes += 1;
    file.close_async(|result| {
        let mut state = library::state();
        state.closes = state.closes.saturating_sub(1);
        if let Err(error) = result {
            state.close_error.get_or_insert(error);
        }
        CLOSED.notify_all();
    });
}

/// Waits for all asynchronous closes.
///
/// # Errors
/// Their first error since the last call.
pub fn wait_for_closes() -> Result<()> {
    let mut state = library::state();
    while state.closes > 0 {
        state = CLOSED.wait(state).unwrap_or_else(PoisonError::into_inner);
    }
    state.close_error.take().map_or(Ok(()), Err)
}

/// dup2(2), for descriptors that may be buffer files.
///
/// # Errors
/// The kernel's error.
pub fn dup2(old: i32, new: i32) -> Result<i32> {
    let source = find(old)?;
    if old != new
        && let Ok(Some(replaced)) = &find(new)
    {
        if source.is_none() {
            // Check `old` first: an invalid descriptor must not close `new`.
            syscalls::fcntl(old, libc::F_GETFD, 0)?;
        }
        // Like dup2(2), do not report errors from closing the replaced file.
        let last = lock().remove_fd(new, replaced.inode);
        let closed = last.map_or_else(|| replaced.file.fsync(), |file| file.close());
        if let Err(Errno(errno)) = closed {
            tracing::warn!(
                errno,
                "write-back failed for a descriptor that dup2 replaced; data was lost"
            );
        }
    }
    let fd = syscalls::dup2(old, new)?;
    if source.is_some() && old != new {
        let inode = syscalls::fstat(fd)?.st_ino;
        let orphan = lock().add_fd(fd, inode);
        drop_orphan(orphan);
    }
    Ok(fd)
}
