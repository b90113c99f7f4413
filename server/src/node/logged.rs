//! Reads what a stopped node's commit log says about the node, without changing the log.

use bb_blockstore::{KeptTable, Recovery, Superblock};
use bb_cluster::{ClusterMap, ClusterState, Command};
use bb_commitlog::{Layout, Options, dry_replay};
use bb_nvme::DeviceRef;
use bb_partition::replay::Replica;
use bb_runtime::{BufPool, Rt};

use super::StartError;
use super::admission::newest_map;
use super::replay::Replayed;
use super::start::with_expected_identity;

/// A node, as its commit log describes it.
#[derive(Clone, Debug)]
pub struct LoggedNode {
    /// The node id.
    pub node: u32,
    /// The last incarnation, or 0 if the node never started.
    pub incarnation: u64,
    /// The last cluster map that it knew.
    pub map: ClusterMap,
    /// Bytes that are not on the backing file system, in the partitions that it has a replica of.
    pub dirty_bytes: u64,
    /// The names of write-back trees in those partitions that differ on the backing file system.
    pub unpublished_names: u64,
    /// The chunk size that it was formatted with.
    pub chunk: bb_pgio::ChunkSize,
}

/// Replays `log` in memory. If `devices` is not empty, the log must belong to the first of them.
///
/// # Errors
/// [`StartError::Unfinished`] if the log's format did not finish, or any error of a replay.
pub async fn read_logged_node(
    rt: &Rt,
    pool: &BufPool,
    log: &DeviceRef,
    devices: &[Superblock],
) -> Result<LoggedNode, StartError> {
    let layout = Layout::read(log, pool).await?;
    let replay = async |ring| {
        let (mut replayed, own) = (Replayed::default(), devices_of_ring(layout, ring, devices));
        let options = with_expected_identity(Options::default(), &own);
        dry_replay(rt, pool, &layout.device(rt, log, ring)?, &options, &mut replayed).await?;
        Ok::<_, StartError>(replayed)
    };
    let replayed = replay(0).await?;
    // A format writes the node id last.
    if replayed.local.node().0 == 0 {
        return Err(StartError::Unfinished);
    }
    let stored = newest_map(&replayed)?;
    let map =
        map_after_commands(&replayed).filter(|map| map.epoch > stored.epoch).unwrap_or(stored);
    let (node, incarnation) = (replayed.local.node().0, replayed.local.incarnation().0);
    let chunk = replayed.local.chunk();
    let mut replicas = unsynced(replayed);
    for ring in 1..layout.rings() {
        replicas.extend(unsynced(replay(ring).await?));
    }
    let [dirty_bytes, unpublished_names] = [0, 1].map(|at| replicas.iter().map(|of| of[at]).sum());
    Ok(LoggedNode { node, incarnation, map, dirty_bytes, unpublished_names, chunk })
}

/// Replays the block table of one device in memory.
///
/// # Errors
/// Any error of a replay, such as that the device was formatted with another log.
pub async fn read_kept_table(
    rt: &Rt,
    pool: &BufPool,
    log: &DeviceRef,
    device: Superblock,
) -> Result<KeptTable, StartError> {
    let layout = Layout::read(log, pool).await?;
    let ring = layout.device(rt, log, layout.ring_of(device.nonce).unwrap_or(0))?;
    let options = with_expected_identity(Options::default(), &[device]);
    let mut replayed = Replayed::new(&[device]);
    dry_replay(rt, pool, &ring, &options, &mut replayed).await?;
    Ok(replayed.stores.remove(&device.device).map(Recovery::into_kept_table).unwrap_or_default())
}

/// The devices that must belong to a ring. Those of another log go to the first, which rejects them.
pub(super) fn devices_of_ring(layout: Layout, ring: u32, all: &[Superblock]) -> Vec<Superblock> {
    all.iter().filter(|one| layout.ring_of(one.nonce).unwrap_or(0) == ring).copied().collect()
}

/// The dirty bytes and the unpublished names of each replica.
fn unsynced(replayed: Replayed) -> Vec<[u64; 2]> {
    let of_replica = |mut replica: Replica| {
        // The last records may have been acknowledged, although the log does not say so.
        replica.commit_all();
        let counts = replica.state.regions.totals();
        let names = replica.state.names.trees().values().map(|tree| tree.differing + tree.changed);
        [counts.dirty + counts.pending, names.sum()]
    };
    replayed.partitions.finish().into_values().map(of_replica).collect()
}

/// The map after all commands in a voter's Raft log. A node stores its map in the background, so
/// the stored map may lack a node whose join was acknowledged just before a stop.
fn map_after_commands(replayed: &Replayed) -> Option<ClusterMap> {
    let voter = replayed.raft_log.recovered();
    let mut state = ClusterState::decode_snapshot(voter.machine()?.1).ok()?;
    for (position, bytes) in voter.commands() {
        let Ok(command) = Command::decode_command(bytes) else { break };
        state.execute(position.term, &command);
    }
    Some(state.map)
}
