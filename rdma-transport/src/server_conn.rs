//! One accepted connection: receives requests, runs them and sends the replies.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bb_proto::{Code, FLAG_ERROR, FLAG_REPLY, Failure, Header, Kind, meta};
use bb_runtime::sync::{Permit, Semaphore};
use bb_runtime::{Buf, Instant};

use crate::admission::{Admitted, Eviction};
use crate::api::{CLOSE_NOTICE, is_keepalive};
use crate::budget::Reservation;
use crate::handshake::Negotiated;
use crate::link::{Frame, Lane, Link, LinkError, LinkRecv, RemotePayload, next_head};
use crate::outbox::Outbox;
use crate::rails::{fallback_forbidden, moves_file_data};
use crate::server::ServerInner;
use crate::{Incoming, LoadReport, Peer, Response, Service, ServiceReply};

/// After a close notice, the server closes a connection once it has been idle for this long.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// State shared by the tasks of one connection.
struct Connection {
    server: Rc<ServerInner>,
    peer: Rc<Peer>,
    lane: Lane,
    outbox: Outbox,
    slots: Semaphore,
    /// Payload bytes of requests that have no reply yet.
    in_flight_bytes: Cell<u64>,
    /// The largest window ever granted on this connection. The peer may still be relying on it.
    granted_bytes: Cell<u64>,
    /// The window that the user of the latest payload is due.
    user_window: Cell<u32>,
    /// When the last request arrived.
    used_ns: Arc<AtomicU64>,
    /// The connection uses the main address although the server has a rail for the peer.
    is_fallback: bool,
    refuses_data: bool,
    /// True once the server has asked the client to close the connection.
    is_dismissed: Cell<bool>,
}

/// Counts the connection until dropped.
struct ConnectionCount(Rc<ServerInner>, Lane);

impl ConnectionCount {
    fn new(server: Rc<ServerInner>, lane: Lane) -> Self {
        {
            let mut stats = server.stats.borrow_mut();
            stats.connections += 1;
            stats.accepted += 1;
        }
        server.budget.opened(lane);
        Self(server, lane)
    }
}

impl Drop for ConnectionCount {
    fn drop(&mut self) {
        self.0.stats.borrow_mut().connections -= 1;
        self.0.budget.closed(self.1);
        self.0.changed.notify_all();
    }
}

/// Counts a running request.
struct RunningRequestGuard(Rc<ServerInner>);

impl RunningRequestGuard {
    fn new(server: Rc<ServerInner>) -> Self {
        {
            let mut stats = server.stats.borrow_mut();
            stats.running += 1;
            stats.requests += 1;
        }
        Self(server)
    }
}

impl Drop for RunningRequestGuard {
    fn drop(&mut self) {
        self.0.stats.borrow_mut().running -= 1;
        self.0.changed.notify_all();
    }
}

