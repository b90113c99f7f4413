//! A sealed parity group: data, parity and checksums, ready to be written or rewritten.

use bb_erasure::{codec, crc32c, seal};
use bb_proto::{DeviceId, Member, PgBody, PgDescriptor, PgId};
use bb_runtime::{Buf, BufMut};

use crate::WriteError;
use crate::layout::PgLayout;

/// N+K blocks and their checksums. Keeps the memory of the data until it is dropped, so that the
/// group can be written again under a new id.
#[derive(Debug)]
pub struct Sealed {
    /// Geometry, code, sizes.
    pub layout: PgLayout,
    blocks: Vec<Buf>,
    chunk_crcs: Vec<Vec<u32>>,
    member_crcs: Vec<u32>,
}

impl Sealed {
    /// Computes checksums and parity in one pass over memory. `data` is N buffers of one block
    /// each, zero-padded. `parity` is K buffers of at least one block, with any contents.
    ///
    /// # Errors
    /// [`WriteError::Erasure`] if the counts or lengths do not match the layout.
    pub fn new(
        layout: PgLayout,
        data: Vec<Buf>,
        mut parity: Vec<BufMut>,
    ) -> Result<Self, WriteError> {
        for buf in &mut parity {
            buf.set_len(layout.block_bytes());
        }
        let sources: Vec<&[u8]> = data.iter().map(|b| &b[..]).collect();
        let mut sinks: Vec<&mut [u8]> = parity.iter_mut().map(|b| &mut b[..]).collect();
        let code = codec(layout.codec)?;
        let chunk_bytes = 1 << layout.chunk_log2;
        let crcs = seal(code, layout.geometry, &sources, &mut sinks, chunk_bytes)?;
        let mut blocks = data;
        blocks.extend(parity.into_iter().map(BufMut::freeze));
        let chunk_crcs: Vec<Vec<u32>> =
            (0..blocks.len()).map(|block| crcs.chunks(block).to_vec()).collect();
        let member_crcs = chunk_crcs.iter().map(|crcs| member_crc(crcs)).collect();
        Ok(Self { layout, blocks, chunk_crcs, member_crcs })
    }

    /// The block at `index`. Data blocks come before parity blocks.
    pub fn block(&self, index: usize) -> &Buf {
        &self.blocks[index]
    }

    /// CRC32Cs of the chunks of a block.
    pub fn chunk_crcs(&self, index: usize) -> &[u32] {
        &self.chunk_crcs[index]
    }

    /// The group's descriptor with these members, in order of their blocks.
    pub(crate) fn descriptor(&self, pg: PgId, devices: &[DeviceId]) -> PgDescriptor {
        let members = devices.iter().zip(&self.member_crcs);
        let count = |n: usize| u8::try_from(n).unwrap_or(u8::MAX);
        PgDescriptor {
            pg,
            body: PgBody::Blocks {
                data: count(self.layout.geometry.data()),
                parity: count(self.layout.geometry.parity()),
                codec: self.layout.codec.0,
                block_log2: self.layout.block_log2,
                chunk_log2: self.layout.chunk_log2,
                members: members.map(|(&device, &crc)| Member { device, crc }).collect(),
            },
        }
    }
}

/// The CRC32C of a member: over the little-endian CRC32Cs of its chunks.
pub(crate) fn member_crc(chunk_crcs: &[u32]) -> u32 {
    let bytes: Vec<u8> = chunk_crcs.iter().flat_map(|crc| crc.to_le_bytes()).collect();
    crc32c(&bytes)
}
