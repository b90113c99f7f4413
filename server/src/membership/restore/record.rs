//! The file `restored-map.CLUSTER.GENERATION` in the private directory of the backing file system.
//!
//! ```text
//! 0   magic    "BBRM"
//! 4   version  a newer one is rejected
//! 8   crc      CRC32C of the map
//! 12  map      the first map of the generation
//! ```

use bb_cluster::ClusterMap;
use bb_erasure::crc32c;

use crate::bfs::ownership::cluster_of;
use crate::bfs::{Bfs, BfsError, PRIVATE_DIRECTORY};
use crate::process_id::ProcessId;

const MAGIC: [u8; 4] = *b"BBRM";
const VERSION: u32 = 1;

fn name(map: &ClusterMap, generation: u64) -> String {
    format!("restored-map.{}.{generation}", cluster_of(map))
}

/// Publishes a restored map. Fails with `EEXIST` if its generation has one.
pub(super) async fn publish(
    bfs: &dyn Bfs,
    writer: ProcessId,
    map: &ClusterMap,
) -> Result<(), BfsError> {
    bfs.create_private(&name(map, map.generation()), writer, encode(map)).await
}

/// Returns the first map of the latest generation, if that is later than the generation of `known`.
pub(super) async fn latest_after(
    bfs: &dyn Bfs,
    known: &ClusterMap,
) -> Result<Option<ClusterMap>, BfsError> {
    let mut latest = None;
    for generation in known.generation() + 1.. {
        let name = name(known, generation);
        let Some(bytes) = bfs.read_private(&name).await? else { break };
        let invalid = |why| BfsError::Unavailable(format!("{PRIVATE_DIRECTORY}/{name}: {why}"));
        let map = decode(&bytes).map_err(invalid)?;
        if map.cluster != known.cluster || map.generation() != generation {
            return Err(invalid("the map does not match the file's name".to_owned()));
        }
        latest = Some(map);
    }
    Ok(latest)
}

fn encode(map: &ClusterMap) -> Vec<u8> {
    let map = map.encode_map();
    [&MAGIC[..], &VERSION.to_le_bytes(), &crc32c(&map).to_le_bytes(), &map].concat()
}

fn decode(bytes: &[u8]) -> Result<ClusterMap, String> {
    let fields = || {
        let (version, rest) = bytes.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let (crc, map) = rest.split_first_chunk()?;
        Some((u32::from_le_bytes(*version), u32::from_le_bytes(*crc), map))
    };
    let (version, crc, map) = fields().ok_or("not a restored cluster map")?;
    if version > VERSION {
        return Err(format!("version {version} is newer than this program"));
    }
    if version == 0 || crc != crc32c(map) {
        return Err("the file is corrupt".to_owned());
    }
    ClusterMap::decode_map(map).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use bb_cluster::{NodeEntry, PartitionEntry};

    use super::*;

    #[test]
    fn record_round_trips_and_any_change_is_rejected() {
        let map = ClusterMap {
            format: 1,
            cluster: vec![1; 16],
            bfs: vec![2; 16],
            nodes: vec![NodeEntry::default()],
            partitions: vec![PartitionEntry::default()],
            data: 1,
            region_log2: 26,
            ..ClusterMap::default()
        };
        let bytes = encode(&map);
        assert_eq!(decode(&bytes), Ok(map));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(decode(&changed).is_err() && decode(&bytes[..at]).is_err(), "{at}");
        }
    }
}