/// Serves a connection until it ends.
pub(crate) async fn serve(
    server: Rc<ServerInner>,
    link: Link,
    negotiated: Negotiated,
    admitted: Option<(Admitted, Eviction)>,
) {
    let (admitted, eviction) = admitted.unzip();
    let Link { mut recv, send, remote } = link;
    let counted = ConnectionCount::new(server.clone(), negotiated.lane);
    let table = &server.config.connections;
    let listed = (!send.is_one_sided())
        .then(|| table.list_socket(negotiated.is_encrypted, (remote.as_ref(), negotiated.role)));
    // A random number is unique across the reactors of a process without a shared counter, and is
    // reproducible for a given seed.
    let number = server.rt.random_u64().max(1);
    let Negotiated { role, host, proven, .. } = negotiated;
    let peer = Peer { proven, ..Peer::new(number, role, host.as_ref().into()) };
    let connection = Rc::new(Connection {
        peer: Rc::new(peer),
        lane: negotiated.lane,
        used_ns: admitted.as_ref().map_or_else(Arc::default, |entry| entry.used_ns.clone()),
        is_fallback: server.config.connections.is_fallback(&*send, role),
        refuses_data: negotiated.refuses_data,
        is_dismissed: Cell::new(false),
        outbox: Outbox::new(send),
        slots: Semaphore::new(server.config.requests_max),
        in_flight_bytes: Cell::new(0),
        user_window: Cell::new(0),
        granted_bytes: Cell::new(u64::from(negotiated.credit_bytes)),
        server: server.clone(),
    });
    if let Some(eviction) = eviction {
        server.rt.spawn(connection.clone().close_when_due(eviction));
    }
    let writer = connection.clone();
    let stall_limit = server.config.stall_limit;
    server.rt.spawn(async move {
        let rt = &writer.server.rt;
        let stopped = &writer.server.stopped;
        let pool = Some(&writer.server.config.pool);
        if stopped.or(writer.outbox.run(rt, stall_limit, pool)).await.is_none() {
            writer.outbox.close();
        }
    });
    let ended = server.stopping.or(connection.receive(recv.as_mut())).await;
    match ended {
        None => connection.drain().await,
        Some(error) => {
            if !connection.is_dismissed.get() {
                connection.peer.presence.end(server.rt.now());
            }
            if error.is_protocol_violation() {
                server.log_limiter.log_closed(&server.rt, &remote, &error);
            } else {
                tracing::debug!(%remote, reason = %error, "connection ended");
            }
        }
    }
    connection.outbox.close();
    drop((counted, admitted, listed));
    server.service.disconnected(&connection.peer);
}

impl Connection {
    /// Waits until the connection is evicted or idle, and asks the client to close it. The client
    /// knows when no request is in transit, so none is lost.
    async fn close_when_due(self: Rc<Self>, mut eviction: Eviction) {
        let (rt, config) = (&self.server.rt, &self.server.config);
        if let Some(limit) = config.connections.limits.idle_timeout {
            while rt.timeout(limit.saturating_sub(self.unused_for()), &mut eviction).await.is_err()
            {
                if self.unused_for() >= limit {
                    config.connections.count_idle_close();
                    break;
                }
            }
        } else {
            // The table evicts by dropping the sender.
            let _ = eviction.await;
        }
        self.send_close_notice();
        let deadline = rt.now() + config.stall_limit;
        while !self.outbox.is_closed() {
            rt.sleep(CLOSE_GRACE).await;
            if self.unused_for() >= CLOSE_GRACE || rt.now() >= deadline {
                self.outbox.close();
            }
        }
    }

    fn send_close_notice(&self) {
        self.is_dismissed.set(true);
        let ping = Header::request(Kind::Ping, self.lane.class());
        let notice = Header { flags: FLAG_REPLY, request: CLOSE_NOTICE, ..ping };
        self.outbox.push(Frame::new(notice, Vec::new(), Vec::new()).expect("an empty frame"), None);
    }

    /// The time since the last request, or zero while one is in flight.
    fn unused_for(&self) -> Duration {
        // The receiver holds one slot while it waits for a request.
        let taken = self.server.config.requests_max - self.slots.free();
        if taken > 1 || self.in_flight_bytes.get() > 0 {
            return Duration::ZERO;
        }
        self.server.rt.now().since(Instant::from_nanos(self.used_ns.load(Relaxed)))
    }

    /// Receives requests until the connection ends, and returns the reason.
    async fn receive(self: &Rc<Self>, recv: &mut dyn LinkRecv) -> LinkError {
        loop {
            if let Err(error) = self.receive_one(recv).await {
                return error;
            }
        }
    }

