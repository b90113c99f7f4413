//! Frames over a connected socket.

use std::cell::OnceCell;
use std::io::ErrorKind;
use std::net::Shutdown;
use std::ops::Range;
use std::rc::{Rc, Weak};

use bb_proto::Header;
use bb_runtime::uring::{Receive, RingFd, SendBuffer, Uring};
use bb_runtime::{BufMut, Redirect};

use super::encrypted::{self, Decrypting, Encrypting};
use crate::codec::Decoder;
use crate::encryption::{TlsFuture, TlsRequest, TlsSession};
use crate::handover::ConnectionCount;
use crate::link::{Frame, Limits, LinkError, LinkRecv, LinkSend, LocalFuture};

/// Initial read size for frame heads. The buffer is the largest cost of a connection, and most
/// connections of a large job carry only a small frame now and then.
const READ_BYTES_FIRST: usize = 512;
/// A longer payload is better received in place than together with its head.
const LONG_PAYLOAD_BYTES: usize = 8 << 10;
/// Maximum read size, reached when reads keep filling the buffer. Without this growth, every second
/// frame with a one-page payload would need an extra read.
const READ_BYTES_MAX: usize = 32 << 10;
/// Read size after a payload longer than [`LONG_PAYLOAD_BYTES`]. It bounds how much of the next payload is
/// copied instead of received in place.
const READ_BYTES_MIN: usize = 4 << 10;
/// A longer body gets its own iovec, which is cheaper than copying it.
const COPIED_BYTES_MAX: usize = 1 << 10;

pub(super) struct TcpRecv {
    uring: Uring,
    fd: RingFd,
    decoder: Decoder,
    /// The other half, which shares a TLS session.
    sender: Weak<TcpSend>,
    decrypting: Option<Box<Decrypting>>,
    /// The last read emptied the socket.
    is_drained: bool,
    /// The current read size.
    read_bytes: usize,
    /// Counts this connection toward its reactor's load.
    _counted: Option<ConnectionCount>,
}

impl TcpRecv {
    pub(super) fn new(sender: &Rc<TcpSend>, counted: Option<ConnectionCount>) -> Self {
        Self {
            uring: sender.uring.clone(),
            fd: sender.fd.clone(),
            sender: Rc::downgrade(sender),
            decrypting: None,
            decoder: Decoder::default(),
            is_drained: false,
            read_bytes: READ_BYTES_FIRST,
            _counted: counted,
        }
    }

    /// Reads from the socket into the decoder.
    async fn read(&mut self) -> Result<(), LinkError> {
        // Read the rest of a long body at once, up to the amount already buffered.
        let (mut memory, free) = self.decoder.lend(self.decoder.missing().max(self.read_bytes));
        let wanted = free.len();
        let when = if self.is_drained { Receive::WhenReady } else { Receive::AtOnce };
        let (result, memory) = if let Some(tls) = &mut self.decrypting {
            (tls.read(&mut memory[free], false).await, memory)
        } else {
            let (result, memory) = self.uring.recv_bytes(&self.fd, memory, free, when).await;
            (result.map_err(LinkError::from), memory)
        };
        let len = result.as_ref().map_or(0, |len| *len);
        self.is_drained = len < wanted;
        if !self.is_drained {
            self.read_bytes = (2 * self.read_bytes).min(READ_BYTES_MAX);
        }
        self.decoder.received(memory, len);
        if len < READ_BYTES_FIRST {
            // One long body must not cost a megabyte for the life of the connection.
            self.decoder.shrink_to(2 * READ_BYTES_MAX);
        }
        match result? {
            0 => Err(LinkError::Closed),
            _ => Ok(()),
        }
    }

    async fn next_head(&mut self, limits: Limits) -> Result<(Header, Vec<u8>), LinkError> {
        loop {
            if let Some(head) = self.decoder.head(limits)? {
                return Ok(head);
            }
            self.read().await?;
        }
    }

