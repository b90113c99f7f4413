//! The state of one RDMA connection: message credits, and the buffers that the adapter can touch.
//!
//! A buffer leaves this state in two ways only: the operation that ends the adapter's access to it
//! completes, or the queue pair is destroyed. A timeout or a dropped future releases nothing.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_runtime::sync::Notify;
use bb_runtime::{Buf, BufMut, Exposure, Rt};
use futures_channel::oneshot;
use futures_util::FutureExt;

use super::wire::{self, CREDITS, CREDITS_RETURNED_AT, PAYLOAD_RANGES_MAX, STREAM_BYTES};
use super::{Access, Events, LocalRange, QueuePair, RemoteRange};
use crate::link::LinkError;

/// How long a closed connection may take to deliver its last messages, such as the reason for a
/// refused handshake.
const LINGER: Duration = Duration::from_secs(1);
/// The sender waits while more reply payload than this is in flight, so that a stalled peer holds
/// a bounded part of the server's pool. It allows 200 Gb/s with a round trip of 0.6 ms.
const WRITE_BYTES_MAX: u64 = 16 << 20;

/// The buffers of a transfer that this side started.
enum Transfer {
    Read { into: BufMut, done: oneshot::Sender<BufMut> },
    Write { from: Vec<Buf>, bytes: u64 },
}

/// The buffers of a request that the peer may access.
#[derive(Default)]
struct ExposedBuffers {
    keys: Vec<u32>,
    _payload: Vec<Buf>,
    sink: Option<BufMut>,
    /// The caller's memory, if the peer writes there instead of to the sink.
    exposure: Option<Exposure>,
}

/// The buffers that a queue pair owns while it is being destroyed.
#[derive(Default)]
pub(crate) struct HeldBuffers {
    exposed: BTreeMap<u64, ExposedBuffers>,
    targets: Vec<BufMut>,
    sources: Vec<Buf>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Adapter {
    #[default]
    Active,
    /// The receiver waits for the queue pair to return the exposed buffers.
    Destroying,
    /// The adapter cannot touch any buffer that the channel still has.
    Destroyed,
    /// Destroying the queue pair failed, so its buffers are never released.
    Stuck,
}

#[derive(Default)]
struct State {
    /// Stream bytes that arrived, one entry per message.
    inbox: VecDeque<Vec<u8>>,
    /// Messages sent whose credit has not come back.
    credits_spent: u16,
    /// Messages consumed whose credit has not been returned.
    credits_owed: u16,
    submitted: u64,
    completed: u64,
    /// With the number of the operation that ends each; `u64::MAX` until it is submitted.
    transfers: VecDeque<(u64, Transfer)>,
    write_bytes: u64,
    /// By request id.
    exposed: BTreeMap<u64, ExposedBuffers>,
    /// This side closed the connection.
    closed: bool,
    adapter: Adapter,
    /// Why the connection broke, until the receiver has reported it.
    error: Option<LinkError>,
}

impl State {
    fn is_drained(&self) -> bool {
        self.completed >= self.submitted || self.adapter != Adapter::Active
    }
}

pub(super) struct Channel {
    this: Weak<Self>,
    rt: Rt,
    queue_pair: Rc<dyn QueuePair>,
    state: RefCell<State>,
    /// Wakes the receiver when its state changes.
    readable: Notify,
    /// Wakes the sender when its state changes.
    writable: Notify,
}

impl Channel {
    pub(super) fn start(rt: &Rt, queue_pair: Rc<dyn QueuePair>) -> Rc<Self> {
        let channel = Rc::new_cyclic(|this| Self {
            this: this.clone(),
            rt: rt.clone(),
            queue_pair: queue_pair.clone(),
            state: RefCell::default(),
            readable: Notify::new(),
            writable: Notify::new(),
        });
        let events: Rc<dyn Events> = channel.clone();
        queue_pair.start(Rc::downgrade(&events));
        channel
    }

    pub(super) const fn rt(&self) -> &Rt {
        &self.rt
    }

    pub(super) const fn readable(&self) -> &Notify {
        &self.readable
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.borrow().closed
    }

    fn check_open(&self) -> Result<(), LinkError> {
        let state = self.state.borrow();
        if state.closed || state.adapter != Adapter::Active {
            return Err(LinkError::Closed);
        }
        Ok(())
    }

