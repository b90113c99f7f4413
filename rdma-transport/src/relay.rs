//! Lets one service handle the connections of several reactors.
//!
//! A reactor that owns connections but not the service uses a [`Relay`] as its service. The relay
//! forwards each request, with its payload buffer, to the service's reactor, where a [`RelayHost`]
//! runs it. The two share only their mailboxes. All messages from one executor iteration are sent
//! together, with one mailbox access and at most one wake-up, and the receiver takes all queued
//! messages at once.
//!
//! As without a relay, a request keeps running if its connection is lost. If the host is gone, a
//! request gets no reply: it may have been executed, so an error reply could be wrong. Its
//! connection is eventually closed without one.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bb_proto::{Header, Kind, Tick};
use bb_runtime::mailbox::{self, Receiver, Sender};
use bb_runtime::sync::Notify;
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

/// A message to the relay, which completes the request on its own thread.
struct Reply {
    to: oneshot::Sender<ServiceReply>,
    result: ServiceReply,
}

/// The mailbox ends from which a [`Relay`] is started.
pub struct RelayEnd {
    requests: Sender<RelayMessage>,
    replies: Receiver<Reply>,
}

/// The mailbox ends from which a [`RelayHost`] is started, on the service's reactor.
pub struct HostEnd {
    requests: Receiver<RelayMessage>,
    replies: Sender<Reply>,
}

/// Creates the two ends of a relay.
pub fn pair() -> (RelayEnd, HostEnd) {
    let (to_host, at_host) = mailbox::unbounded();
    let (to_relay, at_relay) = mailbox::unbounded();
    let relay = RelayEnd { requests: to_host, replies: at_relay };
    (relay, HostEnd { requests: at_host, replies: to_relay })
}

/// Batches the messages of one executor iteration.
struct Batch<T> {
    to: Sender<T>,
    queue: RefCell<Vec<T>>,
    changed: Notify,
}

impl<T: Send + 'static> Batch<T> {
    /// Starts the sending task. It runs after the tasks that were ready when the first message was
    /// queued.
    fn start(rt: &Rt, to: Sender<T>, until: Latch) -> Rc<Self> {
        let batch = Rc::new(Self { to, queue: RefCell::default(), changed: Notify::new() });
        let sending = batch.clone();
        rt.spawn(async move {
            // Ends when the latch is set or the receiver is gone.
            let _ = until.or(sending.run()).await;
        });
        batch
    }

    fn push(&self, message: T) {
        self.queue.borrow_mut().push(message);
        self.changed.notify_all();
    }

    async fn run(&self) {
        loop {
            if self.queue.borrow().is_empty() {
                self.changed.notified().await;
                continue;
            }
            if self.to.send_all(&mut self.queue.borrow_mut()).is_err() {
                return;
            }
        }
    }
}

/// A proxy for a service on another reactor.
pub struct Relay {
    rt: Rt,
    requests: Rc<Batch<RelayMessage>>,
    /// The latest tick seen in a reply.
    tick: Cell<Tick>,
}

impl Relay {
    /// Starts relaying, in tasks of `rt`'s domain.
    pub fn start(rt: &Rt, end: RelayEnd) -> Rc<Self> {
        let RelayEnd { requests, mut replies } = end;
        rt.spawn(async move {
            loop {
                let arrived = replies.recv_all().await;
                if arrived.is_empty() {
                    return;
                }
                for Reply { to, result } in arrived {
                    // The receiver is gone if the server was stopped.
                    let _ = to.send(result);
                }
            }
        });
        let requests = Batch::start(rt, requests, Latch::default());
        Rc::new(Self { rt: rt.clone(), requests, tick: Cell::default() })
    }

    fn send(&self, request: Incoming) -> oneshot::Receiver<ServiceReply> {
        let Incoming { header, body, payload, peer } = request;
        let (reply, result) = oneshot::channel();
        let (peer, sent) = (Peer::clone(&peer), self.rt.now());
        let request = Request { header, body, payload, peer, sent, reply };
        self.requests.push(RelayMessage::Request(Box::new(request)));
        result
    }
}

impl Service for Relay {
    fn handle(self: Rc<Self>, request: Incoming) -> HandleFuture {
        Box::pin(async move { self.handle_with_load(request).await.0 })
    }

    fn handle_with_load(self: Rc<Self>, request: Incoming) -> ServiceReplyFuture {
        bb_runtime::boxed(|| async move {
            let Ok((outcome, load)) = self.send(request).await else {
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
        self.requests.push(RelayMessage::Closed(peer.clone()));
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
    replies: Rc<Batch<Reply>>,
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
        let HostEnd { mut requests, replies } = end;
        let stopped = Latch::default();
        let replies = Batch::start(rt, replies, stopped.clone());
        let stats = Cell::default();
        let inner = Rc::new(HostInner { rt: rt.clone(), service, replies, stopped, stats });
        let host = inner.clone();
        rt.spawn(async move {
            while let Some(arrived) = host.stopped.or(requests.recv_all()).await {
                if arrived.is_empty() {
                    return;
                }
                for message in arrived {
                    match message {
                        RelayMessage::Request(request) => host.clone().dispatch(*request),
                        RelayMessage::Closed(peer) => host.service.disconnected(&peer),
                    }
                }
            }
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
    fn dispatch(self: Rc<Self>, request: Request) {
        let rt = self.rt.clone();
        let stats = self.stats.get();
        self.stats.set(HostStats { running: stats.running + 1, ..stats });
        let running = RelayedRequestGuard(self.clone());
        rt.spawn(async move {
            let _running = running;
            let Request { header, body, payload, peer, sent, reply } = request;
            let stats = self.stats.get();
            let result = if is_expired(&header, self.rt.now().since(sent)) {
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
            self.replies.push(Reply { to: reply, result });
        });
    }
}
