//! Ends a park from another thread.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::driver::Unpark;

/// An eventfd that the ring reads, plus two flags that avoid most writes to it. A spinning driver
/// sees `notified` without a system call.
pub(crate) struct Wakeup {
    event: OwnedFd,
    notified: AtomicBool,
    sleeping: AtomicBool,
}

impl Wakeup {
    pub(crate) fn new() -> io::Result<Self> {
        // The eventfd must be blocking: io_uring would return EAGAIN immediately on a non-blocking
        // one.
        // SAFETY: creates a descriptor and takes no pointers.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new and has no other owner.
        let event = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok(Self { event, notified: AtomicBool::new(false), sleeping: AtomicBool::new(false) })
    }

    pub(crate) fn raw_fd(&self) -> RawFd {
        self.event.as_raw_fd()
    }

    /// Returns and clears the flag that `unpark` sets.
    pub(crate) fn take(&self) -> bool {
        self.notified.swap(false, Ordering::SeqCst)
    }

    /// Announces a sleep. Returns false if `unpark` has been called meanwhile.
    pub(crate) fn begin_sleep(&self) -> bool {
        self.sleeping.store(true, Ordering::SeqCst);
        if self.take() {
            self.sleeping.store(false, Ordering::SeqCst);
            return false;
        }
        true
    }

    /// Ends a sleep. A later write to the eventfd only makes the next sleep return early.
    pub(crate) fn end_sleep(&self) {
        self.sleeping.store(false, Ordering::SeqCst);
        self.notified.store(false, Ordering::SeqCst);
    }
}

impl Unpark for Wakeup {
    fn unpark(&self) {
        let already = self.notified.swap(true, Ordering::SeqCst);
        if !already && self.sleeping.load(Ordering::SeqCst) {
            let one = 1_u64;
            // SAFETY: the buffer has eight readable bytes. The write could block only with the
            // counter near 2^64.
            unsafe { libc::write(self.raw_fd(), (&raw const one).cast(), 8) };
        }
    }
}
