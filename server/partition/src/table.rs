//! The interface and encoding helpers shared by all tables of a partition.
//!
//! A partition has six tables: parity groups, regions, files, sessions, transfers and names. Each
//! has a mutation type and an outcome type. The engine numbers and logs mutations, and every replica
//! applies the committed ones in log order.
//!
//! **`apply` must be deterministic.** It may use only the table, the mutation and [`ApplyContext`]:
//! no clock, map, device or unreplicated state. Any other input, such as a tick, an incarnation or
//! the absent members, travels in the mutation.
//!
//! **Conditions are checked in `apply`**, because the state that a handler saw before logging may
//! have changed. If its conditions do not hold, a mutation changes nothing and its outcome gives
//! the reason.
//!
//! **Snapshots are canonical.** Tables with the same contents encode to the same bytes, whatever
//! their history. Replicas can therefore be compared, and replay is tested byte for byte.

use bb_proto::{DecodeError, Fid, PartitionId, PgId, Reader, RegionIndex, SessionId, Tick};
use bb_proto::{TruncateEpoch, Writer};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The additional inputs of `apply`, which are the same on every replica and in replay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ApplyContext {
    /// The partition.
    pub partition: PartitionId,
    /// The mutation's sequence in the partition's log. It is unique, so new ids can be derived from
    /// it.
    pub sequence: u64,
}

/// A value with a fixed little-endian encoding.
pub trait Encoded: Sized {
    /// Appends the encoding to `out`.
    fn encode(&self, out: &mut Writer);

    /// Decodes a value from the front of `reader`.
    ///
    /// # Errors
    /// [`DecodeError`]. Invalid input never causes a panic.
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

/// A table of a partition. Its encoding is its snapshot, and must be canonical.
pub trait PartitionTable: Default + Encoded {
    /// The table's mutations. Their encoding is what gets logged.
    type Mutation: Encoded;
    /// The result of a mutation.
    type Outcome;

    /// Applies a mutation.
    fn apply(&mut self, context: &ApplyContext, mutation: &Self::Mutation) -> Self::Outcome;

    /// Memory in bytes, as accounted for invariant 16 (metadata budget). This must be cheap: keep a
    /// running total.
    fn memory_bytes(&self) -> u64;
}

/// The access that regions and commits need to a file record in their own partition. A file's
/// record is in the partition of its region 0. All methods are deterministic.
pub trait FileRecords {
    /// Returns the truncate state of `fid` for a region at epoch `after`, or `None` if the file has
    /// no record.
    fn truncate_state(&self, fid: Fid, after: TruncateEpoch) -> Option<TruncateState>;

    /// Registers a region and returns the state to open it with. Only the latest truncate matters,
    /// because the region has no data yet. Returns `None` if the file has no record or the region
    /// is beyond the maximum file size.
    fn open_region(&mut self, fid: Fid, region: RegionIndex) -> Option<TruncateState>;

    /// Raises the file size to `size` (0 = unchanged) after a commit, if `epoch` is still the
    /// current truncate epoch. See invariant 7 (truncate). `mtime_ns` is the time of the write, or
    /// 0 if it is not given.
    fn raise(&mut self, fid: Fid, epoch: TruncateEpoch, size: u64, mtime_ns: i64);
}

/// A file's truncate state, which a region needs when it is opened or has fallen behind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TruncateState {
    /// log2 of the file's region size in bytes.
    pub region_log2: u8,
    /// The newest truncate epoch.
    pub epoch: TruncateEpoch,
    /// The smallest size of the truncates after the requested epoch, or `u64::MAX` if there were
    /// none.
    pub size: u64,
    /// True until the newest truncate is done on the backing file system, too.
    pub truncating: bool,
}

/// Encodes a little-endian `u64`.
pub fn put_u64(out: &mut Writer, value: u64) {
    out.put(&U64::new(value));
}

/// Encodes a little-endian `u32`.
pub fn put_u32(out: &mut Writer, value: u32) {
    out.put(&U32::new(value));
}

/// Encodes a byte.
pub fn put_u8(out: &mut Writer, value: u8) {
    out.put(&value);
}

