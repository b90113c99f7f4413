//! Error types.

use thiserror::Error;

use crate::{CodecId, Geometry};

/// The category of an [`ErasureError`], which determines how a caller can react.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// Invalid arguments: lengths, counts or indexes do not match the geometry.
    Usage,
    /// The parity group needs a codec that this build does not have.
    CodecUnavailable,
    /// Fewer than N blocks are left, so the data cannot be reconstructed.
    DataLost,
}

/// An error of this crate.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ErasureError {
    /// A geometry outside 1+0..16+4.
    #[error("geometry {data}+{parity} is outside 1+0 to 16+4")]
    GeometryOutOfRange {
        /// Requested number of data blocks.
        data: u8,
        /// Requested number of parity blocks.
        parity: u8,
    },
    /// The text is not of the form N+K.
    #[error("'{text}' is not a geometry: write it as N+K, for example 8+2")]
    GeometrySyntax {
        /// The rejected text.
        text: String,
    },
    /// A codec id that this version does not know.
    #[error(
        "erasure codec {} is unknown to this version: it was written by a newer one", id.0
    )]
    UnknownCodec {
        /// The id that was recorded.
        id: CodecId,
    },
    /// A known codec that was left out of this build.
    #[error("erasure codec {} ({name}) is not part of this build: build with feature `{name}`", id.0)]
    NotBuilt {
        /// The id that was recorded.
        id: CodecId,
        /// Name of the codec and of the cargo feature.
        name: &'static str,
    },
    /// The codec does not support this geometry (replication requires N = 1).
    #[error("codec {codec} does not support geometry {geometry}")]
    GeometryUnsupported {
        /// Name of the codec.
        codec: &'static str,
        /// The requested geometry.
        geometry: Geometry,
    },
    /// A list of blocks has the wrong number of entries.
    #[error("{what}: {got} given, {expected} needed")]
    WrongCount {
        /// Which list.
        what: &'static str,
        /// Entries given.
        got: usize,
        /// Entries needed.
        expected: usize,
    },
    /// Blocks of one parity group differ in length.
    #[error("blocks differ in length: {got} and {expected} bytes")]
    UnequalLengths {
        /// Length of the block that differs, in bytes.
        got: usize,
        /// Length of the first block, in bytes.
        expected: usize,
    },
    /// A length or column boundary is not a multiple of 64 bytes, or a length is 0.
    #[error(
        "invalid length or column boundary {len_bytes}: must be a non-zero multiple of 64 bytes"
    )]
    BadLength {
        /// The rejected length or boundary.
        len_bytes: usize,
    },
    /// A column range extends past the end of the blocks.
    #[error("column range ends at {end}, past the block length {len_bytes}")]
    ColumnsOutOfRange {
        /// End of the range.
        end: usize,
        /// Length of the blocks.
        len_bytes: usize,
    },
    /// A requested block is out of range, requested twice, or passed as present.
    #[error("cannot reconstruct block {index}: it is present, out of range or requested twice")]
    BadWanted {
        /// The index in question.
        index: usize,
    },
    /// The checksum chunk size is not a power of two of at least 64 bytes.
    #[error(
        "invalid checksum chunk size {chunk_bytes}: must be a power of two of at least 64 bytes"
    )]
    BadChunk {
        /// The chunk size given.
        chunk_bytes: usize,
    },
    /// Too many blocks are missing.
    #[error("cannot decode the parity group: {present} blocks present, {needed} needed")]
    TooFewBlocks {
        /// Blocks that were given.
        present: usize,
        /// Blocks needed (N).
        needed: usize,
    },
    /// The codec library rejected arguments that passed validation.
    #[error("codec {codec} failed: {reason}")]
    Library {
        /// Name of the codec.
        codec: &'static str,
        /// The library's error message.
        reason: String,
    },
}

impl ErasureError {
    /// The category of this error.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::UnknownCodec { .. } | Self::NotBuilt { .. } => ErrorKind::CodecUnavailable,
            Self::TooFewBlocks { .. } => ErrorKind::DataLost,
            _ => ErrorKind::Usage,
        }
    }
}
