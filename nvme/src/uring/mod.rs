//! The `io_uring` provider: files and block devices with direct I/O, on either of the runtime's
//! drivers.
//!
//! Dropping an operation's future discards its result but does not cancel it, and a failure still
//! marks the device as failed. Reads and writes run in the task that awaits them, and move to their
//! own task if their future is dropped. All other operations have their own task from the start.

mod create;
mod io;
mod open;
mod presence;
mod smart;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bb_runtime::uring::{RingFd, Uring};
use bb_runtime::{Buf, BufMut, Rt, ThreadPool};

use crate::device::{
    BLOCK_BYTES, Device, DeviceError, DeviceInfo, DeviceStats, Durability, IoFuture, Provider,
    check_range,
};
use crate::flush::Flusher;
use crate::health::Health;

pub use create::create_file;
use open::Access;
pub use open::{OpenError, has_volatile_cache};

/// A file or block device.
pub struct UringDevice {
    core: Rc<Core>,
    flusher: Rc<Flusher<Core>>,
}

/// The state that all operations on a device share.
struct Core {
    rt: Rt,
    uring: Uring,
    fd: RingFd,
    threads: ThreadPool,
    path: PathBuf,
    info: DeviceInfo,
    is_block_device: bool,
    /// The kernel reconnects to a fabrics target without reporting that its cache was lost, so all
    /// writes must be durable.
    writes_through: bool,
    cache_losses: Cell<u64>,
    medium: open::Medium,
    presence: presence::Presence,
    stats: RefCell<DeviceStats>,
    health: Cell<Option<Health>>,
    /// Set to the reason once the device has failed.
    failed: RefCell<Option<String>>,
}

impl UringDevice {
    /// Opens the file or block device at `path` and locks it, so that no second process or server
    /// can write to it. `threads` runs the few blocking calls that `io_uring` cannot make.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(
        rt: &Rt,
        uring: &Uring,
        threads: &ThreadPool,
        path: impl Into<PathBuf>,
    ) -> Result<Self, OpenError> {
        Self::open_with(rt, uring, threads, path.into(), Access::Exclusive).await
    }

    /// Opens a device that a server may be using. It takes no lock, and writes fail.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open_read_only(
        rt: &Rt,
        uring: &Uring,
        threads: &ThreadPool,
        path: impl Into<PathBuf>,
    ) -> Result<Self, OpenError> {
        Self::open_with(rt, uring, threads, path.into(), Access::ReadOnly).await
    }

    /// Opens a device that another reactor of this process has opened and locked.
    pub(crate) async fn open_shared(
        rt: &Rt,
        uring: &Uring,
        threads: &ThreadPool,
        path: PathBuf,
    ) -> Result<Self, OpenError> {
        Self::open_with(rt, uring, threads, path, Access::Shared).await
    }

    async fn open_with(
        rt: &Rt,
        uring: &Uring,
        threads: &ThreadPool,
        path: PathBuf,
        access: Access,
    ) -> Result<Self, OpenError> {
        let opened = open::open(rt, &path, access).await?;
        let core = Rc::new(Core {
            rt: rt.clone(),
            uring: uring.clone(),
            presence: presence::Presence::of(&opened.fd),
            fd: uring.register_fd(opened.fd),
            threads: threads.clone(),
            info: DeviceInfo {
                name: path.display().to_string(),
                capacity_bytes: opened.capacity_bytes,
                volatile_cache: opened.volatile_cache,
                provider: Provider::IoUring,
            },
            path,
            is_block_device: opened.is_block_device,
            writes_through: opened.may_be_remote && opened.volatile_cache,
            cache_losses: Cell::new(0),
            medium: opened.medium,
            stats: RefCell::default(),
            health: Cell::default(),
            failed: RefCell::default(),
        });
        let failed = |source| OpenError::Io { path: core.path.clone(), source };
        uring.prepare_file(&core.fd).map_err(failed)?;
        if opened.is_nvme && access == Access::Exclusive {
            drop(rt.spawn(smart::refresh(Rc::downgrade(&core), rt.clone())));
        }
        Ok(Self { flusher: Rc::new(Flusher::new(core.clone())), core })
    }

    /// Starts a read or write in the caller's task. It runs to completion even if the future is
    /// dropped.
    fn run_inline<T: 'static>(
        &self,
        operation: impl Future<Output = Result<T, DeviceError>> + 'static,
    ) -> IoFuture<T> {
        if let Err(error) = self.core.alive() {
            return Box::pin(std::future::ready(Err(error)));
        }
        let mut operation: IoFuture<T> = Box::pin(operation);
        // Poll once to queue the request now, as a spawned task would, and not at the first await.
        match operation.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Box::pin(std::future::ready(result)),
            Poll::Pending => {
                Box::pin(SpawnOnDrop { rt: self.core.rt.clone(), operation: Some(operation) })
            }
        }
    }

    /// Runs an operation in its own task, so that it completes even if the future is dropped.
    fn run_spawned<T: 'static>(
        &self,
        operation: impl Future<Output = Result<T, DeviceError>> + 'static,
    ) -> IoFuture<T> {
        if let Err(error) = self.core.alive() {
            return Box::pin(std::future::ready(Err(error)));
        }
        let running = self.core.rt.spawn(operation);
        Box::pin(async move {
            running
                .await
                .unwrap_or_else(|_| Err(DeviceError::Failed("its reactor has stopped".to_owned())))
        })
    }

    fn check(&self, offset: u64, len: usize, address: *const u8) -> Result<(), DeviceError> {
        let len = len as u64;
        if !(address as u64).is_multiple_of(BLOCK_BYTES) {
            return Err(DeviceError::Range { offset, len });
        }
        check_range(&self.core.info, offset, len)
    }
}

