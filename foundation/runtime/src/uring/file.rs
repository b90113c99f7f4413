//! Operations on files and block devices.

use std::future::Future;
use std::io;
use std::ops::Range;
use std::rc::Rc;

use futures_util::future::Either;
use io_uring::squeue::Entry;
use io_uring::{opcode, types};

use super::fd::RingFd;
use super::op::{CancelPolicy, Payload, count};
use super::ring::Ring;
use super::{Backend, Uring};
use crate::buf::{Buf, BufMut};

/// Builds a request for a descriptor by its number or by its index in the ring's table.
macro_rules! on_fd {
    ($fd:expr, |$target:ident| $entry:expr) => {
        match $fd.index() {
            Some(index) => {
                let $target = io_uring::types::Fixed(index);
                $entry
            }
            None => {
                let $target = io_uring::types::Fd(std::os::fd::AsRawFd::as_raw_fd($fd));
                $entry
            }
        }
    };
}
pub(super) use on_fd;

/// The kernel's lengths have 32 bits; a slab has at most 1 MiB.
pub(super) fn length(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

impl Uring {
    /// Reads from `offset` into `buf[range]`. Returns the number of bytes read and the buffer. The
    /// read is short at the end of the file or after a signal.
    ///
    /// # Panics
    /// If `range` is out of bounds.
    pub fn read_at(
        &self,
        fd: &RingFd,
        offset: u64,
        mut buf: BufMut,
        range: Range<usize>,
    ) -> impl Future<Output = (io::Result<usize>, BufMut)> + use<> {
        let target = &mut buf[range.clone()];
        let ring = match &self.backend {
            Backend::Ring(ring) => ring,
            // Boxed, so that it does not enlarge the future of every operation on a ring.
            Backend::Epoll(poller) => {
                return Either::Right(Box::pin(poller.read_at(fd, offset, buf, range)));
            }
        };
        let (start, len) = (target.as_mut_ptr(), length(target.len()));
        let entry = match ring.fixed_buffer(start, target.len()) {
            Some(buf_index) => {
                on_fd!(fd, |file| opcode::ReadFixed::new(file, start, len, buf_index)
                    .offset(offset)
                    .build())
            }
            None => {
                on_fd!(fd, |file| opcode::Read::new(file, start, len).offset(offset).build())
            }
        };
        let op = ring.start(entry, Some(fd.clone()), Payload::BufMut(buf), CancelPolicy::STORAGE);
        Either::Left(async move {
            match op.await {
                (result, Payload::BufMut(buf)) => (count(result), buf),
                _ => unreachable!("an operation keeps its payload"),
            }
        })
    }

    /// Writes `buf` at `offset` and returns the number of bytes written. With `durable`
    /// (`RWF_DSYNC`), they are on stable storage when the future completes.
    pub fn write_at(
        &self,
        fd: &RingFd,
        offset: u64,
        buf: Buf,
        durable: bool,
    ) -> impl Future<Output = io::Result<usize>> + use<> {
        let ring = match &self.backend {
            Backend::Ring(ring) => ring,
            Backend::Epoll(poller) => {
                return Either::Right(Box::pin(poller.write_at(fd, offset, buf, durable)));
            }
        };
        let flags = if durable { libc::RWF_DSYNC } else { 0 };
        let (start, len) = (buf.as_ptr(), length(buf.len()));
        let entry = match ring.fixed_buffer(start, buf.len()) {
            Some(buf_index) => {
                on_fd!(fd, |file| opcode::WriteFixed::new(file, start, len, buf_index)
                    .offset(offset)
                    .rw_flags(flags)
                    .build())
            }
            None => on_fd!(fd, |file| opcode::Write::new(file, start, len)
                .offset(offset)
                .rw_flags(flags)
                .build()),
        };
        Either::Left(ring.counted(entry, fd, Payload::Buf(buf), CancelPolicy::STORAGE))
    }

    /// Flushes earlier writes to stable storage (`fdatasync`).
    pub fn fdatasync(&self, fd: &RingFd) -> impl Future<Output = io::Result<()>> + use<> {
        let ring = match &self.backend {
            Backend::Ring(ring) => ring,
            Backend::Epoll(poller) => return Either::Right(poller.flush(fd, true)),
        };
        let flags = types::FsyncFlags::DATASYNC;
        let entry = on_fd!(fd, |file| opcode::Fsync::new(file).flags(flags).build());
        Either::Left(ring.plain(entry, fd))
    }

    /// Flushes earlier writes and the file's attributes to stable storage (`fsync`).
    pub fn fsync(&self, fd: &RingFd) -> impl Future<Output = io::Result<()>> + use<> {
        let ring = match &self.backend {
            Backend::Ring(ring) => ring,
            Backend::Epoll(poller) => return Either::Right(poller.flush(fd, false)),
        };
        let entry = on_fd!(fd, |file| opcode::Fsync::new(file).build());
        Either::Left(ring.plain(entry, fd))
    }
}

impl Ring {
    pub(super) fn counted(
        self: &Rc<Self>,
        entry: Entry,
        fd: &RingFd,
        payload: Payload,
        policy: CancelPolicy,
    ) -> impl Future<Output = io::Result<usize>> + use<> {
        let op = self.start(entry, Some(fd.clone()), payload, policy);
        async move { count(op.await.0) }
    }

    fn plain(
        self: &Rc<Self>,
        entry: Entry,
        fd: &RingFd,
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let op = self.counted(entry, fd, Payload::None, CancelPolicy::STORAGE);
        async move { op.await.map(|_| ()) }
    }
}
