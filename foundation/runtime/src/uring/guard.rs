//! Keeps a process-owned ring from using descriptors that the program has taken.
//!
//! Without its descriptor, a ring can neither submit nor cancel. The kernel may still write to the
//! buffers of its requests, so they cannot be returned to their owners either. Such a ring is
//! *lost*: it is never entered again, and its owner must leak the executor and start a new one.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use io_uring::IoUring;

use crate::private_fd::Reservation;

pub(super) struct RingGuard {
    ring: Reservation,
    /// The slots of queued requests. The kernel looks up their descriptors only at submission.
    pub(super) unsubmitted: RefCell<Vec<u64>>,
    /// Shared with the sleeper.
    pub(super) is_lost: Arc<AtomicBool>,
}

impl RingGuard {
    /// Moves a new ring to a private descriptor.
    pub(super) fn relocate(original: IoUring) -> io::Result<(IoUring, Self)> {
        // SAFETY: the descriptor is open while `original` exists.
        let copy = unsafe { BorrowedFd::borrow_raw(original.as_raw_fd()) }.try_clone_to_owned()?;
        let (copy, parameters) = (copy.into_raw_fd(), original.params().clone());
        drop(original);
        // SAFETY: this function owns `copy`, and passes it on to the ring that these parameters
        // describe.
        let (uring, ring) = unsafe {
            let ring =
                Reservation::relocate(copy).inspect_err(|_| drop(OwnedFd::from_raw_fd(copy)))?;
            (IoUring::from_fd(ring.number(), parameters)?, ring)
        };
        Ok((uring, Self { ring, unsubmitted: RefCell::default(), is_lost: Arc::default() }))
    }

    /// True if the ring may be entered. `is_intact` checks the descriptor of a queued request.
    pub(super) fn check(&self, is_intact: impl Fn(u64) -> bool) -> bool {
        if self.is_lost.load(Ordering::Relaxed) {
            return false;
        }
        let is_usable =
            self.ring.is_intact() && self.unsubmitted.borrow().iter().all(|slot| is_intact(*slot));
        if !is_usable {
            self.set_lost();
        }
        is_usable
    }

    pub(super) fn set_lost(&self) {
        self.is_lost.store(true, Ordering::Relaxed);
    }
}
