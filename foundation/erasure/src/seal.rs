//! Sealing: encodes and checksums a full parity group in one pass over its memory.

use crate::codec::{check_encode, check_unit};
use crate::crc::{Shift, crc32c_append, crc32c_combined, prefetch};
use crate::{Codec, ErasureError, Geometry};

/// Width of a column. With 16+4 blocks a column takes 320 KiB, so it is still in the L2 cache when
/// the encoder runs after the checksums. Other widths have not been measured.
pub const COLUMN_BYTES: usize = 16 * 1024;

/// CRC32Cs of all blocks of a sealed parity group, for each chunk and each block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedCrcs {
    chunks_per_block: usize,
    chunks: Vec<u32>,
    blocks: Vec<u32>,
}

impl SealedCrcs {
    /// Chunk CRC32Cs of one block (data first, then parity); the last chunk may be short.
    pub fn chunks(&self, block: usize) -> &[u32] {
        &self.chunks[block * self.chunks_per_block..][..self.chunks_per_block]
    }

    /// CRC32C of each whole block.
    pub fn blocks(&self) -> &[u32] {
        &self.blocks
    }
}

/// Encodes a parity group and checksums its blocks. Each column is read from DRAM once, to checksum
/// the data, encode the parity and checksum the parity.
pub fn seal(
    codec: &dyn Codec,
    geometry: Geometry,
    data: &[&[u8]],
    parity: &mut [&mut [u8]],
    chunk_bytes: usize,
) -> Result<SealedCrcs, ErasureError> {
    check_unit(chunk_bytes).map_err(|_| ErasureError::BadChunk { chunk_bytes })?;
    if !chunk_bytes.is_power_of_two() {
        return Err(ErasureError::BadChunk { chunk_bytes });
    }
    let len_bytes = data.first().map_or(0, |block| block.len());
    check_encode(geometry, data, parity, &(0..len_bytes))?;

    let chunks_per_block = len_bytes.div_ceil(chunk_bytes);
    let mut chunks = vec![0; chunks_per_block * geometry.total()];
    for start in (0..len_bytes).step_by(COLUMN_BYTES) {
        let column = start..len_bytes.min(start + COLUMN_BYTES);
        // A chunk wider than a column is checksummed incrementally: its entry holds the CRC so far.
        let mut checksum = |block: usize, bytes: &[u8], following: &[u8]| {
            let mut remaining = bytes.chunks(chunk_bytes).enumerate().peekable();
            while let Some((i, chunk)) = remaining.next() {
                prefetch(remaining.peek().map_or(following, |(_, next)| next));
                let crc = &mut chunks[block * chunks_per_block + start / chunk_bytes + i];
                *crc = crc32c_append(*crc, chunk);
            }
        };
        for (block, bytes) in data.iter().enumerate() {
            // The first chunk of the next block in this column.
            let first = start..column.end.min(start + chunk_bytes);
            let following = data.get(block + 1).map_or(&[][..], |next| &next[first]);
            checksum(block, &bytes[column.clone()], following);
        }
        codec.encode_columns(geometry, data, parity, column.clone())?;
        for (block, bytes) in (geometry.data()..).zip(parity.iter()) {
            checksum(block, &bytes[column.clone()], &[]);
        }
    }
    let blocks = block_crcs(&chunks, chunks_per_block, len_bytes, chunk_bytes);
    Ok(SealedCrcs { chunks_per_block, chunks, blocks })
}

/// Combines the chunk CRCs into block CRCs. This takes a few nanoseconds per chunk and avoids a
/// second pass.
fn block_crcs(chunks: &[u32], per_block: usize, len_bytes: usize, chunk_bytes: usize) -> Vec<u32> {
    let whole = Shift::of_bytes(chunk_bytes);
    let last = Shift::of_bytes(len_bytes - (per_block - 1) * chunk_bytes);
    let of_block = |crcs: &[u32]| {
        let numbered = crcs.iter().enumerate().skip(1);
        numbered.fold(crcs[0], |crc, (i, &next)| {
            crc32c_combined(crc, next, if i + 1 == per_block { last } else { whole })
        })
    };
    chunks.chunks(per_block).map(of_block).collect()
}
