//! The layout of the files `node.N`, in which each server records itself.

use bb_commitlog::ClusterUuid;
use bb_erasure::crc32c;
use zerocopy::little_endian::{U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::ownership::NodeRecord;

const MAGIC: [u8; 8] = *b"BBMEMBER";
const VERSION: u32 = 1;

/// The start of the file. The listen address follows, and then a CRC32C of all preceding bytes.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Header {
    magic: [u8; 8],
    version: U32,
    node: U32,
    /// Detects a record that an earlier cluster left behind.
    cluster: [u8; 16],
    /// Detects a server that starts from an old copy of its log.
    incarnation: U64,
    /// Distinguishes the server whose devices were wiped from a second machine.
    location: U128,
}

const _: () = assert!(size_of::<Header>() == 56);

pub(super) fn encode(record: &NodeRecord) -> Vec<u8> {
    let header = Header {
        magic: MAGIC,
        version: VERSION.into(),
        node: record.node.into(),
        cluster: record.cluster.0,
        incarnation: record.incarnation.into(),
        location: record.location.into(),
    };
    let mut bytes = [header.as_bytes(), record.address.as_bytes()].concat();
    bytes.extend(crc32c(&bytes).to_le_bytes());
    bytes
}

/// Returns `None` for a corrupt or newer record. Its file still shows that the node exists.
pub(super) fn decode(bytes: &[u8]) -> Option<NodeRecord> {
    let (body, crc) = bytes.split_last_chunk()?;
    let (header, address) = Header::ref_from_prefix(body).ok()?;
    let is_valid = header.magic == MAGIC
        && header.version.get() == VERSION
        && u32::from_le_bytes(*crc) == crc32c(body);
    is_valid.then(|| NodeRecord {
        cluster: ClusterUuid(header.cluster),
        node: header.node.get(),
        incarnation: header.incarnation.get(),
        location: header.location.get(),
        address: String::from_utf8_lossy(address).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_round_trips_and_rejects_damage() {
        let (cluster, address) = (ClusterUuid([1; 16]), "host:1".to_owned());
        let record = NodeRecord { cluster, node: 2, incarnation: 3, location: 4, address };
        let good = encode(&record);
        assert_eq!(decode(&good), Some(record));
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!((decode(&bad), decode(&good[..at])), (None, None), "byte {at}");
        }
    }

    bb_fuzz::parser!(
        fuzz_node_records,
        [[&MAGIC[..], &VERSION.to_le_bytes(), &[b'1'; 50]].concat()],
        |bytes: bytes| decode(&[bytes, &crc32c(bytes).to_le_bytes()].concat()).is_some()
    );
}
