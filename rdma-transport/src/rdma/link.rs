//! An RDMA connection as a [`Link`]: records in, records out.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::Header;
use bb_runtime::{BufMut, Rt};

use super::channel::Channel;
use super::wire::{self, RecordDecoder, RingRecord};
use super::{QueuePair, RemoteRange, Side};
use crate::link::{Frame, Limits, Link, LinkError, LinkRecv, LinkSend, LocalFuture, RemotePayload};

/// An idle queue pair never notices that its peer lost power, so the server probes it this often.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// The sinks of the requests that a server has not replied to, by request id.
type Sinks = Rc<RefCell<BTreeMap<u64, RemoteRange>>>;

/// Runs the protocol on a connected queue pair. `remote` names the peer's machine in log lines.
pub(crate) fn link(rt: &Rt, queue_pair: Rc<dyn QueuePair>, side: Side, remote: Rc<str>) -> Link {
    let channel = Channel::start(rt, queue_pair);
    let sinks = Sinks::default();
    let recv = RdmaRecv {
        channel: channel.clone(),
        side,
        sinks: sinks.clone(),
        decoder: RecordDecoder::default(),
        replies: VecDeque::new(),
        payload: Vec::new(),
        sink: None,
    };
    Link { recv: Box::new(recv), send: Rc::new(RdmaSend { channel, side, sinks }), remote }
}

struct RdmaSend {
    channel: Rc<Channel>,
    side: Side,
    sinks: Sinks,
}

impl RdmaSend {
    /// Queues the one-sided part of a frame, and appends its record to `stream`.
    fn prepare(&self, mut frame: Frame, stream: &mut Vec<u8>) -> Result<(), LinkError> {
        let Header { request, payload_len, .. } = *frame.header();
        let sink = frame.take_sink();
        let (head, body, payload) = frame.into_parts();
        let (payload, sink) = match self.side {
            Side::Caller => self.channel.expose(request, payload, sink)?,
            Side::Server => {
                let sink = self.sinks.borrow_mut().remove(&request);
                // A payload that does not fit is not written. The caller rejects the reply.
                if let Some(sink) = sink.filter(|sink| (1..=sink.bytes).contains(&payload_len)) {
                    self.channel.write(payload, sink)?;
                }
                (Vec::new(), None)
            }
        };
        wire::encode_record(stream, &payload, sink, &head, &body);
        Ok(())
    }
}

impl LinkSend for RdmaSend {
    fn send(&self, frames: Vec<Frame>) -> LocalFuture<'_, Result<(), LinkError>> {
        bb_runtime::boxed(|| async move {
            let mut stream = Vec::new();
            frames.into_iter().try_for_each(|frame| self.prepare(frame, &mut stream))?;
            self.channel.send(&stream).await
        })
    }

    fn close(&self) {
        self.channel.close();
    }

    fn flush(&self) -> LocalFuture<'_, ()> {
        Box::pin(self.channel.flush())
    }

    fn is_one_sided(&self) -> bool {
        true
    }

    #[cfg(feature = "mutants")]
    fn release_sink_early(&self, request: u64) {
        self.channel.release_sink_early(request);
    }
}

struct RdmaRecv {
    channel: Rc<Channel>,
    side: Side,
    sinks: Sinks,
    decoder: RecordDecoder,
    /// Replies that wait for the revocation of their request's keys, with its operation number.
    replies: VecDeque<(u64, RingRecord)>,
    /// Server: where the payload of the last request is.
    payload: Vec<RemoteRange>,
    /// Caller: the sink of the last reply.
    sink: Option<BufMut>,
}

type Head = (Header, Vec<u8>);

impl RdmaRecv {
    fn next_record(&mut self, limits: Limits) -> Result<Option<RingRecord>, LinkError> {
        loop {
            if let Some(record) = self.decoder.next(limits)? {
                return Ok(Some(record));
            }
            let Some(stream) = self.channel.take_message() else { return Ok(None) };
            self.decoder.feed(stream);
        }
    }

