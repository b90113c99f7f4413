//! Operations on sockets.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

use futures_util::future::Either;
use io_uring::opcode;

use super::fd::RingFd;
use super::file::{length, on_fd};
use super::op::{CancelPolicy, Payload, count};
use super::{Backend, RingOwner, Uring};
use crate::buf::{Buf, BufMut};

/// The kernel accepts at most this many iovecs per call.
const IOVECS_MAX: usize = 1024;
/// Up to this many iovecs are kept on the stack, which avoids an allocation.
const INLINE_IOVECS: usize = 8;

/// One element of a gather list to send.
#[derive(Debug)]
pub enum SendBuffer {
    /// Owned bytes, for headers and bodies.
    Bytes(Vec<u8>),
    /// A view of a pool buffer, for payload.
    Buf(Buf),
}

/// When the kernel first tries to read from the socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u16)]
pub enum Receive {
    /// At submission.
    AtOnce = 0,
    /// Once the socket is readable (`IORING_RECVSEND_POLL_FIRST`). This saves an attempt on an
    /// empty socket.
    WhenReady = 1,
}

impl SendBuffer {
    /// The bytes to send.
    pub fn bytes(&self) -> &[u8] {
        match self {
            SendBuffer::Bytes(bytes) => bytes,
            SendBuffer::Buf(buf) => buf,
        }
    }
}

/// A socket address in the kernel's form.
pub(super) struct KernelAddress {
    storage: libc::sockaddr_storage,
    len: libc::socklen_t,
}

/// The arguments of one `sendmsg`. Boxed, so that the pointers in `header` stay valid.
pub(super) struct Message {
    parts: Vec<SendBuffer>,
    #[expect(dead_code, reason = "the kernel reads it through `header`")]
    iovecs: Vec<libc::iovec>,
    header: libc::msghdr,
}

impl Uring {
    /// Waits for a connection on a listening socket. The new descriptor is close-on-exec.
    pub fn accept(&self, fd: &RingFd) -> impl Future<Output = io::Result<RingFd>> + use<> {
        let ring = match &self.backend {
            Backend::Ring(ring) => ring,
            Backend::Epoll(poller) => return Either::Right(poller.clone().accept(fd.clone())),
        };
        let entry = on_fd!(fd, |socket| opcode::Accept::new(
            socket,
            std::ptr::null_mut(),
            std::ptr::null_mut()
        )
        .flags(libc::SOCK_CLOEXEC)
        .build());
        let op = ring.start(entry, Some(fd.clone()), Payload::None, CancelPolicy::ACCEPT);
        Either::Left(async move {
            let (result, _) = op.await;
            count(result)?;
            // SAFETY: the kernel just created this descriptor, and it has no other owner.
            let fd = unsafe { OwnedFd::from_raw_fd(result) };
            Ok(RingFd::new(fd, None))
        })
    }

