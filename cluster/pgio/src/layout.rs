//! Chooses the geometry and block size of a parity group from the amount of data.

use bb_erasure::{CodecId, ErasureError, Geometry, codec, default_codec};
use bb_proto::{Member, PG_DATA_BYTES_MAX, PgBody};

use crate::ReadError;

/// Data up to this size is stored as 1+K copies of one block with any geometry. For such small
/// groups the cost is the number of device operations, not bytes.
pub const COPIES_BYTES_MAX: usize = 32 << 10;
/// Copies also replace N blocks of at most this size, because a wider geometry saves more operations.
const NARROWED_BLOCK_BYTES: usize = 16 << 10;

const BLOCK_LOG2_MIN: u32 = 12;
const FULL_BLOCK_LOG2_MIN: u32 = 17;
const BLOCK_LOG2_MAX: u32 = 20;

/// The geometry, erasure code, block size and chunk size of a parity group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PgLayout {
    /// N and K.
    pub geometry: Geometry,
    /// The erasure code.
    pub codec: CodecId,
    /// log2 of the block size in bytes.
    pub block_log2: u8,
    /// log2 of the chunk size in bytes.
    pub chunk_log2: u8,
}

fn log2_ceil(bytes: usize) -> u32 {
    bytes.max(1).next_power_of_two().trailing_zeros()
}

fn small(n: impl TryInto<u8>) -> u8 {
    n.try_into().unwrap_or(u8::MAX)
}

/// The chunk size of a cluster's large writes. A server keeps one checksum per chunk in memory.
/// Each group records its own size, so writers need not agree on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkSize(u8);

impl Default for ChunkSize {
    fn default() -> Self {
        Self::ALL[0]
    }
}

impl ChunkSize {
    /// 16, 32 and 64 KiB.
    pub const ALL: [Self; 3] = [Self(14), Self(15), Self(16)];

    /// Decodes the result of [`Self::encode`]. An unknown value gives the default.
    pub fn decode(log2: u32) -> Self {
        Self::ALL.into_iter().find(|size| u32::from(size.0) == log2).unwrap_or_default()
    }

    /// log2 of the size, or 0 for the default, which a message then omits.
    pub fn encode(self) -> u32 {
        if self == Self::default() { 0 } else { self.0.into() }
    }

    /// The size in bytes.
    pub const fn bytes(self) -> u64 {
        1 << self.0
    }

    /// log2 of a group's chunk size: a quarter of this size if the mean fragment is below 64 KiB.
    pub fn log2_for(self, used_bytes: usize, fragments: usize) -> u8 {
        if used_bytes / fragments.max(1) < 64 << 10 { self.0 - 2 } else { self.0 }
    }
}

impl PgLayout {
    /// The layout of a full group: blocks of 2 MiB / N, rounded up to a power of two, from 128 KiB
    /// to 1 MiB.
    pub fn full(geometry: Geometry, chunk_log2: u8) -> Self {
        let log2 = log2_ceil(PG_DATA_BYTES_MAX.div_ceil(geometry.data()))
            .clamp(FULL_BLOCK_LOG2_MIN, BLOCK_LOG2_MAX);
        Self::with(geometry, log2, chunk_log2)
    }

    /// The smallest layout within `geometry` that holds `used_bytes`. Small data gets copies of one
    /// block; otherwise the layout has N blocks of the smallest sufficient size.
    pub fn fit(geometry: Geometry, used_bytes: usize, chunk_log2: u8) -> Self {
        let copies_max = (NARROWED_BLOCK_BYTES << geometry.data().ilog2())
            .clamp(COPIES_BYTES_MAX, 1 << FULL_BLOCK_LOG2_MIN);
        if used_bytes <= copies_max
            && let Ok(copies) = Geometry::new(1, small(geometry.parity()))
        {
            return Self::with(copies, log2_ceil(used_bytes).max(BLOCK_LOG2_MIN), chunk_log2);
        }
        let log2 = log2_ceil(used_bytes.div_ceil(geometry.data()));
        Self::with(geometry, log2.clamp(BLOCK_LOG2_MIN, BLOCK_LOG2_MAX), chunk_log2)
    }

    fn with(geometry: Geometry, block_log2: u32, chunk_log2: u8) -> Self {
        let block_log2 = small(block_log2);
        let codec = default_codec(geometry).id();
        Self { geometry, codec, block_log2, chunk_log2: chunk_log2.clamp(12, block_log2) }
    }

