//! The probe's temporary directory.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, Mode, mkdirat, unlinkat};
use rustix::time::Timespec;

use crate::BfsError;
use crate::posix::identity::random;
use crate::posix::sys;

/// FUSE closes files asynchronously, and keeps an unlinked file under a hidden name until then.
/// The removal of the directory is therefore retried.
const REMOVE_ATTEMPTS: u32 = 100;
const REMOVE_DELAY: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };

/// A directory that is removed on drop. It is reached only through descriptors, because users may
/// be able to rename entries of its parent.
pub(super) struct Scratch<'a> {
    parent: BorrowedFd<'a>,
    name: String,
    fd: OwnedFd,
}

impl<'a> Scratch<'a> {
    pub fn create(parent: BorrowedFd<'a>) -> Result<Self, BfsError> {
        let name = format!(".burstbay-probe.{:016x}", random()?);
        let path = CString::new(name.as_str()).expect("no zero byte");
        mkdirat(parent, &path, Mode::RWXU)?;
        match sys::open_without_links(parent, &path, libc::O_RDONLY | libc::O_DIRECTORY, 0) {
            Ok(fd) => Ok(Self { parent, name, fd }),
            Err(error) => {
                let _ = unlinkat(parent, &path, AtFlags::REMOVEDIR);
                Err(error)
            }
        }
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    pub fn open(&self, name: &CStr, flags: i32) -> Result<OwnedFd, BfsError> {
        sys::open_without_links(self.fd(), name, flags, 0o600)
    }

    pub fn create_file(&self, name: &CStr) -> Result<OwnedFd, BfsError> {
        self.open(name, libc::O_RDWR | libc::O_CREAT | libc::O_EXCL)
    }
}

impl Drop for Scratch<'_> {
    fn drop(&mut self) {
        let path = format!("/proc/self/fd/{}/{}", self.parent.as_raw_fd(), self.name);
        for attempt in 1..=REMOVE_ATTEMPTS {
            let Err(error) = std::fs::remove_dir_all(&path) else { return };
            if attempt == REMOVE_ATTEMPTS {
                tracing::warn!(%error, name = self.name, "cannot remove the probe's directory");
            }
            let _ = rustix::thread::nanosleep(&REMOVE_DELAY);
        }
    }
}
