//! One client connection. It sends requests, matches replies to them, and owns each request's
//! buffers until no transfer can touch them. See invariant 6 (late transfers).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::{FLAG_ERROR, Failure, Header, Kind, ServiceClass, meta};
use bb_runtime::sync::Notify;
use bb_runtime::{Buf, BufMut, Instant, Redirect, Rt};
use futures_channel::oneshot;
use rustc_hash::FxHashMap;

use crate::api::{CLOSE_NOTICE, is_keepalive};
use crate::client::ClientConfig;
use crate::handshake::Negotiated;
use crate::link::{Frame, Lane, Link, LinkError, LinkRecv, next_head};
use crate::outbox::Outbox;
use crate::server_conn::load_report_of;
use crate::{CallError, CallReply};

/// Longer than any failover, so that a slow server's pings do not end as overdue requests.
const PING_DEADLINE: Duration = Duration::from_secs(30);

/// A caller that has stopped waiting for a reply still waits for its exposed memory. After this long
/// the connection is closed, because only that ends the access of a server that does not reply.
const EXPOSURE_GRACE: Duration = Duration::from_secs(2);

type Outcome = Result<CallReply, CallError>;

/// A request that has no reply yet. It owns its buffers until the reply arrives or the connection
/// ends, even if its caller stops waiting.
struct PendingRequest {
    kind: Kind,
    reply: Option<oneshot::Sender<Outcome>>,
    sink: Option<BufMut>,
    /// The caller's memory, if the link may expose it.
    redirect: Option<Redirect>,
    /// Set if a mutant has returned the sink to its pool too early.
    #[cfg(feature = "mutants")]
    recycled: Option<crate::mutants::RecycledSink>,
    /// Keeps the payload alive during the transfer.
    _payload: Vec<Buf>,
    payload_bytes: u64,
    deadline: Instant,
    /// The request may have been sent. A reply before that is a protocol error.
    sent: bool,
    /// The caller has stopped waiting for the reply.
    abandoned: bool,
}

#[derive(Default)]
struct State {
    pending: FxHashMap<u64, PendingRequest>,
    /// Requests that wait for credit, most urgent first.
    waiting: BTreeMap<(ServiceClass, u64), Frame>,
    window_bytes: u64,
    in_flight_bytes: u64,
    next_request: u64,
}

impl State {
    /// Counts a payload as in flight if it fits the window.
    fn take_credit(&mut self, bytes: u64) -> bool {
        let fits = self.in_flight_bytes + bytes <= self.window_bytes;
        if fits {
            self.in_flight_bytes += bytes;
        }
        fits
    }
}

/// A connection that has completed its handshake.
pub(crate) struct Conn {
    rt: Rt,
    outbox: Outbox,
    state: RefCell<State>,
    config: Rc<ClientConfig>,
    closed: Cell<bool>,
    opened: Instant,
    /// Notified when a request is abandoned or the connection ends.
    overdue: Notify,
    /// Replies received so far.
    replies: Cell<u64>,
    /// The replies at the last sample, and the result of that sample.
    silence: Cell<(u64, u32)>,
    /// Notified when an idle connection gets a request, or the connection ends.
    busy: Notify,
    remote: Rc<str>,
    version: u32,
    /// The server takes no file data on this connection.
    pub(crate) refuses_data: bool,
    /// When the last request was queued.
    used: Cell<Instant>,
    /// See [`Conn::release`].
    is_released: Cell<bool>,
}

impl Conn {
    /// Takes over a connection, and starts the tasks that serve it.
    pub(crate) fn start(
        rt: &Rt,
        link: Link,
        agreed: &Negotiated,
        config: Rc<ClientConfig>,
    ) -> Rc<Self> {
        let Link { mut recv, send, remote } = link;
        let state = State { window_bytes: u64::from(agreed.credit_bytes), ..State::default() };
        let conn = Rc::new(Self {
            rt: rt.clone(),
            outbox: Outbox::new(send),
            state: RefCell::new(State { next_request: 1, ..state }),
            config,
            closed: Cell::new(false),
            opened: rt.now(),
            overdue: Notify::new(),
            replies: Cell::new(0),
            silence: Cell::default(),
            busy: Notify::new(),
            remote,
            version: agreed.version,
            refuses_data: agreed.refuses_data,
            used: Cell::new(rt.now()),
            is_released: Cell::new(false),
        });
        let writer = conn.clone();
        rt.spawn(async move {
            let error = writer.outbox.run(&writer.rt, writer.config.stall_limit, None).await;
            writer.close(&error);
        });
        let reader = conn.clone();
        rt.spawn(async move {
            let error = reader.receive(recv.as_mut()).await;
            reader.close(&error);
        });
        let (watch, lane) = (conn.clone(), agreed.lane);
        rt.spawn(async move {
            if let Some(error) = watch.watch_overdue(lane).await {
                watch.close(&error);
            }
        });
        conn
    }

