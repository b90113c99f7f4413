//! Layouts of the RDMA protocol. All numbers are little-endian.
//!
//! A SEND message is a [`MessageHeader`] and the next bytes of the stream. The stream is a sequence
//! of records: a [`RingRecordHeader`], the ranges of the payload, the range of the sink, and the
//! frame's header and body.

use bb_proto::{FrameError, HEADER_BYTES, Header};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::codec;
use crate::link::{Limits, LinkError};

/// Size of a receive buffer, and so of the longest message.
pub(crate) const MESSAGE_BYTES: usize = 4096;
/// Stream bytes in a full message.
pub(super) const STREAM_BYTES: usize = MESSAGE_BYTES - size_of::<MessageHeader>();
/// Messages with stream bytes that a sender may have unacknowledged.
pub(super) const CREDITS: u16 = 14;
/// A receiver that owes this many credits returns them in a message of their own.
pub(super) const CREDITS_RETURNED_AT: u16 = CREDITS / 2;
/// Receive buffers of a connection. A message that only returns credits needs no credit: each
/// returns half of them, so at most two are in flight. No SEND ever finds the queue empty.
pub(crate) const RECEIVE_BUFFERS: usize = (CREDITS + CREDITS / CREDITS_RETURNED_AT) as usize;
/// Maximum ranges per payload: enough for 1 MiB in ranges of 1 KiB.
pub(super) const PAYLOAD_RANGES_MAX: usize = 1024;