    async fn receive_one(self: &Rc<Self>, recv: &mut dyn LinkRecv) -> Result<(), LinkError> {
        // Take a slot first, so that a peer with too many requests in flight waits in its socket.
        let slot = self.slots.acquire(1).await;
        let (header, body) = next_head(recv).await?;
        if header.flags != 0 {
            return Err(LinkError::Protocol("received a reply instead of a request"));
        }
        let arrived = self.server.rt.cached_now();
        if !is_keepalive(&header) {
            self.used_ns.store(arrived.as_nanos(), Relaxed);
        }
        let mut payload = None;
        if header.payload_len > 0 {
            self.charge(header.payload_len)?;
            if let Some(remote) = recv.remote_payload() {
                let task = || self.clone().fetch_and_handle(header, body, remote, arrived, slot);
                self.server.rt.spawn_detached(task);
                return Ok(());
            }
            let reservation = self
                .server
                .budget
                .reserve(self.lane, (self.peer.user(header.uid), arrived), header.payload_len)
                .await;
            let mut buf = self.server.config.pool.alloc(header.payload_len as usize).await;
            if !recv.try_payload(&mut buf) {
                // The request holds budget that others may be waiting for, so limit the wait.
                let limit = self.server.config.stall_limit;
                let received = self.server.rt.timeout(limit, recv.payload(buf)).await;
                buf = received.map_err(|_| {
                    LinkError::Protocol("timed out waiting for a request payload")
                })??;
            }
            payload = Some((buf.freeze(), reservation));
        }
        let task = || self.clone().handle(header, body, payload, arrived, slot);
        self.server.rt.spawn_detached(task);
        Ok(())
    }

    /// Reads the payload in the request's own task, so that many reads are in flight at once.
    async fn fetch_and_handle(
        self: Rc<Self>,
        header: Header,
        body: Vec<u8>,
        remote: RemotePayload,
        arrived: Instant,
        slot: Permit,
    ) {
        let server = &self.server;
        let fetch = async {
            let reservation = server
                .budget
                .reserve(self.lane, (self.peer.user(header.uid), arrived), header.payload_len)
                .await;
            let buf = server.config.pool.alloc(header.payload_len as usize).await;
            let read = server.rt.timeout(server.config.stall_limit, remote(buf)).await;
            Some((read.ok()?.ok()?.freeze(), reservation))
        };
        match server.stopped.or(fetch).await.flatten() {
            Some(payload) => self.handle(header, body, Some(payload), arrived, slot).await,
            // The service never sees the request, and the caller sees a lost connection.
            None => self.outbox.close(),
        }
    }

    /// Counts a payload against the window.
    fn charge(&self, payload_len: u32) -> Result<(), LinkError> {
        let in_flight = self.in_flight_bytes.get() + u64::from(payload_len);
        if in_flight > self.granted_bytes.get() {
            return Err(LinkError::Protocol("peer overran its payload window"));
        }
        self.in_flight_bytes.set(in_flight);
        let mut stats = self.server.stats.borrow_mut();
        stats.in_flight_bytes_max = stats.in_flight_bytes_max.max(in_flight);
        Ok(())
    }

    async fn handle(
        self: Rc<Self>,
        header: Header,
        body: Vec<u8>,
        payload: Option<(Buf, Reservation)>,
        arrived: Instant,
        slot: Permit,
    ) {
        let running = RunningRequestGuard::new(self.server.clone());
        let waited = self.server.rt.cached_now().since(arrived);
        let (payload, reservation) = payload.unzip();
        let result = if is_expired(&header, waited) {
            self.server.stats.borrow_mut().expired += 1;
            expired_reply(&*self.server.service, &header)
        } else if let Some(outcome) = self.own_reply(header.kind) {
            (outcome, self.server.service.load_report(header.kind, header.target))
        } else {
            let incoming = Incoming { header, body, payload, peer: self.peer.clone() };
            let work = self.server.service.clone().handle_with_load(incoming);
            match self.server.stopped.or(work).await {
                Some(result) => result,
                None => return,
            }
        };
        if let Some(reservation) = reservation {
            let in_flight = self.in_flight_bytes.get();
            self.user_window.set(self.server.budget.user_window(
                self.lane,
                &reservation,
                in_flight,
            ));
        }
        self.reply(&header, result, slot);
        drop(running);
    }

