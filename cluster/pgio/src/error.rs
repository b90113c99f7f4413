//! Errors of parity group reads and writes.

use bb_erasure::ErasureError;
use bb_proto::Failure;

/// Why a parity group could not be written.
#[derive(Debug, Clone, thiserror::Error)]
pub enum WriteError {
    /// Too few devices have free space. The caller can wait for space, or use a geometry that fits
    /// `usable` devices.
    #[error("no space for a parity group: {usable} devices have space, {needed} are needed")]
    NoSpace {
        /// Devices that did not reject the write.
        usable: usize,
        /// Devices that the group needs.
        needed: usize,
    },
    /// Too few devices replied in time.
    #[error("too few devices are reachable")]
    Unreachable,
    /// An error that any other device would return too (session, capability, slot).
    #[error("the server rejected the request: {0}")]
    Refused(Failure),
    /// The blocks do not fit the geometry.
    #[error(transparent)]
    Erasure(#[from] ErasureError),
}

/// Why bytes of a parity group could not be read.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    /// A member does not hold the block. Fetch the fragment map again (invariant 4, block
    /// identity).
    #[error("the fragment map is out of date")]
    Stale,
    /// More blocks are missing or corrupt than parity can reconstruct.
    #[error(
        "{missing} blocks of the parity group are lost; parity can reconstruct at most {parity}"
    )]
    Lost {
        /// Number of missing or corrupt blocks.
        missing: usize,
        /// Number of parity blocks (K).
        parity: usize,
    },
    /// Too few devices replied in time.
    #[error("too few devices are reachable")]
    Unreachable,
    /// An error that any other device would return too (session, capability).
    #[error("the server rejected the request: {0}")]
    Refused(Failure),
    /// The range or the descriptor is invalid, or needs a codec that this build lacks.
    #[error("cannot read the parity group: {0}")]
    Descriptor(String),
}

impl From<ErasureError> for ReadError {
    fn from(error: ErasureError) -> Self {
        Self::Descriptor(error.to_string())
    }
}

#[cfg(all(test, not(feature = "isal")))]
mod tests {
    use bb_erasure::{CodecId, codec};

    use super::ReadError;

    #[test]
    fn missing_codec_error_names_the_cargo_feature() {
        let error = codec(CodecId::ISAL).err().expect("not built");
        let said = ReadError::from(error).to_string();
        assert!(said.contains("build with feature `isal`"), "{said}");
    }
}
