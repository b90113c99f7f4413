//! The file operations of [`Uring`](crate::uring::Uring) on epoll: blocking system calls on threads.
//!
//! Each file has its own threads, so a hung device delays neither the executor nor another device.

use std::future::Future;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::io::{ReadWriteFlags, pread, pwritev2, retry_on_intr};

use super::Poller;
use crate::buf::{Buf, BufMut};
use crate::thread_pool::ThreadPool;
use crate::uring::fd::RingFd;

/// The most threads that the epoll driver starts for one file, and so the device's queue depth.
pub const FILE_THREADS_MAX: usize = 32;

/// The threads of one file. They finish the queued operations after the file is dropped.
pub(in crate::uring) struct FileThreads {
    pool: ThreadPool,
    /// A duplicate, which the operations keep open and locked.
    fd: Arc<OwnedFd>,
}

impl FileThreads {
    pub(in crate::uring) fn start(fd: BorrowedFd<'_>) -> io::Result<Self> {
        // The callers' buffers bound the queue.
        let pool = ThreadPool::new("file", FILE_THREADS_MAX, usize::MAX);
        pool.start().map_err(io::Error::other)?;
        Ok(Self { pool, fd: Arc::new(fd.try_clone_to_owned()?) })
    }
}

impl Poller {
    /// Queues `call` at once. The thread owns `payload` until the call has returned.
    pub(super) fn on_thread<P, T, F>(
        &self,
        fd: &RingFd,
        mut payload: P,
        call: F,
    ) -> impl Future<Output = (io::Result<T>, P)> + use<P, T, F>
    where
        P: Send + 'static,
        T: Send + 'static,
        F: Fn(&OwnedFd, &mut P) -> rustix::io::Result<T> + Send + 'static,
    {
        let queued = match fd.threads() {
            Ok(threads) => {
                let (fd, in_flight) = (threads.fd.clone(), self.file_operations.clone());
                Ok(threads.pool.run(move || {
                    let result = retry_on_intr(|| call(&fd, &mut payload));
                    (result, payload, in_flight)
                }))
            }
            Err(error) => Err((error, payload)),
        };
        async move {
            match queued {
                Ok(running) => {
                    let (result, payload, _in_flight) =
                        running.await.expect("the pool has a thread and an unlimited queue");
                    (result.map_err(io::Error::from), payload)
                }
                Err((error, payload)) => (Err(error), payload),
            }
        }
    }

    pub(in crate::uring) fn read_at(
        &self,
        fd: &RingFd,
        offset: u64,
        buf: BufMut,
        range: Range<usize>,
    ) -> impl Future<Output = (io::Result<usize>, BufMut)> + use<> {
        self.on_thread(fd, buf, move |fd: &OwnedFd, buf: &mut BufMut| {
            let target: &mut [u8] = &mut buf[range.clone()];
            pread(fd, target, offset)
        })
    }

    pub(in crate::uring) fn write_at(
        &self,
        fd: &RingFd,
        offset: u64,
        buf: Buf,
        durable: bool,
    ) -> impl Future<Output = io::Result<usize>> + use<> {
        let flags = if durable { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
        let written = self.on_thread(fd, buf, move |fd: &OwnedFd, buf: &mut Buf| {
            pwritev2(fd, &[IoSlice::new(&buf[..])], offset, flags)
        });
        async move { written.await.0 }
    }

    /// Calls `fdatasync` if `data_only`, and otherwise `fsync`.
    pub(in crate::uring) fn flush(
        &self,
        fd: &RingFd,
        data_only: bool,
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let flushed = self.on_thread(fd, (), move |fd: &OwnedFd, _: &mut ()| {
            if data_only { rustix::fs::fdatasync(fd) } else { rustix::fs::fsync(fd) }
        });
        async move { flushed.await.0 }
    }
}