    /// The reply to a request that the service does not see.
    fn own_reply(&self, kind: Kind) -> Option<Result<Response, Failure>> {
        if kind == Kind::Connections {
            let status = self.server.config.connections.status(self.server.rt.now());
            return Some(Ok(Response::body(meta::encode(&status))));
        }
        (self.refuses_data && moves_file_data(kind)).then(|| Err(fallback_forbidden()))
    }

    fn reply(&self, request: &Header, (outcome, load): ServiceReply, slot: Permit) {
        let left = self.in_flight_bytes.get() - u64::from(request.payload_len);
        self.in_flight_bytes.set(left);
        let ServerInner { budget, rt, .. } = &*self.server;
        let mut window = budget.window(self.lane).max(self.user_window.get());
        if left > 0 {
            window = window.max(budget.busy_window(self.lane, left, rt.cached_now()));
        }
        self.granted_bytes.set(self.granted_bytes.get().max(u64::from(window)));
        let header = reply_header(request, load, window);
        let frame = match outcome {
            Ok(response) => {
                Frame::new(header, response.body, response.payload).unwrap_or_else(|| {
                    error_frame(
                        header,
                        &Failure::new(Code::Invalid, "the reply exceeds the maximum frame size"),
                    )
                })
            }
            Err(failure) => error_frame(header, &failure),
        };
        if self.is_fallback && moves_file_data(request.kind) {
            let bytes = u64::from(request.payload_len) + u64::from(frame.header().payload_len);
            let now = self.server.rt.cached_now();
            self.server.config.connections.count_fallback(bytes, &self.peer.host, now);
        }
        self.outbox.push(frame, Some(slot));
    }

    /// Waits until the replies to all accepted requests have been sent.
    async fn drain(&self) {
        let server = &self.server;
        let all = self.slots.acquire(server.config.requests_max);
        // A slot is released when its reply has been sent.
        if server.stopped.or(all).await.is_some() {
            debug_assert!(self.outbox.is_idle(), "a slot was released before its reply was sent");
            server.stopped.or(self.outbox.link().flush()).await;
        }
    }
}

/// Whether the request's deadline has passed after `waited`.
pub(crate) fn is_expired(header: &Header, waited: Duration) -> bool {
    let deadline = Duration::from_millis(u64::from(header.deadline_ms));
    header.deadline_ms > 0 && waited >= deadline
}

/// The reply to an expired request.
pub(crate) fn expired_reply(service: &dyn Service, header: &Header) -> ServiceReply {
    let failure =
        Failure::new(Code::Busy, "the request's deadline passed before the server started it");
    (Err(failure), service.load_report(header.kind, header.target))
}

/// Builds a reply header. The load report uses header fields that only requests otherwise need.
pub(crate) fn reply_header(request: &Header, load: LoadReport, window: u32) -> Header {
    Header {
        flags: FLAG_REPLY,
        request: request.request,
        fence: load.tick.0,
        target: load.load,
        deadline_ms: load.free_mib,
        credit_bytes: window,
        ..Header::request(request.kind, request.class)
    }
}

fn error_frame(mut header: Header, failure: &Failure) -> Frame {
    header.flags |= FLAG_ERROR;
    let mut body = meta::encode(failure);
    if body.len() > bb_proto::BODY_BYTES_MAX as usize {
        body = meta::encode(&Failure { detail: String::new(), ..failure.clone() });
    }
    Frame::new(header, body, Vec::new()).expect("a failure without detail fits a frame")
}

/// Extracts the load report. It is defined next to `reply_header` so that the two stay consistent.
pub(crate) fn load_report_of(header: &Header) -> LoadReport {
    LoadReport {
        tick: bb_proto::Tick(header.fence),
        load: header.target,
        free_mib: header.deadline_ms,
    }
}
