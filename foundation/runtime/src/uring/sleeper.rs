//! Sleeps on a ring while other threads use it.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::clock;
use crate::driver::Sleeper;
use crate::private_fd::{self, GuardedFd};
use crate::time::Instant;

/// `IORING_ENTER_GETEVENTS | IORING_ENTER_EXT_ARG`
const WAIT_FLAGS: libc::c_uint = 1 | 8;

/// The kernel's `struct io_uring_getevents_arg`.
#[repr(C)]
struct WaitArgument {
    signal_mask: u64,
    signal_mask_bytes: u32,
    min_wait_us: u32,
    timeout: u64,
}

/// The kernel's `struct __kernel_timespec`.
#[repr(C)]
struct Timeout {
    seconds: i64,
    nanoseconds: i64,
}

/// Sleeps until the ring has a completion. It submits nothing and does not touch the memory shared
/// with the kernel, which belongs to the thread that holds the executor.
pub(super) struct RingSleeper {
    /// A duplicate descriptor, because the ring may be dropped while a thread sleeps on it.
    ring: GuardedFd,
    /// Shared with the ring.
    is_lost: Arc<AtomicBool>,
    error_logged: AtomicBool,
}

impl RingSleeper {
    pub(super) fn new(ring: BorrowedFd<'_>, is_lost: Arc<AtomicBool>) -> io::Result<Self> {
        let ring = GuardedFd::private(ring.try_clone_to_owned()?)?;
        Ok(Self { ring, is_lost, error_logged: AtomicBool::new(false) })
    }

    fn enter(&self, timeout: Option<&Timeout>) -> io::Result<()> {
        if self.is_lost() {
            return Err(private_fd::lost());
        }
        let timeout = timeout.map_or(0, |timeout| std::ptr::from_ref(timeout) as u64);
        let argument =
            WaitArgument { signal_mask: 0, signal_mask_bytes: 0, min_wait_us: 0, timeout };
        let (submit, complete): (libc::c_uint, libc::c_uint) = (0, 1);
        // SAFETY: the descriptor is a ring's. The argument and the timeout that it points to match
        // the flags and are readable during the call. With nothing to submit, the kernel reads no
        // request.
        let result = unsafe {
            libc::syscall(
                libc::SYS_io_uring_enter,
                self.ring.as_raw_fd(),
                submit,
                complete,
                WAIT_FLAGS,
                &raw const argument,
                size_of::<WaitArgument>(),
            )
        };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

impl Sleeper for RingSleeper {
    fn is_lost(&self) -> bool {
        if !self.ring.is_intact() {
            self.is_lost.store(true, Ordering::Relaxed);
        }
        self.is_lost.load(Ordering::Relaxed)
    }

    fn sleep(&self, deadline: Option<Instant>) {
        let left = deadline.map(|at| at - clock::now());
        if left == Some(Duration::ZERO) {
            return;
        }
        let timeout = left.map(|left| Timeout {
            seconds: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
            nanoseconds: i64::from(left.subsec_nanos()),
        });
        let Err(error) = self.enter(timeout.as_ref()) else { return };
        match error.raw_os_error() {
            // A signal, a timeout or a temporary lack of resources. The caller retries.
            Some(libc::EINTR | libc::ETIME | libc::EBUSY | libc::EAGAIN | libc::ENOMEM) => {}
            _ => {
                if !self.error_logged.swap(true, Ordering::Relaxed) {
                    tracing::error!(
                        %error,
                        "cannot wait on io_uring; polling every millisecond instead"
                    );
                }
                // Without a delay, the caller's loop would occupy the whole core.
                let delay = libc::timespec { tv_sec: 0, tv_nsec: 1_000_000 };
                // SAFETY: `delay` is readable, and the remainder pointer may be null.
                unsafe { libc::nanosleep(&raw const delay, std::ptr::null_mut()) };
            }
        }
    }
}
