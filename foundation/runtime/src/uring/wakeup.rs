//! Ends a park from another thread.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::driver::Unpark;
use crate::private_fd::GuardedFd;

/// An eventfd that the driver watches, plus two flags that avoid most writes to it. A spinning driver
/// sees `notified` without a system call.
pub(crate) struct Wakeup {
    event: Mutex<GuardedFd>,
    notified: AtomicBool,
    sleeping: AtomicBool,
}

fn eventfd() -> io::Result<OwnedFd> {
    // The eventfd must be blocking: io_uring would return EAGAIN immediately on a non-blocking one.
    // SAFETY: creates a descriptor and takes no pointers.
    let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

impl Wakeup {
    /// For a process that controls all its descriptors.
    pub(crate) fn plain() -> io::Result<Self> {
        Ok(Self::new(GuardedFd::plain(eventfd()?)))
    }

    /// For a library inside another program.
    pub(crate) fn private() -> io::Result<Self> {
        GuardedFd::private(eventfd()?).map(Self::new)
    }

    const fn new(event: GuardedFd) -> Self {
        let event = Mutex::new(event);
        Self { event, notified: AtomicBool::new(false), sleeping: AtomicBool::new(false) }
    }

    fn event(&self) -> MutexGuard<'_, GuardedFd> {
        self.event.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn raw_fd(&self) -> RawFd {
        self.event().as_raw_fd()
    }

    pub(crate) fn is_intact(&self) -> bool {
        self.event().is_intact()
    }

    /// Replaces the eventfd if the program has taken it, and returns its number.
    pub(crate) fn renew(&self) -> io::Result<RawFd> {
        let mut event = self.event();
        if !event.is_intact() {
            *event = GuardedFd::private(eventfd()?)?;
        }
        Ok(event.as_raw_fd())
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
            let event = self.event();
            // If the eventfd is lost, the sleep lasts until the next timer.
            if event.is_intact() {
                // The write could block or fail only with the counter near 2^64.
                let _ = rustix::io::write(&*event, &1_u64.to_ne_bytes());
            }
        }
    }
}
