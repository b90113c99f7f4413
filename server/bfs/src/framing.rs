//! The frame of a file in the private directory whose body is a protocol buffer.
//!
//! ```text
//! 0   magic    4 bytes that name the kind of file
//! 4   version  a newer one is rejected
//! 8   crc      CRC32C of the body
//! 12  body
//! ```

use bb_erasure::crc32c;

/// A kind of file.
#[derive(Clone, Copy, Debug)]
pub struct Framing {
    /// Its first bytes.
    pub magic: [u8; 4],
    /// The version that [`Self::encode`] writes, and the newest that [`Self::decode`] accepts.
    pub version: u32,
}

/// The contents of a valid file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Framed<'a> {
    /// Its version.
    pub version: u32,
    /// Its body.
    pub body: &'a [u8],
}

/// Why a file cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FramingError {
    /// The file is of another kind, or fails its checksum.
    #[error("the file is corrupt")]
    Corrupt,
    /// A later release has written the file.
    #[error("version {0} is newer than this program")]
    Newer(u32),
}

impl Framing {
    /// Returns the file with this body.
    pub fn encode(self, body: &[u8]) -> Vec<u8> {
        [&self.magic[..], &self.version.to_le_bytes(), &crc32c(body).to_le_bytes(), body].concat()
    }

    /// Checks a file.
    ///
    /// # Errors
    /// [`FramingError`].
    pub fn decode(self, bytes: &[u8]) -> Result<Framed<'_>, FramingError> {
        let rest = bytes.strip_prefix(&self.magic).ok_or(FramingError::Corrupt)?;
        let (version, rest) = rest.split_first_chunk().ok_or(FramingError::Corrupt)?;
        let (crc, body) = rest.split_first_chunk().ok_or(FramingError::Corrupt)?;
        let version = u32::from_le_bytes(*version);
        if version > self.version {
            return Err(FramingError::Newer(version));
        }
        if version == 0 || u32::from_le_bytes(*crc) != crc32c(body) {
            return Err(FramingError::Corrupt);
        }
        Ok(Framed { version, body })
    }
}
