//! The provider interface: connections that carry whole frames. The RPC layer above it is the same
//! for all providers.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use bb_proto::{FrameError, Header, ServiceClass};
use bb_runtime::{Buf, BufMut};

use crate::Address;
use crate::encryption::{TlsFuture, TlsRequest};
use crate::rails::Route;

/// A boxed future that is not `Send`.
pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The peer, or this side, closed it.
    #[error("connection closed")]
    Closed,
    /// An I/O error.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The peer sent a malformed frame.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// The peer violated the protocol.
    #[error("{0}")]
    Protocol(&'static str),
}

impl LinkError {
    /// The errno, if the cause is a local shortage of descriptors or memory.
    pub fn shortage_errno(&self) -> Option<i32> {
        let Self::Io(error) = self else { return None };
        bb_runtime::shortage_errno(error)
    }

    /// Whether the peer misbehaved, as opposed to disconnecting.
    pub const fn is_protocol_violation(&self) -> bool {
        matches!(self, Self::Frame(_) | Self::Protocol(_))
    }
}

/// An outgoing frame. The lengths in its header match its body and payload.
pub struct Frame {
    header: Header,
    body: Vec<u8>,
    payload: Vec<Buf>,
    /// The buffer for the reply's payload, on a link that [`LinkSend::is_one_sided`].
    sink: Option<BufMut>,
}

impl Frame {
    /// Builds a frame. Returns `None` if the body or the payload exceeds its size limit.
    pub fn new(mut header: Header, body: Vec<u8>, payload: Vec<Buf>) -> Option<Self> {
        let payload_len: usize = payload.iter().map(|part| part.len()).sum();
        header.body_len = u32::try_from(body.len()).ok()?;
        header.payload_len = u32::try_from(payload_len).ok()?;
        (header.body_len <= bb_proto::BODY_BYTES_MAX
            && header.payload_len <= bb_proto::PAYLOAD_BYTES_MAX)
            .then_some(Self { header, body, payload, sink: None })
    }

    /// The header.
    pub const fn header(&self) -> &Header {
        &self.header
    }

    pub(crate) const fn header_mut(&mut self) -> &mut Header {
        &mut self.header
    }

    pub(crate) fn set_sink(&mut self, sink: Option<BufMut>) {
        self.sink = sink;
    }

    pub(crate) const fn take_sink(&mut self) -> Option<BufMut> {
        self.sink.take()
    }

    /// Total size on the wire.
    pub const fn wire_bytes(&self) -> usize {
        bb_proto::HEADER_BYTES + self.header.body_len as usize + self.header.payload_len as usize
    }

    /// The encoded header, the body and the payload, in wire order.
    pub fn into_parts(self) -> ([u8; bb_proto::HEADER_BYTES], Vec<u8>, Vec<Buf>) {
        (self.header.encode(&self.body, &crate::codec::crc), self.body, self.payload)
    }

    /// The encoded header and the body in one buffer, and the payload that follows them.
    pub fn into_wire(self) -> (Vec<u8>, Vec<Buf>) {
        let (head, body, payload) = self.into_parts();
        ([head.as_slice(), &body].concat(), payload)
    }
}

/// Limits on incoming frames in the current state of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Longest body, in bytes.
    pub body_bytes: u32,
    /// Longest payload, in bytes.
    pub payload_bytes: u32,
    /// Only [`bb_proto::Kind::Hello`] and [`bb_proto::Kind::Auth`] are allowed.
    pub handshake: bool,
}

impl Limits {
    /// Limits during the handshake: a small body and no payload.
    pub const HANDSHAKE: Self = Self { body_bytes: 4096, payload_bytes: 0, handshake: true };
    /// Limits after the handshake.
    pub const ESTABLISHED: Self = Self {
        body_bytes: bb_proto::BODY_BYTES_MAX,
        payload_bytes: bb_proto::PAYLOAD_BYTES_MAX,
        handshake: false,
    };
}

/// Reads a request's payload from the caller's memory into a buffer of the payload's length. If
/// its future is dropped, the link keeps the buffer until the adapter can no longer write to it.
pub type RemotePayload = Box<dyn FnOnce(BufMut) -> LocalFuture<'static, Result<BufMut, LinkError>>>;

/// The receiving half of a connection.
pub trait LinkRecv {
    /// Receives the next frame's head (header and body) and verifies its checksum. The caller must
    /// then receive or skip its payload.
    fn head(&mut self, limits: Limits) -> LocalFuture<'_, Result<(Header, Vec<u8>), LinkError>>;

    /// Like [`LinkRecv::head`], but returns `None` instead of waiting.
    ///
    /// # Errors
    /// As [`LinkRecv::head`].
    fn try_head(&mut self, _limits: Limits) -> Result<Option<(Header, Vec<u8>)>, LinkError> {
        Ok(None)
    }

    /// Receives the last frame's payload into `buf`, which must have the payload's length.
    fn payload(&mut self, buf: BufMut) -> LocalFuture<'_, Result<BufMut, LinkError>>;

