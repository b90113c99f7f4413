//! The file `restored-map.CLUSTER.GENERATION` in the private directory of the backing file system.
//! Its body is the first Raft snapshot of the generation, or in version 1 only its map.

use bb_bfs::framing::{Framed, Framing};
use bb_bfs::ownership::cluster_of;
use bb_bfs::process_id::ProcessId;
use bb_bfs::{Bfs, BfsError, PRIVATE_DIRECTORY};
use bb_cluster::{ClusterMap, ClusterState};

const MAGIC: [u8; 4] = *b"BBRM";
const VERSION: u32 = 2;
const VERSION_MAP_ONLY: u32 = 1;

fn name(map: &ClusterMap, generation: u64) -> String {
    format!("restored-map.{}.{generation}", cluster_of(map))
}

/// Publishes a restored map. Fails with `EEXIST` if its generation has one.
pub(super) async fn publish(
    bfs: &dyn Bfs,
    writer: ProcessId,
    state: &ClusterState,
) -> Result<(), BfsError> {
    bfs.create_private(&name(&state.map, state.map.generation()), writer, encode(state)).await
}

/// Returns the first state of the latest generation, if that is later than the one of `known`.
pub(super) async fn latest_after(
    bfs: &dyn Bfs,
    known: &ClusterMap,
) -> Result<Option<ClusterState>, BfsError> {
    let mut latest = None;
    for generation in known.generation() + 1.. {
        let Some(state) = read(bfs, known, generation).await? else { break };
        latest = Some(state);
    }
    Ok(latest)
}

/// Returns the first state of a generation of the cluster of `known`.
pub(super) async fn read(
    bfs: &dyn Bfs,
    known: &ClusterMap,
    generation: u64,
) -> Result<Option<ClusterState>, BfsError> {
    let name = name(known, generation);
    let Some(bytes) = bfs.read_private(&name).await? else { return Ok(None) };
    let invalid = |why| BfsError::Unavailable(format!("{PRIVATE_DIRECTORY}/{name}: {why}"));
    let state = decode(&bytes).map_err(invalid)?;
    if state.map.cluster != known.cluster || state.map.generation() != generation {
        return Err(invalid("the map does not match the file's name".to_owned()));
    }
    Ok(Some(state))
}

fn encode(state: &ClusterState) -> Vec<u8> {
    Framing { magic: MAGIC, version: VERSION }.encode(&state.encode_snapshot())
}

fn decode(bytes: &[u8]) -> Result<ClusterState, String> {
    let framing = Framing { magic: MAGIC, version: VERSION };
    let Framed { version, body } = framing.decode(bytes).map_err(|error| error.to_string())?;
    let state = if version == VERSION_MAP_ONLY {
        ClusterMap::decode_map(body).map(|map| ClusterState { map, ..ClusterState::default() })
    } else {
        ClusterState::decode_snapshot(body)
    };
    state.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use bb_cluster::{NodeEntry, PartitionEntry};

    use super::*;

    #[test]
    fn record_round_trips_and_any_change_is_rejected() {
        let map = ClusterMap {
            epoch: 1,
            cluster: vec![1; 16],
            bfs: vec![2; 16],
            nodes: vec![NodeEntry { id: 1, log: vec![3; 16], voter: 1, ..NodeEntry::default() }],
            partitions: vec![PartitionEntry { config: 1, primary: 1, ..PartitionEntry::default() }],
            data: 1,
            region_log2: 26,
            lease_ms: 3_000,
            heartbeat_ms: 250,
            suspect_ms: 2_000,
            ..ClusterMap::default()
        };
        let state = ClusterState::new(map, bb_proto::Tick(0)).expect("a valid map");
        let bytes = encode(&state);
        let map_only = Framing { magic: MAGIC, version: VERSION_MAP_ONLY };
        assert_eq!(decode(&map_only.encode(&state.map.encode_map())).as_ref(), Ok(&state));
        assert_eq!(decode(&bytes), Ok(state));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(decode(&changed).is_err() && decode(&bytes[..at]).is_err(), "{at}");
        }
    }

    bb_fuzz::parser!(
        fuzz_restored_maps,
        [[&MAGIC[..], &VERSION.to_le_bytes(), &[0; 4]].concat()],
        |bytes: bytes| decode(bytes).is_ok() || bytes.starts_with(&MAGIC)
    );
}
