//! Reading bytes of a parity group's data.

pub(crate) mod degraded;
pub(crate) mod fast_path;
pub(crate) mod hedged;
mod home;
pub(crate) mod vectored;

use bb_erasure::crc32c;
use bb_mutants::Mutant;
use bb_proto::meta::{self, GetInline};
use bb_proto::{Capability, Code, Kind, Member, PgBody, PgDescriptor};
use bb_runtime::Buf;
use bb_transport::{CallError, Outgoing};

use crate::ReadError;
use crate::io::{DeviceRoute, PgIo, Primary, partition_lost, while_current};
use crate::layout::BlockLayout;
use degraded::{BlockChunks, ReadOptions, ReadReport};

/// Number of retries for inline data that fails its checksum.
const CORRUPT_RETRIES: u32 = 2;

/// A contiguous range of a group's data.
#[derive(Clone, Debug)]
pub struct PgSlice {
    /// Offset in the group's data, in bytes.
    pub pg_offset: usize,
    /// The bytes.
    pub bytes: Buf,
}

impl PgIo {
    /// Reads `out.len()` bytes at `pg_offset` of the group's data.
    ///
    /// # Errors
    /// [`ReadError`]. The contents of `out` are then undefined.
    pub async fn read(
        &self,
        capability: &Capability,
        descriptor: &PgDescriptor,
        pg_offset: usize,
        out: &mut [u8],
        options: ReadOptions,
    ) -> Result<ReadReport, ReadError> {
        let (slices, report) =
            self.fetch(capability, descriptor, pg_offset, out.len(), options).await?;
        for slice in slices {
            out[slice.pg_offset - pg_offset..][..slice.bytes.len()].copy_from_slice(&slice.bytes);
        }
        Ok(report)
    }

