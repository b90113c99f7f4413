//! Obtains one whole block of a group for rebuild: a copy from its member, or a reconstruction from
//! exactly N other blocks. Nothing is hedged, because no application waits for it.

use std::collections::BTreeMap;

use bb_erasure::{codec, crc32c_chunks};
use bb_proto::{Capability, PgDescriptor, PgId};
use bb_runtime::{Buf, BufMut};
use futures_util::future::join_all;

use crate::ReadError;
use crate::get::{BlockChunks, Miss};
use crate::io::{DeviceRoute, PgIo};
use crate::layout::BlockLayout;
use crate::sealed::member_crc;

/// The block that [`PgIo::obtain_block`] is to obtain.
#[derive(Clone, Copy, Debug)]
pub struct WantedBlock {
    /// Index of the block in the group.
    pub index: usize,
    /// Bitmap of the members that are believed to be corrupt. They are read last.
    pub corrupt: u32,
    /// The member's own copy is wrong although it matches its checksums.
    pub wrong_parity: bool,
}

/// A verified block.
#[derive(Debug)]
pub struct WholeBlock {
    /// The bytes.
    pub bytes: Buf,
    /// CRC32C of each chunk.
    pub chunk_crcs: Vec<u32>,
    /// The member checksum. It differs from the descriptor's only if that is for wrong parity.
    pub crc: u32,
    /// The block was reconstructed, not copied.
    pub reconstructed: bool,
}

impl WholeBlock {
    /// Computes the checksums of `bytes`. The caller must compare `crc` with the descriptor.
    pub fn new(bytes: Buf, chunk_log2: u8, reconstructed: bool) -> Self {
        let chunk_crcs: Vec<u32> = crc32c_chunks(&bytes, 1 << chunk_log2).collect();
        Self { crc: member_crc(&chunk_crcs), bytes, chunk_crcs, reconstructed }
    }
}

struct Sources<'a> {
    io: &'a PgIo,
    capability: &'a Capability,
    pg: PgId,
    layout: BlockLayout<'a>,
    buffers: Vec<BufMut>,
    held: BTreeMap<usize, Buf>,
    corrupt: u32,
}

impl PgIo {
    /// Obtains a block. `buffers` are N+1 buffers of the block size, so that this never waits for
    /// memory. Returns the block, unless too few members are readable, and a bitmap of the members
    /// that were found to be corrupt or to lack their block.
    ///
    /// # Errors
    /// [`ReadError::Descriptor`].
    pub async fn obtain_block(
        &self,
        capability: &Capability,
        descriptor: &PgDescriptor,
        wanted: WantedBlock,
        buffers: Vec<BufMut>,
    ) -> Result<(Option<WholeBlock>, u32), ReadError> {
        let layout = BlockLayout::of(&descriptor.body)?
            .filter(|layout| wanted.index < layout.members.len())
            .ok_or_else(|| ReadError::Descriptor("the group has no such block".into()))?;
        let (pg, held) = (descriptor.pg, BTreeMap::new());
        let mut sources = Sources { io: self, capability, pg, layout, buffers, held, corrupt: 0 };
        let is_suspect = wanted.corrupt & 1 << wanted.index != 0;
        let mut block = None;
        if !is_suspect {
            block = sources.copy(wanted.index).await;
        }
        if block.is_none() {
            block = sources.reconstruct(wanted).await?;
        }
        if block.is_none() && is_suspect && !wanted.wrong_parity {
            // The report of its corruption may have been false.
            block = sources.copy(wanted.index).await;
        }
        Ok((block, sources.corrupt))
    }
}

