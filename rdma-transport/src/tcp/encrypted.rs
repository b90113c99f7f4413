//! Moves the records of a TLS session over a socket.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Weak;

use bb_runtime::uring::{Receive, RingFd, SendBuffer, Uring};

use crate::encryption::records::{self, Opener, RUN_BYTES, SEALED_RUN_BYTES, Sealer};
use crate::encryption::{Handshake, TlsRequest, TlsSession, Workers};
use crate::link::LinkError;

/// The most that a peer may send during the TLS handshake, which needs under 1 KiB.
const HANDSHAKE_BYTES_MAX: usize = 8 << 10;
/// The receive buffer of a connection that waits for a frame.
const IDLE_BYTES: usize = 2 << 10;
/// The most that is received or encrypted at once. It stays in the processor's cache, and takes the
/// reactor well under a millisecond.
const CHUNK_BYTES: usize = 4 * SEALED_RUN_BYTES;

/// The large buffers of each kind that a thread keeps for its next payloads. An allocator would
/// return them to the kernel, and each use would then start with page faults.
const SPARES_MAX: usize = 8;

thread_local! {
    static RECEIVE_SPARES: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    static SEND_SPARES: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

fn receive_buffer(len: usize) -> Vec<u8> {
    let spare =
        RECEIVE_SPARES.try_with(|spares| spares.borrow_mut().pop_if(|buffer| buffer.len() == len));
    spare.ok().flatten().unwrap_or_else(|| vec![0; len])
}

fn release_receive_buffer(buffer: Vec<u8>) {
    // This fails while the thread exits.
    let _ = RECEIVE_SPARES.try_with(|spares| {
        let mut spares = spares.borrow_mut();
        if buffer.len() == CHUNK_BYTES && spares.len() < SPARES_MAX {
            spares.push(buffer);
        }
    });
}

fn send_buffer(capacity: usize) -> Vec<u8> {
    if capacity < RUN_BYTES / 4 {
        return Vec::with_capacity(capacity);
    }
    let spare = SEND_SPARES.try_with(|spares| spares.borrow_mut().pop());
    spare.ok().flatten().unwrap_or_else(|| Vec::with_capacity(SEALED_RUN_BYTES))
}

fn release_send_buffer(buffer: SendBuffer) {
    let SendBuffer::Bytes(mut buffer) = buffer else { return };
    if buffer.capacity() < SEALED_RUN_BYTES {
        return;
    }
    buffer.clear();
    // This fails while the thread exits.
    let _ = SEND_SPARES.try_with(|spares| {
        let mut spares = spares.borrow_mut();
        if spares.len() < SPARES_MAX * (CHUNK_BYTES / SEALED_RUN_BYTES) {
            spares.push(buffer);
        }
    });
}

/// The records that have arrived on a socket.
struct Inbox {
    uring: Uring,
    fd: RingFd,
    wire: Vec<u8>,
    /// The bytes of `wire` that are still encrypted. They start with a record.
    pending: Range<usize>,
}

impl Inbox {
    /// Removes the next record if it is whole, and returns its place in `wire`.
    fn take_record(&mut self) -> Result<Option<Range<usize>>, LinkError> {
        let bytes = records::record_bytes(&self.wire[self.pending.clone()])?;
        let Some(bytes) = bytes.filter(|bytes| *bytes <= self.pending.len()) else {
            return Ok(None);
        };
        let start = self.pending.start;
        self.pending.start += bytes;
        Ok(Some(start..self.pending.start))
    }

    /// Receives more bytes, and discards those before `pending`. The peer has announced
    /// `expected_bytes` of content.
    async fn receive(&mut self, expected_bytes: usize) -> Result<usize, LinkError> {
        let mut wire = std::mem::take(&mut self.wire);
        let pending = std::mem::take(&mut self.pending);
        let was_full = !wire.is_empty() && pending.end == wire.len();
        let record_bytes = records::record_bytes(&wire[pending.clone()])?.unwrap_or(0);
        let is_long = was_full || expected_bytes.max(record_bytes) > IDLE_BYTES;
        let len = if is_long { CHUNK_BYTES } else { IDLE_BYTES };
        let kept = pending.len();
        assert!(kept < len, "only a part of one record is pending");
        if wire.len() == len {
            wire.copy_within(pending, 0);
        } else {
            let old = std::mem::replace(&mut wire, receive_buffer(len));
            wire[..kept].copy_from_slice(&old[pending]);
            release_receive_buffer(old);
        }
        let when = if was_full { Receive::AtOnce } else { Receive::WhenReady };
        let (result, wire) = self.uring.recv_bytes(&self.fd, wire, kept..len, when).await;
        self.wire = wire;
        let received = result?;
        self.pending = 0..kept + received;
        if received == 0 { Err(LinkError::Closed) } else { Ok(received) }
    }
}

/// Both halves of a connection after its TLS handshake.
pub(super) struct Started {
    pub session: TlsSession,
    pub encrypting: Encrypting,
    pub decrypting: Decrypting,
}

/// Runs the TLS handshake.
pub(super) async fn start(
    uring: &Uring,
    fd: &RingFd,
    request: TlsRequest<'_>,
) -> Result<Started, LinkError> {
    let mut handshake = Handshake::new(request.keys, request.side)?;
    let mut inbox = Inbox { uring: uring.clone(), fd: fd.clone(), wire: Vec::new(), pending: 0..0 };
    let mut received_bytes = 0;
    loop {
        let output = handshake.output()?;
        if !output.is_empty() {
            uring.send(fd, vec![SendBuffer::Bytes(output)]).await?;
        }
        if handshake.is_complete() {
            break;
        }
        // One record at a time, because rustls must not take those that follow the handshake.
        match inbox.take_record()? {
            Some(record) => handshake.feed(&inbox.wire[record])?,
            None => received_bytes += inbox.receive(0).await?,
        }
        if received_bytes > HANDSHAKE_BYTES_MAX {
            return Err(LinkError::Protocol("the TLS handshake exceeds the size limit"));
        }
    }
    let session = handshake.session(request.context)?;
    let (sealer, opener) = handshake.finish()?;
    let workers = request.workers;
    let encrypting = Encrypting { sealer: RefCell::new(sealer), workers: workers.clone() };
    let decrypting = Decrypting { inbox, opener, workers, plain: 0..0 };
    Ok(Started { session, encrypting, decrypting })
}

/// The receiving half.
pub(super) struct Decrypting {
    inbox: Inbox,
    opener: Opener,
    workers: Option<Weak<dyn Workers>>,
    /// The decrypted bytes in the inbox, of a record that did not fit into its reader's buffer.
    plain: Range<usize>,
}

impl Decrypting {
    /// Decrypts into `out` without waiting. Returns 0 if [`Self::receive`] must run first.
    pub(super) fn read_now(&mut self, out: &mut [u8]) -> Result<usize, LinkError> {
        let workers = self.workers.as_ref().and_then(Weak::upgrade);
        let inbox = &mut self.inbox;
        while self.plain.is_empty() {
            let wire = &mut inbox.wire[inbox.pending.clone()];
            let opened = self.opener.open_into(wire, out, workers.as_deref())?;
            inbox.pending.start += opened.wire_bytes;
            if opened.content_bytes > 0 {
                return Ok(opened.content_bytes);
            }
            let Some(record) = inbox.take_record()? else { return Ok(0) };
            let content = self.opener.open_in_place(&mut inbox.wire[record.clone()])?;
            self.plain = record.start + content.start..record.start + content.end;
        }
        let len = self.plain.len().min(out.len());
        out[..len].copy_from_slice(&inbox.wire[self.plain.start..][..len]);
        self.plain.start += len;
        Ok(len)
    }

    /// Waits for more records. The peer has announced `expected_bytes` of content.
    pub(super) async fn receive(&mut self, expected_bytes: usize) -> Result<(), LinkError> {
        assert!(self.plain.is_empty(), "decrypted bytes would be lost");
        self.inbox.receive(expected_bytes).await.map(drop)
    }

    /// Receives at least one byte. With `is_payload`, the peer is about to fill all of `out`.
    pub(super) async fn read(
        &mut self,
        out: &mut [u8],
        is_payload: bool,
    ) -> Result<usize, LinkError> {
        loop {
            let len = self.read_now(out)?;
            if len > 0 {
                return Ok(len);
            }
            self.receive(if is_payload { out.len() } else { 0 }).await?;
        }
    }
}

/// The sending half.
pub(super) struct Encrypting {
    sealer: RefCell<Sealer>,
    workers: Option<Weak<dyn Workers>>,
}

impl Encrypting {
    /// Encrypts and sends `parts`. Calls for one connection must not overlap.
    pub(super) async fn send(
        &self,
        uring: &Uring,
        fd: &RingFd,
        parts: Vec<SendBuffer>,
    ) -> Result<(), LinkError> {
        let contents = parts.iter().flat_map(|part| records::contents(part.bytes()));
        let contents: Vec<&[u8]> = contents.collect();
        let mut rest = contents.as_slice();
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|content| {
                bytes += content.len();
                bytes <= CHUNK_BYTES
            });
            let (chunk, later) = rest.split_at(fitting.count());
            rest = later;
            let sent = uring.send_and_return(fd, self.seal(chunk)?).await?;
            sent.into_iter().for_each(release_send_buffer);
        }
        Ok(())
    }

    fn seal(&self, contents: &[&[u8]]) -> Result<Vec<SendBuffer>, LinkError> {
        let workers = self.workers.as_ref().and_then(Weak::upgrade);
        let mut sealer = self.sealer.borrow_mut();
        let sealed = sealer.seal(contents, workers.as_deref(), send_buffer)?;
        Ok(sealed.map(SendBuffer::Bytes).collect())
    }
}
