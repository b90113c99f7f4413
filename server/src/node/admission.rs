//! The part of a start that concerns the node as a whole: the checks against the map, the new
//! incarnation and its lock on the backing file system.

use std::rc::Rc;
use std::time::Duration;

use bb_bfs::fencing::{LockError, LockTest, RENEWAL_INTERVAL, take_lock};
use bb_bfs::ownership::OwnershipError;
use bb_bfs::process_id::ProcessId;
use bb_bfs::{Bfs, BfsError};
use bb_blockstore::Uuid;
use bb_cluster::{ClusterMap, ClusterState, DeviceState};
use bb_commitlog::Log;
use bb_context::Context;
use bb_context::shard_id::ShardId;
use bb_erasure::{CodecId, codec};
use bb_membership::{LocalStore, MembershipInit, adopt_restored_map};
use bb_mutants::Mutant;
use bb_proto::{DeviceId, Incarnation, NodeId};

use super::replay::Replayed;
use super::shards::startup::{Admitted, FoundDevices};
use super::{NodeResources, Shard, StartError, StartTracker, old_copy};

/// The errors of a backing file system that pass without any change to this server: it is full,
/// out of inodes or read-only, or it has lost its own servers.
const PASSING_ERRORS: [i32; 8] = [
    libc::ENOSPC,
    libc::EDQUOT,
    libc::EROFS,
    libc::EIO,
    libc::ESTALE,
    libc::ENOTCONN,
    libc::ESHUTDOWN,
    libc::ETIMEDOUT,
];
/// Time between two attempts to create the lock file.
const LOCK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A callback that decides whether a process may start, before it changes any state.
pub type Admission<'a> = &'a dyn Fn(&ClusterMap, ProcessId) -> Result<(), StartError>;

/// Checks the devices of all shards and the backing file system against the map. Changes nothing.
pub(super) async fn check_node(
    resources: &NodeResources,
    log: &Log,
    shard: ShardId,
    replayed: &Replayed,
    found: &FoundDevices,
) -> Result<Admitted, StartError> {
    let (map, local) = (newest_map(replayed)?, &replayed.local);
    let node = local.node();
    if local.shards() != shard.count {
        let (formatted, rings) = (local.shards(), shard.count);
        let text = format!("the node has {formatted} shards, but its commit log has {rings} rings");
        return Err(StartError::Devices(text));
    }
    check_own_devices(&map, node, &resources.failed_devices)?;
    let mut map = with_failed_devices(map, &resources.failed_devices);
    check_devices(&map, node, log, found)?;
    check_bfs(&map, &*resources.bfs)?;
    match resources.bfs.check().await {
        // Start anyway, so that dirty data can be recovered.
        Err(error @ BfsError::Replaced(_)) => tracing::error!(%error, "refusing to serve files"),
        checked => checked?,
    }
    warn_if_codec_missing(&map);
    for entry in map.nodes.iter_mut().filter(|entry| entry.id == node.0) {
        entry.address = resources.address.0.to_string();
    }
    let incarnation = Incarnation(local.incarnation().0 + 1);
    let chunk = resources.memory.chunk.unwrap_or(local.chunk());
    Ok(Admitted { node, incarnation, map, tick: local.tick(), chunk })
}

/// Asks `admit`, and checks that the log, which has `mark`, is no old copy. Changes nothing.
pub(super) async fn check_start(
    ctx: &Context,
    admit: Admission<'_>,
    mark: u64,
) -> Result<(), StartError> {
    let mut checked = admit(&ctx.shared.map(), ctx.shared.process());
    if checked.is_ok() {
        checked = old_copy::check_mark(ctx, mark).await;
    }
    if matches!(checked, Err(StartError::Ownership(OwnershipError::OldCopy { .. }))) {
        old_copy::report_refusal(ctx).await;
    }
    checked
}

