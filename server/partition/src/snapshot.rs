//! The encoding of a partition snapshot, used for checkpoints and backfill.
//!
//! ```text
//! offset  bytes  field
//!      0      4  magic "BBPS"
//!      4      4  version, at most 11
//!      8      8  length of the state
//!     16         the state (canonical), then the logged tail: a count, and each record with its
//!                length before it
//!    end      4  CRC32C of everything before
//! ```

use std::ops::Range;

use bb_erasure::crc32c_append;
use bb_proto::{DecodeError, PartitionId, Reader, Writer};

use super::pieces::{Discarded, Pieces, Source, at_once};
use super::record::RecordError;
use super::state::{PartitionState, encode_state};
use super::table::{put_bytes, put_len, put_u32, put_u64, take_bytes, take_len};
use super::table::{take_u32, take_u64};

const MAGIC: u32 = u32::from_le_bytes(*b"BBPS");
const VERSION: u32 = 11;
/// The version of a snapshot without kept files. Release 0.5 can read it.
const PREVIOUS_VERSION: u32 = 10;

/// Position of the state's length field.
const LENGTH_AT: Range<usize> = 8..16;
/// Enough for an empty partition: the header, the table lengths and the checksum.
const EMPTY_BYTES: usize = 128;

/// Encodes a snapshot in one piece.
pub fn encode_snapshot<'a>(
    state: &PartitionState,
    tail: impl ExactSizeIterator<Item = &'a [u8]>,
) -> Vec<u8> {
    let head = at_once(SnapshotHead::encode(state, &Pieces::whole()));
    head.expect("a borrowed state cannot be discarded").finish(tail)
}

/// A snapshot up to the end of its state.
pub(crate) struct SnapshotHead {
    out: Writer,
    crc: u32,
}

impl SnapshotHead {
    /// The buffer is preallocated, because a partition can be large.
    pub async fn encode(source: &impl Source, pieces: &Pieces) -> Result<Self, Discarded> {
        let state_bytes = usize::try_from(source.item(PartitionState::memory_bytes).await?);
        let mut out = Writer::with_capacity(EMPTY_BYTES + state_bytes.unwrap_or(0));
        put_u32(&mut out, MAGIC);
        let has_kept = source.item(|state| state.files.has_kept()).await?;
        put_u32(&mut out, if has_kept { VERSION } else { PREVIOUS_VERSION });
        put_u64(&mut out, 0);
        encode_state(source, &mut out).await?;
        let state_bytes = (out.written().len() - LENGTH_AT.end) as u64;
        out.written()[LENGTH_AT].copy_from_slice(&state_bytes.to_le_bytes());
        let crc = pieces.checksum(out.written()).await;
        Ok(Self { out, crc })
    }

    /// Appends the records that follow the state.
    pub fn finish<'a>(self, tail: impl ExactSizeIterator<Item = &'a [u8]>) -> Vec<u8> {
        let Self { mut out, crc } = self;
        let head_bytes = out.written().len();
        put_len(&mut out, tail.len());
        tail.for_each(|record| put_bytes(&mut out, record));
        let crc = crc32c_append(crc, &out.written()[head_bytes..]);
        put_u32(&mut out, crc);
        out.finish()
    }
}

/// Decodes a snapshot of `partition` into its state and tail records.
///
/// # Errors
/// [`RecordError`].
pub fn decode_snapshot(
    partition: PartitionId,
    bytes: &[u8],
) -> Result<(PartitionState, Vec<Vec<u8>>), RecordError> {
    at_once(decode_in_pieces(partition, bytes, &Pieces::whole()))
}

pub(crate) async fn decode_in_pieces(
    partition: PartitionId,
    bytes: &[u8],
    pieces: &Pieces,
) -> Result<(PartitionState, Vec<Vec<u8>>), RecordError> {
    let (bytes, crc) =
        bytes.split_last_chunk::<4>().ok_or(RecordError::Corrupt("snapshot too short"))?;
    if pieces.checksum(bytes).await != u32::from_le_bytes(*crc) {
        return Err(RecordError::Corrupt("snapshot checksum mismatch"));
    }
    let mut reader = Reader::new(bytes);
    if take_u32(&mut reader)? != MAGIC {
        return Err(RecordError::Corrupt("bad snapshot magic number"));
    }
    let version = take_u32(&mut reader)?;
    if version > VERSION {
        return Err(RecordError::Newer(u8::try_from(version).unwrap_or(u8::MAX)));
    }
    let len = usize::try_from(take_u64(&mut reader)?).map_err(|_| DecodeError::Field("length"))?;
    let mut body = Reader::new(reader.take_bytes(len)?);
    let state = PartitionState::decode_in_pieces(&mut body, pieces).await?;
    body.finish()?;
    if state.id() != partition {
        return Err(RecordError::Corrupt("snapshot of another partition"));
    }
    let mut tail = Vec::new();
    for _ in 0..take_len(&mut reader)? {
        tail.push(take_bytes(&mut reader)?.to_vec());
    }
    reader.finish()?;
    Ok((state, tail))
}