/// An operation that runs in the task that awaits it, and is spawned only if it is dropped early. A
/// separate task would cost as much as all the rest of a small read.
struct SpawnOnDrop<T: 'static> {
    rt: Rt,
    /// `None` once the operation has completed.
    operation: Option<IoFuture<T>>,
}

impl<T> Future for SpawnOnDrop<T> {
    type Output = Result<T, DeviceError>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let operation = self.operation.as_mut().expect("not polled after completion");
        let result = std::task::ready!(operation.as_mut().poll(cx));
        self.operation = None;
        Poll::Ready(result)
    }
}

impl<T> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        if let Some(rest) = self.operation.take() {
            drop(self.rt.spawn(rest));
        }
    }
}

fn rejected<T: 'static>(error: DeviceError) -> IoFuture<T> {
    Box::pin(std::future::ready(Err(error)))
}

impl Device for UringDevice {
    fn info(&self) -> &DeviceInfo {
        &self.core.info
    }

    fn read(&self, offset: u64, buf: BufMut) -> IoFuture<BufMut> {
        match self.check(offset, buf.len(), buf.as_ptr()) {
            Ok(()) => self.run_inline(self.core.clone().read(offset, buf)),
            Err(error) => rejected(error),
        }
    }

    fn write(&self, offset: u64, buf: Buf, durability: Durability) -> IoFuture<()> {
        match self.check(offset, buf.len(), buf.as_ptr()) {
            Ok(()) => self.run_inline(self.core.clone().write(offset, buf, durability)),
            Err(error) => rejected(error),
        }
    }

    fn flush(&self) -> IoFuture<()> {
        // Join now, not when the task runs, so that the flush covers the writes completed before
        // this call.
        let flushed = self.flusher.join();
        self.run_spawned(flushed)
    }

    fn unmap(&self, offset: u64, len: u64) -> IoFuture<()> {
        match check_range(&self.core.info, offset, len) {
            Ok(()) => self.run_spawned(self.core.clone().unmap(offset, len)),
            Err(error) => rejected(error),
        }
    }

    fn is_file(&self) -> bool {
        !self.core.is_block_device
    }

    fn deallocate(&self, offset: u64, len: u64) -> IoFuture<()> {
        match check_range(&self.core.info, offset, len) {
            Ok(()) if self.is_file() => self.run_spawned(self.core.clone().punch_hole(offset, len)),
            Ok(()) => self.unmap(offset, len),
            Err(error) => rejected(error),
        }
    }

    fn stats(&self) -> DeviceStats {
        self.core.stats.borrow().clone()
    }

    fn health(&self) -> Option<Health> {
        self.core.health.get()
    }

    fn cache_losses(&self) -> u64 {
        self.core.cache_losses.get()
    }

    fn failure(&self) -> Option<String> {
        let core = &self.core;
        if core.presence.has_ended(&core.fd) {
            core.fail(format!("{} was removed while in use", core.path.display()));
        }
        // A failure is recorded in `failed`.
        let _ = core.check_size();
        core.failed.borrow().clone()
    }
}
