//! Reads chunks of one block from its member and verifies their checksums.

use std::ops::Range;

use bb_erasure::{crc32c, crc32c_chunks};
use bb_mutants::Mutant;
use bb_proto::{Capability, Code, DeviceId, Failure, GetBlock, GetBlockReply, Kind, PgId};
use bb_runtime::{Buf, BufMut, Instant};
use bb_transport::{CallError, LoadReport, Outgoing};

use crate::devices::IoKind;
use crate::io::{DeviceRoute, PgIo};
use crate::layout::BlockLayout;
use crate::obstacle::Obstacle;

/// Why a member did not deliver its chunks.
#[derive(Debug, Clone)]
pub(crate) enum Miss {
    /// The member does not hold the block.
    Stale,
    /// The data failed its checksum, or the member reports the block as corrupt or lost.
    Lost,
    /// The member did not reply, or stayed busy for too long. It may recover.
    Unresponsive,
    /// The member's node is down, or its device has stopped. It may return with its blocks.
    Offline,
    /// An error that any other member would return too.
    Final(Failure),
}

/// A range of chunks in one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockChunks {
    /// Index of the block: `0..N` is data, `N..N+K` is parity.
    pub index: usize,
    /// The chunks.
    pub chunks: Range<u16>,
}

impl BlockChunks {
    pub(crate) fn bytes(&self, layout: &BlockLayout<'_>) -> usize {
        usize::from(self.chunks.end - self.chunks.start) << layout.pg_layout.chunk_log2
    }

    /// Builds the request. If `pages` is not empty, only those pages of the single chunk are read.
    pub(crate) fn to_request(
        &self,
        capability: &Capability,
        pg: PgId,
        layout: &BlockLayout<'_>,
        pages: Range<u8>,
    ) -> GetBlock {
        GetBlock {
            pg,
            capability: *capability,
            index: u8::try_from(self.index).unwrap_or(u8::MAX),
            chunk_log2: layout.pg_layout.chunk_log2,
            chunk_first: self.chunks.start,
            chunk_count: self.chunks.end - self.chunks.start,
            extra_runs: Vec::new(),
            pages,
        }
    }
}

impl PgIo {
    pub(crate) async fn get(
        &self,
        capability: &Capability,
        pg: PgId,
        layout: &BlockLayout<'_>,
        want: &BlockChunks,
        sink: BufMut,
    ) -> Result<Buf, Miss> {
        let device = layout.members[want.index].device;
        let get = want.to_request(capability, pg, layout, 0..0);
        let bytes = want.bytes(layout);
        let began = self.rt.cached_now();
        let _in_flight = self.devices.begin(&self.view.map(), device, IoKind::Read, began);
        let busy_deadline = began + self.limits.busy_max;
        let mut sink = Some(sink);
        let mut saw_corruption = false;
        for attempt in 0.. {
            let (address, fence) = match self.route(device) {
                DeviceRoute::At(address, fence) => (address, fence),
                DeviceRoute::Offline => return Err(Miss::Offline),
                DeviceRoute::Failed => return Err(Miss::Lost),
            };
            // The transport keeps the buffer of a failed request (invariant 6, late transfers).
            // Take another only if one is free: waiting while holding other buffers could deadlock.
            let again = || self.pool.try_alloc(bytes);
            let Some(mut buffer) = sink.take().or_else(again) else {
                return Err(Miss::Unresponsive);
            };
            buffer.set_len(bytes);
            let (timeout, sent_at) = (self.limits.get_timeout, self.rt.cached_now());
            let request = Outgoing::new(Kind::GetBlock, self.limits.class, timeout, get.encode())
                .to(device.0, fence)
                .with_sink(buffer);
            let error = match self.caller.call(&address, request).await {
                Ok(reply) => {
                    self.record_read_reply(device, reply.vitals, sent_at);
                    let payload = reply.payload.ok_or(Miss::Lost)?;
                    let chunk_bytes = 1 << layout.pg_layout.chunk_log2;
                    let expected = Expected::new(layout, want, bytes, chunk_bytes, reply.body);
                    match self.verify_payload(expected, payload).await {
                        // A second read shows whether the device or the network corrupted the data.
                        // Counting healthy blocks as lost could exceed what parity can reconstruct.
                        Err(Miss::Lost) if !std::mem::replace(&mut saw_corruption, true) => {
                            continue;
                        }
                        result => return result,
                    }
                }
                Err(error) => error,
            };
            self.record_error(device, &error);
            self.view.obstructed(
                began + self.limits.operation_timeout,
                Obstacle::Device(device, &error),
            );
            if error.is_connection_wait() && self.rt.now() < began + self.limits.operation_timeout {
                self.back_off(attempt).await;
                continue;
            }
            let CallError::Refused(failure, _) = error else { return Err(Miss::Unresponsive) };
            match failure.kind() {
                Code::Stale => return Err(Miss::Stale),
                Code::DeviceFailed if failure.value == crate::DEVICE_STOPPED => {
                    self.devices.record_stop(device);
                    return Err(Miss::Offline);
                }
                Code::Corrupt | Code::DeviceFailed => return Err(Miss::Lost),
                _ if self.rt.now() >= busy_deadline => return Err(Miss::Unresponsive),
                Code::Busy => self.back_off(attempt).await,
                Code::Fenced => {
                    self.view.refresh().await;
                    self.back_off(attempt).await;
                }
                _ => return Err(Miss::Final(failure)),
            }
        }
        Err(Miss::Unresponsive)
    }

