//! The superblock of a data device, version 1. All integers are little-endian.
//!
//! ```text
//! 0        4 KiB     superblock
//! 512 KiB  4 KiB     second copy, far enough away to survive an overwrite of the first
//! 1 MiB              chunk 0
//! 2 MiB              chunk 1
//! ...                a partial chunk at the end is unused
//! ```
//!
//! Only [`format_device`] changes it. `docs/internals/format-blockstore.md` describes the fields.

use std::fmt;

use bb_commitlog::Nonce;
use bb_mutants::Mutant;
use bb_nvme::{BLOCK_BYTES, DeviceError, DeviceRef, Durability};
use bb_proto::{DeviceId, Incarnation};
use bb_runtime::BufPool;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::allocator::CHUNK_BYTES;
use super::error::OpenError;

/// Version that this program writes, and the newest that it reads.
pub const VERSION: u32 = 1;

const MAGIC: [u8; 8] = *b"BBDATA\r\n";
const COPIES: [u64; 2] = [0, 512 << 10];
const DATA_OFFSET: u64 = 1 << 20;
const BLOCK_LEN: usize = 4096;
/// Maximum number of page streams per device, in addition to its device stream. The log holds
/// 65,536 streams, which is enough for 24 devices and 16,384 partitions.
pub(super) const PAGES_MAX: u64 = 1024;
/// log2 of the minimum page size, in chunks. Below 64 MiB, a snapshot's framing would outweigh its
/// contents.
const PAGE_LOG2_MIN: u8 = 6;

/// A 128-bit unique identifier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Uuid(pub [u8; 16]);

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", uuid::Uuid::from_bytes(self.0))
    }
}

impl fmt::Debug for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Uuid({self})")
    }
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct SuperblockWire {
    /// Detects contents that are not a superblock.
    magic: [u8; 8],
    /// Detects a device written by a newer release.
    version: U32,
    /// log2 of a page's size in chunks. Determines which stream holds a block's records.
    page_log2: U32,
    /// Detects another device at the same path.
    uuid: [u8; 16],
    /// Detects a device of another cluster.
    cluster: [u8; 16],
    /// Detects that the device was reformatted.
    incarnation: U64,
    /// Detects a device that was formatted with another log.
    nonce: U64,
    /// Detects a truncated device.
    capacity_bytes: U64,
    /// Offset of chunk 0.
    data_offset: U64,
    /// The cluster map's number for (UUID, incarnation).
    device: U32,
    /// CRC32C of the preceding bytes. Detects torn writes, bit rot and overwrites.
    crc: U32,
}

const _: () = assert!(size_of::<SuperblockWire>() == 88);
const _: () = assert!(BLOCK_LEN as u64 == BLOCK_BYTES);

/// A decoded superblock: the device's identity and geometry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Superblock {
    /// Number in the cluster map.
    pub device: DeviceId,
    /// UUID of the device.
    pub uuid: Uuid,
    /// Number of times the device was formatted.
    pub incarnation: Incarnation,
    /// The cluster.
    pub cluster: Uuid,
    /// Shared with the commit log.
    pub nonce: Nonce,
    /// Size when it was formatted, in bytes.
    pub capacity_bytes: u64,
    /// log2 of a page's size, in chunks.
    pub page_log2: u8,
}

/// The identity to give a device at format time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeviceIdentity {
    /// Number in the cluster map.
    pub device: DeviceId,
    /// UUID of the device.
    pub uuid: Uuid,
    /// One more than the previous incarnation, or 1.
    pub incarnation: Incarnation,
    /// The cluster.
    pub cluster: Uuid,
    /// Shared with the commit log.
    pub nonce: Nonce,
}

/// The values that a device's superblock must match.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expected {
    /// The cluster.
    pub cluster: Uuid,
    /// The commit log's nonce.
    pub nonce: Nonce,
}

impl Superblock {
    /// Number of chunks in the data area.
    pub fn chunks(&self) -> u32 {
        let chunks = (self.capacity_bytes - DATA_OFFSET) / CHUNK_BYTES;
        u32::try_from(chunks).unwrap_or(u32::MAX)
    }

    /// Number of pages in the data area.
    pub fn pages(&self) -> u32 {
        self.chunks().div_ceil(1 << self.page_log2)
    }

    /// Offset of the data area on the device, in bytes.
    pub const fn data_offset(&self) -> u64 {
        DATA_OFFSET
    }

    /// Checks that the device belongs to this cluster and was formatted with this commit log.
    ///
    /// # Errors
    /// [`OpenError::OtherCluster`] or [`OpenError::OtherLog`].
    pub fn check(&self, name: &str, expected: &Expected) -> Result<(), OpenError> {
        let device = name.to_owned();
        if Mutant::TrustAnyDevice.is_active() {
            return Ok(());
        }
        if self.cluster != expected.cluster {
            let (found, expected) = (self.cluster, expected.cluster);
            return Err(OpenError::OtherCluster { device, found, expected });
        }
        if self.nonce != expected.nonce {
            let (found, expected) = (self.nonce, expected.nonce);
            return Err(OpenError::OtherLog { device, found, expected });
        }
        Ok(())
    }

