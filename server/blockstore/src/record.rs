//! The block store's commit log records, version 1. All integers are little-endian.
//!
//! Each page of a device (a fixed range of its chunks) has its own stream, so that checkpoints are
//! small and can be taken one page at a time. One more stream covers the device as a whole. The log
//! frames and checksums every record. The payloads are:
//!
//! ```text
//! put                head, put, CRC32C per chunk                            page stream
//! free               head, key * count                                      page stream
//! confirmed through  head, slot                                             device stream
//! snapshot of page   head, (put, LSN of the put, CRCs) * count              page stream
//! snapshot of device head, slot                                             device stream
//! ```

use bb_commitlog::Lsn;
use bb_proto::{DecodeError, PartitionId, PgId, Reader, SessionId, Tick, Writer};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::allocator::{BLOCK_LOG2_MIN, BlockAddress, CHUNK_LOG2};
use super::table::{BlockEntry, BlockKey, BlockState, ChunkCrcs, CommitStatus, SizesLog2};

const VERSION: u8 = 1;

/// Maximum number of block keys in one free record. They take 28 KiB, well within one log group.
pub const KEYS_PER_RECORD: usize = 1000;

/// The page number of the stream that covers the device as a whole.
pub const DEVICE_PAGE: u32 = (1 << 24) - 1;

const KIND_PUT: u8 = 1;
const KIND_FREE: u8 = 2;
const KIND_CONFIRMED: u8 = 3;
const KIND_PAGE: u8 = 4;

const FLAG_LATE: u8 = 1;
const FLAG_CONFIRMED: u8 = 2;

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Head {
    /// A newer version is rejected.
    version: u8,
    kind: u8,
    /// Zero.
    reserved: [u8; 2],
    count: U32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct KeyWire {
    slot: U64,
    session: U64,
    sequence: U32,
    home: U32,
    index: u8,
    /// Zero.
    reserved: [u8; 3],
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct PutWire {
    name: KeyWire,
    chunk: U32,
    slot: u8,
    block_log2: u8,
    chunk_log2: u8,
    flags: u8,
}

const _: () = assert!(size_of::<Head>() == 8);
const _: () = assert!(size_of::<KeyWire>() == 28);
const _: () = assert!(size_of::<PutWire>() == 36);

/// A record that cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BlockRecordError {
    /// Written by a newer version.
    #[error(
        "a block store record has version {0}, but this release supports up to version {VERSION}"
    )]
    Newer(u8),
    /// The kind is not valid in this stream.
    #[error("block store record of unknown kind {0}")]
    Kind(u8),
    /// A size or value is invalid.
    #[error("invalid block store record: {0}")]
    Decode(#[from] DecodeError),
}

impl From<BlockKey> for KeyWire {
    fn from(key: BlockKey) -> Self {
        Self {
            slot: U64::new(key.pg.slot.0),
            session: U64::new(key.pg.session.0),
            sequence: U32::new(key.pg.sequence),
            home: U32::new(key.pg.home.0),
            index: key.index,
            reserved: [0; 3],
        }
    }
}

impl From<&KeyWire> for BlockKey {
    fn from(wire: &KeyWire) -> Self {
        let pg = PgId {
            slot: Tick(wire.slot.get()),
            session: SessionId(wire.session.get()),
            sequence: wire.sequence.get(),
            home: PartitionId(wire.home.get()),
        };
        Self { pg, index: wire.index }
    }
}

fn head(kind: u8, count: usize) -> Head {
    let count = U32::new(u32::try_from(count).expect("blocks of one page"));
    Head { version: VERSION, kind, reserved: [0; 2], count }
}

fn put_wire(entry: &BlockEntry) -> PutWire {
    let flags = match entry.commit_status {
        CommitStatus::Unconfirmed => 0,
        CommitStatus::UnconfirmedLate => FLAG_LATE,
        CommitStatus::Confirmed => FLAG_CONFIRMED,
    };
    PutWire {
        name: entry.key().into(),
        chunk: U32::new(entry.chunk),
        slot: entry.slot,
        block_log2: entry.block_log2,
        chunk_log2: entry.chunk_log2,
        flags,
    }
}

fn write_crcs(out: &mut Writer, crcs: &ChunkCrcs) {
    if cfg!(target_endian = "little") {
        out.put(crcs.as_slice());
    } else {
        for crc in crcs.as_slice() {
            out.put(&U32::new(*crc));
        }
    }
}

/// Size of a put record, in bytes.
pub const fn put_bytes(chunks: usize) -> usize {
    size_of::<Head>() + size_of::<PutWire>() + 4 * chunks
}

/// Size of a free record, in bytes.
pub const fn free_bytes(keys: usize) -> usize {
    size_of::<Head>() + keys * size_of::<KeyWire>()
}

/// Encodes a put record.
pub fn encode_put(entry: &BlockEntry) -> Vec<u8> {
    let mut out = Writer::with_capacity(put_bytes(entry.crcs.as_slice().len()));
    out.put(&head(KIND_PUT, 1)).put(&put_wire(entry));
    write_crcs(&mut out, &entry.crcs);
    out.finish()
}