    fn next_request(&mut self, limits: Limits) -> Result<Option<Head>, LinkError> {
        let Some(record) = self.next_record(limits)? else { return Ok(None) };
        if let Some(sink) = record.sink
            && self.sinks.borrow_mut().insert(record.header.request, sink).is_some()
        {
            return Err(LinkError::Protocol("two requests in flight have the same id"));
        }
        self.payload = record.payload;
        Ok(Some((record.header, record.body)))
    }

    /// Decodes all replies that have arrived and revokes their keys in one batch.
    fn revoke_arrived(&mut self, limits: Limits) -> Result<(), LinkError> {
        let mut has_keys = false;
        let earlier = self.replies.len();
        while let Some(record) = self.next_record(limits)? {
            has_keys |= self.channel.revoke(record.header.request);
            self.replies.push_back((0, record));
            // The frame after a handshake frame may have other limits.
            if limits.handshake {
                break;
            }
        }
        if has_keys {
            // After a failure only the end of the queue pair releases the buffers.
            let operation = self.channel.submit().unwrap_or(u64::MAX);
            self.replies.range_mut(earlier..).for_each(|(at, _)| *at = operation);
        }
        Ok(())
    }

    fn next_reply(&mut self, limits: Limits) -> Result<Option<Head>, LinkError> {
        // A revocation can take a round trip, so later ones overlap with it. The bound keeps a peer
        // from filling the queue.
        if self.replies.len() <= self.channel.exposed_requests() {
            self.revoke_arrived(limits)?;
        }
        let revoked = self.replies.pop_front_if(|(at, _)| self.channel.is_revoked(*at));
        let Some((_, record)) = revoked else { return Ok(None) };
        self.sink = self.channel.release(record.header.request);
        Ok(Some((record.header, record.body)))
    }

    async fn next_head(&mut self, limits: Limits) -> Result<Head, LinkError> {
        let channel = self.channel.clone();
        loop {
            let changed = channel.readable().notified();
            if let Some(head) = self.try_head(limits)? {
                return Ok(head);
            }
            if let Some(error) = channel.end() {
                return Err(error);
            }
            match self.side {
                Side::Caller => changed.await,
                Side::Server => {
                    if channel.rt().timeout(KEEPALIVE, changed).await.is_err() {
                        channel.probe();
                    }
                }
            }
        }
    }
}

impl LinkRecv for RdmaRecv {
    fn head(&mut self, limits: Limits) -> LocalFuture<'_, Result<Head, LinkError>> {
        bb_runtime::boxed(|| self.next_head(limits))
    }

    fn try_head(&mut self, limits: Limits) -> Result<Option<Head>, LinkError> {
        if self.channel.is_closed() {
            return Err(LinkError::Closed);
        }
        match self.side {
            Side::Caller => self.next_reply(limits),
            Side::Server => self.next_request(limits),
        }
    }

    fn payload(&mut self, buf: BufMut) -> LocalFuture<'_, Result<BufMut, LinkError>> {
        match self.remote_payload() {
            Some(fetch) => fetch(buf),
            None => {
                Box::pin(async { Err(LinkError::Protocol("the frame has no payload to read")) })
            }
        }
    }

    fn skip_payload(&mut self) -> LocalFuture<'_, Result<(), LinkError>> {
        self.payload.clear();
        self.sink = None;
        Box::pin(async { Ok(()) })
    }

    fn remote_payload(&mut self) -> Option<RemotePayload> {
        let from = std::mem::take(&mut self.payload);
        if from.is_empty() {
            return None;
        }
        let channel = self.channel.clone();
        Some(Box::new(move |into| Box::pin(async move { channel.read(into, &from).await })))
    }

    fn filled_sink(&mut self) -> Option<BufMut> {
        self.sink.take()
    }
}