    fn encode(&self) -> SuperblockWire {
        let mut wire = SuperblockWire {
            magic: MAGIC,
            version: U32::new(VERSION),
            page_log2: U32::new(self.page_log2.into()),
            uuid: self.uuid.0,
            cluster: self.cluster.0,
            incarnation: U64::new(self.incarnation.0),
            nonce: U64::new(self.nonce.0),
            capacity_bytes: U64::new(self.capacity_bytes),
            data_offset: U64::new(DATA_OFFSET),
            device: U32::new(self.device.0),
            crc: U32::new(0),
        };
        wire.crc = U32::new(wire.checksum());
        wire
    }
}

impl SuperblockWire {
    fn checksum(&self) -> u32 {
        let bytes = self.as_bytes();
        bb_erasure::crc32c(&bytes[..bytes.len() - size_of::<U32>()])
    }
}

enum SuperblockCopy {
    Valid(Superblock),
    Newer(u32),
    Corrupt,
    Absent,
}

fn decode(block: &[u8]) -> SuperblockCopy {
    let Ok((wire, _)) = SuperblockWire::ref_from_prefix(block) else {
        return SuperblockCopy::Absent;
    };
    if wire.magic != MAGIC {
        return SuperblockCopy::Absent;
    }
    // Check the version before the checksum: a newer format may store the checksum elsewhere.
    if wire.version.get() > VERSION {
        let ours = SuperblockWire { version: U32::new(VERSION), ..*wire };
        let only_version_corrupt = ours.crc.get() == ours.checksum();
        return if only_version_corrupt {
            SuperblockCopy::Corrupt
        } else {
            SuperblockCopy::Newer(wire.version.get())
        };
    }
    let page_log2 = u8::try_from(wire.page_log2.get()).ok().filter(|log2| *log2 < 32);
    let Some(page_log2) = page_log2.filter(|_| wire.crc.get() == wire.checksum()) else {
        return SuperblockCopy::Corrupt;
    };
    // Later arithmetic relies on these bounds.
    let sizes =
        wire.capacity_bytes.get() >= DATA_OFFSET + CHUNK_BYTES && page_log2 >= PAGE_LOG2_MIN;
    if wire.data_offset.get() != DATA_OFFSET || wire.version.get() == 0 || !sizes {
        return SuperblockCopy::Corrupt;
    }
    SuperblockCopy::Valid(Superblock {
        device: DeviceId(wire.device.get()),
        uuid: Uuid(wire.uuid),
        incarnation: Incarnation(wire.incarnation.get()),
        cluster: Uuid(wire.cluster),
        nonce: Nonce(wire.nonce.get()),
        capacity_bytes: wire.capacity_bytes.get(),
        page_log2,
    })
}

fn page_log2_for(chunks: u64) -> u8 {
    let mut log2 = PAGE_LOG2_MIN;
    while chunks.div_ceil(1 << log2) > PAGES_MAX {
        log2 += 1;
    }
    log2
}

/// Formats a device as an empty data device.
///
/// With `zero_fill`, the data area is first filled with zeros. An underlying file system has then
/// allocated it, and flushes need no journal commit. See invariant 13 (volatile caches). `progress`
/// receives the number of bytes done.
///
/// # Errors
/// [`OpenError::TooSmall`] or [`OpenError::Device`].
pub async fn format_device(
    dev: &DeviceRef,
    pool: &BufPool,
    identity: DeviceIdentity,
    zero_fill: bool,
    mut progress: impl FnMut(u64),
) -> Result<Superblock, OpenError> {
    let name = &dev.info().name;
    let capacity_bytes = dev.info().capacity_bytes;
    let needed = DATA_OFFSET + CHUNK_BYTES;
    if capacity_bytes < needed {
        return Err(OpenError::TooSmall { device: name.clone(), found: capacity_bytes, needed });
    }
    let failed = |error| OpenError::Device { device: name.clone(), error };
    // Erase the old superblock first, so that an interrupted format leaves no device that seems
    // valid.
    for at in COPIES {
        write_block(dev, pool, at, &[]).await.map_err(failed)?;
    }
    if zero_fill {
        fill_with_zeros(dev, pool, &mut progress).await.map_err(failed)?;
    }
    dev.flush().await.map_err(failed)?;
    let chunks = (capacity_bytes - DATA_OFFSET) / CHUNK_BYTES;
    let superblock = Superblock {
        device: identity.device,
        uuid: identity.uuid,
        incarnation: identity.incarnation,
        cluster: identity.cluster,
        nonce: identity.nonce,
        capacity_bytes,
        page_log2: page_log2_for(chunks),
    };
    for at in COPIES {
        write_block(dev, pool, at, superblock.encode().as_bytes()).await.map_err(failed)?;
    }
    Ok(superblock)
}

