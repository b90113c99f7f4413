//! The marker file, which identifies a directory as the backing file system of one cluster.

use bb_commitlog::ClusterUuid;
use bb_erasure::crc32c;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::ownership::{Marker, Owner};

/// The marker's name in the private directory.
pub(super) const NAME: &str = "marker";

const MAGIC: u64 = u64::from_le_bytes(*b"BBMARKER");
const VERSION: u32 = 2;
/// The version of a marker whose `cluster` is zero, or whose migration has not ended.
const VERSION_UNNAMED: u32 = 1;

/// The marker's layout: 64 bytes.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct MarkerFile {
    magic: U64,
    version: U32,
    /// CRC32C of this struct with this field zeroed. Detects a truncated or edited marker.
    crc: U32,
    uuid: [u8; 16],
    /// Detects a second cluster on this file system. In version 1 it is zero until the migration.
    cluster: [u8; 16],
    reserved: [u8; 16],
}

const _: () = assert!(size_of::<MarkerFile>() == 64);

/// A marker that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MarkerError {
    /// The length, magic number or checksum is wrong.
    #[error("the file is corrupt or is not a Burstbay marker")]
    Corrupt,
    /// Written by a newer version.
    #[error(
        "it has format version {0}, but this release supports up to version {VERSION}; use a \
         newer release"
    )]
    Newer(u32),
}

/// Encodes a marker that names no cluster.
pub(super) fn encode(uuid: [u8; 16]) -> Vec<u8> {
    encode_marker(Marker { bfs: uuid, owner: Owner::Unnamed })
}

/// Returns the UUID of the file system.
pub(super) fn decode(bytes: &[u8]) -> Result<[u8; 16], MarkerError> {
    decode_marker(bytes).map(|marker| marker.bfs)
}

pub(super) fn encode_marker(marker: Marker) -> Vec<u8> {
    let version = if matches!(marker.owner, Owner::Named(_)) { VERSION } else { VERSION_UNNAMED };
    let mut file = MarkerFile {
        magic: MAGIC.into(),
        version: version.into(),
        crc: 0.into(),
        uuid: marker.bfs,
        cluster: marker.owner.cluster().map_or([0; 16], |cluster| cluster.0),
        reserved: [0; 16],
    };
    file.crc = crc32c(file.as_bytes()).into();
    file.as_bytes().to_vec()
}

pub(super) fn decode_marker(bytes: &[u8]) -> Result<Marker, MarkerError> {
    let mut file = *MarkerFile::ref_from_bytes(bytes).map_err(|_| MarkerError::Corrupt)?;
    let crc = std::mem::replace(&mut file.crc, 0.into());
    if file.magic.get() != MAGIC || crc.get() != crc32c(file.as_bytes()) {
        return Err(MarkerError::Corrupt);
    }
    if file.version.get() > VERSION {
        return Err(MarkerError::Newer(file.version.get()));
    }
    let owner = match (file.version.get(), ClusterUuid(file.cluster)) {
        (VERSION, cluster) => Owner::Named(cluster),
        (_, cluster) if cluster.0 == [0; 16] => Owner::Unnamed,
        (_, cluster) => Owner::Migrating(cluster),
    };
    Ok(Marker { bfs: file.uuid, owner })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_round_trips_and_rejects_corrupt_or_newer_files() {
        let good = encode([7; 16]);
        assert_eq!(decode(&good), Ok([7; 16]));
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(decode(&bad), Err(MarkerError::Corrupt), "byte {at}");
        }
        assert_eq!(decode(&good[..63]), Err(MarkerError::Corrupt));
        let mut newer = MarkerFile::read_from_bytes(&good).expect("length");
        newer.version = 3.into();
        newer.crc = 0.into();
        newer.crc = crc32c(newer.as_bytes()).into();
        assert_eq!(decode(newer.as_bytes()), Err(MarkerError::Newer(3)));
    }

    #[test]
    fn migrating_marker_keeps_version_1() {
        let cluster = ClusterUuid([8; 16]);
        for (owner, version) in
            [(Owner::Unnamed, 1), (Owner::Migrating(cluster), 1), (Owner::Named(cluster), 2)]
        {
            let marker = Marker { bfs: [7; 16], owner };
            let bytes = encode_marker(marker);
            assert_eq!((bytes[8], decode_marker(&bytes)), (version, Ok(marker)));
        }
    }

    bb_fuzz::parser!(fuzz_markers, [encode([1; 16])], |bytes: bytes| {
        let mut bytes = bytes.to_vec();
        bb_fuzz::crc_slot(&mut bytes, std::mem::offset_of!(MarkerFile, crc), crc32c);
        decode_marker(&bytes).is_ok()
    });
}