    /// Like [`LinkRecv::payload`], but only if the whole payload is already buffered. Otherwise
    /// returns false and consumes nothing.
    fn try_payload(&mut self, _buf: &mut BufMut) -> bool {
        false
    }

    /// Discards the last frame's payload.
    fn skip_payload(&mut self) -> LocalFuture<'_, Result<(), LinkError>>;

    /// On a socket: runs the TLS handshake, after which both halves are encrypted.
    fn encrypt<'a>(&'a mut self, _request: TlsRequest<'a>) -> TlsFuture<'a> {
        Box::pin(async { Err(LinkError::Protocol("this link cannot be encrypted")) })
    }

    /// On a one-sided link: takes the payload of the last request without reading it yet, so that
    /// the next head need not wait for it.
    fn remote_payload(&mut self) -> Option<RemotePayload> {
        None
    }

    /// On a one-sided link: the sink of the request that the last head replies to. It holds the
    /// reply's payload, and the peer can no longer write to it.
    fn filled_sink(&mut self) -> Option<BufMut> {
        None
    }
}

/// Receives the next head after the handshake. Avoids allocating a future if it is already
/// buffered.
pub(crate) async fn next_head(recv: &mut dyn LinkRecv) -> Result<(Header, Vec<u8>), LinkError> {
    match recv.try_head(Limits::ESTABLISHED)? {
        Some(head) => Ok(head),
        None => recv.head(Limits::ESTABLISHED).await,
    }
}

/// The sending half of a connection.
pub trait LinkSend {
    /// Sends these frames in order, in as few system calls as possible.
    fn send(&self, frames: Vec<Frame>) -> LocalFuture<'_, Result<(), LinkError>>;

    /// Closes both directions. The receiving half sees the close immediately.
    fn close(&self);

    /// Waits until the frames sent so far no longer depend on this process, or the connection has
    /// ended. A socket needs no wait, because the kernel sends its buffer after the process exits.
    fn flush(&self) -> LocalFuture<'_, ()> {
        Box::pin(async {})
    }

    /// True if the server reads and writes the caller's memory. Such a link takes a request's sink
    /// with its frame, and owns payload and sink until the peer can no longer access them.
    fn is_one_sided(&self) -> bool {
        false
    }

    /// This end's address, if the link is a socket.
    fn local_address(&self) -> Option<std::net::SocketAddr> {
        None
    }

    /// Injected bug: releases the sink of a request although the peer can still write to it.
    #[cfg(feature = "mutants")]
    fn release_sink_early(&self, _request: u64) {}
}

/// An established connection.
pub struct Link {
    /// The receiving half.
    pub recv: Box<dyn LinkRecv>,
    /// The sending half.
    pub send: Rc<dyn LinkSend>,
    /// The peer's address without a port, for log lines and their rate limit.
    pub remote: Rc<str>,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").field("remote", &self.remote).finish_non_exhaustive()
    }
}

/// Accepts connections.
pub trait Listener {
    /// Waits for the next connection.
    fn accept(&mut self) -> LocalFuture<'_, Result<Link, LinkError>>;

    /// The listening address, including a port that the system assigned.
    fn address(&self) -> Address;
}

/// One process's handle to a provider.
pub trait Network {
    /// Connects. The caller must apply a timeout.
    fn connect(&self, to: &Address) -> LocalFuture<'static, Result<Link, LinkError>>;

    /// Connects over one of a peer's rails. The caller must apply a timeout.
    fn connect_route(
        &self,
        route: &Route,
        _lane: Lane,
    ) -> LocalFuture<'static, Result<Link, LinkError>> {
        self.connect(&route.address)
    }

    /// Checks that this process can use verbs rails.
    ///
    /// # Errors
    /// Describes what is missing.
    fn check_verbs(&self) -> Result<(), String> {
        Err("this transport supports only TCP".to_owned())
    }

    /// The errno of a local shortage that prevents opening a socket now, if there is one.
    fn probe_shortage(&self) -> Option<i32> {
        None
    }

    /// Listens on an address.
    fn listen(&self, at: &Address) -> LocalFuture<'static, Result<Box<dyn Listener>, LinkError>>;
}

/// Selects which connection between two processes carries a request, so that urgent requests do not
/// queue behind large ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Lane {
    /// Cluster map, leases and heartbeats. Heavy load must not look like a node failure.
    Control = 0,
    /// Replication and space reclamation.
    Metadata = 1,
    /// Application I/O and rebuild.
    Bulk = 2,
}

impl Lane {
    /// Number of lanes.
    pub(crate) const COUNT: usize = 3;

    /// The lane of a service class. A connection's Hello selects its lane by the class in its
    /// header.
    pub const fn of(class: ServiceClass) -> Self {
        match class {
            ServiceClass::Control => Self::Control,
            ServiceClass::Replication | ServiceClass::Reclaim => Self::Metadata,
            ServiceClass::Client | ServiceClass::Background => Self::Bulk,
        }
    }

    /// The service class that represents this lane in a Hello.
    pub const fn class(self) -> ServiceClass {
        match self {
            Self::Control => ServiceClass::Control,
            Self::Metadata => ServiceClass::Replication,
            Self::Bulk => ServiceClass::Client,
        }
    }
}
