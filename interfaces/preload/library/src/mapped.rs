//! The files that this process has mapped from the kernel's mount with `MAP_SHARED`.
//!
//! Only the kernel knows what a mapping contains. Once such a file can change, all the process's I/O
//! in it therefore goes through the mount, until it is neither mapped nor open.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::ops::{Deref, Range};
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicU64, AtomicUsize};

use bb_client::private_fd::GuardedFd;
use bb_hosted::{memory_map, syscalls};
use bb_intercept::{Errno, File, KernelFile, Result, Slot};
use libc::c_int;

use crate::buffer::report_loss;
use crate::connection::{errno, lock, process};
use crate::mount::BUFFER;

/// By inode number. A forked child inherits the mappings, so readers take no mutex.
static FILES: Slot<BTreeMap<u64, Arc<MappedFile>>> = Slot::new();
/// A bit for each file that was ever mapped, by inode number. Files can share a bit.
static EVER_MAPPED: [AtomicU64; 4_096] = [const { AtomicU64::new(0) }; _];
/// Counts the new mappings and the changes of [`FILES`].
static CHANGES: AtomicU64 = AtomicU64::new(0);

/// A file whose I/O goes through the mount.
pub struct MappedFile {
    /// Open for reading and writing.
    descriptor: GuardedFd,
    path: Vec<u8>,
    /// The number of [`User`]s.
    users: AtomicUsize,
    /// A range that includes all its mappings. It is set when the last user goes.
    addresses: [AtomicUsize; 2],
}

/// Keeps a file's I/O on the mount, also while it is not mapped.
pub struct User(Arc<MappedFile>);

impl Deref for User {
    type Target = MappedFile;

    fn deref(&self) -> &MappedFile {
        &self.0
    }
}

impl Drop for User {
    fn drop(&mut self) {
        if self.users.fetch_sub(1, AcqRel) == 1 {
            forget_unmapped();
        }
    }
}

