//! A simulated RDMA adapter. Like a real one it copies to and from raw addresses whenever a valid
//! key allows it, even if the buffer has a new owner by then.
//!
//! A reliable connection neither loses nor reorders: a late packet delays those behind it, and a
//! packet that cannot be delivered breaks the connection.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_runtime::sync::Notify;
use bb_runtime::{RegisteredMemory, Rt};
use futures_channel::oneshot;
use futures_util::future::{Either, select};

use super::Net;
use super::pipe::{Pipe, WireFrame};
use crate::link::{LinkError, LocalFuture};
use crate::rdma::limits::QueuePairSlot;
use crate::rdma::{Access, Events, HeldBuffers, LocalRange, QueuePair, RemoteRange};

/// The sender fails the connection after retransmitting for this long.
const RETRY_LIMIT: Duration = Duration::from_secs(2);

/// The type of a packet. Its bytes are stored separately.
#[derive(Clone, Copy)]
pub(super) enum Packet {
    Send(u64),
    Write(u64, RemoteRange),
    Read(u64, RemoteRange),
    Probe(u64),
    /// The operation with this number is done. After a read, the packet carries the data.
    Ack(u64),
}

enum Operation {
    /// Waits for the peer's acknowledgement; a read has its target.
    Remote(Option<LocalRange>),
    Revoke(u32),
}

#[derive(Default)]
struct State {
    /// Operations that have not completed, oldest first.
    operations: VecDeque<Operation>,
    completed: u64,
    acknowledged: u64,
    unsent: Vec<(Packet, Vec<u8>)>,
    windows: BTreeMap<u32, (LocalRange, Access)>,
    last_key: u32,
}

pub(super) struct SimQueuePair {
    net: Rc<Net>,
    /// The runtime of the process that owns this end.
    rt: Rt,
    out: Rc<Pipe>,
    back: Rc<Pipe>,
    state: RefCell<State>,
    submitted: Notify,
    /// A packet was dropped, so no later one may arrive.
    is_cut: Cell<bool>,
    /// `None` once the queue pair is being destroyed.
    slot: RefCell<Option<QueuePairSlot>>,
}

impl SimQueuePair {
    pub(super) fn new(
        net: &Rc<Net>,
        rt: &Rt,
        out: &Rc<Pipe>,
        back: &Rc<Pipe>,
        slot: QueuePairSlot,
    ) -> Rc<Self> {
        Rc::new(Self {
            net: net.clone(),
            rt: rt.clone(),
            out: out.clone(),
            back: back.clone(),
            state: RefCell::default(),
            submitted: Notify::new(),
            is_cut: Cell::new(false),
            slot: RefCell::new(Some(slot)),
        })
    }

    fn queue(&self, packet: impl FnOnce(u64) -> Packet, bytes: Vec<u8>, into: Option<LocalRange>) {
        let mut state = self.state.borrow_mut();
        state.operations.push_back(Operation::Remote(into));
        let number = state.completed + state.operations.len() as u64;
        state.unsent.push((packet(number), bytes));
    }

    /// Sends one packet, applying the configured faults.
    fn transmit(&self, packet: Packet, mut bytes: Vec<u8>) {
        let (net, now) = (&self.net, self.net.rt.now());
        let config = net.config.borrow().clone();
        let is_sent = !self.is_cut.get() && net.reaches(&self.out, &self.back);
        let retransmit = || net.retransmit(&self.out, &self.back, bytes.len(), RETRY_LIMIT);
        let Some(retries) = is_sent.then(retransmit).flatten() else {
            net.count(|c| c.blackholed += 1);
            self.is_cut.set(true);
            if matches!(packet, Packet::Ack(_)) {
                // The peer's adapter waits for the acknowledgement and times out as well.
                self.out.end_by(now + RETRY_LIMIT);
            }
            return self.back.end_by(now + RETRY_LIMIT);
        };
        if !matches!(packet, Packet::Ack(_)) && net.chance(config.reset_ppm) {
            self.is_cut.set(true);
            return net.reset(&self.out, &self.back);
        }
        let is_payload = !bytes.is_empty() && !matches!(packet, Packet::Send(_));
        if is_payload && net.chance(config.corrupt_payload_ppm) {
            net.count(|c| c.payloads_corrupted += 1);
            net.flip_bit(&mut bytes);
        }
        let mut at = net.arrival(&self.out, bytes.len())
            + retries
            + net.slowness(self.out.from, self.out.to);
        if matches!(packet, Packet::Write(..)) && net.chance(config.late_write_ppm) {
            net.count(|c| c.late_writes += 1);
            // Spread the delay over orders of magnitude, because hedged reads time out within
            // milliseconds.
            let longest = u64::try_from(config.late_max.as_nanos()).unwrap_or(u64::MAX);
            at = at + Duration::from_nanos(longest >> net.rt.random_below(12));
        }
        self.out.put(at.max(self.out.last_arrival()), WireFrame::of_packet(packet, bytes));
    }

    /// The local memory that `range` names, if its key allows `access` to all of it.
    fn window(&self, range: RemoteRange, access: Access) -> *mut u8 {
        let state = self.state.borrow();
        let allowed = state.windows.get(&range.key).and_then(|(window, granted)| {
            let offset = range.address.checked_sub(window.start.addr() as u64)?;
            let fits = offset + u64::from(range.bytes) <= u64::from(window.bytes);
            let start = window.start.wrapping_add(usize::try_from(offset).ok()?);
            (fits && *granted == access).then_some(start)
        });
        allowed.expect("the server accesses only memory that a request in flight exposes")
    }

