//! File descriptors that stay open while operations use them.

use std::cell::OnceCell;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::rc::{Rc, Weak};

use super::epoll::{FileThreads, Readiness};
use super::ring::Ring;
use crate::private_fd::GuardedFd;

/// A descriptor for use with a ring. It is closed once the last clone is dropped and its last
/// operation has completed, so an operation can never reach another file that reuses the number.
#[derive(Clone)]
pub struct RingFd {
    inner: Rc<Inner>,
}

struct Inner {
    /// Index in the ring's table of registered files.
    registered: Option<(Weak<Ring>, u32)>,
    fd: GuardedFd,
    /// Used only by the epoll driver.
    readiness: Readiness,
    /// Used only by the epoll driver, for a file.
    threads: OnceCell<FileThreads>,
}

/// A reference that does not keep the descriptor open.
pub(super) struct WeakFd(Weak<Inner>);

impl WeakFd {
    pub(super) fn upgrade(&self) -> Option<RingFd> {
        self.0.upgrade().map(|inner| RingFd { inner })
    }
}

impl RingFd {
    pub(super) fn new(fd: OwnedFd, registered: Option<(Weak<Ring>, u32)>) -> Self {
        Self::guarded(GuardedFd::plain(fd), registered)
    }

    pub(super) fn guarded(fd: GuardedFd, registered: Option<(Weak<Ring>, u32)>) -> Self {
        let (readiness, threads) = Default::default();
        Self { inner: Rc::new(Inner { registered, fd, readiness, threads }) }
    }

    pub(super) fn downgrade(&self) -> WeakFd {
        WeakFd(Rc::downgrade(&self.inner))
    }

    pub(super) fn readiness(&self) -> &Readiness {
        &self.inner.readiness
    }

    /// The threads for the file's operations. The first call starts one.
    pub(super) fn threads(&self) -> std::io::Result<&FileThreads> {
        if let Some(threads) = self.inner.threads.get() {
            return Ok(threads);
        }
        self.checked()?;
        let threads = FileThreads::start(self.as_fd())?;
        Ok(self.inner.threads.get_or_init(|| threads))
    }

    /// The descriptor's number, for immediate use.
    ///
    /// # Errors
    /// The descriptor is private, and the program has closed or replaced it.
    pub fn checked(&self) -> std::io::Result<RawFd> {
        self.inner.fd.checked()
    }

    pub(super) fn index(&self) -> Option<u32> {
        self.inner.registered.as_ref().map(|(_, index)| *index)
    }

    /// Whether the file is registered with the ring, which saves a reference count update per
    /// operation.
    pub fn is_registered(&self) -> bool {
        self.inner.registered.is_some()
    }

    /// Shuts down one or both directions of a connection immediately. Pending receives then return
    /// 0.
    ///
    /// # Errors
    /// The error of shutdown(2).
    pub fn shutdown(&self, how: std::net::Shutdown) -> std::io::Result<()> {
        let how = match how {
            std::net::Shutdown::Read => libc::SHUT_RD,
            std::net::Shutdown::Write => libc::SHUT_WR,
            std::net::Shutdown::Both => libc::SHUT_RDWR,
        };
        // SAFETY: takes no pointers.
        match unsafe { libc::shutdown(self.checked()?, how) } {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        }
    }
}

impl AsRawFd for RingFd {
    fn as_raw_fd(&self) -> RawFd {
        self.inner.fd.as_raw_fd()
    }
}

impl AsFd for RingFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.inner.fd.as_fd()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.readiness.unregister(self.fd.as_raw_fd());
        // The ring's table holds the file open (and locked) too.
        if let Some((ring, index)) = self.registered.take()
            && let Some(ring) = ring.upgrade()
        {
            ring.unregister_file(index);
        }
    }
}
