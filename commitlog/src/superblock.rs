//! The superblock: the log's identity, its tail and the start of each stream.

use bb_nvme::{BLOCK_BYTES, Device, DeviceError, Durability};
use bb_runtime::{BufPool, SLAB_BYTES_MAX};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, IntoBytes};

use crate::error::LogError;
use crate::format::{
    BLOCK, RING_OFFSET, START_IS_SNAPSHOT, STREAMS_MAX, SUPERBLOCK_COPIES, SUPERBLOCK_MAGIC,
    SUPERBLOCK_STRIDE, StreamEntry, SuperblockHeader, VERSION, le32, size,
};
use crate::ids::{ClusterUuid, LogIdentity, LogUuid, Lsn, Nonce, StreamId};
use crate::streams::Start;

/// Upper bound on positions and counters, so that sums cannot overflow.
const LSN_MAX: u64 = 1 << 62;

/// A superblock in memory.
#[derive(Clone, Debug)]
pub(crate) struct LogSuperblock {
    pub(crate) identity: LogIdentity,
    pub(crate) generation: u64,
    pub(crate) device_bytes: u64,
    pub(crate) ring_bytes: u64,
    pub(crate) group_bytes_max: usize,
    pub(crate) incarnation: u64,
    pub(crate) trim: u64,
    pub(crate) durable_through: u64,
    pub(crate) formatted_at_ns: u64,
    pub(crate) further_rings: u32,
    pub(crate) window_bytes: u64,
    pub(crate) table: Vec<(StreamId, Start)>,
}

/// The result of reading the four superblock copies.
pub(crate) struct SuperblockScan {
    pub(crate) newest: Option<LogSuperblock>,
    /// Number of valid copies.
    pub(crate) valid: usize,
    /// Number of copies that were unreadable, or had the magic number but were invalid.
    pub(crate) corrupt: usize,
    pub(crate) newer_version: Option<u32>,
}

