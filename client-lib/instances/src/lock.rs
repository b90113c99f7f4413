//! File locks that show on other hosts whether a process lives. They are `fcntl` locks, which the
//! servers need on a shared file system anyway.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use bb_staging::error::{Result, cannot};
use libc::{F_OFD_SETLK, F_RDLCK, F_UNLCK, F_WRLCK, c_int};

/// Together, these outlast the tests of many processes.
const ATTEMPTS: u32 = 2_000;
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A lock, which is released on drop.
pub struct Lock(File);

/// Returns false if another lock is in the way.
fn try_lock(file: &File, kind: c_int) -> io::Result<bool> {
    // SAFETY: all zeros is a valid `flock` for the whole file, and it lives through the call.
    let result = unsafe {
        let mut lock: libc::flock = std::mem::zeroed();
        lock.l_type = kind.try_into().unwrap_or_default();
        libc::fcntl(file.as_raw_fd(), F_OFD_SETLK, &raw mut lock)
    };
    if result == 0 {
        return Ok(true);
    }
    let error = io::Error::last_os_error();
    if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) {
        Ok(false)
    } else {
        Err(error)
    }
}

/// Takes a lock for a moment, because BeeGFS answers `F_OFD_GETLK` from this host's locks alone. An
/// error is no evidence that the holder is gone, so it counts as true.
fn is_refused(path: &Path, kind: c_int) -> bool {
    let file = match File::options().read(true).write(kind == F_WRLCK).open(path) {
        Ok(file) => file,
        Err(error) => return error.kind() != io::ErrorKind::NotFound,
    };
    let is_free = try_lock(&file, kind).unwrap_or(false);
    if is_free {
        // A child of another thread may have inherited the descriptor.
        let _ = try_lock(&file, F_UNLCK);
    }
    !is_free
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
        for _ in 0..ATTEMPTS {
            if try_lock(&file, kind).map_err(cannot("lock", path))? {
                return Ok(Some(Self(file)));
            }
            if kind == F_WRLCK && Self::is_held(path) {
                break;
            }
            // Another process is testing the lock.
            crate::process::sleep(RETRY_INTERVAL);
        }
        Ok(None)
    }

    /// Whether a process has a lock from [`Self::exclusive`].
    pub fn is_held(path: &Path) -> bool {
        is_refused(path, F_RDLCK)
    }

    /// Whether a process has a lock from [`Self::shared`], or makes this test at the same moment.
    pub fn is_shared(path: &Path) -> bool {
        is_refused(path, F_WRLCK)
    }

    /// Sets the file's mtime, as a sign of life for hosts that do not see the lock.
    pub fn touch(&self) {
        // SAFETY: a null pointer stands for the current time.
        unsafe { libc::futimens(self.0.as_raw_fd(), std::ptr::null()) };
    }
}