/// Encodes the length of a list or byte string.
pub fn put_len(out: &mut Writer, len: usize) {
    put_u32(out, u32::try_from(len).expect("lists of a partition have fewer than 2^32 entries"));
}

/// Appends a length that is known only later, and returns its position for [`fill_len`].
pub(crate) fn reserve_len(out: &mut Writer) -> usize {
    put_u32(out, 0);
    out.written().len() - size_of::<u32>()
}

/// Sets a length that [`reserve_len`] has appended.
pub(crate) fn fill_len(out: &mut Writer, at: usize, len: usize) {
    let len = u32::try_from(len).expect("lists of a partition have fewer than 2^32 entries");
    out.written()[at..][..size_of::<u32>()].copy_from_slice(&len.to_le_bytes());
}

/// Encodes a length-prefixed byte string.
pub fn put_bytes(out: &mut Writer, bytes: &[u8]) {
    put_len(out, bytes.len());
    out.put(bytes);
}

/// Decodes a little-endian `u64`.
///
/// # Errors
/// [`DecodeError`].
pub fn take_u64(reader: &mut Reader<'_>) -> Result<u64, DecodeError> {
    Ok(reader.take::<U64>()?.get())
}

/// Decodes a little-endian `u32`.
///
/// # Errors
/// [`DecodeError`].
pub fn take_u32(reader: &mut Reader<'_>) -> Result<u32, DecodeError> {
    Ok(reader.take::<U32>()?.get())
}

/// Decodes a byte.
///
/// # Errors
/// [`DecodeError`].
pub fn take_u8(reader: &mut Reader<'_>) -> Result<u8, DecodeError> {
    Ok(*reader.take::<u8>()?)
}

/// Decodes a boolean.
///
/// # Errors
/// [`DecodeError`].
pub fn take_bool(reader: &mut Reader<'_>) -> Result<bool, DecodeError> {
    match take_u8(reader)? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(DecodeError::Field("bool")),
    }
}

/// Decodes the length of a list.
///
/// # Errors
/// [`DecodeError`].
pub fn take_len(reader: &mut Reader<'_>) -> Result<usize, DecodeError> {
    usize::try_from(take_u32(reader)?).map_err(|_| DecodeError::Field("length"))
}

/// Decodes a length-prefixed byte string.
///
/// # Errors
/// [`DecodeError`].
pub fn take_bytes<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    let len = take_len(reader)?;
    reader.take_bytes(len)
}

/// Encodes a length-prefixed list.
pub fn put_list<T: Encoded>(out: &mut Writer, list: &[T]) {
    put_len(out, list.len());
    for item in list {
        item.encode(out);
    }
}

/// Decodes a length-prefixed list.
///
/// # Errors
/// [`DecodeError`].
pub fn take_list<T: Encoded>(reader: &mut Reader<'_>) -> Result<Vec<T>, DecodeError> {
    let len = take_len(reader)?;
    // Do not preallocate: a corrupt length must not reserve memory.
    let mut list = Vec::new();
    for _ in 0..len {
        list.push(T::decode(reader)?);
    }
    Ok(list)
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct PgIdRecord {
    slot: U64,
    session: U64,
    sequence: U32,
    home: U32,
}

const _: () = assert!(size_of::<PgIdRecord>() == 24);

impl Encoded for PgId {
    fn encode(&self, out: &mut Writer) {
        out.put(&PgIdRecord {
            slot: U64::new(self.slot.0),
            session: U64::new(self.session.0),
            sequence: U32::new(self.sequence),
            home: U32::new(self.home.0),
        });
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let record: &PgIdRecord = reader.take()?;
        Ok(Self {
            slot: Tick(record.slot.get()),
            session: SessionId(record.session.get()),
            sequence: record.sequence.get(),
            home: PartitionId(record.home.get()),
        })
    }
}

impl Encoded for Fid {
    fn encode(&self, out: &mut Writer) {
        out.put(&self.0.to_le_bytes());
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self(u128::from_le_bytes(*reader.take::<[u8; 16]>()?)))
    }
}