impl Sources<'_> {
    fn is_reachable(&self, index: usize) -> bool {
        matches!(self.io.route(self.layout.members[index].device), DeviceRoute::At(..))
    }

    /// The transport keeps the buffer of a failed request, so the initial ones can run out.
    fn buffer(&mut self) -> Option<BufMut> {
        self.buffers.pop().or_else(|| self.io.pool.try_alloc(self.layout.pg_layout.block_bytes()))
    }

    fn seal(&self, bytes: Buf, reconstructed: bool) -> WholeBlock {
        WholeBlock::new(bytes, self.layout.pg_layout.chunk_log2, reconstructed)
    }

    /// Reads these blocks in parallel, into `held`.
    async fn fetch(&mut self, indexes: &[usize]) {
        let sinks: Vec<(usize, BufMut)> =
            indexes.iter().filter_map(|index| Some((*index, self.buffer()?))).collect();
        let (io, capability, pg, layout) = (self.io, self.capability, self.pg, &self.layout);
        let gets = sinks.into_iter().map(|(index, sink)| async move {
            let want = BlockChunks { index, chunks: 0..layout.chunks() };
            (index, io.get(capability, pg, layout, &want, sink).await)
        });
        for (index, result) in join_all(gets).await {
            match result {
                Ok(block) => drop(self.held.insert(index, block)),
                Err(Miss::Stale | Miss::Lost) if self.is_reachable(index) => {
                    self.corrupt |= 1 << index;
                }
                Err(_) => {}
            }
        }
    }

    async fn copy(&mut self, index: usize) -> Option<WholeBlock> {
        if self.is_reachable(index) {
            self.fetch(&[index]).await;
        }
        let bytes = self.held.remove(&index)?;
        Some(self.seal(bytes, false))
    }

    /// Reads from the front of `order` until N blocks are held. Returns false if it runs out.
    async fn fetch_enough(&mut self, order: &mut Vec<usize>) -> bool {
        loop {
            let need = self.layout.pg_layout.geometry.data().saturating_sub(self.held.len());
            if need == 0 || order.len() < need {
                return need == 0;
            }
            let next: Vec<usize> = order.drain(..need).collect();
            self.fetch(&next).await;
        }
    }

    async fn reconstruct(&mut self, wanted: WantedBlock) -> Result<Option<WholeBlock>, ReadError> {
        let geometry = self.layout.pg_layout.geometry;
        let mut order: Vec<usize> = (0..geometry.total())
            .filter(|index| *index != wanted.index && self.is_reachable(*index))
            .collect();
        let (map, now) = (self.io.view.map(), self.io.rt.now());
        order.sort_by_key(|index| {
            let device = self.layout.members[*index].device;
            let is_unresponsive = self.io.devices.is_unresponsive(&map, device, now);
            (wanted.corrupt & 1 << index != 0, is_unresponsive, *index)
        });
        while self.fetch_enough(&mut order).await {
            let Some(block) = self.decode(wanted.index)? else { break };
            let parity = self.held.keys().copied().find(|index| *index >= geometry.data());
            // Parity that was computed from verified data blocks is right by definition.
            let Some(parity) = parity else { return Ok(Some(block)) };
            if block.crc == self.layout.members[wanted.index].crc {
                return Ok(Some(block));
            }
            // A source is wrong parity. If there are several, try without the first.
            if self.held.keys().filter(|index| **index >= geometry.data()).count() == 1
                && wanted.index < geometry.data()
            {
                self.corrupt |= 1 << parity;
            }
            self.held.remove(&parity);
        }
        Ok(None)
    }

    /// Returns `None` if no buffer is free.
    fn decode(&mut self, index: usize) -> Result<Option<WholeBlock>, ReadError> {
        let Some(mut output) = self.buffer() else { return Ok(None) };
        let layout = self.layout.pg_layout;
        output.set_len(layout.block_bytes());
        let present: Vec<Option<&[u8]>> =
            (0..layout.geometry.total()).map(|i| self.held.get(&i).map(|b| &b[..])).collect();
        codec(layout.codec)?.reconstruct(
            layout.geometry,
            &present,
            &[index],
            &mut [&mut output[..]],
        )?;
        Ok(Some(self.seal(output.freeze(), true)))
    }
}
