//! Registration of buffers and files with the ring.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;

use super::fd::RingFd;
use super::ring::Ring;
use super::{Backend, RingOwner, Uring};
use crate::buf::BufPool;
use crate::private_fd::GuardedFd;

/// The kernel's size limit for one registered buffer.
const FIXED_BUFFER_BYTES_MAX: usize = 1 << 30;
/// Size of the table of registered buffers: 4 TiB in buffers of 1 GiB.
const FIXED_BUFFERS_MAX: u16 = 4096;

#[derive(Default)]
pub(super) struct Registered {
    pools: Vec<Pool>,
    buffer_count: u16,
    free_files: Vec<u32>,
    warned: bool,
}

struct Pool {
    /// Keeps the region mapped while it is registered.
    pool: BufPool,
    base: usize,
    bytes: usize,
    first_index: u16,
}

impl Registered {
    /// Index of the registered buffer that contains `len` bytes at `start`. A slab never spans two,
    /// because slabs stay within 1 MiB pages and the boundaries are aligned to those.
    fn index_of(&self, start: usize, len: usize) -> Option<u16> {
        let pool = self
            .pools
            .iter()
            .find(|pool| start.checked_sub(pool.base).is_some_and(|at| at + len <= pool.bytes))?;
        let index = u16::try_from((start - pool.base) / FIXED_BUFFER_BYTES_MAX).ok()?;
        Some(pool.first_index + index)
    }

    fn warn(&mut self, what: &str, error: &std::io::Error) {
        if !std::mem::replace(&mut self.warned, true) {
            tracing::warn!(
                %error,
                "cannot register {what} with io_uring (check ulimit -l or LimitMEMLOCK); \
                 continuing with slightly slower I/O"
            );
        }
    }
}

impl Ring {
    pub(super) fn make_file_table(&self, files: u32) {
        if files == 0 {
            return;
        }
        let result = self.uring().submitter().register_files_sparse(files);
        let mut registered = self.registered.borrow_mut();
        match result {
            Ok(()) => registered.free_files = (0..files).rev().collect(),
            Err(error) => registered.warn("files", &error),
        }
    }

    fn register_file(self: &Rc<Self>, fd: OwnedFd) -> RingFd {
        let index = self.may_enter().then(|| self.registered.borrow_mut().free_files.pop());
        let Some(Some(index)) = index else {
            return RingFd::new(fd, None);
        };
        let result = self.uring().submitter().register_files_update(index, &[fd.as_raw_fd()]);
        match result {
            Ok(_) => RingFd::new(fd, Some((Rc::downgrade(self), index))),
            Err(error) => {
                let mut registered = self.registered.borrow_mut();
                registered.free_files.push(index);
                registered.warn("a file", &error);
                RingFd::new(fd, None)
            }
        }
    }

    pub(super) fn unregister_file(&self, index: u32) {
        if !self.may_enter() {
            return;
        }
        let result = self.uring().submitter().register_files_update(index, &[-1]);
        match result {
            Ok(_) => self.registered.borrow_mut().free_files.push(index),
            Err(error) => tracing::warn!(%error, "cannot unregister a file from io_uring"),
        }
    }

    fn register_pool(&self, pool: &BufPool) -> bool {
        let mut registered = self.registered.borrow_mut();
        if registered.pools.iter().any(|known| known.pool.same_as(pool)) {
            return true;
        }
        let result = self.add_pool(&mut registered, pool);
        match result {
            Ok(()) => true,
            Err(error) => {
                registered.warn("the buffer pool", &error);
                false
            }
        }
    }