impl LogSuperblock {
    /// The bytes of one copy, a multiple of 4 KiB.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let table_bytes = self.table.len() * size_of::<StreamEntry>();
        let mut bytes = vec![0; (BLOCK + table_bytes).next_multiple_of(BLOCK)];
        let slots = bytes[BLOCK..].as_chunks_mut::<{ size_of::<StreamEntry>() }>().0.iter_mut();
        for (place, (stream, start)) in slots.zip(&self.table) {
            let within = u32::try_from(start.lsn.0 - start.group.0).expect("groups are small");
            let entry = StreamEntry {
                stream: U64::new(stream.0),
                start: U64::new(start.lsn.0),
                within_group: U32::new(within),
                flags: U32::new(if start.snapshot { START_IS_SNAPSHOT } else { 0 }),
            };
            place.copy_from_slice(entry.as_bytes());
        }
        let mut header = SuperblockHeader {
            magic: SUPERBLOCK_MAGIC,
            version: U32::new(VERSION),
            crc: U32::ZERO,
            generation: U64::new(self.generation),
            log_uuid: self.identity.log.0,
            cluster_uuid: self.identity.cluster.0,
            nonce: U64::new(self.identity.nonce.0),
            device_bytes: U64::new(self.device_bytes),
            ring_offset: U64::new(RING_OFFSET),
            ring_bytes: U64::new(self.ring_bytes),
            group_bytes_max: le32(self.group_bytes_max),
            stream_count: le32(self.table.len()),
            incarnation: U64::new(self.incarnation),
            trim: U64::new(self.trim),
            durable_through: U64::new(self.durable_through),
            formatted_at: U64::new(self.formatted_at_ns),
            further_rings: U32::new(self.further_rings),
            window_bytes: U64::new(self.window_bytes),
            reserved: [0; 52],
        };
        bytes[..size_of::<SuperblockHeader>()].copy_from_slice(header.as_bytes());
        header.crc = U32::new(bb_erasure::crc32c(&bytes));
        bytes[..size_of::<SuperblockHeader>()].copy_from_slice(header.as_bytes());
        bytes
    }

    /// Writes both copies of this generation durably.
    pub(crate) async fn write(&self, dev: &dyn Device, pool: &BufPool) -> Result<(), DeviceError> {
        let bytes = self.encode();
        let first = self.generation % 2 * 2;
        for copy in [first, first + 1] {
            for (index, part) in bytes.chunks(SLAB_BYTES_MAX).enumerate() {
                let mut buf = pool.alloc(part.len()).await;
                buf.copy_from_slice(part);
                let offset = copy * SUPERBLOCK_STRIDE + (index * SLAB_BYTES_MAX) as u64;
                dev.write(offset, buf.freeze(), Durability::Durable).await?;
            }
        }
        Ok(())
    }

    /// Decodes one copy. `bytes` consists of whole blocks and includes the entire table.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (header, _) = SuperblockHeader::read_from_prefix(bytes).ok()?;
        if header.version.get() > VERSION || !checksum_matches(bytes, header.version.get()) {
            return None;
        }
        let count = size(header.stream_count);
        let table = bytes
            .get(BLOCK..)?
            .as_chunks::<{ size_of::<StreamEntry>() }>()
            .0
            .iter()
            .take(count)
            .filter_map(|entry| StreamEntry::read_from_bytes(entry).ok())
            .map(|entry| {
                let lsn = entry.start.get();
                let group = Lsn(lsn.saturating_sub(u64::from(entry.within_group.get())));
                let snapshot = entry.flags.get() & START_IS_SNAPSHOT != 0;
                (StreamId(entry.stream.get()), Start { lsn: Lsn(lsn), group, snapshot })
            })
            .collect();
        Some(Self {
            identity: LogIdentity {
                log: LogUuid(header.log_uuid),
                cluster: ClusterUuid(header.cluster_uuid),
                nonce: Nonce(header.nonce.get()),
            },
            generation: header.generation.get(),
            device_bytes: header.device_bytes.get(),
            ring_bytes: header.ring_bytes.get(),
            group_bytes_max: size(header.group_bytes_max),
            incarnation: header.incarnation.get(),
            trim: header.trim.get(),
            durable_through: header.durable_through.get(),
            formatted_at_ns: header.formatted_at.get(),
            further_rings: header.further_rings.get(),
            window_bytes: header.window_bytes.get(),
            table,
        })
    }
}

#[cfg(test)]
impl LogSuperblock {
    /// Decodes one copy the way [`find`] does.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        bytes.starts_with(&SUPERBLOCK_MAGIC).then(|| Self::decode(bytes))?
    }
}

/// Whether the checksum of `bytes` matches when the version field is set to `version`.
fn checksum_matches(bytes: &[u8], version: u32) -> bool {
    let mut unsigned = bytes.to_vec();
    unsigned[8..12].copy_from_slice(&version.to_le_bytes());
    unsigned[12..16].fill(0);
    bytes[12..16] == bb_erasure::crc32c(&unsigned).to_le_bytes()
}

/// Returns the version of a copy written by a newer release. If the checksum matches with the
/// current version substituted, the version field is merely corrupt.
fn newer_version(bytes: &[u8]) -> Option<u32> {
    let (header, _) = SuperblockHeader::read_from_prefix(bytes).ok()?;
    let version = header.version.get();
    (version > VERSION && !checksum_matches(bytes, VERSION)).then_some(version)
}