/// Tests the peers' locks, takes this incarnation's lock, and logs the incarnation.
pub(super) async fn begin_incarnation(
    ctx: &Context,
    replayed: &mut Replayed,
    resources: &NodeResources,
    tracker: &StartTracker,
) -> Result<MembershipInit, StartError> {
    lock_test(ctx, &ctx.shared.map()).at_start().await?;
    if resources.in_job {
        // The user waits for the job's instance, and needs the error at once.
        take_lock(&ctx.rt, &*ctx.bfs, ctx.shared.process()).await?;
    } else {
        take_lock_patiently(ctx, tracker).await?;
    }
    let local = std::mem::take(&mut replayed.local);
    let local = LocalStore::new(ctx.rt.clone(), ctx.log.clone(), local);
    local.begin_incarnation(ctx.shared.incarnation).await?;
    let mut raft_log = std::mem::take(&mut replayed.raft_log);
    adopt_restored_map(ctx, &local, &mut raft_log).await?;
    Ok(MembershipInit { local, raft_log, limits: resources.plan })
}

/// Takes this incarnation's lock, and waits for as long as the cause of a failure can pass. The
/// leader learns of the wait from `tracker`, and does not eject the node.
async fn take_lock_patiently(ctx: &Context, tracker: &StartTracker) -> Result<(), LockError> {
    loop {
        match take_lock(&ctx.rt, &*ctx.bfs, ctx.shared.process()).await {
            Err(LockError::Bfs(BfsError::Errno(errno))) if PASSING_ERRORS.contains(&errno) => {
                tracker.update(|own| own.bfs_errno = Some(errno));
                ctx.rt.sleep(LOCK_RETRY_DELAY).await;
            }
            result => {
                tracker.update(|own| own.bfs_errno = None);
                return result;
            }
        }
    }
}

impl Shard {
    /// Renews this process's lock, which an eviction or a remount can release, and keeps testing
    /// the peers' locks. If they are not visible, the server restarts and that start is refused.
    pub(super) async fn watch_locks(self: Rc<Self>) {
        let ctx = &self.ctx;
        self.membership().joined().await;
        for round in (0..).take_while(|_| !self.stopping.get()) {
            if let Err(error) = lock_test(ctx, &ctx.shared.map()).while_running(round).await {
                return self.membership().request_exit(error.to_string());
            }
            ctx.rt.sleep(RENEWAL_INTERVAL).await;
            if let Err(error) = ctx.bfs.hold_lock(ctx.shared.process()).await {
                tracing::debug!(%error, "cannot renew this process's lock; will retry");
            }
        }
    }
}

fn lock_test<'a>(ctx: &'a Context, map: &'a ClusterMap) -> LockTest<'a> {
    LockTest {
        rt: &ctx.rt,
        bfs: &*ctx.bfs,
        caller: &*ctx.caller,
        fencing: &ctx.shared.process_wide.fencing,
        map,
        this_node: Some(ctx.shared.node),
    }
}

/// Returns the newer of the maps in the Raft stream and in the node's local stream.
pub(super) fn newest_map(replayed: &Replayed) -> Result<ClusterMap, StartError> {
    let noted = replayed.local.map()?;
    let voted = replayed.raft_log.recovered().machine();
    let voted = voted.and_then(|(_, bytes)| ClusterState::decode_snapshot(bytes).ok());
    Ok(match voted {
        Some(state) if state.map.epoch > noted.epoch => state.map,
        _ => noted,
    })
}

/// Warns if this build lacks the cluster's erasure code. Reads still work while all data blocks are
/// available, so the operator would otherwise find out only when a device fails.
fn warn_if_codec_missing(map: &ClusterMap) {
    let id = CodecId(u8::try_from(map.codec).unwrap_or(u8::MAX));
    if let Err(error) = codec(id) {
        tracing::warn!(%error, "this build lacks the cluster's erasure code, so it cannot reconstruct lost blocks");
    }
}