    /// Whether the last read found the device stopped. The cluster map does not show that.
    pub fn has_stopped(&self, device: DeviceId) -> bool {
        self.devices.has_stopped(device)
    }

    /// Whether the device has failed to reply recently, and has not replied since.
    pub fn is_unresponsive(&self, device: DeviceId) -> bool {
        self.devices.is_unresponsive(&self.view.map(), device, self.rt.cached_now())
    }

    /// Records a read reply for a request sent at `sent_at`.
    pub(crate) fn record_read_reply(&self, device: DeviceId, report: LoadReport, sent_at: Instant) {
        let now = self.rt.cached_now();
        self.record_load(device, report);
        self.devices.record_success(device, IoKind::Read, now.since(sent_at), now);
    }

    /// Returns the payload if it is as expected. If its redirect has been filled instead, marks that
    /// as verified, and returns a buffer with undefined contents.
    pub(crate) async fn verify_payload(
        &self,
        expected: Expected,
        payload: BufMut,
    ) -> Result<Buf, Miss> {
        let Expected { bytes, device, index, .. } = expected;
        if bytes < LARGE_BYTES {
            return expected.verify_now(payload);
        }
        let filled = payload.redirect().filter(|redirect| redirect.is_filled()).cloned();
        let payload = payload.freeze();
        if let Some(redirect) = filled {
            let lent = redirect.clone();
            let check = move || lent.with_bytes(|bytes| expected.matches(bytes)) == Some(true);
            if !self.view.verify(bytes, Box::new(check)).await {
                // No warning, because the program may have touched its memory.
                return Err(Miss::Lost);
            }
            redirect.mark_verified();
            return Ok(payload);
        }
        let shared = payload.clone();
        let matches = self.view.verify(bytes, Box::new(move || expected.matches(&shared))).await;
        if matches { Ok(payload) } else { Err(corrupt(device, index)) }
    }
}

/// A smaller payload is verified faster than another thread could take it.
pub(crate) const LARGE_BYTES: usize = 128 << 10;

/// The length and the checksums that a payload must have.
pub(crate) struct Expected {
    bytes: usize,
    chunk_bytes: usize,
    /// The reply's body, which lists a checksum for each chunk.
    body: Vec<u8>,
    /// For a whole block: the CRC32C of that list, from the descriptor.
    member_crc: Option<u32>,
    device: DeviceId,
    index: usize,
}

impl Expected {
    pub(crate) fn new(
        layout: &BlockLayout<'_>,
        want: &BlockChunks,
        bytes: usize,
        chunk_bytes: usize,
        body: Vec<u8>,
    ) -> Self {
        let member = &layout.members[want.index];
        let member_crc = (bytes == layout.pg_layout.block_bytes()).then_some(member.crc);
        Self { bytes, chunk_bytes, body, member_crc, device: member.device, index: want.index }
    }

    fn matches(&self, payload: &[u8]) -> bool {
        if Mutant::TrustCrc.is_active() {
            return payload.len() == self.bytes;
        }
        payload.len() == self.bytes
            && GetBlockReply::crcs(&self.body)
                .is_ok_and(|crcs| crc32c_chunks(payload, self.chunk_bytes).eq(crcs))
            && self.member_crc.is_none_or(|crc| crc32c(&self.body) == crc)
    }

    /// Verifies a payload without a redirect on this thread.
    pub(crate) fn verify_now(&self, payload: BufMut) -> Result<Buf, Miss> {
        if self.matches(&payload) {
            Ok(payload.freeze())
        } else {
            Err(corrupt(self.device, self.index))
        }
    }
}

fn corrupt(device: DeviceId, index: usize) -> Miss {
    tracing::warn!(device = device.0, index, "{}", crate::CORRUPT_BLOCK_WARNING);
    Miss::Lost
}
