//! Systematic N+K erasure codes and CRC32C.
//!
//! A parity group is N data blocks and K parity blocks of equal length. The data blocks hold the
//! data unchanged (the code is systematic), so a read without failures needs no decoding. Any N of
//! the N+K blocks can reconstruct the others.
//!
//! Codecs produce different parity, so each parity group records the [`CodecId`] that wrote it, and
//! [`codec`] looks up the implementation. [`seal`] encodes and checksums a full parity group in one
//! pass over memory.

mod codec;
mod crc;
mod error;
mod geometry;
#[cfg(feature = "isal")]
mod isal;
mod replication;
mod rs_simd;
mod seal;
mod thread_cache;

pub use codec::{Codec, CodecId, LENGTH_UNIT_BYTES, codec, default_codec};
pub use crc::{Shift, chunks, crc32c, crc32c_append, crc32c_chunks, crc32c_combined};
pub use error::{ErasureError, ErrorKind};
pub use geometry::{Geometry, MAX_DATA, MAX_PARITY, MAX_TOTAL};
pub use seal::{COLUMN_BYTES, SealedCrcs, seal};
