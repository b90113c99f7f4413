//! One direction of a simulated connection: the frames in flight, ordered by arrival time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::{HEADER_BYTES, Header};
use bb_runtime::sync::Notify;
use bb_runtime::{BufMut, Instant};

use super::adapter::Packet;
use super::{HostId, Net};
use crate::Address;
use crate::codec::Decoder;
use crate::link::{Frame, Limits, LinkError, LinkRecv, LinkSend, LocalFuture};

/// A frame in flight. It holds real encoded bytes, so that every simulation exercises the codec.
#[derive(Clone)]
pub(super) struct WireFrame {
    head: Vec<u8>,
    payload: Rc<Vec<u8>>,
    /// On an RDMA connection, the type of packet in `payload`. `head` is then empty.
    packet: Option<Packet>,
}

impl WireFrame {
    pub(super) fn of_packet(packet: Packet, bytes: Vec<u8>) -> Self {
        Self { head: Vec::new(), payload: Rc::new(bytes), packet: Some(packet) }
    }

    pub(super) fn as_packet(&self) -> (Packet, &[u8]) {
        (self.packet.expect("both ends of a connection are adapters"), &self.payload)
    }

    fn bytes(&self) -> usize {
        self.head.len() + self.payload.len()
    }
}

pub(super) struct Pipe {
    pub(super) from: HostId,
    pub(super) to: HostId,
    /// The address at which the connection was accepted.
    pub(super) rail: Address,
    frames: RefCell<BTreeMap<(Instant, u64), WireFrame>>,
    next: Cell<u64>,
    bytes: Cell<usize>,
    last_arrival: Cell<Instant>,
    /// When the receiver sees the end of the stream.
    end: Cell<Option<Instant>>,
    /// When the sending side closed the connection.
    pub(super) closed_at: Cell<Option<Instant>>,
    /// A frame cannot cross the path, so no later one arrives.
    pub(super) is_stuck: Cell<bool>,
    changed: Notify,
}

impl Pipe {
    pub(super) fn new(from: HostId, to: HostId, rail: &Address) -> Rc<Self> {
        Rc::new(Self {
            from,
            to,
            rail: rail.clone(),
            frames: RefCell::default(),
            next: Cell::new(0),
            bytes: Cell::new(0),
            last_arrival: Cell::new(Instant::ZERO),
            end: Cell::new(None),
            closed_at: Cell::new(None),
            is_stuck: Cell::new(false),
            changed: Notify::new(),
        })
    }

    /// Makes the receiver see the end of the stream at `at`. Frames that would arrive later are
    /// lost.
    pub(super) fn end_at(&self, at: Instant) {
        self.end.set(Some(at));
        self.changed.notify_all();
    }

    /// Like `end_at`, unless the stream already ends earlier.
    pub(super) fn end_by(&self, at: Instant) {
        if self.end.get().is_none_or(|end| end > at) {
            self.end_at(at);
        }
    }

    pub(super) fn is_ended(&self, now: Instant) -> bool {
        self.end.get().is_some_and(|end| end <= now)
    }

    pub(super) fn last_arrival(&self) -> Instant {
        self.last_arrival.get()
    }

    pub(super) fn drop_frames(&self) {
        self.frames.borrow_mut().clear();
        self.bytes.set(0);
        self.changed.notify_all();
    }

    pub(super) fn put(&self, at: Instant, frame: WireFrame) {
        self.bytes.set(self.bytes.get() + frame.bytes());
        self.last_arrival.set(self.last_arrival.get().max(at));
        let sequence = self.next.replace(self.next.get() + 1);
        self.frames.borrow_mut().insert((at, sequence), frame);
        self.changed.notify_all();
    }

    fn take_arrived(&self, now: Instant) -> Option<WireFrame> {
        let mut frames = self.frames.borrow_mut();
        let first = frames.first_entry()?;
        if first.key().0 > now {
            return None;
        }
        let frame = first.remove();
        self.bytes.set(self.bytes.get().saturating_sub(frame.bytes()));
        drop(frames);
        self.changed.notify_all();
        Some(frame)
    }