/// Encodes a free record.
pub fn encode_free(keys: &[BlockKey]) -> Vec<u8> {
    let mut out = Writer::with_capacity(free_bytes(keys.len()));
    out.put(&head(KIND_FREE, keys.len()));
    for key in keys {
        out.put(&KeyWire::from(*key));
    }
    out.finish()
}

/// Encodes the slot through which all blocks are confirmed. This serves as both record and
/// snapshot.
pub fn encode_confirmed(through: Tick) -> Vec<u8> {
    let mut out = Writer::with_capacity(size_of::<Head>() + size_of::<U64>());
    out.put(&head(KIND_CONFIRMED, 1)).put(&U64::new(through.0));
    out.finish()
}

/// Encodes the snapshot of a page. Blocks with a put in flight are included, because their record
/// is already in the log. Blocks with a free in flight are excluded.
pub fn encode_page<'a>(entries: impl Iterator<Item = &'a BlockEntry>) -> Vec<u8> {
    let mut entries = entries.peekable();
    let each = entries.peek().map_or(0, |first| put_bytes(first.crcs.as_slice().len().min(64)));
    let mut out = Writer::with_capacity(size_of::<Head>() + entries.size_hint().0 * each);
    out.put(&head(KIND_PAGE, 0));
    let mut count = 0;
    for entry in
        entries.filter(|entry| matches!(entry.state, BlockState::Pending | BlockState::Live))
    {
        out.put(&put_wire(entry)).put(&U64::new(entry.lsn.0));
        write_crcs(&mut out, &entry.crcs);
        count += 1;
    }
    out.written()[..size_of::<Head>()].copy_from_slice(head(KIND_PAGE, count).as_bytes());
    out.finish()
}

/// A record of a page's stream.
#[derive(Debug)]
pub enum PageRecord {
    /// A block was put.
    Put(BlockEntry),
    /// Blocks were freed.
    Free(Vec<BlockKey>),
}

fn read_head<'a>(reader: &mut Reader<'a>) -> Result<&'a Head, BlockRecordError> {
    let head: &Head = reader.take()?;
    if head.version == 0 || head.version > VERSION {
        return Err(BlockRecordError::Newer(head.version));
    }
    Ok(head)
}

fn read_put(reader: &mut Reader<'_>, with_lsn: bool) -> Result<BlockEntry, BlockRecordError> {
    let wire: &PutWire = reader.take()?;
    let sizes = SizesLog2 { block: wire.block_log2, chunk: wire.chunk_log2 };
    if !(BLOCK_LOG2_MIN..=CHUNK_LOG2).contains(&sizes.block) {
        return Err(DecodeError::Field("block_log2").into());
    }
    if !(BLOCK_LOG2_MIN..=sizes.block).contains(&sizes.chunk) {
        return Err(DecodeError::Field("chunk_log2").into());
    }
    let lsn = if with_lsn { Lsn(reader.take::<U64>()?.get()) } else { Lsn(0) };
    let crcs = reader.take_slice::<U32>(1 << (sizes.block - sizes.chunk))?;
    let crcs = match crcs {
        [crc] => ChunkCrcs::One(crc.get()),
        crcs => ChunkCrcs::Many(crcs.iter().map(|crc| crc.get()).collect()),
    };
    let address = BlockAddress { chunk: wire.chunk.get(), slot: wire.slot };
    let mut entry = BlockEntry::new((&wire.name).into(), address, sizes, crcs);
    entry.lsn = lsn;
    entry.state = BlockState::Live;
    entry.commit_status = match wire.flags {
        0 => CommitStatus::Unconfirmed,
        FLAG_LATE => CommitStatus::UnconfirmedLate,
        FLAG_CONFIRMED => CommitStatus::Confirmed,
        _ => return Err(DecodeError::Field("flags").into()),
    };
    Ok(entry)
}

/// Reads a record of a page's stream.
///
/// # Errors
/// [`BlockRecordError`].
pub fn decode_record(bytes: &[u8]) -> Result<PageRecord, BlockRecordError> {
    let mut reader = Reader::new(bytes);
    let head = read_head(&mut reader)?;
    let record = match head.kind {
        KIND_PUT => PageRecord::Put(read_put(&mut reader, false)?),
        KIND_FREE => {
            let keys = reader.take_slice::<KeyWire>(head.count.get() as usize)?;
            PageRecord::Free(keys.iter().map(BlockKey::from).collect())
        }
        kind => return Err(BlockRecordError::Kind(kind)),
    };
    reader.finish()?;
    Ok(record)
}

/// The display name of a record's kind, or `None` if this release does not know it.
pub fn kind_name(bytes: &[u8]) -> Option<&'static str> {
    Some(match *bytes.get(1)? {
        KIND_PUT => "put",
        KIND_FREE => "free",
        KIND_CONFIRMED => "confirmed through",
        KIND_PAGE => "page",
        _ => return None,
    })
}