pub fn open(path: Vec<u8>, access: c_int) -> Result<OwnedFd> {
    let path = CString::new(path).map_err(|_| Errno(libc::EINVAL))?;
    let fd =
        syscalls::open(&path, access | libc::O_CLOEXEC | libc::O_NONBLOCK, 0).map_err(errno)?;
    // SAFETY: the descriptor is new.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

impl MappedFile {
    pub fn fd(&self) -> Result<c_int> {
        self.descriptor.checked().map_err(|_| Errno(libc::EIO))
    }

    /// Makes the mount send the dirty pages and its buffered writes, as any close does.
    pub fn write_back(&self) -> Result<()> {
        let copy = syscalls::fcntl(self.fd()?, libc::F_DUPFD_CLOEXEC, 0);
        copy.and_then(syscalls::close).map(drop).map_err(errno)
    }

    /// A descriptor for one append. The kernel does not pass `RWF_APPEND` on to the mount, and the
    /// flags of the kept descriptor are shared with other threads and processes.
    pub fn open_for_append(&self) -> Result<OwnedFd> {
        open(format!("/proc/thread-self/fd/{}", self.fd()?).into(), libc::O_WRONLY | libc::O_APPEND)
    }

    /// Returns false after it has reported an error.
    fn write_back_or_report(&self) -> bool {
        self.write_back().inspect_err(|Errno(errno)| report_loss(&self.path, *errno)).is_ok()
    }

    /// Makes the mount drop outdated data, as any open does.
    pub fn refresh(&self) -> Result<()> {
        match open(format!("/proc/thread-self/fd/{}", self.fd()?).into(), libc::O_RDONLY) {
            // The mode or the user has changed. An fsync also makes later reads fetch the data again.
            Err(Errno(libc::EACCES | libc::ESTALE)) => {
                syscalls::fsync(self.fd()?).map(drop).map_err(errno)
            }
            opened => opened.map(drop),
        }
    }
}

fn bit_of(inode: u64) -> (&'static AtomicU64, u64) {
    let word = usize::try_from(inode / 64).unwrap_or(0) % EVER_MAPPED.len();
    (&EVER_MAPPED[word], 1 << (inode % 64))
}

pub fn note_mapping(inode: u64) {
    let (word, bit) = bit_of(inode);
    word.fetch_or(bit, AcqRel);
    CHANGES.fetch_add(1, AcqRel);
}

/// A number that changes whenever the state of this file may have changed. It is 0 for nearly all
/// files that were never mapped.
pub fn version(inode: u64) -> u64 {
    let (word, bit) = bit_of(inode);
    if word.load(Acquire) & bit == 0 { 0 } else { CHANGES.load(Acquire) }
}

pub fn was_ever_used() -> bool {
    CHANGES.load(Acquire) != 0
}

pub fn is_empty() -> bool {
    FILES.is_empty()
}

pub fn find(inode: u64) -> Option<Arc<MappedFile>> {
    FILES.get()?.get(&inode).cloned()
}

/// The caller holds the process's lock on mappings.
fn change(edit: impl FnOnce(&mut BTreeMap<u64, Arc<MappedFile>>)) {
    let mut files = FILES.get().as_deref().cloned().unwrap_or_default();
    edit(&mut files);
    FILES.replace((!files.is_empty()).then(|| Arc::new(files)));
    CHANGES.fetch_add(1, AcqRel);
}

/// Becomes a user of a file, if its I/O goes through the mount.
pub fn join(inode: u64) -> Option<User> {
    let _alone = lock(&process().mappings);
    find(inode).inspect(|file| _ = file.users.fetch_add(1, AcqRel)).map(User)
}

/// Sends a file's I/O through the mount from now on. `descriptor` is open for reading and writing.
pub fn add(inode: u64, path: &[u8], descriptor: OwnedFd) -> Result<User> {
    let descriptor = GuardedFd::private(descriptor).map_err(|_| Errno(libc::ENOMEM))?;
    let _alone = lock(&process().mappings);
    let file = find(inode).unwrap_or_else(|| {
        let addresses = [0, usize::MAX].map(AtomicUsize::new);
        Arc::new(MappedFile { descriptor, path: path.to_vec(), users: 0.into(), addresses })
    });
    file.users.fetch_add(1, AcqRel);
    change(|files| _ = files.insert(inode, file.clone()));
    Ok(User(file))
}

/// The range of addresses of each file of the mount that has a shared mapping.
fn shared_mappings() -> Result<BTreeMap<u64, Range<usize>>> {
    let os_error = |error: std::io::Error| Errno(error.raw_os_error().unwrap_or(libc::EIO));
    let maps = std::fs::read("/proc/thread-self/maps").map_err(os_error)?;
    let mut found = BTreeMap::new();
    // A file of another file system with the same inode number only costs speed.
    for mapping in memory_map::parse(&maps).filter(|mapping| mapping.is_shared) {
        let end = mapping.addresses.end;
        found.entry(mapping.inode).or_insert(mapping.addresses).end = end;
    }
    Ok(found)
}

pub fn is_mapped(inode: u64) -> Result<bool> {
    Ok(shared_mappings()?.contains_key(&inode))
}

/// Shows a truncate through the client in the file's mappings.
pub fn follow_truncate(entry: &bb_client::Entry, size: u64) -> Result<()> {
    let inode = entry.attributes.inode;
    if let Some(file) = find(inode) {
        return KernelFile.truncate(file.fd()?, size);
    }
    if version(inode) != 0 && is_mapped(inode)? {
        // The mappings are read-only. An open makes the kernel fetch the size and drop its pages.
        open(path_of(&entry.handle), libc::O_RDONLY)?;
    }
    Ok(())
}

/// The paths of the files whose I/O goes through the mount.
pub fn paths() -> Vec<Vec<u8>> {
    FILES.get().iter().flat_map(|all| all.values()).map(|file| file.path.clone()).collect()
}

/// Writes back and closes the files that are neither mapped nor open.
fn forget_unmapped() {
    let _alone = lock(&process().mappings);
    let (Some(files), Ok(mapped)) = (FILES.get(), shared_mappings()) else { return };
    let mut unmapped = BTreeSet::new();
    for (inode, file) in files.iter().filter(|(_, file)| file.users.load(Acquire) == 0) {
        if let Some(addresses) = mapped.get(inode) {
            file.addresses[0].store(addresses.start, Release);
            file.addresses[1].store(addresses.end, Release);
        } else {
            file.write_back_or_report();
            unmapped.insert(*inode);
        }
    }
    change(|files| files.retain(|inode, _| !unmapped.contains(inode)));
}

pub fn note_unmap(addresses: &Range<usize>) {
    let is_affected = |file: &Arc<MappedFile>| {
        let [start, end] = file.addresses.each_ref().map(|address| address.load(Acquire));
        file.users.load(Acquire) == 0 && start < addresses.end && addresses.start < end
    };
    if FILES.get().is_some_and(|files| files.values().any(is_affected)) {
        forget_unmapped();
    }
}

/// Returns false after it has reported an error.
pub fn write_back_all() -> bool {
    FILES.get().is_none_or(|all| all.values().filter(|it| !it.write_back_or_report()).count() == 0)
}

/// The parent's open files are never dropped in a forked child.
pub fn reset_after_fork() {
    FILES.break_lock();
    FILES.get().inspect(|all| all.values().for_each(|file| file.users.store(0, Release)));
}

/// The path under which the mount finds a file by its handle.
pub fn path_of(handle: &bb_client::Handle) -> Vec<u8> {
    [&BUFFER.root[..], b"/", &handle.to_name()].concat()
}