    fn execute(&self, frame: &WireFrame, events: &dyn Events) {
        let (packet, bytes) = frame.as_packet();
        match packet {
            Packet::Send(number) => {
                self.transmit(Packet::Ack(number), Vec::new());
                events.received(bytes);
            }
            Packet::Probe(number) => self.transmit(Packet::Ack(number), Vec::new()),
            Packet::Write(number, to) => {
                let target = self.window(to, Access::Write);
                // SAFETY: the window keeps its pool mapped, and the range is within the window.
                unsafe { std::ptr::copy(bytes.as_ptr(), target, bytes.len()) };
                self.net.count(|c| c.one_sided_bytes += bytes.len() as u64);
                self.transmit(Packet::Ack(number), Vec::new());
            }
            Packet::Read(number, from) => {
                let source = self.window(from, Access::Read);
                // SAFETY: as for a write.
                let data = unsafe { std::slice::from_raw_parts(source, from.bytes as usize) };
                self.net.count(|c| c.one_sided_bytes += data.len() as u64);
                self.transmit(Packet::Ack(number), data.to_vec());
            }
            Packet::Ack(number) => {
                let mut state = self.state.borrow_mut();
                state.acknowledged = number;
                let at = usize::try_from(number - state.completed - 1).expect("in the queue");
                if let Operation::Remote(Some(into)) = &state.operations[at] {
                    // SAFETY: the range keeps its pool mapped, and is as long as the data.
                    unsafe { std::ptr::copy(bytes.as_ptr(), into.start, bytes.len()) };
                }
            }
        }
    }

    /// Completes operations in order. A key stays valid until its revocation completes.
    fn complete(&self, events: &dyn Events) {
        let mut state = self.state.borrow_mut();
        let before = state.completed;
        loop {
            match state.operations.front() {
                Some(Operation::Remote(_)) if state.completed < state.acknowledged => {}
                Some(&Operation::Revoke(key)) => drop(state.windows.remove(&key)),
                _ => break,
            }
            state.operations.pop_front();
            state.completed += 1;
        }
        let completed = state.completed;
        drop(state);
        if completed > before {
            events.completed(completed);
        }
    }

    async fn run(&self, events: &Weak<dyn Events>) -> Result<(), LinkError> {
        loop {
            let submitted = self.submitted.notified();
            self.complete(&*events.upgrade().ok_or(LinkError::Closed)?);
            if let Either::Left((frame, _)) =
                select(pin!(self.back.next(&self.net)), pin!(submitted)).await
            {
                if self.slot.borrow().is_none() {
                    return Ok(());
                }
                self.execute(&frame?, &*events.upgrade().ok_or(LinkError::Closed)?);
            }
        }
    }
}

impl QueuePair for SimQueuePair {
    fn start(self: Rc<Self>, events: Weak<dyn Events>) {
        self.rt.clone().spawn(async move {
            if let (Err(error), Some(events)) = (self.run(&events).await, events.upgrade()) {
                events.failed(error);
            }
        });
    }

    fn send(&self, message: &[u8]) -> Result<(), LinkError> {
        self.queue(Packet::Send, message.to_vec(), None);
        Ok(())
    }

    unsafe fn read(&self, into: &LocalRange, from: RemoteRange) -> Result<(), LinkError> {
        self.queue(|number| Packet::Read(number, from), Vec::new(), Some(into.clone()));
        Ok(())
    }

    unsafe fn write(&self, from: &LocalRange, to: RemoteRange) -> Result<(), LinkError> {
        // SAFETY: the caller's guarantee.
        let bytes = unsafe { std::slice::from_raw_parts(from.start, from.bytes as usize) };
        self.queue(|number| Packet::Write(number, to), bytes.to_vec(), None);
        Ok(())
    }

    fn probe(&self) {
        self.queue(Packet::Probe, Vec::new(), None);
    }

    fn register(&self, _memory: &RegisteredMemory) -> bool {
        true
    }

    unsafe fn expose(&self, range: &LocalRange, access: Access) -> Result<RemoteRange, LinkError> {
        let mut state = self.state.borrow_mut();
        state.last_key += 1;
        let key = state.last_key;
        state.windows.insert(key, (range.clone(), access));
        Ok(RemoteRange { address: range.start.addr() as u64, key, bytes: range.bytes })
    }

    fn revoke(&self, key: u32) -> Result<(), LinkError> {
        self.state.borrow_mut().operations.push_back(Operation::Revoke(key));
        Ok(())
    }

    fn submit(&self) -> Result<u64, LinkError> {
        let unsent = std::mem::take(&mut self.state.borrow_mut().unsent);
        unsent.into_iter().for_each(|(packet, bytes)| self.transmit(packet, bytes));
        let state = self.state.borrow();
        if matches!(state.operations.front(), Some(Operation::Revoke(_))) {
            self.submitted.notify_all();
        }
        Ok(state.completed + state.operations.len() as u64)
    }

    fn destroy(&self, buffers: HeldBuffers) -> LocalFuture<'static, Option<HeldBuffers>> {
        let (net, host, slot) = (self.net.clone(), self.out.from, self.slot.take());
        self.state.take();
        net.closed(&self.out, &self.back);
        if net.config.borrow().queue_setup.is_zero() {
            return Box::pin(std::future::ready(Some(buffers)));
        }
        let (done, destroyed) = oneshot::channel();
        self.net.rt.spawn(async move {
            net.wait_for_firmware(host).await;
            drop(slot);
            // Without a receiver, the buffers return to their pools.
            let _ = done.send(buffers);
        });
        Box::pin(async move { destroyed.await.ok() })
    }
}