    /// Like [`Self::read`], without a copy. Returns the range as slices of at most one block each,
    /// in order.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn fetch(
        &self,
        capability: &Capability,
        descriptor: &PgDescriptor,
        pg_offset: usize,
        len: usize,
        options: ReadOptions,
    ) -> Result<(Vec<PgSlice>, ReadReport), ReadError> {
        let capacity = usize::try_from(descriptor.data_bytes()).unwrap_or(0);
        if len == 0 || pg_offset.checked_add(len).is_none_or(|end| end > capacity) {
            return Err(ReadError::Descriptor("range exceeds the parity group".into()));
        }
        let Some(layout) = BlockLayout::of(&descriptor.body)? else {
            let bytes =
                self.inline(capability, descriptor).await?.slice(pg_offset..pg_offset + len);
            return Ok((vec![PgSlice { pg_offset, bytes }], ReadReport::default()));
        };
        let (block_bytes, end) = (layout.pg_layout.block_bytes(), pg_offset + len);
        let first = pg_offset / block_bytes;
        if end <= (first + 1) * block_bytes {
            let part = pg_offset - first * block_bytes..end - first * block_bytes;
            let got =
                self.read_block_range(capability, descriptor.pg, &layout, (first, part), options);
            let (bytes, report) = got.await?;
            return Ok((vec![PgSlice { pg_offset, bytes }], report));
        }
        let chunk_log2 = layout.pg_layout.chunk_log2;
        let mut wants = Vec::new();
        for index in first..end.div_ceil(block_bytes) {
            let base = index * block_bytes;
            let from = pg_offset.saturating_sub(base) >> chunk_log2;
            let to = (end - base).min(block_bytes).div_ceil(1 << chunk_log2);
            let chunk = |n: usize| u16::try_from(n).unwrap_or(u16::MAX);
            wants.push(BlockChunks { index, chunks: chunk(from)..chunk(to) });
        }
        let (bufs, report) =
            self.gather(capability, descriptor.pg, &layout, &wants, options).await?;
        let cut = |(want, buf): (&BlockChunks, Buf)| {
            let base = want.index * block_bytes + (usize::from(want.chunks.start) << chunk_log2);
            let from = pg_offset.max(base);
            let to = end.min(base + buf.len());
            PgSlice { pg_offset: from, bytes: buf.slice(from - base..to - base) }
        };
        Ok((wants.iter().zip(bufs).map(cut).collect(), report))
    }

    /// True if a data block of the group is known to be unavailable and can be reconstructed.
    pub fn is_degraded(&self, descriptor: &PgDescriptor) -> bool {
        let PgBody::Blocks { data, members, .. } = &descriptor.body else { return false };
        let (map, now, data) = (self.view.map(), self.rt.now(), usize::from(*data));
        let unavailable = |member: &Member| {
            !matches!(self.route(member.device), DeviceRoute::At(..))
                || self.devices.is_unresponsive(&map, member.device, now)
        };
        members.iter().take(data).any(unavailable)
            && members.iter().filter(|member| !unavailable(member)).count() >= data
    }

    /// Reads the same chunk-aligned range from every data block. `pg_offset` locates the range in
    /// any one of them. Reconstructing one block needs the others, so in a degraded group this
    /// costs no more than reading one.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn fetch_stripe(
        &self,
        capability: &Capability,
        descriptor: &PgDescriptor,
        pg_offset: usize,
        len: usize,
        options: ReadOptions,
    ) -> Result<Vec<PgSlice>, ReadError> {
        let outside = || ReadError::Descriptor("range exceeds the block".into());
        let layout = BlockLayout::of(&descriptor.body)?.ok_or_else(outside)?;
        let (block_bytes, log2) = (layout.pg_layout.block_bytes(), layout.pg_layout.chunk_log2);
        let from = pg_offset % block_bytes;
        if len == 0 || from + len > block_bytes || !(from | len).is_multiple_of(1 << log2) {
            return Err(outside());
        }
        let chunk = |n: usize| u16::try_from(n >> log2).unwrap_or(u16::MAX);
        let chunks = chunk(from)..chunk(from + len);
        let data = 0..layout.pg_layout.geometry.data();
        let wants: Vec<BlockChunks> =
            data.map(|index| BlockChunks { index, chunks: chunks.clone() }).collect();
        let (bufs, _) = self.gather(capability, descriptor.pg, &layout, &wants, options).await?;
        let slice = |(want, bytes): (&BlockChunks, Buf)| PgSlice {
            pg_offset: want.index * block_bytes + from,
            bytes,
        };
        Ok(wants.iter().zip(bufs).map(slice).collect())
    }

    /// Reads all data of an inline group from its home partition.
    async fn inline(
        &self,
        capability: &Capability,
        descriptor: &PgDescriptor,
    ) -> Result<Buf, ReadError> {
        let PgBody::Inline { len, crc } = descriptor.body else {
            return Err(ReadError::Descriptor("not an inline group".into()));
        };
        let (len, home) = (len as usize, descriptor.pg.home);
        let pg = descriptor.pg.into();
        let body = meta::encode(&GetInline { capability: capability.into(), pg });
        let deadline = self.rt.now() + self.limits.operation_timeout;
        let obstructed = move |error: &CallError| {
            self.view.obstructed(deadline, crate::Obstacle::Partition(home, error));
        };
        for attempt in 0.. {
            let primary = Primary::of(&self.view.map(), home);
            let (address, fence) = match &primary {
                Primary::At { address, config, .. } => (address, *config),
                Primary::Lost => return Err(ReadError::Refused(partition_lost(home))),
                Primary::Down if self.rt.now() >= deadline => return Err(ReadError::Unreachable),
                Primary::Down => {
                    obstructed(&CallError::Disconnected { maybe_sent: false });
                    self.back_off(attempt).await;
                    self.view.refresh().await;
                    continue;
                }
            };
            let timeout = self.limits.get_timeout;
            let mut request =
                Outgoing::new(Kind::GetInline, self.limits.class, timeout, body.clone())
                    .to(home.0, fence);
            request.sink = self.take_buffers(&[len]).await.pop();
            let call = self.caller.call(address, request);
            let is_current = || primary.is_still(&self.view.map(), home);
            match while_current(&self.rt, &*self.view, call, is_current)
                .await
                .inspect_err(obstructed)
            {
                Ok(reply) => {
                    self.view.observe_load(reply.vitals);
                    let bytes = reply.payload.map(bb_runtime::BufMut::freeze);
                    let good = bytes.filter(|b| {
                        b.len() == len && (crc32c(b) == crc || Mutant::TrustCrc.is_active())
                    });
                    match good {
                        Some(bytes) => return Ok(bytes),
                        // Corrupted in transit or at the home partition. There is no other copy to
                        // try.
                        None if attempt < CORRUPT_RETRIES => {}
                        None => return Err(ReadError::Lost { missing: 1, parity: 0 }),
                    }
                }
                Err(CallError::Refused(failure, report)) => {
                    self.view.observe_load(report);
                    match failure.kind() {
                        Code::Stale => return Err(ReadError::Stale),
                        Code::Corrupt => return Err(ReadError::Lost { missing: 1, parity: 0 }),
                        Code::Busy | Code::Fenced => {}
                        _ => return Err(ReadError::Refused(failure)),
                    }
                }
                Err(_) => {}
            }
            if self.rt.now() >= deadline {
                return Err(ReadError::Unreachable);
            }
            self.back_off(attempt).await;
            self.view.refresh().await;
        }
        Err(ReadError::Unreachable)
    }
}