    /// Copies the payload bytes that arrived with the head, and receives the rest directly into the
    /// slab.
    async fn fill(&mut self, mut buf: BufMut) -> Result<BufMut, LinkError> {
        let len = buf.len();
        if len > LONG_PAYLOAD_BYTES {
            self.read_bytes = READ_BYTES_MIN;
        }
        let mut at = self.decoder.take_payload(&mut buf);
        if let Some(redirect) = buf.redirect().cloned() {
            at = Box::pin(self.fill_redirected(&redirect, &mut buf, at)).await?;
        }
        while at < len {
            let received = if let Some(tls) = &mut self.decrypting {
                tls.read(&mut buf[at..], true).await?
            } else {
                let (result, back) = self.uring.recv(&self.fd, buf, at..len).await;
                buf = back;
                result?
            };
            match received {
                0 => return Err(LinkError::Closed),
                bytes => {
                    at += bytes;
                    self.decoder.payload_received_directly(bytes);
                }
            }
        }
        Ok(buf)
    }

    /// Receives into the caller's memory, after the `buffered` bytes that `buf` has. Returns the
    /// position from which `buf` must take the rest. The kernel never holds the memory between two
    /// calls, so the caller can withdraw it at any time.
    async fn fill_redirected(
        &mut self,
        redirect: &Redirect,
        buf: &mut [u8],
        buffered: usize,
    ) -> Result<usize, LinkError> {
        redirect.with_bytes(|bytes| bytes[..buffered].copy_from_slice(&buf[..buffered]));
        let mut at = buffered;
        while at < buf.len() {
            let Some(received) = self.receive_into(redirect, at..buf.len()).await? else {
                redirect.with_bytes(|bytes| buf[..at].copy_from_slice(&bytes[..at]));
                return Ok(at);
            };
            at += received;
            self.decoder.payload_received_directly(received);
        }
        redirect.mark_filled(at - buffered);
        Ok(at)
    }

    /// Receives at least one byte into a range of the caller's memory. Returns `None` if that memory
    /// cannot be used.
    async fn receive_into(
        &mut self,
        redirect: &Redirect,
        range: Range<usize>,
    ) -> Result<Option<usize>, LinkError> {
        loop {
            if let Some(tls) = &mut self.decrypting {
                let read = redirect.with_bytes(|bytes| tls.read_now(&mut bytes[range.clone()]));
                match read.transpose()? {
                    Some(0) => tls.receive(range.len()).await?,
                    received => return Ok(received),
                }
                continue;
            }
            match redirect.with_bytes(|bytes| self.fd.recv_now(&mut bytes[range.clone()])) {
                Some(Ok(0)) => return Err(LinkError::Closed),
                Some(Ok(received)) => return Ok(Some(received)),
                Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => {
                    self.uring.poll_fd(&self.fd, libc::POLLIN).await?;
                }
                // The kernel reports EFAULT for pages that the program unprotects on demand.
                Some(Err(_)) | None => return Ok(None),
            }
        }
    }

    async fn start_tls(&mut self, request: TlsRequest<'_>) -> Result<TlsSession, LinkError> {
        // They would count as bytes of the authenticated peer.
        if !self.decoder.is_empty() {
            return Err(LinkError::Protocol("unencrypted bytes follow the Hello message"));
        }
        let started = encrypted::start(&self.uring, &self.fd, request).await?;
        self.decrypting = Some(Box::new(started.decrypting));
        let sender = self.sender.upgrade().ok_or(LinkError::Closed)?;
        sender.encrypting.get_or_init(|| Box::new(started.encrypting));
        Ok(started.session)
    }

    async fn skip(&mut self) -> Result<(), LinkError> {
        loop {
            self.decoder.drop_payload();
            if self.decoder.payload_left() == 0 {
                return Ok(());
            }
            self.read().await?;
        }
    }
}

impl LinkRecv for TcpRecv {
    fn head(&mut self, limits: Limits) -> LocalFuture<'_, Result<(Header, Vec<u8>), LinkError>> {
        bb_runtime::boxed(|| self.next_head(limits))
    }

    fn try_head(&mut self, limits: Limits) -> Result<Option<(Header, Vec<u8>)>, LinkError> {
        self.decoder.head(limits)
    }

    fn payload(&mut self, buf: BufMut) -> LocalFuture<'_, Result<BufMut, LinkError>> {
        bb_runtime::boxed(|| self.fill(buf))
    }

    fn try_payload(&mut self, buf: &mut BufMut) -> bool {
        self.decoder.has_payload(buf.len()) && self.decoder.take_payload(buf) == buf.len()
    }

    fn skip_payload(&mut self) -> LocalFuture<'_, Result<(), LinkError>> {
        Box::pin(self.skip())
    }

    fn encrypt<'a>(&'a mut self, request: TlsRequest<'a>) -> TlsFuture<'a> {
        Box::pin(self.start_tls(request))
    }
}

