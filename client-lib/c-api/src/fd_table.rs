//! The descriptor table, which maps descriptors to open files.
//!
//! A descriptor is identified by its memfd's inode, not by its number. This recognizes duplicates
//! made outside the library, and numbers that were closed outside it and reused.
//!
//! The table knows only the numbers that it has seen, and those may be out of date. A file without
//! a known number is *unreferenced*. It stays open until [`crate::closing`] has proved that no
//! duplicate remains.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

pub use crate::closing::wait_for_closes;
use crate::ffi_boundary::{Errno, Result, fail};
use crate::library::Connection;
pub use crate::memfd::load_size_limit;
use crate::memfd::{self, Descriptor};
use crate::open_file::OpenFile;
use crate::syscalls;

static TABLE: RwLock<FdTable> = RwLock::new(FdTable::new());
/// The device number of memfds. It is 0 until the first buffer file is opened.
static DEVICE: AtomicU64 = AtomicU64::new(0);
/// Increases whenever a descriptor is added or removed.
static CHANGES: AtomicU64 = AtomicU64::new(0);

/// All open files.
pub struct FdTable {
    files: BTreeMap<u64, FdEntry>,
    inodes: BTreeMap<i32, u64>,
    /// The files without a known number.
    unreferenced: BTreeSet<u64>,
    /// The connection whose background thread checks the table.
    pub watcher: Weak<Connection>,
}

struct FdEntry {
    file: Arc<OpenFile>,
    fds: BTreeSet<i32>,
}

impl FdTable {
    const fn new() -> Self {
        Self {
            files: BTreeMap::new(),
            inodes: BTreeMap::new(),
            unreferenced: BTreeSet::new(),
            watcher: Weak::new(),
        }
    }

    /// Resets the table in a forked child. The parent's open files are leaked and replaced with
    /// entries that reopen on first use.
    pub fn reset_after_fork(&mut self) {
        for entry in self.files.values_mut() {
            let own = Arc::new(entry.file.clone_for_child());
            let _never_dropped = ManuallyDrop::new(std::mem::replace(&mut entry.file, own));
        }
    }

    /// Records that `fd` no longer refers to this file.
    pub fn remove_fd(&mut self, fd: i32, inode: u64) {
        CHANGES.fetch_add(1, Ordering::AcqRel);
        if self.inodes.get(&fd) == Some(&inode) {
            self.inodes.remove(&fd);
        }
        if let Some(entry) = self.files.get_mut(&inode)
            && entry.fds.remove(&fd)
            && entry.fds.is_empty()
        {
            self.unreferenced.insert(inode);
        }
    }

    /// Records that `fd` refers to this file, unless the file is closed.
    pub fn add_fd(&mut self, fd: i32, inode: u64) {
        let Some(entry) = self.files.get_mut(&inode) else { return };
        CHANGES.fetch_add(1, Ordering::AcqRel);
        entry.fds.insert(fd);
        self.unreferenced.remove(&inode);
        if let Some(before) = self.inodes.insert(fd, inode).filter(|before| *before != inode) {
            self.remove_fd(fd, before);
        }
    }

    /// Removes a file. Returns false if it was removed before.
    pub fn remove_file(&mut self, inode: u64) -> bool {
        let Some(entry) = self.files.remove(&inode) else { return false };
        self.unreferenced.remove(&inode);
        entry.fds.into_iter().for_each(|fd| self.remove_fd(fd, inode));
        true
    }

    /// Removes a file if it is still unreferenced, and returns true in that case.
    pub fn remove_unreferenced(&mut self, inode: u64) -> bool {
        self.unreferenced.contains(&inode) && self.remove_file(inode)
    }

    /// The unreferenced files and their inodes.
    pub fn unreferenced(&self) -> Vec<(u64, Arc<OpenFile>)> {
        let with_file = |inode: &u64| Some((*inode, self.files.get(inode)?.file.clone()));
        self.unreferenced.iter().filter_map(with_file).collect()
    }

    /// The number of unreferenced files, and of all files.
    pub fn counts(&self) -> (usize, usize) {
        (self.unreferenced.len(), self.files.len())
    }

    /// The numbers that were last known to be buffer files.
    pub fn known_fds(&self) -> Vec<i32> {
        self.inodes.keys().copied().collect()
    }

    /// All files.
    pub fn files(&self) -> Vec<Arc<OpenFile>> {
        self.files.values().map(|entry| entry.file.clone()).collect()
    }
}

/// Locks the table. Hold the lock only briefly.
pub fn lock() -> RwLockWriteGuard<'static, FdTable> {
    TABLE.write().unwrap_or_else(PoisonError::into_inner)
}

/// Locks the table for reading. Hold the lock only briefly.
pub fn read() -> RwLockReadGuard<'static, FdTable> {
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
    /// Inode number of the memfd.
    pub inode: u64,
}