    /// Why no more messages will arrive, if the connection has ended.
    pub(super) fn end(&self) -> Option<LinkError> {
        let ended = self.check_open().err()?;
        let mut state = self.state.borrow_mut();
        let has_ended = state.closed || state.adapter != Adapter::Destroying;
        has_ended.then(|| state.error.take().unwrap_or(ended))
    }

    /// Queues operations. A failure breaks the connection, because some of them may be queued.
    fn queue<T>(
        &self,
        operations: impl FnOnce(&dyn QueuePair) -> Result<T, LinkError>,
    ) -> Result<T, LinkError> {
        self.check_open()?;
        operations(&*self.queue_pair).map_err(|error| {
            self.failed(error);
            LinkError::Closed
        })
    }

    /// Starts the queued operations, and returns the number of the last one.
    pub(super) fn submit(&self) -> Result<u64, LinkError> {
        let last = self.queue(|queue_pair| queue_pair.submit())?;
        let mut state = self.state.borrow_mut();
        state.submitted = last;
        let new = state.transfers.iter_mut().rev().take_while(|(at, _)| *at == u64::MAX);
        new.for_each(|(at, _)| *at = last);
        Ok(last)
    }

    /// Sends stream bytes, as fast as the peer returns credits.
    pub(super) async fn send(&self, stream: &[u8]) -> Result<(), LinkError> {
        for chunk in stream.chunks(STREAM_BYTES) {
            if self.state.borrow().credits_spent == CREDITS {
                self.submit()?;
                self.until(|state| state.credits_spent < CREDITS).await?;
            }
            self.state.borrow_mut().credits_spent += 1;
            self.queue_message(chunk)?;
        }
        self.submit()?;
        self.until(|state| state.write_bytes <= WRITE_BYTES_MAX).await
    }

    async fn until(&self, ready: impl Fn(&State) -> bool) -> Result<(), LinkError> {
        while !ready(&self.state.borrow()) {
            self.check_open()?;
            self.writable.notified().await;
        }
        Ok(())
    }

    fn queue_message(&self, stream: &[u8]) -> Result<(), LinkError> {
        let credits = std::mem::take(&mut self.state.borrow_mut().credits_owed);
        self.queue(|queue_pair| queue_pair.send(&wire::encode_message(credits, stream)))
    }

    /// The stream bytes of the next message. Its credit goes back only now, so a receiver that
    /// takes nothing stops its peer.
    pub(super) fn take_message(&self) -> Option<Vec<u8>> {
        let mut state = self.state.borrow_mut();
        let stream = state.inbox.pop_front()?;
        state.credits_owed += 1;
        let is_due = state.credits_owed >= CREDITS_RETURNED_AT;
        drop(state);
        if is_due {
            // After a failure the receiver still gets the messages that arrived before it.
            let _ = self.queue_message(&[]).and_then(|()| self.submit());
        }
        Some(stream)
    }

    /// Checks that the peer's adapter is still there. If it is not, the connection breaks.
    pub(super) fn probe(&self) {
        if self.check_open().is_ok() {
            self.queue_pair.probe();
            // The receiver sees a failure through `end`.
            let _ = self.submit();
        }
    }

    /// Takes the buffers of a request and exposes them. Returns the payload's and the sink's
    /// ranges.
    pub(super) fn expose(
        &self,
        request: u64,
        payload: Vec<Buf>,
        mut sink: Option<BufMut>,
    ) -> Result<(Vec<RemoteRange>, Option<RemoteRange>), LinkError> {
        if payload.is_empty() && sink.is_none() {
            return Ok((Vec::new(), None));
        }
        self.check_open()?;
        let sources = LocalRange::of_parts(&payload);
        let mut target = sink.as_mut().filter(|sink| !sink.is_empty()).map(LocalRange::of_mut);
        let exposure = sink.as_ref().and_then(|sink| sink.redirect()?.expose());
        let exposure = exposure.filter(|exposure| self.queue_pair.register(exposure.memory()));
        if let Some((target, exposure)) = target.as_mut().zip(exposure.as_ref()) {
            target.start = exposure.start();
            target.lent = Some(exposure.memory().clone());
        }
        if sources.len() > PAYLOAD_RANGES_MAX || self.state.borrow().exposed.contains_key(&request)
        {
            return Err(LinkError::Protocol("a request cannot be sent over RDMA"));
        }
        let exposed = ExposedBuffers { keys: Vec::new(), _payload: payload, sink, exposure };
        self.state.borrow_mut().exposed.insert(request, exposed);
        // SAFETY: `exposed` owns the buffers until their keys are revoked or the queue pair is
        // gone.
        let expose = |range, access| self.queue(|pair| unsafe { pair.expose(range, access) });
        let sources: Result<Vec<_>, _> = sources.iter().map(|s| expose(s, Access::Read)).collect();
        let sources = sources?;
        let target = target.as_ref().map(|target| expose(target, Access::Write)).transpose()?;
        if let Some(exposed) = self.state.borrow_mut().exposed.get_mut(&request) {
            exposed.keys = sources.iter().chain(&target).map(|range| range.key).collect();
        }
        Ok((sources, target))
    }

