//! The common header of messages, log records and checkpoints.
//!
//! ```text
//! 0   magic     message, record or checkpoint
//! 4   version   layout of the body; a newer version is rejected
//! 6   kind      type of the body
//! 8   crc       CRC32C of the other header fields and the body
//! 12  body_len  exact number of bytes after the header
//! 16  voter     author; detects another voter's record or a message with a false sender
//! 24  body
//! ```
//!
//! Bodies are parsed by hand, because the protobuf parser's recursion depth is controlled by its
//! input.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::VoterNumber;

/// The layout that this build writes.
pub(crate) const VERSION: u16 = 1;

/// The type of an envelope, which selects its magic number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EnvelopeType {
    Message,
    Record,
    Checkpoint,
}

impl EnvelopeType {
    fn magic(self) -> u32 {
        u32::from_le_bytes(match self {
            Self::Message => *b"BBcm",
            Self::Record => *b"BBcr",
            Self::Checkpoint => *b"BBcc",
        })
    }
}

/// Why decoding failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The input is too short.
    #[error("{what} is truncated")]
    Truncated {
        /// The part being decoded.
        what: &'static str,
    },
    /// The input is longer than its declared length.
    #[error("{what} has trailing bytes")]
    TrailingBytes {
        /// The part being decoded.
        what: &'static str,
    },
    /// The magic number is wrong.
    #[error("not a consensus message, record or checkpoint: magic {found:#x}")]
    Magic {
        /// The magic number found.
        found: u32,
    },
    /// Written by a newer version of this program.
    #[error("format version {found} is newer than this build supports (up to {VERSION})")]
    Newer {
        /// The version found.
        found: u16,
    },
    /// The checksum does not match.
    #[error("checksum mismatch")]
    Checksum,
    /// A field has a value that the encoder never writes.
    #[error("invalid {what}: {value}")]
    Invalid {
        /// The field.
        what: &'static str,
        /// Its value.
        value: u64,
    },
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy)]
#[repr(C)]
struct EnvelopeHeader {
    magic: U32,
    version: U16,
    kind: U16,
    crc: U32,
    body_len: U32,
    voter: U64,
}

pub(crate) const HEADER_BYTES: usize = 24;
const _: () = assert!(size_of::<EnvelopeHeader>() == HEADER_BYTES);

impl EnvelopeHeader {
    fn checksum(&self, body: &[u8]) -> u32 {
        let blank = Self { crc: U32::ZERO, ..*self };
        crc32c::crc32c_append(crc32c::crc32c(blank.as_bytes()), body)
    }
}

/// Prepends the header to a body.
pub(crate) fn seal(
    envelope_type: EnvelopeType,
    kind: u16,
    voter: VoterNumber,
    body: &BodyWriter,
) -> Vec<u8> {
    let mut header = EnvelopeHeader {
        magic: envelope_type.magic().into(),
        version: VERSION.into(),
        kind: kind.into(),
        crc: U32::ZERO,
        body_len: u32::try_from(body.bytes.len())
            .expect("body size is limited to far less than 4 GiB")
            .into(),
        voter: voter.0.into(),
    };
    header.crc = header.checksum(&body.bytes).into();
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.bytes.len());
    bytes.extend_from_slice(header.as_bytes());
    bytes.extend_from_slice(&body.bytes);
    bytes
}

/// Validates an envelope and returns its kind, author and body.
pub(crate) fn open(
    envelope_type: EnvelopeType,
    bytes: &[u8],
) -> Result<(u16, VoterNumber, BodyReader<'_>), DecodeError> {
    let (header, body) = EnvelopeHeader::ref_from_prefix(bytes)
        .map_err(|_| DecodeError::Truncated { what: "header" })?;
    if header.magic.get() != envelope_type.magic() {
        return Err(DecodeError::Magic { found: header.magic.get() });
    }
    // Check the version first: a newer one may compute the checksum differently.
    if header.version.get() > VERSION {
        return Err(DecodeError::Newer { found: header.version.get() });
    }
    if header.version.get() == 0 {
        return Err(DecodeError::Invalid { what: "version", value: 0 });
    }
    match u64::from(header.body_len.get()).cmp(&(body.len() as u64)) {
        std::cmp::Ordering::Greater => return Err(DecodeError::Truncated { what: "body" }),
        std::cmp::Ordering::Less => return Err(DecodeError::TrailingBytes { what: "body" }),
        std::cmp::Ordering::Equal => {}
    }
    if header.crc.get() != header.checksum(body) {
        return Err(DecodeError::Checksum);
    }
    let voter = header.voter.get();
    if voter == 0 {
        return Err(DecodeError::Invalid { what: "voter number", value: 0 });
    }
    Ok((header.kind.get(), VoterNumber(voter), BodyReader { rest: body }))
}

/// Encodes a body.
#[derive(Default)]
pub(crate) struct BodyWriter {
    bytes: Vec<u8>,
}

impl BodyWriter {
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    pub(crate) fn put<T: IntoBytes + Immutable>(&mut self, value: &T) {
        self.bytes.extend_from_slice(value.as_bytes());
    }

    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Writes a length followed by the bytes.
    pub(crate) fn blob(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.raw(bytes);
    }

    pub(crate) fn count(&mut self, count: usize) {
        let count = u32::try_from(count).expect("limited by the size of a message or a snapshot");
        self.put(&U32::new(count));
    }
}

/// Decodes a body.
#[derive(Clone, Copy)]
pub(crate) struct BodyReader<'a> {
    rest: &'a [u8],
}

impl<'a> BodyReader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub(crate) fn take<T: FromBytes + Unaligned + KnownLayout + Immutable>(
        &mut self,
        what: &'static str,
    ) -> Result<&'a T, DecodeError> {
        let (value, rest) =
            T::ref_from_prefix(self.rest).map_err(|_| DecodeError::Truncated { what })?;
        self.rest = rest;
        Ok(value)
    }

    pub(crate) fn raw(&mut self, len: usize, what: &'static str) -> Result<&'a [u8], DecodeError> {
        let (bytes, rest) =
            self.rest.split_at_checked(len).ok_or(DecodeError::Truncated { what })?;
        self.rest = rest;
        Ok(bytes)
    }

    pub(crate) fn blob(&mut self, what: &'static str) -> Result<&'a [u8], DecodeError> {
        let len = self.take::<U32>(what)?.get();
        self.raw(usize::try_from(len).map_err(|_| DecodeError::Truncated { what })?, what)
    }

    /// Reads an element count and checks that the input can hold that many elements of at least
    /// `each_min_bytes`, so that a corrupt count cannot cause a large allocation.
    pub(crate) fn count(
        &mut self,
        each_min_bytes: usize,
        what: &'static str,
    ) -> Result<usize, DecodeError> {
        let count = self.take::<U32>(what)?.get();
        let count = usize::try_from(count).map_err(|_| DecodeError::Truncated { what })?;
        if count.saturating_mul(each_min_bytes) > self.rest.len() {
            return Err(DecodeError::Truncated { what });
        }
        Ok(count)
    }

    pub(crate) fn rest(self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn end(self, what: &'static str) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError::TrailingBytes { what }) }
    }
}
