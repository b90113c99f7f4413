//! The encoding of a numbered mutation, used in the commit log and between replicas.
//!
//! ```text
//! offset  bytes  field
//!      0      4  magic "BBPR"
//!      4      1  version, at most 13
//!      5      1  table
//!      6      2  0
//!      8      8  configuration number under which it was numbered
//!     16      8  sequence within the partition, rising by one
//!     24      8  commit point: every mutation up to this sequence was committed
//!     32      4  length of the body
//!     36      4  CRC32C of the 36 bytes before and of the body
//!     40         the body: the mutation's own encoding
//! ```
//!
//! The log has its own checksum. This one also protects the record on its way to other replicas and
//! in the tail of a snapshot.

use bb_erasure::{crc32c, crc32c_append};
use bb_proto::{ConfigNumber, DecodeError, PartitionId, Reader};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::file::{FileChange, FileMutation};
use super::mutation::Mutation;

/// Size of the record header.
pub const RECORD_HEADER_BYTES: usize = 40;

const MAGIC: u32 = u32::from_le_bytes(*b"BBPR");
const VERSION: u8 = 13;
/// The version of all records but those of format 23. Release 0.5 can read it.
const PREVIOUS_VERSION: u8 = 12;

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct RecordWire {
    magic: U32,
    version: u8,
    table: u8,
    reserved: U16,
    config: U64,
    sequence: U64,
    committed: U64,
    body_len: U32,
    crc: U32,
}

const _: () = assert!(size_of::<RecordWire>() == RECORD_HEADER_BYTES);
const CRC_AT: usize = RECORD_HEADER_BYTES - 4;

/// An error from decoding or replaying a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The bytes are corrupt or not a record.
    #[error("partition record is corrupt: {0}")]
    Corrupt(&'static str),
    /// Written by a newer version.
    #[error("partition record has version {0}; this program supports up to {VERSION}")]
    Newer(u8),
    /// The body is not a mutation.
    #[error("partition record: {0}")]
    Body(#[from] DecodeError),
    /// A record is missing before this one.
    #[error("partition {partition}: records are missing between {applied} and {found}")]
    Gap {
        /// The partition.
        partition: PartitionId,
        /// Sequence of the last known record.
        applied: u64,
        /// Sequence found.
        found: u64,
    },
}

/// A numbered mutation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The configuration under which the mutation was numbered.
    pub config: ConfigNumber,
    /// The sequence number.
    pub sequence: u64,
    /// The commit point when this record was logged.
    pub committed: u64,
    /// The mutation.
    pub mutation: Mutation,
}

/// The header fields that are assigned when a mutation is numbered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordNumbers {
    /// As [`Record::config`].
    pub config: ConfigNumber,
    /// As [`Record::sequence`].
    pub sequence: u64,
    /// As [`Record::committed`].
    pub committed: u64,
}

/// Fills in the header of a record that consists of a blank header and the body.
pub fn number_record(record: &mut [u8], numbers: RecordNumbers, mutation: &Mutation) {
    let (header, body) = record.split_at_mut(RECORD_HEADER_BYTES);
    let version = match mutation {
        Mutation::File(FileMutation { change: FileChange::SetKept { .. }, .. }) => VERSION,
        _ => PREVIOUS_VERSION,
    };
    let wire = RecordWire {
        magic: U32::new(MAGIC),
        version,
        table: mutation.table() as u8,
        reserved: U16::ZERO,
        config: U64::new(numbers.config.0),
        sequence: U64::new(numbers.sequence),
        committed: U64::new(numbers.committed),
        body_len: U32::new(u32::try_from(body.len()).expect("the log refuses records this long")),
        crc: U32::ZERO,
    };
    header.copy_from_slice(wire.as_bytes());
    let crc = crc32c_append(crc32c(&header[..CRC_AT]), body);
    header[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
}

impl Record {
    /// Decodes a record.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut reader = Reader::new(bytes);
        let wire: &RecordWire = reader.take().map_err(|_| RecordError::Corrupt("too short"))?;
        let body = reader.rest();
        if wire.magic.get() != MAGIC {
            return Err(RecordError::Corrupt("bad magic number"));
        }
        if wire.version > VERSION {
            return Err(RecordError::Newer(wire.version));
        }
        if u32::try_from(body.len()) != Ok(wire.body_len.get()) {
            return Err(RecordError::Corrupt("wrong length"));
        }
        if crc32c_append(crc32c(&bytes[..CRC_AT]), body) != wire.crc.get() {
            return Err(RecordError::Corrupt("checksum mismatch"));
        }
        Ok(Self {
            config: ConfigNumber(wire.config.get()),
            sequence: wire.sequence.get(),
            committed: wire.committed.get(),
            mutation: Mutation::decode_body(wire.table, body)?,
        })
    }
}
