//! The transport's API for callers and services.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bb_proto::{Code, Failure, Header, Kind, Rail, ServiceClass, Tick};
use bb_runtime::{Buf, BufMut, Instant};

use crate::auth::Proven;

/// A server's listening address, as it appears in the cluster map.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Address(pub Rc<str>);

impl From<&str> for Address {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

/// An outgoing request.
pub struct Outgoing {
    /// The request type.
    pub kind: Kind,
    /// The service class, which sets the request's priority and lane.
    pub class: ServiceClass,
    /// Partition or device addressed, or 0.
    pub target: u32,
    /// The configuration number or incarnation that the caller expects, or 0.
    pub fence: u64,
    /// How long the caller waits for the reply.
    pub deadline: Duration,
    /// The body.
    pub body: Vec<u8>,
    /// The payload, as a gather list. The provider holds the buffers until the transfer can no
    /// longer read them, even if the caller stops waiting. See invariant 6 (late transfers).
    pub payload: Vec<Buf>,
    /// The buffer that receives the reply's payload directly from the network. It is returned in
    /// the reply. After an error, the provider keeps it until the transfer can no longer write to
    /// it (invariant 6).
    pub sink: Option<BufMut>,
}

impl Outgoing {
    /// A request without payload.
    pub const fn new(kind: Kind, class: ServiceClass, deadline: Duration, body: Vec<u8>) -> Self {
        Self { kind, class, target: 0, fence: 0, deadline, body, payload: Vec::new(), sink: None }
    }

    /// Addresses a partition or device.
    #[must_use]
    pub const fn to(mut self, target: u32, fence: u64) -> Self {
        self.target = target;
        self.fence = fence;
        self
    }

    /// Adds payload.
    #[must_use]
    pub fn with_payload(mut self, payload: Vec<Buf>) -> Self {
        self.payload = payload;
        self
    }

    /// Sets the buffer for the reply's payload.
    #[must_use]
    pub fn with_sink(mut self, sink: BufMut) -> Self {
        self.sink = Some(sink);
        self
    }
}

/// A server's load report, piggybacked on every reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LoadReport {
    /// The server's current tick.
    pub tick: Tick,
    /// Load of the addressed device (or of the node), from 0 (idle) to 1000 (saturated).
    pub load: u32,
    /// Free space on the addressed device (or the node), in MiB.
    pub free_mib: u32,
}

/// A successful reply, as the caller receives it.
#[derive(Debug)]
pub struct CallReply {
    /// The body.
    pub body: Vec<u8>,
    /// The request's sink, truncated to the payload's length (0 if there was no payload).
    pub payload: Option<BufMut>,
    /// The server's load report.
    pub vitals: LoadReport,
}

/// Why a call failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The server returned an error, along with its load report. A client also gets this, with an
    /// errno and an empty report, if it lacks the descriptors or the memory to connect.
    #[error("{0}")]
    Refused(Failure, LoadReport),
    /// No reply arrived before the deadline. The request may have been executed, or may still be.
    #[error("request timed out")]
    TimedOut,
    /// Connecting failed, so the request was not executed; or the connection was lost before the
    /// reply arrived, so it may have been (`maybe_sent`).
    #[error("not connected")]
    Disconnected {
        /// True if the request may have reached the server.
        maybe_sent: bool,
    },
    /// The handshake failed: the peer has another protocol version or belongs to another cluster,
    /// or authentication failed. Retrying does not help.
    #[error("handshake failed: {0}")]
    Rejected(String),
}

/// The value of a [`Code::Busy`] failure whose cause is a limit on connections.
pub(crate) const CONNECTION_LIMIT: u64 = 1;
/// The request id of the reply with which a server asks a client to close the connection.
pub(crate) const CLOSE_NOTICE: u64 = 0;

/// An empty ping only tests a connection. It does not count as use, so it cannot protect an idle
/// connection from eviction.
pub(crate) fn is_keepalive(header: &Header) -> bool {
    header.kind == Kind::Ping && header.body_len == 0 && header.payload_len == 0
}

impl CallError {
    pub(crate) fn connection_wait(why: impl Into<String>) -> Self {
        let failure = Failure::new(Code::Busy, why).with_value(CONNECTION_LIMIT);
        Self::Refused(failure, LoadReport::default())
    }

    /// True if the request was not sent because of a limit on connections or on their rate. That is
    /// no fault of the server, and the caller should retry it there.
    pub fn is_connection_wait(&self) -> bool {
        matches!(self, Self::Refused(failure, _)
            if failure.kind() == Code::Busy && failure.value == CONNECTION_LIMIT)
    }
}

/// The future of a call. Dropping it abandons the reply but does not cancel the request.
pub type CallFuture = Pin<Box<dyn Future<Output = Result<CallReply, CallError>>>>;

/// Sends requests. The implementation opens connections, reuses them and reconnects with backoff.
/// Each connection carries many requests at once. Requests are never retried here, because only the
/// caller knows which are idempotent.
pub trait Caller {
    /// Sends `request` to the server at `to`.
    fn call(&self, to: &Address, request: Outgoing) -> CallFuture;

    /// Like [`Self::call`], for another account than the caller's own. A caller that has no network
    /// ignores the account.
    #[doc(hidden)]
    fn call_as(&self, to: &Address, request: Outgoing, _account: crate::Account) -> CallFuture {
        self.call(to, request)
    }