    /// Waits for the next frame to arrive.
    pub(super) async fn next(&self, net: &Net) -> Result<WireFrame, LinkError> {
        loop {
            let changed = self.changed.notified();
            let now = net.rt.now();
            let end = self.end.get();
            let arrival = self.next_arrival();
            // Frames that arrived before the end are still delivered.
            if arrival.is_some_and(|at| at <= now && end.is_none_or(|end| at <= end))
                && let Some(frame) = self.take_arrived(now)
            {
                return Ok(frame);
            }
            if end.is_some_and(|end| end <= now) {
                return Err(LinkError::Closed);
            }
            match [arrival, end].into_iter().flatten().min() {
                Some(at) => {
                    let _ = net.rt.timeout(at.since(now), changed).await;
                }
                None => changed.await,
            }
        }
    }

    fn next_arrival(&self) -> Option<Instant> {
        self.frames.borrow().first_key_value().map(|((at, _), _)| *at)
    }
}

pub(super) struct SimSend {
    pub(super) net: Rc<Net>,
    pub(super) out: Rc<Pipe>,
    pub(super) back: Rc<Pipe>,
}

impl LinkSend for SimSend {
    fn send(&self, frames: Vec<Frame>) -> LocalFuture<'_, Result<(), LinkError>> {
        Box::pin(async move {
            for frame in frames {
                self.send_one(frame).await?;
            }
            Ok(())
        })
    }

    fn close(&self) {
        self.net.closed(&self.out, &self.back);
    }
}

impl SimSend {
    async fn send_one(&self, frame: Frame) -> Result<(), LinkError> {
        let net = &self.net;
        loop {
            let changed = self.out.changed.notified();
            // This side learns of a close only through the reverse direction.
            if self.out.closed_at.get().is_some() || self.back.is_ended(net.rt.now()) {
                return Err(LinkError::Closed);
            }
            let window = net.config.borrow().window_bytes;
            if self.out.bytes.get() == 0 || self.out.bytes.get() + frame.wire_bytes() <= window {
                break;
            }
            // Wait for window space, or for a close on the reverse direction.
            let reverse_changed = self.back.changed.notified();
            let (changed, reverse_changed) = (pin!(changed), pin!(reverse_changed));
            let either = futures_util::future::select(changed, reverse_changed);
            match self.back.end.get() {
                Some(end) => {
                    let _ = net.rt.timeout(end.since(net.rt.now()), either).await;
                }
                None => {
                    either.await;
                }
            }
        }
        let (head, parts) = frame.into_wire();
        let mut payload = Vec::with_capacity(parts.iter().map(|part| part.len()).sum());
        for part in parts {
            payload.extend_from_slice(&part);
        }
        self.transmit(WireFrame { head, payload: Rc::new(payload), packet: None })
    }