    pub(super) fn exposed_requests(&self) -> usize {
        self.state.borrow().exposed.len()
    }

    /// Queues the revocation of a request's keys. True if it had any.
    pub(super) fn revoke(&self, request: u64) -> bool {
        let mut state = self.state.borrow_mut();
        let keys = state.exposed.get_mut(&request).map(|entry| std::mem::take(&mut entry.keys));
        drop(state);
        let keys = keys.unwrap_or_default();
        // A failure destroys the queue pair, which ends the peer's access as well.
        let _ = self.queue(|queue_pair| keys.iter().try_for_each(|key| queue_pair.revoke(*key)));
        !keys.is_empty()
    }

    /// True if the keys whose revocation was submitted with `operation` are invalid.
    pub(super) fn is_revoked(&self, operation: u64) -> bool {
        let state = self.state.borrow();
        match state.adapter {
            Adapter::Active => state.completed >= operation,
            ended => ended == Adapter::Destroyed,
        }
    }

    /// Releases the payload of a request whose keys are invalid, and returns its sink.
    pub(super) fn release(&self, request: u64) -> Option<BufMut> {
        let exposed = self.state.borrow_mut().exposed.remove(&request)?;
        exposed.exposure.into_iter().for_each(Exposure::finish);
        exposed.sink
    }

    /// Injected bug: the sink returns to its pool while its key is still valid.
    #[cfg(feature = "mutants")]
    pub(super) fn release_sink_early(&self, request: u64) {
        if let Some(exposed) = self.state.borrow_mut().exposed.get_mut(&request) {
            exposed.sink = None;
            exposed.exposure = None;
        }
    }

    /// Fills `into` from the peer's memory. The ranges together are as long as `into`.
    pub(super) async fn read(
        &self,
        mut into: BufMut,
        from: &[RemoteRange],
    ) -> Result<BufMut, LinkError> {
        self.check_open()?;
        let whole = LocalRange::of_mut(&mut into);
        let total: u64 = from.iter().map(|range| u64::from(range.bytes)).sum();
        assert_eq!(total, u64::from(whole.bytes), "the buffer is as long as the payload");
        let (done, filled) = oneshot::channel();
        self.state.borrow_mut().transfers.push_back((u64::MAX, Transfer::Read { into, done }));
        let mut offset = 0;
        for range in from {
            let part = whole.part(offset, range.bytes);
            // SAFETY: `transfers` owns the buffer until the read completes or the queue pair is
            // gone.
            self.queue(|queue_pair| unsafe { queue_pair.read(&part, *range) })?;
            offset += range.bytes;
        }
        self.submit()?;
        filled.await.map_err(|_| LinkError::Closed)
    }

    /// Queues writes of `parts`, one after the other, into `sink`, which is long enough.
    pub(super) fn write(&self, parts: Vec<Buf>, sink: RemoteRange) -> Result<(), LinkError> {
        self.check_open()?;
        let sources = LocalRange::of_parts(&parts);
        let bytes = sources.iter().map(|source| u64::from(source.bytes)).sum();
        let mut state = self.state.borrow_mut();
        state.write_bytes += bytes;
        state.transfers.push_back((u64::MAX, Transfer::Write { from: parts, bytes }));
        drop(state);
        let mut address = sink.address;
        for source in sources {
            let to = RemoteRange { address, key: sink.key, bytes: source.bytes };
            // SAFETY: `transfers` holds the parts until the write completes or the queue pair is
            // gone.
            self.queue(|queue_pair| unsafe { queue_pair.write(&source, to) })?;
            address = address.wrapping_add(source.bytes.into());
        }
        Ok(())
    }