    /// Connects a socket.
    pub async fn connect(&self, fd: &RingFd, to: SocketAddr) -> io::Result<()> {
        let ring = match &self.backend {
            Backend::Ring(ring) => ring,
            Backend::Epoll(poller) => return poller.connect(fd, to).await,
        };
        let address = Box::new(KernelAddress::from(to));
        let (start, len) = ((&raw const address.storage).cast(), address.len);
        let entry = on_fd!(fd, |socket| opcode::Connect::new(socket, start, len).build());
        match ring.counted(entry, fd, Payload::Address(address), CancelPolicy::CONNECT).await {
            // The submitting thread exited, but the connection attempt continues. A non-blocking
            // socket also returns EINPROGRESS.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::ECANCELED | libc::EINPROGRESS | libc::EALREADY)
                ) =>
            {
                self.poll_fd(fd, libc::POLLOUT).await?;
                socket_error(fd)
            }
            other => other.map(|_| ()),
        }
    }

    /// Receives until `buf[range]` is full (`MSG_WAITALL`). The result is short if the stream ends
    /// or is shut down, and 0 means end of stream.
    ///
    /// # Panics
    /// If `range` is out of bounds.
    pub fn recv(
        &self,
        fd: &RingFd,
        mut buf: BufMut,
        range: Range<usize>,
    ) -> impl Future<Output = (io::Result<usize>, BufMut)> + use<> {
        let ring = match &self.backend {
            Backend::Ring(ring) => ring,
            Backend::Epoll(poller) => {
                return Either::Right(poller.clone().recv(fd.clone(), buf, range, true));
            }
        };
        let target = &mut buf[range];
        let (start, len) = (target.as_mut_ptr(), length(target.len()));
        let entry = on_fd!(fd, |socket| opcode::Recv::new(socket, start, len)
            .flags(libc::MSG_WAITALL)
            .build());
        let op = ring.start(entry, Some(fd.clone()), Payload::BufMut(buf), CancelPolicy::WAITING);
        Either::Left(async move {
            match op.await {
                (result, Payload::BufMut(buf)) => (count(result), buf),
                _ => unreachable!("an operation keeps its payload"),
            }
        })
    }

    /// Receives the available bytes, at least one, into `bytes[range]`. A result of 0 means end of
    /// stream.
    ///
    /// # Panics
    /// If `range` is out of bounds.
    pub fn recv_bytes(
        &self,
        fd: &RingFd,
        mut bytes: Vec<u8>,
        range: Range<usize>,
        when: Receive,
    ) -> impl Future<Output = (io::Result<usize>, Vec<u8>)> + use<> {
        let ring = match &self.backend {
            Backend::Ring(ring) => ring,
            Backend::Epoll(poller) => {
                return Either::Right(poller.clone().recv(fd.clone(), bytes, range, false));
            }
        };
        let target = &mut bytes[range];
        let (start, len) = (target.as_mut_ptr(), length(target.len()));
        let entry =
            on_fd!(fd, |socket| opcode::Recv::new(socket, start, len).ioprio(when as u16).build());
        let op = ring.start(entry, Some(fd.clone()), Payload::Bytes(bytes), CancelPolicy::WAITING);
        Either::Left(async move {
            match op.await {
                (result, Payload::Bytes(bytes)) => (count(result), bytes),
                _ => unreachable!("an operation keeps its payload"),
            }
        })
    }

    /// Sends all parts in order, with as few system calls as the socket permits.
    ///
    /// On a process-owned ring, data that the socket accepts immediately bypasses the ring, because
    /// its completion would needlessly wake the sleeping thread.
    pub async fn send(&self, fd: &RingFd, parts: Vec<SendBuffer>) -> io::Result<()> {
        self.send_and_return(fd, parts).await.map(drop)
    }

    /// Like [`Self::send`], and returns the parts for reuse.
    pub async fn send_and_return(
        &self,
        fd: &RingFd,
        parts: Vec<SendBuffer>,
    ) -> io::Result<Vec<SendBuffer>> {
        let total: usize = parts.iter().map(|part| part.bytes().len()).sum();
        let ring = match &self.backend {
            Backend::Ring(ring) => ring,
            Backend::Epoll(poller) => return poller.send(fd, &parts, total).await.map(|()| parts),
        };
        let mut parts = parts;
        let mut sent = 0;
        if ring.owner == RingOwner::Process && total > 0 {
            sent = send_now(fd.checked()?, &parts, 0)?;
        }
        while sent < total {
            let message = Message::new(parts, sent);
            let entry =
                on_fd!(fd, |socket| opcode::SendMsg::new(socket, &raw const message.header)
                    .flags(libc::MSG_NOSIGNAL.unsigned_abs())
                    .build());
            let payload = Payload::Message(message);
            let op = ring.start(entry, Some(fd.clone()), payload, CancelPolicy::WAITING);
            let (result, payload) = op.await;
            let Payload::Message(message) = payload else {
                unreachable!("an operation keeps its payload")
            };
            parts = message.parts;
            match count(result) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(bytes) => sent += bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(parts)
    }

    /// Waits until a descriptor has one of `events` (`POLLIN`, `POLLOUT`, ...), and returns those
    /// that occurred.
    pub fn poll_fd(
        &self,
        fd: &RingFd,
        events: i16,
    ) -> impl Future<Output = io::Result<i16>> + use<> {
        let ring = match &self.backend {
            Backend::Ring(ring) => ring,
            Backend::Epoll(poller) => {
                let (poller, fd) = (poller.clone(), fd.clone());
                return Either::Right(async move { poller.wait_for_events(&fd, events).await });
            }
        };
        let mask = u32::from(events.cast_unsigned());
        let entry = on_fd!(fd, |file| opcode::PollAdd::new(file, mask).build());
        let op = ring.counted(entry, fd, Payload::None, CancelPolicy::WAITING);
        Either::Left(async move { op.await.map(|mask| i16::try_from(mask).unwrap_or(i16::MAX)) })
    }
}

impl RingFd {
    /// Receives the bytes that have arrived. A result of 0 means end of stream.
    ///
    /// # Errors
    /// `WouldBlock` if there are none, or another error of recv(2).
    pub fn recv_now(&self, buffer: &mut [u8]) -> io::Result<usize> {
        recv_now(self.checked()?, buffer)
    }
}

pub(super) fn recv_now(fd: RawFd, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: `buffer` is writable for its length.
    let received =
        unsafe { libc::recv(fd, buffer.as_mut_ptr().cast(), buffer.len(), libc::MSG_DONTWAIT) };
    usize::try_from(received).map_err(|_| io::Error::last_os_error())
}

impl Message {
    /// Builds a message from `parts`, skipping the first `skip` bytes.
    fn new(parts: Vec<SendBuffer>, skip: usize) -> Box<Self> {
        let mut iovecs = Vec::with_capacity(parts.len().min(IOVECS_MAX));
        iovecs.extend(iovecs_of(&parts, skip).take(IOVECS_MAX));
        let header = header_of(&mut iovecs);
        Box::new(Self { parts, iovecs, header })
    }
}