    /// Whether the server knows this kind of request.
    pub(crate) const fn supports(&self, kind: Kind) -> bool {
        self.version >= kind.first_version()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Closes the connection once its requests have their replies. New requests use another.
    pub(crate) fn release(&self) {
        self.is_released.set(true);
        if self.state.borrow().pending.is_empty() {
            self.close(&LinkError::Closed);
        }
    }

    /// True if the connection ends, or has ended, without a fault.
    pub(crate) fn is_released(&self) -> bool {
        self.is_released.get()
    }

    /// The time since the last request, or `None` while one is in flight.
    pub(crate) fn unused_for(&self) -> Option<Duration> {
        self.state.borrow().pending.is_empty().then(|| self.rt.now().since(self.used.get()))
    }

    /// Replies received so far.
    pub(crate) fn replies(&self) -> u64 {
        self.replies.get()
    }

    /// Counts the consecutive calls that found requests outstanding and no new reply.
    pub(crate) fn sample_silence(&self) -> u32 {
        let (replies, samples) = self.silence.get();
        let is_silent = replies == self.replies() && !self.state.borrow().pending.is_empty();
        let samples = if is_silent { samples.saturating_add(1) } else { 0 };
        self.silence.set((self.replies(), samples));
        samples
    }

    /// Sends a ping with a body of `bytes`, and returns whether the server has replied.
    pub(crate) async fn ping(self: &Rc<Self>, lane: Lane, bytes: usize) -> bool {
        let header = Header::request(Kind::Ping, lane.class());
        let frame = Frame::new(header, vec![0; bytes], Vec::new()).expect("a ping fits a frame");
        let call = self.send(frame, Vec::new(), None, self.rt.now() + PING_DEADLINE);
        matches!(call.outcome(PING_DEADLINE).await, Ok(_) | Err(CallError::Refused(..)))
    }

    /// Waits until a request is outstanding. Returns false if the connection ended first.
    pub(crate) async fn until_busy(&self) -> bool {
        while !self.closed.get() && self.state.borrow().pending.is_empty() {
            self.busy.notified().await;
        }
        !self.closed.get()
    }

    /// Time since the connection was established.
    pub(crate) fn age(&self) -> Duration {
        self.rt.now().since(self.opened)
    }

    /// Number of batches sent.
    pub(crate) fn batches(&self) -> u64 {
        self.outbox.batches()
    }

    /// Payload bytes in flight, and the window.
    pub(crate) fn credit(&self) -> (u64, u64) {
        let state = self.state.borrow();
        (state.in_flight_bytes, state.window_bytes)
    }

    /// Closes the connection. Each caller learns whether its request may have been sent.
    pub(crate) fn close(&self, why: &LinkError) {
        if self.closed.replace(true) {
            return;
        }
        // A server that restarts between two checkpoints must not leave its rail marked as failed,
        // because file data would then fall back to TCP instead of waiting for the rail.
        if self.config.idle_limit.is_some_and(|limit| self.rt.now().since(self.used.get()) >= limit)
        {
            self.is_released.set(true);
        }
        if why.is_protocol_violation() {
            tracing::warn!(
                remote = %self.remote,
                reason = %why,
                "closed a server connection after a protocol error or timeout"
            );
        } else {
            tracing::debug!(remote = %self.remote, reason = %why, "connection ended");
        }
        self.outbox.close();
        let (pending, _waiting) = {
            let mut state = self.state.borrow_mut();
            (std::mem::take(&mut state.pending), std::mem::take(&mut state.waiting))
        };
        for mut entry in pending.into_values() {
            if let Some(reply) = entry.reply.take() {
                // The send fails only if the caller has stopped waiting.
                let _ = reply.send(Err(CallError::Disconnected { maybe_sent: entry.sent }));
            }
        }
        self.overdue.notify_all();
        self.busy.notify_all();
    }

    /// Queues a request.
    pub(crate) fn send(
        self: &Rc<Self>,
        frame: Frame,
        held: Vec<Buf>,
        sink: Option<BufMut>,
        deadline: Instant,
    ) -> PendingCall {
        let (reply, receiver) = oneshot::channel();
        let (mut frame, mut sink) = (frame, sink);
        let mut redirect = None;
        if self.outbox.link().is_one_sided() {
            redirect = sink
                .as_ref()
                .and_then(BufMut::redirect)
                .filter(|redirect| redirect.registered().is_some())
                .cloned();
            frame.set_sink(sink.take());
        }
        let (id, class) = {
            let mut state = self.state.borrow_mut();
            let id = state.next_request;
            state.next_request += 1;
            frame.header_mut().request = id;
            let entry = PendingRequest {
                kind: frame.header().kind,
                reply: Some(reply),
                sink,
                redirect,
                #[cfg(feature = "mutants")]
                recycled: None,
                _payload: held,
                payload_bytes: u64::from(frame.header().payload_len),
                deadline,
                sent: false,
                abandoned: false,
            };
            if !self.closed.get() {
                if state.pending.is_empty() {
                    self.busy.notify_all();
                }
                state.pending.insert(id, entry);
            }
            (id, frame.header().class)
        };
        let call = PendingCall { conn: self.clone(), id, class, receiver, finished: false };
        if self.closed.get() {
            return call;
        }
        let bytes = u64::from(frame.header().payload_len);
        let can_send = bytes == 0 || {
            let mut state = self.state.borrow_mut();
            state.waiting.is_empty() && state.take_credit(bytes)
        };
        if can_send {
            self.transmit(frame);
        } else {
            self.state.borrow_mut().waiting.insert((class, id), frame);
            self.spend_credit();
        }
        call
    }

    /// Sets the frame's remaining deadline and queues it for sending.
    fn transmit(&self, mut frame: Frame) {
        let id = frame.header().request;
        let deadline = {
            let mut state = self.state.borrow_mut();
            let Some(entry) = state.pending.get_mut(&id) else { return };
            entry.sent = true;
            entry.deadline
        };
        let now = self.rt.cached_now();
        if !is_keepalive(frame.header()) {
            self.used.set(now);
        }
        let left = deadline.since(now).as_millis();
        // 0 would mean "no limit".
        frame.header_mut().deadline_ms = u32::try_from(left).unwrap_or(u32::MAX).max(1);
        self.outbox.push(frame, None);
    }

    /// Sends waiting requests, in order, while credit lasts. A request that does not fit blocks
    /// those behind it; otherwise large requests would starve.
    fn spend_credit(&self) {
        loop {
            let frame = {
                let mut state = self.state.borrow_mut();
                let Some(first) = state.waiting.first_entry() else { return };
                let bytes = u64::from(first.get().header().payload_len);
                // `first` borrows the state.
                let key = *first.key();
                if !state.take_credit(bytes) {
                    return;
                }
                state.waiting.remove(&key)
            };
            if let Some(frame) = frame {
                self.transmit(frame);
            }
        }
    }

    async fn receive(&self, recv: &mut dyn LinkRecv) -> LinkError {
        loop {
            if let Err(error) = self.receive_one(recv).await {
                return error;
            }
        }
    }

    async fn receive_one(&self, recv: &mut dyn LinkRecv) -> Result<(), LinkError> {
        let (header, body) = next_head(recv).await?;
        if !header.is_reply() {
            return Err(LinkError::Protocol("received a request instead of a reply"));
        }
        self.replies.set(self.replies.get() + 1);
        if header.request == CLOSE_NOTICE {
            self.release();
        }
        let outstanding = match self.state.borrow_mut().pending.get_mut(&header.request) {
            Some(entry) if entry.sent && entry.kind == header.kind => Some(entry.sink.take()),
            Some(_) => return Err(LinkError::Protocol("reply does not match its request")),
            None => None,
        };
        // A duplicate of a reply that was already handled.
        let Some(sink) = outstanding else { return recv.skip_payload().await };
        let payload = self.receive_payload(recv, &header, sink).await?;
        // The request stays in the table until now, so that a reply that stalls midway also becomes
        // overdue.
        let entry = {
            let mut state = self.state.borrow_mut();
            state.window_bytes = u64::from(header.credit_bytes);
            let entry = state.pending.remove(&header.request);
            if let Some(entry) = &entry {
                state.in_flight_bytes -= entry.payload_bytes;
            }
            entry
        };
        self.spend_credit();
        if let Some(reply) = entry.and_then(|mut entry| entry.reply.take()) {
            // If the caller has stopped waiting, the sink returns to its pool now.
            let _ = reply.send(outcome(&header, body, payload)?);
        }
        if self.is_released.get() {
            self.release();
        }
        Ok(())
    }

    async fn receive_payload(
        &self,
        recv: &mut dyn LinkRecv,
        header: &Header,
        sink: Option<BufMut>,
    ) -> Result<Option<BufMut>, LinkError> {
        let len = header.payload_len as usize;
        #[cfg(feature = "mutants")]
        if let Some(recycled) = self.recycled(header.request) {
            recycled.fill(recv, len, &self.config.pool).await?;
            return Ok(None);
        }
        let filled = recv.filled_sink();
        let is_filled = filled.is_some();
        match filled.or(sink) {
            Some(mut sink) if len <= sink.len() => {
                sink.set_len(len);
                let is_complete = len == 0 || is_filled || recv.try_payload(&mut sink);
                Ok(Some(if is_complete { sink } else { recv.payload(sink).await? }))
            }
            None if len == 0 => Ok(None),
            _ => Err(LinkError::Protocol("reply payload exceeds the request's buffer")),
        }
    }

    /// The caller of `id` has stopped waiting. An unsent request is dropped. A sent one keeps its
    /// buffers.
    fn abandon(self: &Rc<Self>, id: u64, class: ServiceClass) {
        let dropped = {
            let mut state = self.state.borrow_mut();
            if state.waiting.remove(&(class, id)).is_some() {
                state.pending.remove(&id)
            } else {
                if let Some(entry) = state.pending.get_mut(&id) {
                    entry.abandoned = true;
                    entry.reply = None;
                    if let Some(redirect) = entry.redirect.take() {
                        self.rt.spawn(self.clone().end_exposure(redirect));
                    }
                    #[cfg(feature = "mutants")]
                    crate::mutants::recycle(&mut entry.sink, &mut entry.recycled);
                    #[cfg(feature = "mutants")]
                    crate::mutants::release_exposed(self.outbox.link(), id);
                }
                None
            }
        };
        drop(dropped);
        self.overdue.notify_all();
        // The request may have been blocking others.
        self.spend_credit();
    }

    async fn end_exposure(self: Rc<Self>, redirect: Redirect) {
        self.rt.sleep(EXPOSURE_GRACE).await;
        if redirect.is_exposed() {
            self.close(&LinkError::Protocol("a read into a registered buffer has no reply"));
        }
    }

    /// Waits until there are too many abandoned requests or one is too old. Closing the connection
    /// is then the only way to reclaim their buffers. It also detects a dead server on an idle
    /// connection.
    async fn watch_overdue(self: &Rc<Self>, lane: Lane) -> Option<LinkError> {
        // The kernel's keepalive covers sockets, without waking either process.
        let interval = self.config.idle_limit.filter(|_| self.outbox.link().is_one_sided());
        let mut pinged_at = self.opened;
        loop {
            if self.closed.get() {
                return None;
            }
            let changed = self.overdue.notified();
            let (count, oldest) = {
                let state = self.state.borrow();
                let abandoned = || state.pending.values().filter(|entry| entry.abandoned);
                (abandoned().count(), abandoned().map(|entry| entry.deadline).min())
            };
            if count > self.config.overdue_max {
                return Some(LinkError::Protocol("too many timed-out requests have no reply"));
            }
            let quiet = self.unused_for().unwrap_or_default().min(self.rt.now().since(pinged_at));
            match oldest.map(|deadline| deadline + self.config.overdue_limit) {
                Some(end) if end <= self.rt.now() => {
                    return Some(LinkError::Protocol(
                        "a request has no reply long after its deadline",
                    ));
                }
                Some(end) => {
                    // After either a timeout or a change, the loop checks again.
                    let _ = self.rt.timeout(end.since(self.rt.now()), changed).await;
                }
                None => match interval {
                    Some(interval) if quiet >= interval => {
                        let replies = self.replies();
                        if !self.ping(lane, 0).await && self.replies() == replies {
                            return Some(LinkError::Closed);
                        }
                        pinged_at = self.rt.now();
                    }
                    Some(interval) => {
                        let _ = self.rt.timeout(interval - quiet, changed).await;
                    }
                    None => changed.await,
                },
            }
        }
    }

    #[cfg(feature = "mutants")]
    fn recycled(&self, id: u64) -> Option<crate::mutants::RecycledSink> {
        self.state.borrow_mut().pending.get_mut(&id).and_then(|entry| entry.recycled.take())
    }
}

fn outcome(header: &Header, body: Vec<u8>, payload: Option<BufMut>) -> Result<Outcome, LinkError> {
    let load = load_report_of(header);
    if header.flags & FLAG_ERROR == 0 {
        return Ok(Ok(CallReply { body, payload, vitals: load }));
    }
    let failure: Failure =
        meta::decode(&body).map_err(|_| LinkError::Protocol("malformed error reply"))?;
    Ok(Err(CallError::Refused(failure, load)))
}

/// A call that is waiting for its reply. Dropping it abandons the reply.
pub(crate) struct PendingCall {
    conn: Rc<Conn>,
    id: u64,
    class: ServiceClass,
    receiver: oneshot::Receiver<Outcome>,
    finished: bool,
}

impl PendingCall {
    pub(crate) async fn outcome(mut self, left: Duration) -> Outcome {
        let rt = self.conn.rt.clone();
        match rt.timeout(left, &mut self.receiver).await {
            Ok(outcome) => {
                self.finished = true;
                // The channel is cancelled if the connection ended before the request was queued,
                // or if the reply was malformed.
                outcome.unwrap_or(Err(CallError::Disconnected { maybe_sent: true }))
            }
            Err(_) => Err(CallError::TimedOut),
        }
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if !self.finished {
            self.conn.abandon(self.id, self.class);
        }
    }
}
