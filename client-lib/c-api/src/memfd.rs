//! The kernel object behind a descriptor of a buffer file: a memfd that carries a size, a position
//! and status flags, but no data.
//!
//! The memfd is open for writing only, and sealed against writing. The kernel therefore rejects
//! every transfer that bypasses the library, while ftruncate(2) can still set the size.

use std::ffi::CStr;
use std::io::Write;
use std::mem::ManuallyDrop;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::ffi_boundary::{Errno, Result};
use crate::syscalls;

/// No read permission, so that an unprivileged open of `/dev/fd/N` cannot read zeros either.
const MODE: u32 = 0o222;

/// Without /proc, a scan tries the numbers below this one. That takes about a millisecond.
const SCANNED_WITHOUT_PROC: i32 = 4_096;

static WARNED_ABOUT_PROC: AtomicBool = AtomicBool::new(false);
/// The largest size that a memfd can have.
static SIZE_MAX: AtomicU64 = AtomicU64::new(u64::MAX);

/// A descriptor that is closed on drop.
pub struct Descriptor(i32);

impl Drop for Descriptor {
    fn drop(&mut self) {
        let _ = syscalls::close(self.0);
    }
}

impl Descriptor {
    /// The descriptor's number.
    pub const fn fd(&self) -> i32 {
        self.0
    }

    /// Passes the ownership to the program.
    pub fn into_fd(self) -> i32 {
        ManuallyDrop::new(self).0
    }
}

/// Creates a memfd at the lowest free number, as open(2) would. It is close-on-exec, because it is
/// useless to another program. A second descriptor is needed during the call.
///
/// # Errors
/// The kernel's error, typically `EMFILE`.
pub fn create() -> Result<Descriptor> {
    let memfd = Descriptor(syscalls::memfd(c"burstbay")?);
    syscalls::fcntl(memfd.0, libc::F_ADD_SEALS, libc::F_SEAL_WRITE)?;
    syscalls::fchmod(memfd.0, MODE)?;
    let write_only = match open_again(memfd.0) {
        Err(Errno(libc::ENOENT)) => {
            if !WARNED_ABOUT_PROC.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    target: bb_client::NOTICE_TARGET,
                    "/proc is not mounted, so a read that bypasses this library returns zeros"
                );
            }
            return Ok(memfd);
        }
        opened => opened?,
    };
    syscalls::dup3(write_only.0, memfd.0, libc::O_CLOEXEC)?;
    Ok(memfd)
}

/// Creates a second, write-only open file description of a memfd.
fn open_again(fd: i32) -> Result<Descriptor> {
    // /proc/self/fd is empty once the main thread has exited.
    let mut bytes = [0; 40];
    write!(&mut bytes[..], "/proc/thread-self/fd/{fd}").map_err(|_| Errno(libc::EBADF))?;
    let path = CStr::from_bytes_until_nul(&bytes).unwrap_or_default();
    syscalls::open(path, libc::O_WRONLY | libc::O_CLOEXEC, 0).map(Descriptor)
}

/// True if `fd`, a memfd with these attributes, was made by [`create`].
pub fn is_ours(fd: i32, stat: &libc::stat) -> bool {
    let seals = || syscalls::fcntl(fd, libc::F_GET_SEALS, 0);
    stat.st_mode & 0o777 == MODE && seals().is_ok_and(|seals| seals & libc::F_SEAL_WRITE != 0)
}

/// The attributes of `fd` if it is a memfd or a file on tmpfs, and `None` if it is of another kind
/// or not open. Unlike fstat(2), this cannot block on a network file system.
///
/// # Errors
/// The kernel's error.
pub fn stat(fd: i32) -> Result<Option<libc::stat>> {
    match syscalls::fcntl(fd, libc::F_GET_SEALS, 0).and_then(|_| syscalls::fstat(fd)) {
        Ok(stat) => Ok(Some(stat)),
        Err(Errno(libc::ENOMEM)) => Err(Errno(libc::ENOMEM)),
        Err(_) => Ok(None),
    }
}

/// Reads the process's file size limit (`ulimit -f`). This is done once per connection, because
/// otherwise every open and every extending write would have to read it.
pub fn load_size_limit() {
    SIZE_MAX.store(syscalls::file_size_max(), Ordering::Relaxed);
}

/// Sets the size that fstat(2) reports.
pub fn set_size(fd: i32, size: u64) {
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

/// Detects in constant time whether a close was the last one of an open file description.
///
/// The kernel releases a flock(2) lock when the last duplicate is closed, in any process. The lock
/// is taken only just before the close, so the program's own locking cannot have removed it.
pub struct LastCloseProbe(Descriptor);

impl LastCloseProbe {
    /// Call this before closing `fd`.
    ///
    /// # Errors
    /// The kernel's error, typically `EMFILE`.
    pub fn new(fd: i32) -> Result<Self> {
        let second = open_again(fd)?;
        syscalls::flock(fd, libc::LOCK_SH | libc::LOCK_NB)?;
        Ok(Self(second))
    }

    /// True if no duplicate remains.
    pub fn was_last(&self) -> bool {
        syscalls::flock(self.0.fd(), libc::LOCK_EX | libc::LOCK_NB).is_ok()
    }

    /// The descriptor on which flock(2) succeeds once no duplicate remains.
    pub fn into_fd(self) -> OwnedFd {
        // SAFETY: the probe has owned the descriptor.
        unsafe { OwnedFd::from_raw_fd(self.0.into_fd()) }
    }
}

/// Lists all descriptors of the process. Without /proc, it lists numbers that may not be open.
///
/// # Errors
/// The kernel's error, typically `EMFILE`.
pub fn all_descriptors() -> Result<Vec<i32>> {
    /// Offsets in `struct linux_dirent64`.
    const RECORD_LEN_AT: usize = 16;
    const NAME_AT: usize = 19;
    let flags = libc::O_RDONLY | libc::O_DIRECTORY | libc::O_CLOEXEC;
    let directory = match syscalls::open(c"/proc/thread-self/fd", flags, 0) {
        Err(Errno(libc::ENOENT)) => return Ok((0..SCANNED_WITHOUT_PROC).collect()),
        opened => Descriptor(opened?),
    };
    let (mut all, mut buffer) = (Vec::new(), [0; 4_096]);
    loop {
        let mut records = syscalls::getdents(directory.0, &mut buffer)?;
        if records.is_empty() {
            return Ok(all);
        }
        while let Some(&[low, high, _]) = records.get(RECORD_LEN_AT..NAME_AT) {
            let len = usize::from(u16::from_ne_bytes([low, high]));
            let name = records.get(NAME_AT..len).ok_or(Errno(libc::EIO))?;
            let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
            all.extend(std::str::from_utf8(name).ok().and_then(|name| name.parse::<i32>().ok()));
            records = &records[len..];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_reports_only_the_last_close() {
        let first = create().expect("a memfd");
        let second = Descriptor(syscalls::fcntl(first.0, libc::F_DUPFD, 0).expect("a duplicate"));
        for (descriptor, is_last) in [(first, false), (second, true)] {
            let probe = LastCloseProbe::new(descriptor.0).expect("a probe");
            drop(descriptor);
            assert_eq!(probe.was_last(), is_last);
        }
    }

    #[test]
    fn listing_spans_several_buffers() {
        let many: Vec<Descriptor> = (0..400).map(|_| create().expect("a memfd")).collect();
        let listed = all_descriptors().expect("a listing");
        assert!(many.iter().all(|descriptor| listed.contains(&descriptor.0)));
    }
}