    /// Takes the rails of all servers, by main address, from a new cluster map. Calls still name
    /// the main address. A caller that has no network ignores this.
    fn set_rails(&self, _servers: &[(&str, &[Rail])]) {}

    /// Pins the cluster UUID. From then on, calls to a server of another cluster fail with
    /// [`CallError::Rejected`]. A caller that has no network ignores this.
    fn set_cluster(&self, _cluster: Vec<u8>) {}

    /// Lets later connections share their encryption with these threads. A caller that has no network
    /// ignores this.
    fn set_workers(&self, _workers: std::rc::Weak<dyn crate::encryption::Workers>) {}

    /// The number of servers that this caller should spread its writes over, if it cannot keep a
    /// fast connection to each.
    fn write_peers_max(&self) -> Option<usize> {
        None
    }

    /// The peers that have left a call without a reply since the last sample, or whose connection
    /// has been silent for several samples. Call it a few times per second.
    fn sample_unresponsive(&self) -> Vec<Address> {
        Vec::new()
    }

    /// A test of the network path to `to`. `None` if this caller has no network.
    fn link_probe(&self, _to: &Address) -> Option<crate::LinkProbe> {
        None
    }

    /// Why the latest attempt to connect to `to` failed, such as "Connection refused". `None` if it
    /// succeeded, or if none has ended yet.
    fn connect_error(&self, _to: &Address) -> Option<String> {
        None
    }
}

/// The peer of a connection. It accompanies the connection's requests between reactors.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Number of the connection, unique within this process.
    pub connection: u64,
    /// The peer's role. If authentication is enabled, the server role has been verified.
    pub role: Role,
    /// The host name that the peer reported, for display.
    pub host: Arc<str>,
    /// The peer's identity, if authentication established one.
    pub proven: Option<Proven>,
    /// Tells whether the peer has left.
    pub presence: Presence,
}

/// Tells when a connection ended, unless the server had asked for that. The kernel ends the
/// connections of a killed process, but keeps those of a stopped one. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Presence(Arc<OnceLock<Instant>>);

impl Presence {
    /// Records that the peer has left.
    pub fn end(&self, now: Instant) {
        self.0.get_or_init(|| now);
    }

    /// The time since the peer has left, or `None` if it has not.
    pub fn absence(&self, now: Instant) -> Option<Duration> {
        self.0.get().map(|ended| now.since(*ended))
    }
}

impl Peer {
    /// A peer that has not been authenticated.
    pub fn new(connection: u64, role: Role, host: Arc<str>) -> Self {
        Self { connection, role, host, proven: None, presence: Presence::default() }
    }

    /// Names the peer's host, and its user if that is proven, for a log.
    pub fn describe(&self) -> String {
        let host = self.host.escape_debug();
        self.proven.map_or_else(
            || format!("a process on host {host}"),
            |user| format!("a process of user {} on host {host}", user.uid),
        )
    }

    /// The user to charge for a request. Of authenticated clients, only root may name another user,
    /// because a mount acts for others.
    #[inline]
    pub fn user(&self, claimed: u32) -> u32 {
        self.proven.map(|proven| proven.uid).filter(|uid| *uid != 0).unwrap_or(claimed)
    }
}

/// The role of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum Role {
    /// A client.
    Client,
    /// Another server, or this one.
    Server,
}

/// A fully received request. Its header and body have passed the frame checksum. Its payload is in
/// a pool buffer that a device can write from, and has not been verified.
pub struct Incoming {
    /// The header.
    pub header: Header,
    /// The body.
    pub body: Vec<u8>,
    /// The payload, if any.
    pub payload: Option<Buf>,
    /// The sender.
    pub peer: Rc<Peer>,
}

/// A successful reply, as a service returns it.
#[derive(Default)]
pub struct Response {
    /// The body.
    pub body: Vec<u8>,
    /// The payload, as a gather list. It must fit the caller's sink.
    pub payload: Vec<Buf>,
}

impl Response {
    /// A reply without payload.
    pub const fn body(body: Vec<u8>) -> Self {
        Self { body, payload: Vec::new() }
    }
}

/// The future of [`Service::handle`].
pub type HandleFuture = Pin<Box<dyn Future<Output = Result<Response, Failure>>>>;

/// A request's result and the load report that accompanies it.
pub type ServiceReply = (Result<Response, Failure>, LoadReport);

/// The future of [`Service::handle_with_load`].
pub type ServiceReplyFuture = Pin<Box<dyn Future<Output = ServiceReply>>>;

/// Handles requests. A request may arrive twice, and replies may be lost.
pub trait Service: 'static {
    /// Handles one request, in its own task. The task is cancelled when the server stops, but keeps
    /// running if the connection is lost.
    fn handle(self: Rc<Self>, request: Incoming) -> HandleFuture;

    /// Like [`Service::handle`], but also returns the load report at completion. Only a proxy
    /// overrides this, to get both from the service behind it.
    fn handle_with_load(self: Rc<Self>, request: Incoming) -> ServiceReplyFuture {
        bb_runtime::boxed(|| async move {
            let (kind, target) = (request.header.kind, request.header.target);
            let outcome = self.clone().handle(request).await;
            (outcome, self.load_report(kind, target))
        })
    }

    /// The load report for a reply to a request of `kind` to `target`.
    fn load_report(&self, kind: Kind, target: u32) -> LoadReport;

    /// Called when a connection has closed.
    fn disconnected(&self, _peer: &Peer) {}
}
