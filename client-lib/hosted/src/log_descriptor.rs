//! The log file's descriptor. It is private, so the log never writes to or closes a file that the
//! program has put at its number.

use std::ffi::CStr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use bb_client::private_fd::{GuardedFd, is_private};

use crate::ffi_boundary::{Errno, Result};
use crate::syscalls;

fn open_private(path: &CStr) -> Result<GuardedFd> {
    let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_APPEND | libc::O_CLOEXEC;
    let fd = syscalls::open(path, flags, 0o644)?;
    // SAFETY: the descriptor is new and has no other owner.
    GuardedFd::private(unsafe { OwnedFd::from_raw_fd(fd) })
        .map_err(|error| Errno(error.raw_os_error().unwrap_or(libc::EIO)))
}

/// Opens a log file for appending.
pub fn open(path: &CStr) -> Result<RawFd> {
    open_private(path).map(GuardedFd::into_raw)
}

/// False if `fd` was a log file that the program has closed or replaced.
pub fn is_usable(fd: RawFd) -> bool {
    fd == libc::STDERR_FILENO || is_private(fd)
}

/// Opens `path` in place of the log file at `fd`. The number stays the same, because another thread
/// may be writing to it.
pub fn reopen(path: &CStr, fd: RawFd) -> Result<()> {
    let new = open_private(path)?;
    if is_private(fd) {
        syscalls::dup2(new.as_raw_fd(), fd)?;
        syscalls::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC)?;
    }
    Ok(())
}

/// Closes a log file, unless the program has taken its number.
///
/// # Safety
/// `fd` is standard error, or a result of [`open`] that is not used again.
pub unsafe fn close(fd: RawFd) {
    if fd != libc::STDERR_FILENO {
        // SAFETY: the caller's guarantee.
        drop(unsafe { GuardedFd::from_private_raw(fd) });
    }
}
