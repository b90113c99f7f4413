//! Lets one service handle the connections of several reactors.
//!
//! A reactor that owns connections but not the service uses a [`Relay`] as its service. The relay
//! forwards each request, with its payload buffer, to the service's reactor, where a [`RelayHost`]
//! runs it. The reply wakes the request's task directly. A burst of requests or replies wakes a
//! sleeping reactor only once.
//!
//! As without a relay, a request keeps running if its connection is lost. If the host is gone, a
//! request gets no reply: it may have been executed, so an error reply could be wrong. Its
//! connection is eventually closed without one.

use std::cell::Cell;
use std::rc::Rc;

use bb_proto::{Header, Kind, Tick};
use bb_runtime::mailbox::{self, Receiver, Sender};
use bb_runtime::{Buf, Instant, Rt};
use futures_channel::oneshot;

use crate::latch::Latch;
use crate::server_conn::{expired_reply, is_expired};
use crate::{HandleFuture, Incoming, LoadReport, Peer, Service, ServiceReply, ServiceReplyFuture};

/// A message to the host. The queue is bounded by the connections' limits on requests in flight.
enum RelayMessage {
    Request(Box<Request>),
    Closed(Peer),
}

struct Request {
    header: Header,
    body: Vec<u8>,
    payload: Option<Buf>,
    peer: Peer,
    sent: Instant,
    reply: oneshot::Sender<ServiceReply>,
}

/// The mailbox end from which a [`Relay`] is started.
pub struct RelayEnd(Sender<RelayMessage>);

/// The mailbox end from which a [`RelayHost`] is started, on the service's reactor.
pub struct HostEnd(Receiver<RelayMessage>);

/// Creates the two ends of a relay.
pub fn pair() -> (RelayEnd, HostEnd) {
    let (to_host, at_host) = mailbox::unbounded();
    (RelayEnd(to_host), HostEnd(at_host))
}

/// A proxy for a service on another reactor.
pub struct Relay {
    rt: Rt,
    requests: Sender<RelayMessage>,
    /// The latest tick seen in a reply.
    tick: Cell<Tick>,
}

impl Relay {
    /// Creates a relay for the reactor of `rt`.
    pub fn start(rt: &Rt, RelayEnd(requests): RelayEnd) -> Rc<Self> {
        Rc::new(Self { rt: rt.clone(), requests, tick: Cell::default() })
    }

    fn send(&self, request: Incoming) -> oneshot::Receiver<ServiceReply> {
        let Incoming { header, body, payload, peer } = request;
        let (reply, result) = oneshot::channel();
        let (peer, sent) = (Peer::clone(&peer), self.rt.cached_now());
        let request = Request { header, body, payload, peer, sent, reply };
        let _ = self.requests.try_send(RelayMessage::Request(Box::new(request)));
        result
    }
}

impl Service for Relay {
    fn handle(self: Rc<Self>, request: Incoming) -> HandleFuture {
        Box::pin(async move { self.handle_with_load(request).await.0 })
    }

    fn handle_with_load(self: Rc<Self>, request: Incoming) -> ServiceReplyFuture {
        let reply = self.send(request);
        bb_runtime::boxed(|| async move {
            let Ok((outcome, load)) = reply.await else {
                return std::future::pending().await;
            };
            self.tick.set(self.tick.get().max(load.tick));
            (outcome, load)
        })
    }

    /// Used only for replies that bypass the service, to requests whose deadline has passed.
    fn load_report(&self, _kind: Kind, _target: u32) -> LoadReport {
        LoadReport { tick: self.tick.get(), ..LoadReport::default() }
    }

    fn disconnected(&self, peer: &Peer) {
        let _ = self.requests.try_send(RelayMessage::Closed(peer.clone()));
    }
}

/// Counters of a [`RelayHost`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HostStats {
    /// Requests currently running.
    pub running: u64,
    /// Total requests passed to the service.
    pub requests: u64,
    /// Requests rejected without running because their deadline had passed.
    pub expired: u64,
}

/// Runs relayed requests on the service's reactor.
pub struct RelayHost {
    inner: Rc<HostInner>,
}

struct HostInner {
    rt: Rt,
    service: Rc<dyn Service>,
    stopped: Latch,
    stats: Cell<HostStats>,
}

/// Counts a running request.
struct RelayedRequestGuard(Rc<HostInner>);

impl Drop for RelayedRequestGuard {
    fn drop(&mut self) {
        let stats = &self.0.stats;
        stats.set(HostStats { running: stats.get().running - 1, ..stats.get() });
    }
}

impl RelayHost {
    /// Starts the host in tasks of `rt`'s domain.
    pub fn start(rt: &Rt, service: Rc<dyn Service>, end: HostEnd) -> Self {
        let (HostEnd(mut requests), stopped, stats) = (end, Latch::default(), Cell::default());
        let inner = Rc::new(HostInner { rt: rt.clone(), service, stopped, stats });
        let host = inner.clone();
        rt.spawn_detached(|| async move {
            let receive = async {
                while let Some(message) = requests.recv().await {
                    match message {
                        RelayMessage::Request(request) => host.clone().dispatch(request),
                        RelayMessage::Closed(peer) => host.service.disconnected(&peer),
                    }
                }
            };
            host.stopped.or(receive).await;
        });
        Self { inner }
    }

    /// Returns the counters.
    pub fn stats(&self) -> HostStats {
        self.inner.stats.get()
    }

    /// Cancels all running requests. Stop the servers that use the relay first, so that every
    /// accepted request gets its reply.
    pub fn stop(&self) {
        self.inner.stopped.set();
    }
}

impl HostInner {
    fn dispatch(self: Rc<Self>, request: Box<Request>) {
        let rt = self.rt.clone();
        let stats = self.stats.get();
        self.stats.set(HostStats { running: stats.running + 1, ..stats });
        let running = RelayedRequestGuard(self.clone());
        rt.spawn_detached(|| async move {
            let _running = running;
            let Request { header, body, payload, peer, sent, reply } = *request;
            let stats = self.stats.get();
            let result = if is_expired(&header, self.rt.cached_now().since(sent)) {
                self.stats.set(HostStats { expired: stats.expired + 1, ..stats });
                expired_reply(&*self.service, &header)
            } else {
                self.stats.set(HostStats { requests: stats.requests + 1, ..stats });
                let peer = Rc::new(peer);
                let work =
                    self.service.clone().handle_with_load(Incoming { header, body, payload, peer });
                match self.stopped.or(work).await {
                    Some(result) => result,
                    None => return,
                }
            };
            // The receiver is gone if the server was stopped.
            let _ = reply.send(result);
        });
    }
}