impl BufferFd {
    /// Checks that the file is open for writing, and applies the descriptor's current `O_APPEND`.
    ///
    /// # Errors
    /// `EBADF`.
    pub fn prepare_write(&self) -> Result<()> {
        self.file.check_access(true)?;
        self.file.load_append(self.fd)
    }

    /// True if another known number still refers to the file.
    pub fn has_known_duplicate(&self) -> bool {
        loop {
            let is_other = |fd: &i32| *fd != self.fd;
            let other = read().files.get(&self.inode).map(|e| e.fds.iter().copied().find(is_other));
            let Some(Some(other)) = other else { return false };
            if verify(other, self.inode) {
                return true;
            }
        }
    }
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
/// `EBADF` for a descriptor of a buffer file that this process does not have open, for example one
/// received from another process.
pub fn find(fd: i32) -> Result<Option<BufferFd>> {
    let device = DEVICE.load(Ordering::Acquire);
    if device == 0 || fd < 0 {
        return Ok(None);
    }
    let stat = match syscalls::fstat(fd) {
        Ok(stat) if stat.st_dev == device => stat,
        // It may be a buffer file, on which the kernel's fsync would report a false success.
        Err(Errno(libc::ENOMEM)) => return Err(Errno(libc::ENOMEM)),
        _ => return Ok(None),
    };
    let found = {
        let table = read();
        let known = table.inodes.get(&fd) == Some(&stat.st_ino);
        table.files.get(&stat.st_ino).map(|entry| (entry.file.clone(), known))
    };
    let Some((file, known)) = found else {
        if memfd::is_ours(fd, &stat) {
            return fail(libc::EBADF, "the descriptor's file is not open in this process");
        }
        return Ok(None);
    };
    if !known {
        // A duplicate made outside the library. Track it from now on.
        lock().add_fd(fd, stat.st_ino);
    }
    let size = u64::try_from(stat.st_size).unwrap_or(0);
    Ok(Some(BufferFd { fd, file, size, inode: stat.st_ino }))
}

/// Attaches a file of `size` bytes to a new memfd, and adds both to the table. `flags` are those of
/// open(2).
///
/// # Errors
/// The kernel's error.
pub fn attach(descriptor: Descriptor, file: OpenFile, flags: i32, size: u64) -> Result<i32> {
    if size > 0 {
        memfd::set_size(descriptor.fd(), size);
    }
    let stat = syscalls::fstat(descriptor.fd())?;
    let status = flags & (libc::O_APPEND | libc::O_NONBLOCK);
    if status != 0 {
        syscalls::fcntl(descriptor.fd(), libc::F_SETFL, status)?;
    }
    DEVICE.store(stat.st_dev, Ordering::Release);
    let fd = descriptor.into_fd();
    let mut table = lock();
    table.files.insert(stat.st_ino, FdEntry { file: Arc::new(file), fds: BTreeSet::new() });
    table.add_fd(fd, stat.st_ino);
    Ok(fd)
}

/// Sets the memfd's size, if `fd` still refers to this file.
pub fn resize(fd: i32, file: &OpenFile, size: u64, only_grow: bool) {
    let _one = file.lock_size();
    let Ok(Some(found_fd)) = find(fd) else { return };
    let same = std::ptr::eq(&raw const *found_fd.file, file);
    if same && (found_fd.size < size || found_fd.size > size && !only_grow) {
        memfd::set_size(fd, size);
    }
}

/// The inode number of `fd`, if it is a memfd.
fn inode_of(fd: i32) -> Result<Option<u64>> {
    let device = DEVICE.load(Ordering::Acquire);
    Ok(memfd::stat(fd)?.filter(|stat| stat.st_dev == device).map(|stat| stat.st_ino))
}

/// True if `fd` still refers to this file. Otherwise the number is removed from the table.
fn verify(fd: i32, inode: u64) -> bool {
    let is_valid = inode_of(fd) == Ok(Some(inode));
    if !is_valid {
        lock().remove_fd(fd, inode);
    }
    is_valid
}

/// Removes the numbers that were closed outside the library. Checks up to `count` numbers, starting
/// at `first`, and returns the number at which to continue.
pub fn verify_known(first: i32, count: usize) -> i32 {
    let known: Vec<(i32, u64)> =
        read().inodes.range(first..).take(count).map(|(fd, inode)| (*fd, *inode)).collect();
    for (fd, inode) in &known {
        verify(*fd, *inode);
    }
    known.last().filter(|_| known.len() == count).map_or(0, |(fd, _)| fd.saturating_add(1))
}

/// Adds all duplicates that were made outside the library. The cost is proportional to the number
/// of the process's descriptors.
///
/// # Errors
/// The kernel's error. Some duplicates may be missing then.
pub fn scan() -> Result<()> {
    for fd in memfd::all_descriptors()? {
        // The probe of a file that is kept for child processes is no duplicate.
        if let Some(inode) = inode_of(fd)?.filter(|_| !bb_client::private_fd::is_private(fd)) {
            lock().add_fd(fd, inode);
        }
    }
    Ok(())
}