    /// Sends one frame, applying the configured faults.
    fn transmit(&self, mut frame: WireFrame) -> Result<(), LinkError> {
        let net = &self.net;
        let config = net.config.borrow().clone();
        net.count(|c| c.sent += 1);
        let retransmit = || net.retransmit(&self.out, &self.back, frame.bytes(), config.keepalive);
        let Some(retries) = net.reaches(&self.out, &self.back).then(retransmit).flatten() else {
            net.count(|c| c.blackholed += 1);
            return Ok(());
        };
        if net.chance(config.reset_ppm) {
            net.reset(&self.out, &self.back);
            return Err(LinkError::Closed);
        }
        if net.chance(config.loss_ppm) {
            net.count(|c| c.lost += 1);
            return Ok(());
        }
        if net.chance(config.corrupt_ppm) {
            net.count(|c| c.corrupted += 1);
            net.flip_bit(&mut frame.head);
        }
        if !frame.payload.is_empty() && net.chance(config.corrupt_payload_ppm) {
            net.count(|c| c.payloads_corrupted += 1);
            let bytes: &mut Vec<u8> = Rc::make_mut(&mut frame.payload);
            net.flip_bit(bytes);
        }
        if net.chance(config.duplicate_ppm) {
            net.count(|c| c.duplicated += 1);
            let at = net.rt.now() + net.latency();
            self.out.put(at, frame.clone());
        }
        let slowness = net.slowness(self.out.from, self.out.to);
        let mut at = net.arrival(&self.out, frame.bytes()) + slowness + retries;
        if net.chance(config.late_ppm) {
            net.count(|c| c.late += 1);
            let late = u64::try_from(config.late_max.as_nanos()).unwrap_or(u64::MAX);
            // A delayed frame does not hold up later ones.
            let order = self.out.last_arrival.get();
            let delay = Duration::from_nanos(net.rt.random_below(late.max(1)));
            self.out.put(at + delay, frame);
            self.out.last_arrival.set(order);
            return Ok(());
        }
        if at < self.out.last_arrival.get() {
            if net.chance(config.reorder_ppm) {
                net.count(|c| c.reordered += 1);
            } else {
                at = self.out.last_arrival.get();
            }
        }
        self.out.put(at, frame);
        Ok(())
    }
}

impl Drop for SimSend {
    fn drop(&mut self) {
        self.close();
    }
}

pub(super) struct SimRecv {
    pub(super) net: Rc<Net>,
    pub(super) pipe: Rc<Pipe>,
    pub(super) decoder: Decoder,
    /// Payload of the last frame.
    pub(super) payload: Rc<Vec<u8>>,
}

impl SimRecv {
    async fn next_head(&mut self, limits: Limits) -> Result<(Header, Vec<u8>), LinkError> {
        let frame = self.pipe.next(&self.net).await?;
        let (slow_ppm, slow_max) = {
            let config = self.net.config.borrow();
            (config.slow_ppm, config.slow_max)
        };
        if self.net.chance(slow_ppm) {
            self.net.count(|c| c.slow += 1);
            let longest = u64::try_from(slow_max.as_nanos()).unwrap_or(u64::MAX).max(1);
            let stall = Duration::from_nanos(self.net.rt.random_below(longest));
            self.net.rt.sleep(stall).await;
        }
        self.net.count(|c| c.received += 1);
        self.decoder.feed(&frame.head);
        let Some((header, body)) = self.decoder.head(limits)? else {
            // On a real network the decoder would wait for more bytes, and the checksum would then
            // fail.
            return Err(LinkError::Frame(bb_proto::FrameError::Checksum));
        };
        if HEADER_BYTES + body.len() != frame.head.len()
            || header.payload_len as usize != frame.payload.len()
        {
            return Err(LinkError::Frame(bb_proto::FrameError::Checksum));
        }
        // The payload arrived in full, so it bypasses the decoder.
        self.decoder.payload_received_directly(frame.payload.len());
        self.payload = frame.payload;
        Ok((header, body))
    }
}

impl LinkRecv for SimRecv {
    fn head(&mut self, limits: Limits) -> LocalFuture<'_, Result<(Header, Vec<u8>), LinkError>> {
        Box::pin(self.next_head(limits))
    }

    fn payload(&mut self, mut buf: BufMut) -> LocalFuture<'_, Result<BufMut, LinkError>> {
        Box::pin(async move {
            assert_eq!(self.payload.len(), buf.len(), "the buffer is as long as the payload");
            buf.copy_from_slice(&self.payload);
            self.payload = Rc::default();
            Ok(buf)
        })
    }

    fn skip_payload(&mut self) -> LocalFuture<'_, Result<(), LinkError>> {
        Box::pin(async move {
            self.payload = Rc::default();
            Ok(())
        })
    }
}
