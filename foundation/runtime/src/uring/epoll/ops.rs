//! The socket operations of [`Uring`](crate::uring::Uring) on epoll.

use std::io;
use std::net::SocketAddr;
use std::ops::{DerefMut, Range};
use std::os::fd::RawFd;
use std::rc::Rc;

use rustix::net::SocketFlags;

use super::Poller;
use crate::executor::yield_once;
use crate::uring::fd::RingFd;
use crate::uring::net::{SendBuffer, recv_now, send_now, socket_error};

const READABLE: u32 = libc::EPOLLIN.cast_unsigned();
const WRITABLE: u32 = libc::EPOLLOUT.cast_unsigned();

/// After this many operations without a wait, the next one yields first. A peer that keeps a socket
/// ready must not starve other tasks and timers.
const STREAK_MAX: u32 = 16;

impl Poller {
    /// Repeats `call` until it does not fail with `WouldBlock`, and waits for one of `events` in
    /// between. `call` gets the descriptor's number, checked just before.
    async fn retry<T>(
        &self,
        fd: &RingFd,
        events: u32,
        mut call: impl FnMut(RawFd) -> io::Result<T>,
    ) -> io::Result<T> {
        let readiness = fd.readiness();
        if self.streak.replace(self.streak.get() + 1) >= STREAK_MAX {
            self.streak.set(0);
            yield_once(std::task::Waker::wake_by_ref).await;
        }
        loop {
            if !readiness.may_have(events) {
                self.streak.set(0);
                readiness.wait(events, &self.waiting).await;
            }
            match call(fd.checked()?) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.register(fd)?;
                    readiness.block(events);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }

    pub(in crate::uring) async fn accept(self: Rc<Self>, fd: RingFd) -> io::Result<RingFd> {
        fd.checked()?;
        rustix::io::ioctl_fionbio(&fd, true)?;
        let accept = |_| Ok(rustix::net::accept_with(&fd, SocketFlags::CLOEXEC)?);
        Ok(RingFd::new(self.retry(&fd, READABLE, accept).await?, None))
    }

    pub(in crate::uring) async fn connect(&self, fd: &RingFd, to: SocketAddr) -> io::Result<()> {
        fd.checked()?;
        rustix::io::ioctl_fionbio(fd, true)?;
        match rustix::net::connect(fd, &to) {
            Err(rustix::io::Errno::INPROGRESS) => {
                self.wait_for_events(fd, libc::POLLOUT).await?;
                socket_error(fd)
            }
            result => Ok(result?),
        }
    }

    /// Receives at least one byte into `buffer[range]`, or with `fill` until that is full. The end
    /// of the stream makes the result short.
    pub(in crate::uring) async fn recv<B: DerefMut<Target = [u8]>>(
        self: Rc<Self>,
        fd: RingFd,
        mut buffer: B,
        range: Range<usize>,
        fill: bool,
    ) -> (io::Result<usize>, B) {
        let mut at = range.start;
        while at < range.end {
            let rest = &mut buffer[at..range.end];
            match self.retry(&fd, READABLE, |raw| recv_now(raw, rest)).await {
                Ok(0) => break,
                Ok(bytes) => at += bytes,
                Err(error) if at == range.start => return (Err(error), buffer),
                // The next receive finds the connection closed.
                Err(_) => break,
            }
            if at < range.end {
                fd.readiness().exhaust(READABLE);
            }
            if !fill {
                break;
            }
        }
        (Ok(at - range.start), buffer)
    }

    /// Sends `parts`, which have `total` bytes.
    pub(in crate::uring) async fn send(
        &self,
        fd: &RingFd,
        parts: &[SendBuffer],
        total: usize,
    ) -> io::Result<()> {
        let mut sent = 0;
        while sent < total {
            let send = |raw| match send_now(raw, parts, sent)? {
                0 => Err(io::ErrorKind::WouldBlock.into()),
                bytes => Ok(bytes),
            };
            let bytes = self.retry(fd, WRITABLE, send).await?;
            sent += bytes;
        }
        Ok(())
    }

    /// Waits for one of `events`. poll(2) and epoll use the same bits.
    pub(in crate::uring) async fn wait_for_events(
        &self,
        fd: &RingFd,
        events: i16,
    ) -> io::Result<i16> {
        let poll = |fd| {
            let mut entry = libc::pollfd { fd, events, revents: 0 };
            // SAFETY: `entry` is writable.
            match unsafe { libc::poll(&raw mut entry, 1, 0) } {
                0 => Err(io::ErrorKind::WouldBlock.into()),
                1 => Ok(entry.revents),
                _ => Err(io::Error::last_os_error()),
            }
        };
        // With an error among the events, a caller that asks for no others still waits.
        let mask = u32::from((events | libc::POLLERR).cast_unsigned());
        self.retry(fd, mask, poll).await
    }
}
