//! Reads chunks of one block from its member and verifies their checksums.

use std::ops::Range;

use bb_erasure::{crc32c, crc32c_chunks};
use bb_mutants::Mutant;
use bb_proto::{Capability, Code, DeviceId, Failure, GetBlock, GetBlockReply, Kind, PgId};
use bb_runtime::{Buf, BufMut, Instant};
use bb_transport::{CallError, Outgoing, Vitals};

use crate::devices::Work;
use crate::io::{PgIo, Place};
use crate::layout::BlockLayout;

/// Why a member did not deliver its chunks.
#[derive(Debug, Clone)]
pub(crate) enum Miss {
    /// The member does not hold the block.
    Stale,
    /// The data failed its checksum, or the member reports the block as corrupt or lost.
    Lost,
    /// The member did not reply, or stayed busy for too long. It may recover.
    Silent,
    /// The member's node is down, so no request was sent. It may return with its blocks.
    Away,
    /// An error that any other member would return too.
    Final(Failure),
}

/// A range of chunks in one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    /// Index of the block: `0..N` is data, `N..N+K` is parity.
    pub index: usize,
    /// The chunks.
    pub chunks: Range<u16>,
}

impl Want {
    pub(crate) fn bytes(&self, layout: &BlockLayout<'_>) -> usize {
        usize::from(self.chunks.end - self.chunks.start) << layout.shape.chunk_log2
    }

    /// Builds the request. If `pages` is not empty, only those pages of the single chunk are read.
    pub(crate) fn question(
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
            chunk_log2: layout.shape.chunk_log2,
            chunk_first: self.chunks.start,
            chunk_count: self.chunks.end - self.chunks.start,
            more: Vec::new(),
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
        want: &Want,
        sink: BufMut,
    ) -> Result<Buf, Miss> {
        let device = layout.members[want.index].device;
        let get = want.question(capability, pg, layout, 0..0);
        let bytes = want.bytes(layout);
        let began = self.rt.turn_began();
        let _under_way = self.devices.begin(&self.view.map(), device, Work::Read, began);
        let patience = began + self.limits.busy_max;
        let mut sink = Some(sink);
        let mut damaged = false;
        for attempt in 0.. {
            let (address, fence) = match self.place(device) {
                Place::At(address, fence) => (address, fence),
                Place::Away => return Err(Miss::Away),
                Place::Gone => return Err(Miss::Lost),
            };
            // The transport keeps the buffer of a failed request (invariant 6, late transfers).
            // Take another only if one is free: waiting while holding other buffers could deadlock.
            let again = || self.pool.try_alloc(bytes);
            let Some(mut buffer) = sink.take().or_else(again) else { return Err(Miss::Silent) };
            buffer.set_len(bytes);
            let (timeout, asked) = (self.limits.get_timeout, self.rt.turn_began());
            let request = Outgoing::new(Kind::GetBlock, self.limits.class, timeout, get.encode())
                .to(device.0, fence)
                .with_sink(buffer);
            let error = match self.caller.call(&address, request).await {
                Ok(answer) => {
                    self.answered(device, answer.vitals, asked);
                    let payload = answer.payload.ok_or(Miss::Lost)?;
                    let sizes = (bytes, 1 << layout.shape.chunk_log2);
                    match self.checked(layout, want, sizes, &answer.body, payload) {
                        // A second read shows whether the device or the network corrupted the data.
                        // Counting healthy blocks as lost could exceed what parity can reconstruct.
                        Err(Miss::Lost) if !std::mem::replace(&mut damaged, true) => continue,
                        result => return result,
                    }
                }
                Err(error) => error,
            };
            self.note_error(device, &error);
            let CallError::Refused(failure, _) = error else { return Err(Miss::Silent) };
            match failure.kind() {
                Code::Stale => return Err(Miss::Stale),
                Code::Corrupt | Code::DeviceFailed => return Err(Miss::Lost),
                _ if self.rt.now() >= patience => return Err(Miss::Silent),
                Code::Busy => self.back_off(attempt).await,
                Code::Fenced => {
                    self.view.refresh().await;
                    self.back_off(attempt).await;
                }
                _ => return Err(Miss::Final(failure)),
            }
        }
        Err(Miss::Silent)
    }

    /// Records a read reply for a request sent at `sent_at`.
    pub(crate) fn answered(&self, device: DeviceId, vitals: Vitals, asked: Instant) {
        let now = self.rt.turn_began();
        self.note(device, vitals);
        self.devices.well(device, Work::Read, now.since(asked), now);
    }

    /// Returns the payload if it is `bytes` long and matches its checksums, which cover
    /// `chunk_bytes` each.
    pub(crate) fn checked(
        &self,
        layout: &BlockLayout<'_>,
        want: &Want,
        (bytes, chunk_bytes): (usize, usize),
        body: &[u8],
        payload: BufMut,
    ) -> Result<Buf, Miss> {
        let payload = payload.freeze();
        if Mutant::TrustCrc.is_active() {
            return if payload.len() == bytes { Ok(payload) } else { Err(Miss::Lost) };
        }
        let member = &layout.members[want.index];
        let crcs = GetBlockReply::crcs(body).map_err(|_| Miss::Lost)?;
        let whole = bytes == layout.shape.block_bytes();
        let fits = payload.len() == bytes
            && crc32c_chunks(&payload, chunk_bytes).eq(crcs)
            // A member's checksum is the CRC32C of its chunk checksums, which is the reply body.
            && (!whole || crc32c(body) == member.crc);
        if fits {
            return Ok(payload);
        }
        let device = member.device.0;
        tracing::warn!(device, index = want.index, "block does not match its checksum");
        Err(Miss::Lost)
    }
}