async fn write_block(
    dev: &DeviceRef,
    pool: &BufPool,
    at: u64,
    bytes: &[u8],
) -> Result<(), DeviceError> {
    let mut block = pool.alloc(BLOCK_LEN).await;
    block.fill(0);
    block[..bytes.len()].copy_from_slice(bytes);
    dev.write(at, block.freeze(), Durability::Durable).await
}

async fn fill_with_zeros(
    dev: &DeviceRef,
    pool: &BufPool,
    progress: &mut impl FnMut(u64),
) -> Result<(), DeviceError> {
    let mut zeros = pool.alloc(bb_runtime::SLAB_BYTES_MAX).await;
    zeros.fill(0);
    let zeros = zeros.freeze();
    let (mut at, end) = (DATA_OFFSET, dev.info().capacity_bytes);
    while at < end {
        let len = CHUNK_BYTES.min(end - at);
        let part = usize::try_from(len).map_or_else(|_| zeros.clone(), |len| zeros.slice(..len));
        dev.write(at, part, Durability::Cached).await?;
        at += len;
        progress(at);
    }
    Ok(())
}

/// Reads the superblock and repairs a corrupt copy from the other one.
///
/// # Errors
/// [`OpenError`] if there is no usable superblock.
pub async fn read_superblock(dev: &DeviceRef, pool: &BufPool) -> Result<Superblock, OpenError> {
    let name = &dev.info().name;
    let (superblock, corrupt) = find_superblock(dev, pool).await?;
    for at in corrupt {
        tracing::warn!(device = %name, offset = at, "repairing a corrupt copy of the superblock");
        let written = write_block(dev, pool, at, superblock.encode().as_bytes()).await;
        written.map_err(|error| OpenError::Device { device: name.clone(), error })?;
    }
    Ok(superblock)
}

/// Reads the superblock without writing to the device.
///
/// # Errors
/// As [`read_superblock`].
pub async fn peek_superblock(dev: &DeviceRef, pool: &BufPool) -> Result<Superblock, OpenError> {
    Ok(find_superblock(dev, pool).await?.0)
}

/// Returns the superblock and the offsets of its corrupt copies.
async fn find_superblock(
    dev: &DeviceRef,
    pool: &BufPool,
) -> Result<(Superblock, Vec<u64>), OpenError> {
    let name = &dev.info().name;
    let (mut valid, mut corrupt) = (None, Vec::new());
    let mut saw_magic = false;
    let mut last_error = None;
    for at in COPIES {
        let buf = pool.alloc(BLOCK_LEN).await;
        match dev.read(at, buf).await.map(|block| decode(&block)) {
            Ok(SuperblockCopy::Valid(found)) => valid = valid.or(Some(found)),
            Ok(SuperblockCopy::Newer(found)) => {
                let device = name.clone();
                return Err(OpenError::NewerVersion { device, found, supported: VERSION });
            }
            Ok(SuperblockCopy::Corrupt) => {
                saw_magic = true;
                corrupt.push(at);
            }
            Ok(SuperblockCopy::Absent) => corrupt.push(at),
            Err(error) => last_error = Some(error),
        }
    }
    let Some(superblock) = valid else {
        let device = name.clone();
        return Err(match last_error {
            Some(error) => OpenError::Device { device, error },
            None if saw_magic => OpenError::Corrupt { device },
            None => OpenError::NotFormatted { device },
        });
    };
    let found = dev.info().capacity_bytes;
    if found < superblock.capacity_bytes || superblock.capacity_bytes < DATA_OFFSET + CHUNK_BYTES {
        let expected = superblock.capacity_bytes;
        return Err(OpenError::Truncated { device: name.clone(), found, expected });
    }
    Ok((superblock, corrupt))
}

/// Access to the layout for the fuzz test.
#[cfg(test)]
pub(super) mod for_fuzz {
    use super::*;

    pub const BYTES: usize = size_of::<SuperblockWire>();

    pub fn example() -> Vec<u8> {
        let superblock = Superblock {
            device: DeviceId(3),
            uuid: Uuid([1; 16]),
            incarnation: Incarnation(1),
            cluster: Uuid([2; 16]),
            nonce: Nonce(77),
            capacity_bytes: 64 << 20,
            page_log2: PAGE_LOG2_MIN,
        };
        superblock.encode().as_bytes().to_vec()
    }

    pub fn accepts(bytes: &[u8]) -> bool {
        let SuperblockCopy::Valid(found) = decode(bytes) else { return false };
        assert!(found.chunks() > 0);
        found.pages() > 0
    }
}