    fn add_pool(&self, registered: &mut Registered, pool: &BufPool) -> std::io::Result<()> {
        let uring = self.uring();
        let submitter = uring.submitter();
        if registered.pools.is_empty() && registered.buffer_count == 0 {
            submitter.register_buffers_sparse(u32::from(FIXED_BUFFERS_MAX))?;
        }
        let (base, bytes) = pool.region();
        let mut iovecs = Vec::new();
        for at in (0..bytes).step_by(FIXED_BUFFER_BYTES_MAX) {
            iovecs.push(libc::iovec {
                iov_base: base.wrapping_add(at).cast(),
                iov_len: FIXED_BUFFER_BYTES_MAX.min(bytes - at),
            });
        }
        let first_index = registered.buffer_count;
        let count = u16::try_from(iovecs.len()).map_err(std::io::Error::other)?;
        let end = first_index.checked_add(count).filter(|end| *end <= FIXED_BUFFERS_MAX);
        let end = end.ok_or_else(|| std::io::Error::from_raw_os_error(libc::ENOSPC))?;
        // The indexes are not reclaimed on failure, because some may have been registered.
        registered.buffer_count = end;
        // SAFETY: the region stays mapped: `Pool` keeps the pool alive as long as the ring.
        unsafe { submitter.register_buffers_update(u32::from(first_index), &iovecs, None)? };
        let (base, pool) = (base as usize, pool.clone());
        registered.pools.push(Pool { pool, base, bytes, first_index });
        Ok(())
    }

    pub(super) fn fixed_buffer(&self, start: *const u8, len: usize) -> Option<u16> {
        self.registered.borrow().index_of(start as usize, len)
    }
}

impl Uring {
    /// Takes ownership of a descriptor without registering it. Used for sockets.
    pub fn adopt(&self, fd: OwnedFd) -> RingFd {
        RingFd::new(fd, None)
    }

    /// True if the process belongs to another program, which may take any descriptor.
    pub fn shares_descriptors(&self) -> bool {
        match &self.backend {
            Backend::Ring(ring) => ring.owner == RingOwner::Process,
            Backend::Epoll(poller) => poller.owner == RingOwner::Process,
        }
    }

    /// Like [`Self::adopt`]. If [`Self::shares_descriptors`], the descriptor also becomes
    /// [private](crate::private_fd), which changes its number.
    ///
    /// # Errors
    /// A shortage of descriptors or memory.
    pub fn adopt_private(&self, fd: OwnedFd) -> io::Result<RingFd> {
        if self.shares_descriptors() {
            Ok(RingFd::guarded(GuardedFd::private(fd)?, None))
        } else {
            Ok(self.adopt(fd))
        }
    }

    /// Looks for private descriptors that the program has closed or replaced. That produces no
    /// event and may disable wake-ups, so a library must call this from a periodic timer.
    pub fn check_descriptors(&self) {
        match &self.backend {
            Backend::Ring(ring) => ring.check_descriptors(),
            Backend::Epoll(poller) => poller.check_descriptors(),
        }
    }

    /// Takes ownership of a descriptor and registers it if the table has a free slot. Used for the
    /// few descriptors with most of the traffic (devices).
    pub fn register_fd(&self, fd: OwnedFd) -> RingFd {
        match &self.backend {
            Backend::Ring(ring) => ring.register_file(fd),
            Backend::Epoll(_) => self.adopt(fd),
        }
    }

    /// Reserves the thread and the descriptor that the epoll driver needs for I/O on a file. A later
    /// shortage of either then cannot fail an operation, which would look like a device error.
    ///
    /// # Errors
    /// A shortage of threads or descriptors.
    pub fn prepare_file(&self, fd: &RingFd) -> io::Result<()> {
        match &self.backend {
            Backend::Ring(_) => Ok(()),
            Backend::Epoll(_) => fd.threads().map(|_| ()),
        }
    }

    /// Registers a pool's memory, so that I/O on its buffers need not pin pages each time. This
    /// faults in and pins the whole pool. Returns false, and warns once, if the kernel refuses. I/O
    /// still works then. The epoll driver registers nothing.
    pub fn register_pool(&self, pool: &BufPool) -> bool {
        matches!(&self.backend, Backend::Ring(ring) if ring.may_enter() && ring.register_pool(pool))
    }

    /// Number of operations in flight.
    pub fn operations_running(&self) -> usize {
        match &self.backend {
            Backend::Ring(ring) => ring.tasks_running(),
            Backend::Epoll(poller) => poller.operations_running(),
        }
    }
}
