//! The production drivers: one `io_uring` or one epoll instance per executor, behind the same
//! handle. `epoll/mod.rs` describes that driver, and the rest of this page the ring.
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
//! that call returns. That is the cost of not having a dedicated thread. A completion also interrupts
//! the submitting thread as a signal would, so its own `epoll_wait` fails with EINTR (decision 31).

mod choice;
pub(crate) mod clock;
mod driver;
mod epoll;
mod fd;
mod file;
mod guard;
mod net;
mod op;
mod register;
mod ring;
mod sleeper;
mod spin;
#[cfg(test)]
pub(crate) mod tests;
mod wakeup;

use std::io;
use std::rc::Rc;
use std::time::Duration;

use crate::driver::Driver;
use crate::executor::{Executor, Order};

pub use choice::{IoDriver, UnknownDriver};
pub use driver::UringDriver;
pub use epoll::FILE_THREADS_MAX;
pub use fd::RingFd;
pub use net::{Receive, SendBuffer};

/// Which threads may drive a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RingOwner {
    /// The thread that creates it, and no other.
    Thread,
    /// Any thread of the process, one at a time, plus one sleeping thread. Child processes may not:
    /// they share the ring with their parent, so a child must leak the executor and everything that
    /// holds the ring. The ring's descriptors are [private](crate::private_fd).
    Process,
}

/// Options for creating a ring.
#[derive(Clone, Debug)]
pub struct UringOptions {
    /// The driver that [`executor`] creates.
    pub driver: IoDriver,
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
            driver: IoDriver::IoUring,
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
            driver: IoDriver::Auto,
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
    /// The epoll driver could not be created.
    #[error("cannot set up epoll: {0}")]
    Epoll(io::Error),
}

impl UringError {
    /// The errno for a caller: `ENOSYS` if there is no usable `io_uring`, and otherwise the cause.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Unavailable(_) | Self::TooOld(_) => libc::ENOSYS,
            Self::Memory(error) | Self::Io(error) | Self::Epoll(error) => {
                error.raw_os_error().unwrap_or(libc::EIO)
            }
        }
    }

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
/// submitted in the executor's next iteration. With the epoll driver, a socket operation starts at
/// its first poll, and a file operation runs on a thread of that file.
///
/// Dropping the future of a read, write, flush or allocation only discards the result. Dropping one
/// that may wait forever (accept, receive, send, connect, poll) cancels it. A dropped receive loses
/// the bytes it had already consumed, and a dropped send may have been partly sent. The connection
/// must then be closed.
#[derive(Clone)]
pub struct Uring {
    backend: Backend,
}

#[derive(Clone)]
enum Backend {
    Ring(Rc<ring::Ring>),
    Epoll(Rc<epoll::Poller>),
}

impl Uring {
    /// The driver in use, which is never [`IoDriver::Auto`].
    pub const fn driver(&self) -> IoDriver {
        match self.backend {
            Backend::Ring(_) => IoDriver::IoUring,
            Backend::Epoll(_) => IoDriver::Epoll,
        }
    }
}

fn create_driver(options: &UringOptions) -> Result<(Rc<dyn Driver>, Uring), UringError> {
    if options.driver != IoDriver::Epoll {
        match UringDriver::new(options) {
            Ok((driver, uring)) => return Ok((driver, uring)),
            Err(error) if options.driver == IoDriver::IoUring => return Err(error),
            Err(error) => tracing::debug!(%error, "using epoll instead of io_uring"),
        }
    }
    let poller = epoll::Poller::new(options).map_err(UringError::Epoll)?;
    Ok((poller.clone(), Uring { backend: Backend::Epoll(poller) }))
}

/// Creates an executor on a new driver, with its RNG seeded by the kernel.
///
/// # Errors
/// The options require `io_uring` and the kernel has no usable one, or descriptors or memory are
/// short.
pub fn executor(options: &UringOptions) -> Result<(Executor, Uring), UringError> {
    let (driver, uring) = create_driver(options)?;
    let mut seed = [0_u8; 8];
    // SAFETY: the buffer has eight writable bytes. Requests below 256 bytes are never short.
    if unsafe { libc::getrandom(seed.as_mut_ptr().cast(), 8, 0) } != 8 {
        return Err(io::Error::last_os_error().into());
    }
    Ok((Executor::new(driver, Order::Fifo, u64::from_le_bytes(seed)), uring))
}