pub(super) struct TcpSend {
    uring: Uring,
    fd: RingFd,
    encrypting: OnceCell<Box<Encrypting>>,
}

impl TcpSend {
    pub(super) fn new(uring: &Uring, fd: &RingFd) -> Self {
        Self { uring: uring.clone(), fd: fd.clone(), encrypting: OnceCell::new() }
    }
}

impl LinkSend for TcpSend {
    fn send(&self, frames: Vec<Frame>) -> LocalFuture<'_, Result<(), LinkError>> {
        if let Some(tls) = self.encrypting.get() {
            return bb_runtime::boxed(|| tls.send(&self.uring, &self.fd, gather(frames)));
        }
        bb_runtime::boxed(|| async move { Ok(self.uring.send(&self.fd, gather(frames)).await?) })
    }

    fn local_address(&self) -> Option<std::net::SocketAddr> {
        super::socket::local_address(&self.fd).ok()
    }

    fn close(&self) {
        // This fails if the peer closed first.
        let _ = self.fd.shutdown(Shutdown::Both);
    }
}

/// Builds the gather list. Consecutive headers and short bodies are copied into one buffer. Long
/// bodies and payloads are sent in place.
fn gather(frames: Vec<Frame>) -> Vec<SendBuffer> {
    let mut parts = Vec::with_capacity(2 * frames.len());
    let mut short = Vec::new();
    for frame in frames {
        let (head, body, payload) = frame.into_parts();
        let copied = if body.len() <= COPIED_BYTES_MAX { body.as_slice() } else { &[] };
        if short.is_empty() {
            short = Vec::with_capacity(head.len() + copied.len());
        }
        short.extend_from_slice(&head);
        short.extend_from_slice(copied);
        let is_long = body.len() > COPIED_BYTES_MAX;
        if is_long || !payload.is_empty() {
            parts.push(SendBuffer::Bytes(std::mem::take(&mut short)));
        }
        if is_long {
            parts.push(SendBuffer::Bytes(body));
        }
        for part in payload {
            parts.push(SendBuffer::Buf(part));
        }
    }
    if !short.is_empty() {
        parts.push(SendBuffer::Bytes(short));
    }
    parts
}

#[cfg(test)]
mod tests {
    use bb_proto::{Kind, ServiceClass};
    use bb_runtime::BufPool;

    use super::*;

    #[test]
    fn gather_keeps_order_and_does_not_copy_long_bodies() {
        let pool = BufPool::new(2 << 20, false).expect("memory");
        let frame = |body_bytes: usize, payload: bool| {
            let header = Header::request(Kind::Ping, ServiceClass::Client);
            let payload = payload.then(|| {
                let mut buf = pool.try_alloc(4096).expect("a free buffer");
                buf.fill(7);
                buf.freeze()
            });
            let body = vec![body_bytes.to_le_bytes()[0]; body_bytes];
            Frame::new(header, body, payload.into_iter().collect()).expect("short enough")
        };
        let long = COPIED_BYTES_MAX + 1;
        let sizes =
            [(3, false), (0, false), (long, false), (long, true), (5, true), (9, false), (1, true)];
        let mut expected = Vec::new();
        for (body_bytes, payload) in sizes {
            let (head, payload) = frame(body_bytes, payload).into_wire();
            expected.extend_from_slice(&head);
            payload.iter().for_each(|buf| expected.extend_from_slice(buf));
        }
        let parts = gather(sizes.map(|(body_bytes, payload)| frame(body_bytes, payload)).into());
        let found: Vec<&[u8]> = parts.iter().map(SendBuffer::bytes).collect();
        assert!(found.concat() == expected && found.iter().all(|part| !part.is_empty()));
        assert_eq!(found.iter().filter(|part| part.len() == long).count(), 2);
    }
}