    /// Waits until the submitted operations have completed or the queue pair is gone.
    pub(super) async fn flush(&self) {
        while !self.state.borrow().is_drained() {
            self.writable.notified().await;
        }
    }

    /// Ends the connection. Operations in flight get [`LINGER`] to complete.
    pub(super) fn close(self: &Rc<Self>) {
        let mut state = self.state.borrow_mut();
        if std::mem::replace(&mut state.closed, true) {
            return;
        }
        if state.is_drained() {
            drop(state);
            return self.destroy();
        }
        drop(state);
        self.wake_all();
        let channel = self.clone();
        self.rt.spawn(async move {
            // The queue pair is destroyed in either case.
            let _ = channel.rt.timeout(LINGER, channel.flush()).await;
            channel.destroy();
        });
    }

    /// Hands all buffers to the queue pair, which releases them once it is destroyed.
    fn destroy(&self) {
        self.wake_all();
        let mut state = self.state.borrow_mut();
        if state.adapter != Adapter::Active {
            if state.closed {
                state.exposed.clear();
            }
            return;
        }
        let exposed = std::mem::take(&mut state.exposed);
        // Until this side closes, replies that arrived before the failure still get their sinks.
        let needs_sinks = !state.closed && !exposed.is_empty();
        state.adapter = if needs_sinks { Adapter::Destroying } else { Adapter::Destroyed };
        let mut held = HeldBuffers { exposed, ..HeldBuffers::default() };
        for (_, transfer) in state.transfers.drain(..) {
            match transfer {
                // Dropping the sender tells the reader that the connection ended.
                Transfer::Read { into, .. } => held.targets.push(into),
                Transfer::Write { from, .. } => held.sources.extend(from),
            }
        }
        drop(state);
        let mut destroyed = self.queue_pair.destroy(held);
        if !needs_sinks {
            return;
        }
        if let Some(held) = destroyed.as_mut().now_or_never() {
            return self.take_back(held);
        }
        let channel = self.this.clone();
        self.rt.spawn(async move {
            let held = destroyed.await;
            if let Some(channel) = channel.upgrade() {
                channel.take_back(held);
            }
        });
    }

    fn take_back(&self, held: Option<HeldBuffers>) {
        let mut state = self.state.borrow_mut();
        state.adapter = if held.is_some() { Adapter::Destroyed } else { Adapter::Stuck };
        if let Some(held) = held.filter(|_| !state.closed) {
            state.exposed = held.exposed;
        }
        self.readable.notify_all();
    }

    fn wake_all(&self) {
        self.readable.notify_all();
        self.writable.notify_all();
    }

    fn accept_message(&self, message: &[u8]) -> Result<(), LinkError> {
        let (credits, stream) = wire::decode_message(message)?;
        let mut state = self.state.borrow_mut();
        state.credits_spent = (state.credits_spent.checked_sub(credits))
            .ok_or(LinkError::Protocol("peer returned credits that it did not owe"))?;
        if credits > 0 {
            self.writable.notify_all();
        }
        if stream.is_empty() {
            return Ok(());
        }
        if state.inbox.len() + usize::from(state.credits_owed) >= usize::from(CREDITS) {
            return Err(LinkError::Protocol("peer overran its message credits"));
        }
        state.inbox.push_back(stream.to_vec());
        self.readable.notify_all();
        Ok(())
    }
}

impl Events for Channel {
    fn received(&self, message: &[u8]) {
        if let Err(error) = self.accept_message(message) {
            self.failed(error);
        }
    }

    fn completed(&self, operation: u64) {
        let mut state = self.state.borrow_mut();
        state.completed = operation;
        while let Some((_, transfer)) = state.transfers.pop_front_if(|(at, _)| *at <= operation) {
            match transfer {
                // If the request was dropped, its buffer returns to the pool now.
                Transfer::Read { into, done } => drop(done.send(into)),
                Transfer::Write { bytes, .. } => state.write_bytes -= bytes,
            }
        }
        if !state.exposed.is_empty() {
            self.readable.notify_all();
        }
        self.writable.notify_all();
    }

    fn failed(&self, error: LinkError) {
        self.state.borrow_mut().error.get_or_insert(error);
        self.destroy();
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.state.get_mut().closed = true;
        self.destroy();
    }
}