/// The iovecs of `parts`, skipping the first `skip` bytes.
fn iovecs_of(parts: &[SendBuffer], mut skip: usize) -> impl Iterator<Item = libc::iovec> {
    parts.iter().filter_map(move |part| {
        let bytes = part.bytes();
        let from = skip.min(bytes.len());
        skip -= from;
        let rest = &bytes[from..];
        let iovec = libc::iovec { iov_base: rest.as_ptr().cast_mut().cast(), iov_len: rest.len() };
        (!rest.is_empty()).then_some(iovec)
    })
}

fn header_of(iovecs: &mut [libc::iovec]) -> libc::msghdr {
    // SAFETY: all zeros is a valid `msghdr`: no address, no control data, no flags.
    let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
    header.msg_iov = iovecs.as_mut_ptr();
    header.msg_iovlen = iovecs.len();
    header
}

/// Sends as much as the socket accepts without blocking, skipping the first `skip` bytes. Returns
/// the number of bytes, which may be 0.
pub(super) fn send_now(fd: RawFd, parts: &[SendBuffer], skip: usize) -> io::Result<usize> {
    if parts.len() > INLINE_IOVECS {
        let mut iovecs: Vec<libc::iovec> = iovecs_of(parts, skip).take(IOVECS_MAX).collect();
        // SAFETY: `parts` outlives the call.
        return unsafe { send_iovecs(fd, &mut iovecs) };
    }
    let empty = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };
    let mut iovecs = [empty; INLINE_IOVECS];
    let mut count = 0;
    for (slot, iovec) in iovecs.iter_mut().zip(iovecs_of(parts, skip)) {
        *slot = iovec;
        count += 1;
    }
    // SAFETY: as above.
    unsafe { send_iovecs(fd, &mut iovecs[..count]) }
}

/// Like `send_now`, for iovecs.
///
/// # Safety
/// The memory that the iovecs point to is readable until this returns.
unsafe fn send_iovecs(fd: RawFd, iovecs: &mut [libc::iovec]) -> io::Result<usize> {
    let flags = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT;
    let header = header_of(iovecs);
    // SAFETY: the header points to the iovecs, whose memory the caller keeps alive.
    let sent = unsafe { libc::sendmsg(fd, &raw const header, flags) };
    let Ok(sent) = usize::try_from(sent) else {
        let error = io::Error::last_os_error();
        return match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted => Ok(0),
            _ => Err(error),
        };
    };
    Ok(sent)
}

impl From<SocketAddr> for KernelAddress {
    fn from(address: SocketAddr) -> Self {
        // SAFETY: all zeros is a valid `sockaddr_storage`.
        let mut storage: libc::sockaddr_storage = unsafe { std::mem::zeroed() };
        let len = match address {
            SocketAddr::V4(v4) => {
                let sin = libc::sockaddr_in {
                    sin_family: family(libc::AF_INET),
                    sin_port: v4.port().to_be(),
                    sin_addr: libc::in_addr { s_addr: u32::from_ne_bytes(v4.ip().octets()) },
                    sin_zero: [0; 8],
                };
                // SAFETY: a `sockaddr_storage` is large and aligned enough for every address.
                unsafe { (&raw mut storage).cast::<libc::sockaddr_in>().write(sin) };
                size_of::<libc::sockaddr_in>()
            }
            SocketAddr::V6(v6) => {
                let sin6 = libc::sockaddr_in6 {
                    sin6_family: family(libc::AF_INET6),
                    sin6_port: v6.port().to_be(),
                    sin6_flowinfo: v6.flowinfo(),
                    sin6_addr: libc::in6_addr { s6_addr: v6.ip().octets() },
                    sin6_scope_id: v6.scope_id(),
                };
                // SAFETY: as above.
                unsafe { (&raw mut storage).cast::<libc::sockaddr_in6>().write(sin6) };
                size_of::<libc::sockaddr_in6>()
            }
        };
        Self { storage, len: length(len) }
    }
}

fn family(family: i32) -> libc::sa_family_t {
    libc::sa_family_t::try_from(family).unwrap_or(0)
}

pub(super) fn socket_error(fd: &RingFd) -> io::Result<()> {
    let mut error: libc::c_int = 0;
    let mut len = length(size_of::<libc::c_int>());
    // SAFETY: `error` and `len` are valid for writing and match each other.
    let result = unsafe {
        libc::getsockopt(
            fd.checked()?,
            libc::SOL_SOCKET,
            libc::SO_ERROR,
            (&raw mut error).cast(),
            &raw mut len,
        )
    };
    match (result, error) {
        (0, 0) => Ok(()),
        (0, error) => Err(io::Error::from_raw_os_error(error)),
        _ => Err(io::Error::last_os_error()),
    }
}
