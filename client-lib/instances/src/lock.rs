//! File locks that show on other hosts whether a process lives. They are `fcntl` locks, which the
//! servers need on a shared file system anyway.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use bb_staging::error::{Result, cannot};
use libc::{F_OFD_GETLK, F_OFD_SETLK, F_RDLCK, F_UNLCK, F_WRLCK, c_int};

/// A lock, which is released on drop.
pub struct Lock(File);

/// Returns the type of lock that the kernel has written back.
fn call(file: &File, command: c_int, kind: c_int) -> io::Result<c_int> {
    // SAFETY: all zeros is a valid `flock` for the whole file, and it lives through the call.
    unsafe {
        let mut lock: libc::flock = std::mem::zeroed();
        lock.l_type = kind.try_into().unwrap_or_default();
        match libc::fcntl(file.as_raw_fd(), command, &raw mut lock) {
            0 => Ok(lock.l_type.into()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl Lock {
    /// Returns `None` if another process has the lock.
    pub fn exclusive(path: &Path) -> Result<Option<Self>> {
        Self::take(path, F_WRLCK)
    }

    /// Returns `None` if another process has the lock exclusively.
    pub fn shared(path: &Path) -> Result<Option<Self>> {
        Self::take(path, F_RDLCK)
    }

    fn take(path: &Path, kind: c_int) -> Result<Option<Self>> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
        let file = file.map_err(cannot("open", path))?;
        match call(&file, F_OFD_SETLK, kind) {
            Ok(_) => Ok(Some(Self(file))),
            Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) => {
                Ok(None)
            }
            Err(error) => Err(cannot("lock", path)(error)),
        }
    }

    /// An error is no evidence that the holder is gone, so it counts as true.
    pub fn is_held(path: &Path) -> bool {
        match File::open(path).and_then(|file| call(&file, F_OFD_GETLK, F_WRLCK)) {
            Ok(kind) => kind != F_UNLCK,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Sets the file's mtime, as a sign of life for hosts that do not see the lock.
    pub fn touch(&self) {
        // SAFETY: a null pointer stands for the current time.
        unsafe { libc::futimens(self.0.as_raw_fd(), std::ptr::null()) };
    }
}