/// Reads the snapshot of a page.
///
/// # Errors
/// [`BlockRecordError`].
pub fn decode_page(bytes: &[u8]) -> Result<Vec<BlockEntry>, BlockRecordError> {
    let mut reader = Reader::new(bytes);
    let head = read_head(&mut reader)?;
    if head.kind != KIND_PAGE {
        return Err(BlockRecordError::Kind(head.kind));
    }
    let entries = (0..head.count.get())
        .map(|_| read_put(&mut reader, true))
        .collect::<Result<Vec<_>, BlockRecordError>>()?;
    reader.finish()?;
    Ok(entries)
}

/// Reads a record or the snapshot of the device's own stream.
///
/// # Errors
/// [`BlockRecordError`].
pub fn decode_confirmed(bytes: &[u8]) -> Result<Tick, BlockRecordError> {
    let mut reader = Reader::new(bytes);
    let head = read_head(&mut reader)?;
    if head.kind != KIND_CONFIRMED {
        return Err(BlockRecordError::Kind(head.kind));
    }
    let through = reader.take::<U64>()?.get();
    reader.finish()?;
    Ok(Tick(through))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(sequence: u32, sizes: SizesLog2, commit_status: CommitStatus) -> BlockEntry {
        let pg = PgId {
            slot: Tick(0x0102_0304),
            session: SessionId(0x1112_1314_1516_1718),
            sequence,
            home: PartitionId(0x21),
        };
        let crcs: Vec<u32> = (0..1 << (sizes.block - sizes.chunk)).map(|n| 0xC0C0 + n).collect();
        let address = BlockAddress { chunk: 0x31, slot: 5 };
        let key = BlockKey { pg, index: 7 };
        let mut entry = BlockEntry::new(key, address, sizes, crcs.as_slice().into());
        entry.commit_status = commit_status;
        entry.lsn = Lsn(0x4142);
        entry
    }

    fn same(a: &BlockEntry, b: &BlockEntry) -> bool {
        (a.key(), a.address(), a.block_log2, a.chunk_log2, &a.crcs, a.commit_status)
            == (b.key(), b.address(), b.block_log2, b.chunk_log2, &b.crcs, b.commit_status)
    }

    #[test]
    fn encoding_matches_the_golden_bytes() {
        let put = encode_put(&entry(
            9,
            SizesLog2 { block: 13, chunk: 12 },
            CommitStatus::UnconfirmedLate,
        ));
        let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
        let name = "04030201000000001817161514131211090000002100000007000000";
        assert_eq!(hex(&put), format!("0101000001000000{name}31000000050d0c01c0c00000c1c00000"));
        let key = entry(9, SizesLog2 { block: 12, chunk: 12 }, CommitStatus::Confirmed).key();
        assert_eq!(hex(&encode_free(&[key])), format!("0102000001000000{name}"));
        assert_eq!(hex(&encode_confirmed(Tick(6))), "01030000010000000600000000000000");
    }

    #[test]
    fn decode_rejects_a_newer_version() {
        let mut put =
            encode_put(&entry(1, SizesLog2 { block: 12, chunk: 12 }, CommitStatus::Confirmed));
        put[0] = VERSION + 1;
        assert_eq!(decode_record(&put).err(), Some(BlockRecordError::Newer(VERSION + 1)));
    }

    proptest! {
        #[test]
        fn records_and_snapshots_round_trip(
            blocks in prop::collection::vec((12_u8..=20, 0_u8..9, 0_u8..3), 0..20)
        ) {
            let entries: Vec<BlockEntry> = (0..).zip(&blocks).map(|(n, (block, less, commit_status))| {
                let chunk = block.saturating_sub(*less).max(12);
                let commit_status = match commit_status {
                    0 => CommitStatus::Unconfirmed,
                    1 => CommitStatus::UnconfirmedLate,
                    _ => CommitStatus::Confirmed,
                };
                entry(n, SizesLog2 { block: *block, chunk }, commit_status)
            }).collect();
            for entry in &entries {
                let record = encode_put(entry);
                prop_assert_eq!(record.len(), put_bytes(entry.crcs.as_slice().len()));
                let Ok(PageRecord::Put(read)) = decode_record(&record) else {
                    return Err(TestCaseError::fail("not a put"));
                };
                prop_assert!(same(entry, &read));
            }
            let page = decode_page(&encode_page(entries.iter())).expect("readable");
            prop_assert_eq!(page.len(), entries.len());
            prop_assert!(page.iter().zip(&entries).all(|(a, b)| same(a, b) && a.lsn == b.lsn));
        }

        #[test]
        fn decoding_random_bytes_never_panics(
            mut bytes in prop::collection::vec(any::<u8>(), 0..300),
            kind in 0_u8..6,
        ) {
            if let [version, at, ..] = bytes.as_mut_slice() {
                (*version, *at) = (VERSION, kind);
            }
            let _ = decode_record(&bytes);
            let _ = decode_page(&bytes);
            let _ = decode_confirmed(&bytes);
        }
    }
}
