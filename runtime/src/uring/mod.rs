//! The production driver: one `io_uring` per executor.
//!
//! Tasks queue operations through a [`Uring`] handle. The driver submits everything queued in one
//! executor iteration with one system call, and reaps completions from shared memory. An
//! operation's state, including its buffers and descriptor, stays in a slab until the kernel
//! reports its completion. Dropping an operation's future therefore never frees or reuses memory
//! that the kernel may still write.
//!
//! A ring has one of two owners:
//!
//! - [`RingOwner::Thread`], for server reactors. Completions are delivered only when that thread
//!   enters the ring, without interrupts.
//! - [`RingOwner::Process`], for the client library. The application's threads drive the ring one
//!   at a time, under the library's lock. One thread may sleep on the ring without the lock while
//!   others submit: it submits nothing and touches no shared memory.
//!
//! Linux ties each request to the thread that submitted it. If that thread exits, the request fails
//! with ECANCELED without any effect. The ring resubmits such a request from the current thread, so
//! callers do not notice. Only `connect` cannot be resubmitted; it polls the socket instead.
//!
//! If the submitting thread is in an uninterruptible system call, its requests complete only when
//! that call returns. That is the cost of not having a dedicated thread.

pub(crate) mod clock;
mod driver;
mod fd;
mod file;
mod net;
mod op;
mod register;
mod ring;
mod sleeper;
#[cfg(test)]
mod tests;
mod wakeup;

use std::io;
use std::rc::Rc;
use std::time::Duration;

use crate::executor::{Executor, Order};

pub use driver::UringDriver;
pub use fd::RingFd;
pub use net::{Receive, SendBuffer};

/// Which threads may drive a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RingOwner {
    /// The thread that creates it, and no other.
    Thread,
    /// Any thread of the process, one at a time, plus one sleeping thread. Child processes may not:
    /// the ring is not mapped after a `fork`, so the child must leak the executor and everything
    /// that holds the ring.
    Process,
}

/// Options for creating a ring.
#[derive(Clone, Debug)]
pub struct UringOptions {
    /// Which threads may drive the ring.
    pub owner: RingOwner,
    /// Size of the submission queue. It does not limit the operations in flight, but an iteration
    /// that queues more needs an extra system call.
    pub submission_entries: u32,
    /// How long an idle driver spins before it sleeps. Each spin is a `sched_yield`, and spinning
    /// ends at the first yield that runs another thread.
    pub spin: Duration,
    /// Maximum number of descriptors registered with the ring.
    pub registered_files: u32,
}

impl UringOptions {
    /// Options for a server reactor.
    pub fn for_reactor() -> Self {
        Self {
            owner: RingOwner::Thread,
            submission_entries: 512,
            // A loopback round trip takes 8-15 us between spinning threads, and over 50 us if it
            // wakes a sleeper. Spinning longer than that never pays.
            spin: Duration::from_micros(50),
            registered_files: 64,
        }
    }

    /// Options for the client library, which never spins. Spinning costs a quarter of its CPU time,
    /// gains nothing on an idle core, and is slower on a contended one.
    pub fn for_library() -> Self {
        Self {
            owner: RingOwner::Process,
            submission_entries: 128,
            spin: Duration::ZERO,
            ..Self::for_reactor()
        }
    }
}

/// Why a ring could not be created.
#[derive(Debug, thiserror::Error)]
pub enum UringError {
    /// The kernel has no `io_uring`, or forbids it.
    #[error(
        "io_uring is not available ({0}): it needs Linux 6.1 or later, kernel.io_uring_disabled=0, \
         and a container profile that permits it"
    )]
    Unavailable(io::Error),
    /// The kernel's `io_uring` lacks a required feature.
    #[error("this kernel's io_uring is too old ({0}): Linux 6.1 or later is needed")]
    TooOld(io::Error),
    /// The locked-memory limit is too low for even the smallest ring.
    #[error("no memory for io_uring ({0}): raise the limit on locked memory (ulimit -l)")]
    Memory(io::Error),
    /// Any other error.
    #[error("cannot set up io_uring: {0}")]
    Io(#[from] io::Error),
}

impl UringError {
    fn from_setup(error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(libc::ENOSYS | libc::EPERM | libc::EACCES) => Self::Unavailable(error),
            Some(libc::EINVAL) => Self::TooOld(error),
            Some(libc::ENOMEM) => Self::Memory(error),
            _ => Self::Io(error),
        }
    }
}

/// Queues operations on a ring. Cheap to clone; belongs to the ring's executor.
///
/// An operation is queued when its method is called, not when its future is first polled, and is
/// submitted in the executor's next iteration.
///
/// Dropping the future of a read, write, flush or allocation only discards the result. Dropping one
/// that may wait forever (accept, receive, send, connect, poll) cancels it. A dropped receive loses
/// the bytes it had already consumed, and a dropped send may have been partly sent. The connection
/// must then be closed.
#[derive(Clone)]
pub struct Uring {
    ring: Rc<ring::Ring>,
}

/// Creates an executor on a new ring, with its RNG seeded by the kernel.
///
/// # Errors
/// The kernel has no usable `io_uring`.
pub fn executor(options: &UringOptions) -> Result<(Executor, Uring), UringError> {
    let (driver, uring) = UringDriver::new(options)?;
    let mut seed = [0_u8; 8];
    // SAFETY: the buffer has eight writable bytes. Requests below 256 bytes are never short.
    if unsafe { libc::getrandom(seed.as_mut_ptr().cast(), 8, 0) } != 8 {
        return Err(io::Error::last_os_error().into());
    }
    Ok((Executor::new(driver, Order::Fifo, u64::from_le_bytes(seed)), uring))
}