    /// Switches to the codec that the cluster map names, if this build has it and it suits the
    /// geometry.
    #[must_use]
    pub fn with_codec(mut self, wanted: u32) -> Self {
        let wanted = u8::try_from(wanted).map_or(CodecId::REPLICATION, CodecId);
        if self.geometry.data() > 1 && wanted != CodecId::REPLICATION && codec(wanted).is_ok() {
            self.codec = wanted;
        }
        self
    }

    /// Size of a block in bytes.
    pub const fn block_bytes(&self) -> usize {
        1 << self.block_log2
    }

    /// Bytes of data that fit.
    pub const fn data_bytes(&self) -> usize {
        self.geometry.data() << self.block_log2
    }
}

/// The validated fields of a descriptor that are needed to read blocks.
#[derive(Clone, Copy, Debug)]
pub struct BlockLayout<'a> {
    /// Geometry, code, sizes.
    pub pg_layout: PgLayout,
    /// The members, by index.
    pub members: &'a [Member],
}

impl<'a> BlockLayout<'a> {
    /// Extracts the layout from a descriptor's body. Returns `None` for an inline group.
    ///
    /// # Errors
    /// [`ReadError::Descriptor`] if the fields are inconsistent.
    pub fn of(body: &'a PgBody) -> Result<Option<Self>, ReadError> {
        let PgBody::Blocks { data, parity, codec, block_log2, chunk_log2, members } = body else {
            return Ok(None);
        };
        let geometry =
            Geometry::new(*data, *parity).map_err(|e: ErasureError| ReadError::from(e))?;
        let sizes = (12..=20).contains(block_log2) && (12..=*block_log2).contains(chunk_log2);
        if members.len() != geometry.total() || !sizes {
            return Err(ReadError::Descriptor(
                "member count or sizes do not match the geometry".into(),
            ));
        }
        let (block_log2, chunk_log2) = (*block_log2, *chunk_log2);
        let pg_layout = PgLayout { geometry, codec: CodecId(*codec), block_log2, chunk_log2 };
        Ok(Some(Self { pg_layout, members }))
    }

    /// Chunks in a block.
    pub fn chunks(&self) -> u16 {
        1 << (self.pg_layout.block_log2 - self.pg_layout.chunk_log2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_data_is_replicated_and_full_group_holds_two_mib() {
        let g = Geometry::new(8, 2).expect("valid");
        let tiny = PgLayout::fit(g, 3_901, 14);
        assert_eq!(
            (tiny.geometry.data(), tiny.geometry.parity(), tiny.block_bytes()),
            (1, 2, 4096)
        );
        assert_eq!((tiny.chunk_log2, tiny.codec), (12, CodecId::REPLICATION));
        let full = PgLayout::full(g, 14);
        assert_eq!((full.block_bytes(), full.data_bytes()), (256 << 10, 2 << 20));
        assert_eq!(PgLayout::fit(g, 2 << 20, 14), full);
        assert_eq!(PgLayout::full(Geometry::new(3, 1).expect("valid"), 14).block_bytes(), 1 << 20);
    }

    #[test]
    fn wider_geometries_replicate_larger_groups_and_keep_their_parity() {
        let fitted = |data, used| {
            <(u8, u8)>::from(PgLayout::fit(Geometry::new(data, 2).unwrap(), used, 14).geometry)
        };
        assert_eq!([fitted(8, 100_000), fitted(4, 47_008)], [(1, 2); 2]);
        assert_eq!([fitted(16, 140_000), fitted(2, 47_008)], [(16, 2), (2, 2)]);
    }

    #[test]
    fn fitted_layout_holds_any_size_up_to_a_full_group() {
        for g in Geometry::all() {
            let full = PgLayout::full(g, 14).data_bytes();
            for used in [1, 4096, 4097, 32 << 10, (32 << 10) + 1, 300_000, full - 1, full] {
                let pg_layout = PgLayout::fit(g, used.min(full), 14);
                assert!(pg_layout.data_bytes() >= used.min(full), "{g} {used}");
                assert!(pg_layout.block_log2 <= 20 && pg_layout.chunk_log2 <= pg_layout.block_log2);
            }
        }
    }
}