/// Memory of the caller that the server may access.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RemoteRange {
    pub(crate) address: u64,
    pub(crate) key: u32,
    pub(crate) bytes: u32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct MessageHeader {
    /// Messages that the sender of this one has consumed since it last returned credits.
    credits: U16,
    reserved: U16,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RingRecordHeader {
    /// Length of the frame's header and body.
    frame_bytes: U32,
    payload_ranges: U16,
    /// 0 or 1.
    sink_ranges: U16,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RangeWire {
    address: U64,
    key: U32,
    bytes: U32,
}

pub(super) fn encode_message(credits: u16, stream: &[u8]) -> Vec<u8> {
    [MessageHeader { credits: credits.into(), reserved: 0.into() }.as_bytes(), stream].concat()
}

/// The credits and the stream bytes of a message.
pub(super) fn decode_message(message: &[u8]) -> Result<(u16, &[u8]), LinkError> {
    match MessageHeader::ref_from_prefix(message) {
        Ok((header, stream)) if header.reserved == 0 => Ok((header.credits.get(), stream)),
        _ => Err(LinkError::Protocol("malformed RDMA message")),
    }
}

/// Appends a record to `stream`. `payload` has at most [`PAYLOAD_RANGES_MAX`] entries.
pub(super) fn encode_record(
    stream: &mut Vec<u8>,
    payload: &[RemoteRange],
    sink: Option<RemoteRange>,
    head: &[u8; HEADER_BYTES],
    body: &[u8],
) {
    let header = RingRecordHeader {
        frame_bytes: u32::try_from(head.len() + body.len()).expect("a frame's limit").into(),
        payload_ranges: u16::try_from(payload.len()).expect("checked by the caller").into(),
        sink_ranges: u16::from(sink.is_some()).into(),
    };
    stream.extend_from_slice(header.as_bytes());
    for &RemoteRange { address, key, bytes } in payload.iter().chain(&sink) {
        let range = RangeWire { address: address.into(), key: key.into(), bytes: bytes.into() };
        stream.extend_from_slice(range.as_bytes());
    }
    stream.extend_from_slice(head);
    stream.extend_from_slice(body);
}

/// A frame, and the memory that it names.
pub(super) struct RingRecord {
    pub(super) header: Header,
    pub(super) body: Vec<u8>,
    /// Together as long as the payload of a request; empty in a reply.
    pub(super) payload: Vec<RemoteRange>,
    pub(super) sink: Option<RemoteRange>,
}

/// Splits the stream into records. It buffers only bytes that have arrived: a length field
/// allocates nothing.
#[derive(Default)]
pub(super) struct RecordDecoder {
    bytes: Vec<u8>,
    start: usize,
}

impl RecordDecoder {
    pub(super) fn feed(&mut self, stream: Vec<u8>) {
        if self.start == self.bytes.len() {
            self.bytes = stream;
        } else {
            self.bytes.drain(..self.start);
            self.bytes.extend_from_slice(&stream);
        }
        self.start = 0;
    }

    /// Returns the next record once it is fully buffered.
    pub(super) fn next(&mut self, limits: Limits) -> Result<Option<RingRecord>, LinkError> {
        let buffered = &self.bytes[self.start..];
        let Ok((record, rest)) = RingRecordHeader::ref_from_prefix(buffered) else {
            return Ok(None);
        };
        let frame_bytes = record.frame_bytes.get() as usize;
        let payload_ranges = usize::from(record.payload_ranges.get());
        let count = payload_ranges + usize::from(record.sink_ranges.get());
        if frame_bytes > HEADER_BYTES + limits.body_bytes as usize
            || payload_ranges > PAYLOAD_RANGES_MAX
            || record.sink_ranges > 1
            || (limits.handshake && count > 0)
        {
            return Err(LinkError::Protocol("RDMA record exceeds its limits"));
        }
        let Ok((ranges, rest)) = <[RangeWire]>::ref_from_prefix_with_elems(rest, count) else {
            return Ok(None);
        };
        let Some((frame, rest)) = rest.split_at_checked(frame_bytes) else { return Ok(None) };
        let (head, body) = frame.split_first_chunk().ok_or(FrameError::Field("length"))?;
        let header = Header::decode(head)?;
        codec::check(&header, limits)?;
        if header.body_len as usize != body.len() {
            return Err(FrameError::Field("length").into());
        }
        Header::verify(head, body, &codec::crc)?;
        let mut ranges = ranges.iter().map(|range| RemoteRange {
            address: range.address.get(),
            key: range.key.get(),
            bytes: range.bytes.get(),
        });
        let payload: Vec<_> = ranges.by_ref().take(payload_ranges).collect();
        let named: u64 = payload.iter().map(|range| u64::from(range.bytes)).sum();
        let expected = if header.is_reply() { 0 } else { u64::from(header.payload_len) };
        if named != expected || payload.iter().any(|range| range.bytes == 0) {
            return Err(LinkError::Protocol("RDMA ranges do not match the payload length"));
        }
        let record = RingRecord { header, body: body.to_vec(), payload, sink: ranges.next() };
        self.start = self.bytes.len() - rest.len();
        Ok(Some(record))
    }
}

/// The fuzz target: decodes `data` as an RDMA stream that arrives `step` bytes at a time. Returns
/// the number of records and whether decoding ended in an error.
pub fn decode_rdma_stream(data: &[u8], step: usize, limits: Limits) -> (usize, bool) {
    let mut decoder = RecordDecoder::default();
    let mut records = 0;
    for chunk in data.chunks(step.max(1)) {
        decoder.feed(chunk.to_vec());
        loop {
            match decoder.next(limits) {
                Ok(Some(_)) => records += 1,
                Ok(None) => break,
                Err(_) => return (records, true),
            }
        }
    }
    (records, false)
}

#[cfg(test)]
mod tests {
    use bb_proto::{Kind, ServiceClass};

    use super::*;

    fn range(bytes: u32) -> RemoteRange {
        RemoteRange { address: 1 << 40, key: 7, bytes }
    }

    fn record(payload_len: u32, payload: &[RemoteRange], body: &[u8]) -> Vec<u8> {
        let body_len = u32::try_from(body.len()).unwrap();
        let request = Header::request(Kind::Ping, ServiceClass::Client);
        let head = Header { payload_len, body_len, ..request }.encode(body, &codec::crc);
        let mut stream = Vec::new();
        encode_record(&mut stream, payload, Some(range(9)), &head, body);
        stream
    }

    #[test]
    fn records_decode_however_the_stream_is_cut() {
        let one = record(30, &[range(10), range(20)], &[5; 9000]);
        for step in [1, 7, STREAM_BYTES, 1 << 20] {
            assert_eq!(decode_rdma_stream(&one.repeat(3), step, Limits::ESTABLISHED), (3, false));
        }
        let mut decoder = RecordDecoder::default();
        decoder.feed(one);
        let found = decoder.next(Limits::ESTABLISHED).unwrap().unwrap();
        assert_eq!((found.payload, found.sink), (vec![range(10), range(20)], Some(range(9))));
        assert_eq!(found.body, [5; 9000]);
    }

    #[test]
    fn ranges_that_differ_from_the_payload_length_are_rejected() {
        let wrapping = [range(u32::MAX), range(31)];
        for ranges in [&[][..], &[range(29)], &[range(31)], &[range(30), range(0)], &wrapping] {
            let stream = record(30, ranges, b"x");
            assert_eq!(decode_rdma_stream(&stream, 64, Limits::ESTABLISHED), (0, true));
        }
    }

    #[test]
    fn an_oversized_record_is_rejected_at_its_header() {
        let stream = record(0, &[], &[0; 5000]);
        assert_eq!(decode_rdma_stream(&stream[..8], 8, Limits::HANDSHAKE), (0, true));
    }
}