/// Reads all copies.
///
/// # Errors
/// [`LogError::Device`] if a read failed and no copy is valid.
pub(crate) async fn find(dev: &dyn Device, pool: &BufPool) -> Result<SuperblockScan, LogError> {
    let mut found = SuperblockScan { newest: None, valid: 0, corrupt: 0, newer_version: None };
    let mut unreadable = None;
    for copy in 0..SUPERBLOCK_COPIES {
        let offset = copy * SUPERBLOCK_STRIDE;
        if offset + SUPERBLOCK_STRIDE > dev.info().capacity_bytes {
            break;
        }
        let bytes = match read_copy(dev, pool, offset).await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => continue,
            Err(error) => {
                found.corrupt += 1;
                unreadable = Some(error);
                continue;
            }
        };
        match LogSuperblock::decode(&bytes) {
            Some(superblock) => {
                found.valid += 1;
                let newest = found.newest.as_ref().map(|newest| newest.generation);
                if newest.is_none_or(|newest| newest < superblock.generation) {
                    found.newest = Some(superblock);
                }
            }
            None => match newer_version(&bytes) {
                None => found.corrupt += 1,
                newer => found.newer_version = found.newer_version.max(newer),
            },
        }
    }
    match unreadable {
        Some(error) if found.valid == 0 => Err(LogError::Device(error)),
        _ => Ok(found),
    }
}

/// Reads the bytes that a copy's CRC covers. Returns `None` if the magic number is absent.
async fn read_copy(
    dev: &dyn Device,
    pool: &BufPool,
    offset: u64,
) -> Result<Option<Vec<u8>>, DeviceError> {
    let mut bytes = Vec::new();
    let first = dev.read(offset, pool.alloc(BLOCK).await).await?;
    bytes.extend_from_slice(&first);
    drop(first);
    let header = SuperblockHeader::read_from_prefix(&bytes).ok().map(|(header, _)| header);
    let Some(header) = header.filter(|header| header.magic == SUPERBLOCK_MAGIC) else {
        return Ok(None);
    };
    let count = size(header.stream_count).min(STREAMS_MAX);
    let mut left = (count * size_of::<StreamEntry>()).next_multiple_of(BLOCK);
    while left > 0 {
        let part = left.min(SLAB_BYTES_MAX);
        let at = offset + bytes.len() as u64;
        let read = dev.read(at, pool.alloc(part).await).await?;
        bytes.extend_from_slice(&read);
        left -= part;
    }
    Ok(Some(bytes))
}

/// Checks that the superblock is consistent and that the log fits on the device.
pub(crate) fn check(superblock: &LogSuperblock, capacity_bytes: u64) -> Result<(), LogError> {
    let needed_bytes = RING_OFFSET.saturating_add(superblock.ring_bytes);
    if needed_bytes > capacity_bytes {
        return Err(LogError::DeviceTooSmall { needed_bytes, capacity_bytes });
    }
    // Positions count bytes written, so no real log comes near this limit.
    let positions = superblock.trim.max(superblock.durable_through);
    let counts = superblock.generation.max(superblock.incarnation);
    if positions > LSN_MAX || counts > LSN_MAX {
        return Err(LogError::Geometry(format!(
            "the superblock has a position or counter out of range (LSN {positions})"
        )));
    }
    if superblock.trim + superblock.ring_bytes < superblock.durable_through {
        let (trim, through) = (superblock.trim, superblock.durable_through);
        return Err(LogError::Geometry(format!(
            "the range from LSN {trim} to LSN {through} is larger than the ring"
        )));
    }
    check_geometry(superblock.ring_bytes, superblock.group_bytes_max)
}

/// Validates the ring size and the maximum group size.
pub(crate) fn check_geometry(ring_bytes: u64, group_bytes_max: usize) -> Result<(), LogError> {
    let group_ok = group_bytes_max.is_power_of_two()
        && (4 * BLOCK..=SLAB_BYTES_MAX).contains(&group_bytes_max);
    if !group_ok {
        let why = format!(
            "the group size is {group_bytes_max} bytes, but must be a power of two from 16 KiB \
             to 1 MiB"
        );
        return Err(LogError::Geometry(why));
    }
    if !ring_bytes.is_multiple_of(BLOCK_BYTES) || ring_bytes < 16 * group_bytes_max as u64 {
        let why = format!(
            "the ring size is {ring_bytes} bytes, but must be a multiple of 4 KiB and hold at \
             least 16 groups"
        );
        return Err(LogError::Geometry(why));
    }
    Ok(())
}