/// Refuses to give up a device that is not this node's.
fn check_own_devices(map: &ClusterMap, me: NodeId, named: &[DeviceId]) -> Result<(), StartError> {
    let is_foreign = |id: &&DeviceId| map.device(**id).is_none_or(|entry| entry.node != me.0);
    let Some(id) = named.iter().find(is_foreign) else { return Ok(()) };
    let own = map.devices.iter().filter(|entry| entry.node == me.0 && !entry.retired);
    let own: Vec<u32> = own.map(|entry| entry.id).collect();
    let text = format!("cannot give up device {id}: node {me} has the devices {own:?}");
    Err(StartError::Devices(text))
}

/// Marks devices as failed in the local copy of the map. The epoch is unchanged: only the cluster
/// assigns epochs, and a node that claimed the next one would never fetch the real map of that
/// epoch.
fn with_failed_devices(mut map: ClusterMap, failed_devices: &[DeviceId]) -> ClusterMap {
    for entry in &mut map.devices {
        if failed_devices.contains(&DeviceId(entry.id)) && entry.state() != DeviceState::Failed {
            entry.set_state(DeviceState::Failed);
        }
    }
    map
}

/// Checks that the log and the devices belong to this map, and that every device not marked as
/// failed is present.
fn check_devices(
    map: &ClusterMap,
    me: NodeId,
    log: &Log,
    FoundDevices { superblocks, unusable }: &FoundDevices,
) -> Result<(), StartError> {
    if map.cluster != log.identity().cluster.0 {
        return Err(StartError::Devices(
            "the cluster map in the commit log belongs to another cluster".to_owned(),
        ));
    }
    for superblock in superblocks {
        let name = format!("device {}", superblock.device);
        // An id that the map lacks is from an interrupted addition.
        let differs = map.device(superblock.device).is_some_and(|entry| {
            entry.uuid != superblock.uuid.0 || entry.incarnation != superblock.incarnation.0
        });
        if differs && !Mutant::TrustAnyDevice.is_active() {
            let text = format!("{name} (UUID {}) is not in the cluster map", superblock.uuid);
            return Err(StartError::Devices(text));
        }
    }
    let missing: Vec<u32> = map
        .devices
        .iter()
        .filter(|entry| entry.node == me.0 && entry.state() != DeviceState::Failed)
        .map(|entry| entry.id)
        .filter(|id| !superblocks.iter().any(|s| s.device.0 == *id))
        .collect();
    if missing.is_empty() {
        for (name, why) in unusable {
            tracing::warn!(
                name,
                why,
                "starting without an unusable device; all active devices are present. To use a \
                 new one, run `bbadm device add`"
            );
        }
        return Ok(());
    }
    let mut text = format!("devices {missing:?} of the cluster map are missing");
    for (_, why) in unusable {
        text.push_str(". ");
        text.push_str(why);
    }
    text.push_str(
        ". Restore them, or start with --give-up N for each to mark it as failed permanently; \
         reads then reconstruct its data from parity",
    );
    let unusable = unusable.iter().map(|(name, _)| name.clone()).collect();
    Err(StartError::MissingDevices { text, unusable })
}

/// Checks that the backing file system belongs to the cluster.
///
/// # Errors
/// [`StartError::WrongBfs`].
pub fn check_bfs(map: &ClusterMap, bfs: &dyn Bfs) -> Result<(), StartError> {
    let found = bfs.uuid();
    let expected: [u8; 16] = map.bfs.as_slice().try_into().unwrap_or_default();
    if found == expected {
        return Ok(());
    }
    Err(StartError::WrongBfs { found: Uuid(found), expected: Uuid(expected) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marking_devices_failed_locally_keeps_the_epoch() {
        let device = |id| bb_cluster::DeviceEntry { id, ..Default::default() };
        let devices = vec![device(1), device(2)];
        let map = ClusterMap { epoch: 7, devices, ..ClusterMap::default() };
        let left = with_failed_devices(map, &[DeviceId(2)]);
        let failed: Vec<bool> =
            left.devices.iter().map(|entry| entry.state() == DeviceState::Failed).collect();
        assert_eq!((left.epoch, failed), (7, vec![false, true]));
    }
}
