//! Node start-up. The order of the steps matters:
//!
//! 1. Identify the devices by their superblocks, and replay the log into tables.
//! 2. Check the devices and the backing file system against the map.
//! 3. Test that the running peers' locks on the backing file system are visible here. Then take the
//!    new incarnation's lock, and log the incarnation.
//! 4. Read and verify the blocks that may be torn.
//! 5. Start serving.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{ClusterMap, ClusterState, DeviceState, PlanLimits};
use bb_commitlog::{ClusterUuid, Log, Options};
use bb_erasure::{CodecId, codec};
use bb_mutants::Mutant;
use bb_nvme::DeviceRef;
use bb_proto::{DeviceId, Incarnation, NodeId};
use bb_runtime::{BufPool, Rt};
use bb_transport::{Address, Caller};

use super::devices::DeviceChanges;
use super::replay::Replayed;
use super::stores::Stores;
use super::{Node, StartError};
use crate::auth::signer::SecurityConfig;
use crate::bfs::{Bfs, BfsError};
use crate::blockstore::{self, BlockStore, Env, Expected, RecoveryProgress, Superblock, Uuid};
use crate::context::{Context, Shared};
use crate::fencing::{LockTest, RENEWAL_INTERVAL, take_lock};
use crate::files::{FileService, StrandedService};
use crate::lost::LostService;
use crate::membership::{LocalStore, Membership, MembershipInit};
use crate::namespace::{FindPartition, NamespaceService, SessionService, WriteThrough};
use crate::partition::replication::journal::Journal;
use crate::partition::{HostConfig, OnServe, PartitionHost, background};
use crate::process_id::ProcessId;
use crate::residency::ResidencyService;
use crate::scrub::Scrubber;

/// The default session lease. It outlasts several lost renewals and a server restart.
pub const SESSION_LEASE: Duration = Duration::from_secs(60);

/// The resources and settings from which a node is started.
pub struct NodeResources {
    /// The listen address. It replaces the one in the map.
    pub address: Address,
    /// The node's additional endpoints.
    pub rails: Vec<bb_proto::Rail>,
    /// The buffer pool.
    pub pool: BufPool,
    /// The commit log's device.
    pub log: DeviceRef,
    /// Options for opening the log. Start-up fills in the expected identity.
    pub log_options: Options,
    /// The data devices, in any order.
    pub devices: Vec<DeviceRef>,
    /// The name and error of each data device that could not be opened. The node starts without
    /// them if all its active devices are present.
    pub unusable: Vec<(String, String)>,
    /// Devices that the operator marks as failed. Reads reconstruct their blocks.
    pub failed_devices: Vec<DeviceId>,
    /// The backing file system.
    pub bfs: Rc<dyn Bfs>,
    /// Sends requests to any node, including this one.
    pub caller: Rc<dyn Caller>,
    /// Settings of the block stores.
    pub blocks: blockstore::BlockStoreConfig,
    /// A session expires after this long without a renewal. It is also the grace period in which
    /// clients reclaim their open files after a restart.
    pub session_lease: Duration,
    /// Settings of the partitions. The memory budget is taken from `metadata_bytes_max`.
    pub host: HostConfig,
    /// Memory limit for metadata. See invariant 16 (metadata budget).
    pub metadata_bytes_max: u64,
    /// Rate limits of the planner, used while this node is the leader.
    pub plan: PlanLimits,
    /// The key and group database for authorizing clients. `None` means that clients are trusted.
    pub security: Option<SecurityConfig>,
}

/// A callback that reports the recovery progress of a device.
pub type RecoveryCallback<'a> = &'a dyn Fn(&str, RecoveryProgress);

/// A callback that decides whether a process may start, before it changes any state.
pub type Admission<'a> = &'a dyn Fn(&ClusterMap, ProcessId) -> Result<(), StartError>;

impl Node {
    /// Starts a node. It can handle requests when this returns.
    ///
    /// # Errors
    /// [`StartError`]. Nothing was served and nothing was lost.
    pub async fn start(
        rt: &Rt,
        resources: NodeResources,
        on_progress: RecoveryCallback<'_>,
    ) -> Result<Rc<Self>, StartError> {
        Self::start_if(rt, resources, &|_, _| Ok(()), on_progress).await
    }

    /// Like [`Self::start`], if `admit` agrees.
    ///
    /// # Errors
    /// As for [`Self::start`], or the error of `admit`.
    pub async fn start_if(
        rt: &Rt,
        mut resources: NodeResources,
        admit: Admission<'_>,
        on_progress: RecoveryCallback<'_>,
    ) -> Result<Rc<Self>, StartError> {
        let (superblocks, devices) = identify(&mut resources).await?;
        let mut replayed = Replayed::new(&superblocks);
        let log = open_log(rt, &resources, &superblocks, &mut replayed).await?;
        let map = newest_map(&replayed)?;
        check_own_devices(&map, replayed.local.node(), &resources.failed_devices)?;
        let map = with_failed_devices(map, &resources.failed_devices);
        check_devices(&map, replayed.local.node(), &superblocks, &log, &resources.unusable)?;
        check_bfs(&map, &*resources.bfs)?;
        match resources.bfs.check().await {
            // Start anyway, so that dirty data can be recovered.
            Err(error @ BfsError::Replaced(_)) => {
                tracing::error!(%error, "refusing to serve files");
            }
            checked => checked?,
        }
        warn_if_codec_missing(&map);
        let metadata_bytes_max = metadata_budget(resources.metadata_bytes_max, &log);
        let ctx = context(rt, &resources, log, &replayed, map);
        admit(&ctx.shared.map(), ctx.shared.process())?;
        lock_test(&ctx, &ctx.shared.map()).at_start().await?;
        take_lock(rt, &*ctx.bfs, ctx.shared.process()).await?;
        let local = std::mem::take(&mut replayed.local);
        let local = LocalStore::new(rt.clone(), ctx.log.clone(), local);
        local.begin_incarnation(ctx.shared.incarnation).await?;
        crate::membership::adopt_restored_map(&ctx, &local, &mut replayed.raft_log).await?;
        let stores = recover_stores(&ctx, &resources, &mut replayed, devices, on_progress).await?;
        let journal: Rc<dyn Journal> = ctx.log.clone();
        let host_config = HostConfig {
            metadata_bytes_max,
            bfs_file_size_max: ctx.bfs.properties().file_size_max,
            // Serve a partition only once the map names this incarnation as its primary.
            serve_at_once: false,
            ..resources.host
        };
        let states = replayed.partitions.finish();
        let partitions = PartitionHost::new((&ctx).into(), &journal, host_config, states);
        let files = FileService::new((&ctx).into(), resources.session_lease);
        let namespace: Rc<dyn NamespaceService> = WriteThrough::new((&ctx).into());
        let sessions = {
            let host = partitions.clone();
            let find: FindPartition = Rc::new(move |id| host.partition(id));
            let lease = resources.session_lease;
            SessionService::new((&ctx).into(), find, namespace.clone(), files.clone(), lease)
        };
        let residency = ResidencyService::new(ctx.clone(), partitions.clone(), files.clone());
        let raft_log = std::mem::take(&mut replayed.raft_log);
        let membership =
            Membership::new(&ctx, MembershipInit { local, raft_log, limits: resources.plan })?;
        let on_serve = on_serve(&namespace, &files, &sessions, &residency);
        partitions.attach_membership(Rc::new(membership.clone()), on_serve);
        let node = Rc::new(Self {
            scrubber: Scrubber::new((&ctx).into(), partitions.clone()),
            lost: LostService::new(
                (&ctx).into(),
                files.clone(),
                partitions.clone(),
                membership.clone(),
            ),
            ctx,
            membership,
            stranded: StrandedService::new(files.clone(), partitions.clone()),
            stores: Stores::new(stores),
            device_changes: DeviceChanges::new(resources.blocks),
            additions: Default::default(),
            partitions,
            files,
            sessions,
            residency,
            metadata_bytes_max,
            bfs_probe: Rc::default(),
            log_unmapper: Rc::default(),
            stopping: false.into(),
            requests: std::cell::RefCell::default(),
        });
        node.start_background();
        node.mark_devices_failed(resources.failed_devices);
        Ok(node)
    }

    /// Marks the operator's `--give-up` devices as failed in the map, once this node has joined.
    fn mark_devices_failed(&self, devices: Vec<DeviceId>) {
        let membership = self.membership.clone();
        self.ctx.rt.spawn(async move {
            membership.joined().await;
            for device in devices {
                membership.mark_device_failed(device).await;
            }
        });
    }

    fn start_background(self: &Rc<Self>) {
        let rt = &self.ctx.rt;
        rt.spawn(self.clone().run_checkpoints());
        self.start_log_unmap();
        self.stores.values().for_each(|store| self.start_store(&store));
        rt.spawn(self.clone().watch_devices());
        rt.spawn(background::run(Rc::downgrade(&self.partitions)));
        self.partitions.start_rebuild();
        let served = self.partitions.clone();
        rt.spawn(self.sessions.clone().expire(move || served.partitions().collect()));
        self.residency.start();
        let node = self.clone();
        rt.spawn(self.residency.clone().run_engine(move || node.space()));
        self.scrubber.spawn_tasks();
        rt.spawn(self.stranded.clone().run());
        let node = self.clone();
        self.lost.start(move || node.stores.values().for_each(|store| store.start_recheck()));
        self.membership.start(&self.partitions);
        rt.spawn(self.clone().watch_locks());
        rt.spawn(self.membership.clone().watch_for_restore(self.ctx.bfs.clone()));
    }

    /// Starts the background work of a store, at start-up or when its device is added.
    pub(super) fn start_store(self: &Rc<Self>, store: &Rc<BlockStore>) {
        self.watch_device_failure(store.superblock().device, store);
        store.start();
        store.start_recheck();
    }

    /// Renews this process's lock, which an eviction or a remount can release, and keeps testing
    /// the peers' locks. If they are not visible, the server restarts and that start is refused.
    async fn watch_locks(self: Rc<Self>) {
        let ctx = &self.ctx;
        self.membership.joined().await;
        for round in (0..).take_while(|_| !self.stopping.get()) {
            if let Err(error) = lock_test(ctx, &ctx.shared.map()).while_running(round).await {
                return self.membership.request_exit(error.to_string());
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
        fencing: &ctx.shared.fencing,
        map,
        this_node: Some(ctx.shared.node),
    }
}

/// Returns the hook that runs when this node becomes a partition's primary. It recovers the
/// partition's services as after a restart.
fn on_serve(
    namespace: &Rc<dyn NamespaceService>,
    files: &Rc<FileService>,
    sessions: &Rc<SessionService>,
    residency: &Rc<ResidencyService>,
) -> OnServe {
    let (namespace, files) = (namespace.clone(), files.clone());
    let (sessions, residency) = (Rc::downgrade(sessions), Rc::downgrade(residency));
    Box::new(move |partition| {
        files.begin_grace(partition.id());
        namespace.clone().resume(partition);
        files.resume(partition);
        if let Some(sessions) = sessions.upgrade() {
            sessions.begin_lease(partition);
        }
        if let Some(residency) = residency.upgrade() {
            residency.resume(partition);
        }
    })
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

type Devices = BTreeMap<DeviceId, DeviceRef>;

/// Reads the superblocks. A device is added to `unusable` if its superblock cannot be read, or if
/// it was formatted with another log: it may be a used drive that has not been added yet.
async fn identify(resources: &mut NodeResources) -> Result<(Vec<Superblock>, Devices), StartError> {
    let log = bb_commitlog::read_identity(&resources.log, &resources.pool).await?;
    let expected = Expected { cluster: Uuid(log.cluster.0), nonce: log.nonce };
    let mut formatted = Vec::new();
    for device in &resources.devices {
        let name = device.info().name.clone();
        match blockstore::read_superblock(device, &resources.pool).await {
            Ok(found) => formatted.push((found.check(&name, &expected), name, found, device)),
            Err(error) => resources.unusable.push((name, error.to_string())),
        }
    }
    // If no device matches, the log is more likely the wrong one, and opening it reports that.
    let is_right_log = formatted.iter().any(|(checked, ..)| checked.is_ok());
    let mut superblocks: Vec<Superblock> = Vec::new();
    let mut devices = BTreeMap::new();
    for (checked, name, superblock, device) in formatted {
        if let Some(error) = checked.err().filter(|_| is_right_log) {
            resources.unusable.push((name, error.to_string()));
            continue;
        }
        if devices.insert(superblock.device, device.clone()).is_some() {
            let text = format!(
                "{name} has the same device id as another configured device (UUID {}); \
                     remove the duplicate from the configuration",
                superblock.uuid
            );
            return Err(StartError::Devices(text));
        }
        superblocks.push(superblock);
    }
    Ok((superblocks, devices))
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

impl Node {
    /// Marks the device as failed in the map when it fails. Clients then stop placing blocks on it
    /// and reconstruct the blocks that it held.
    fn watch_device_failure(self: &Rc<Self>, id: DeviceId, store: &BlockStore) {
        let node = Rc::downgrade(self);
        store.on_failure(move |why| {
            let Some(node) = node.upgrade() else { return };
            tracing::error!(device = %id, why, "data device failed; marking it as failed in the cluster map");
            let rt = node.ctx.rt.clone();
            rt.spawn(async move {
                // The map from the log may lack a device that was added just before a crash.
                node.membership.joined().await;
                node.membership.mark_device_failed(id).await;
            });
        });
    }
}

async fn open_log(
    rt: &Rt,
    resources: &NodeResources,
    superblocks: &[Superblock],
    replayed: &mut Replayed,
) -> Result<Log, StartError> {
    let options = with_expected_identity(resources.log_options.clone(), superblocks);
    Ok(Log::open(rt, &resources.pool, &resources.log, options, replayed).await?)
}

/// Returns options that reject a log belonging to other devices, before replay starts.
pub(super) fn with_expected_identity(mut options: Options, superblocks: &[Superblock]) -> Options {
    let first = superblocks.first();
    if let Some(first) = first.filter(|_| !Mutant::TrustAnyDevice.is_active()) {
        options.expect.cluster = Some(ClusterUuid(first.cluster.0));
        options.expect.nonce = Some(first.nonce);
    }
    options
}

/// Checks that the devices belong to this log and this map, and that every device not marked as
/// failed is present.
fn check_devices(
    map: &ClusterMap,
    me: NodeId,
    superblocks: &[Superblock],
    log: &Log,
    unusable: &[(String, String)],
) -> Result<(), StartError> {
    let identity = log.identity();
    let ClusterUuid(cluster) = identity.cluster;
    if map.cluster != cluster {
        return Err(StartError::Devices(
            "the cluster map in the commit log belongs to another cluster".to_owned(),
        ));
    }
    let expected = Expected { cluster: Uuid(cluster), nonce: identity.nonce };
    for superblock in superblocks {
        let name = format!("device {}", superblock.device);
        superblock.check(&name, &expected)?;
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
    Err(StartError::Devices(text))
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

/// Limits the metadata budget to what the log can checkpoint, which is a quarter of the ring. A
/// third of that is reserved for replicas taken over from failed nodes, and for backups, whose
/// primaries cannot see this log's usage.
fn metadata_budget(wanted_bytes: u64, log: &Log) -> u64 {
    let ring_bytes = log.usage().ring_bytes;
    let log_bytes = ring_bytes / 6;
    if log_bytes < wanted_bytes {
        tracing::info!(
            "the {} MiB commit log limits metadata to {} MiB (metadata_memory is {} MiB)",
            ring_bytes >> 20,
            log_bytes >> 20,
            wanted_bytes >> 20
        );
    }
    wanted_bytes.min(log_bytes)
}

fn context(
    rt: &Rt,
    resources: &NodeResources,
    log: Log,
    replayed: &Replayed,
    mut map: ClusterMap,
) -> Context {
    let incarnation = Incarnation(replayed.local.incarnation().0 + 1);
    let node = replayed.local.node();
    for entry in map.nodes.iter_mut().filter(|entry| entry.id == node.0) {
        entry.address = resources.address.0.to_string();
    }
    let tick = replayed.local.tick();
    resources.caller.set_cluster(map.cluster.clone());
    resources.caller.set_rails(&map.rails());
    let mut shared = Shared::new(rt, node, resources.address.clone(), incarnation, map, tick);
    shared.rails.clone_from(&resources.rails);
    if let Some(security) = &resources.security {
        shared.enable_auth(security.clone());
    }
    Context {
        rt: rt.clone(),
        pool: resources.pool.clone(),
        log: Rc::new(log),
        caller: resources.caller.clone(),
        bfs: resources.bfs.clone(),
        shared: Rc::new(shared),
    }
}

async fn recover_stores(
    ctx: &Context,
    resources: &NodeResources,
    replayed: &mut Replayed,
    devices: BTreeMap<DeviceId, DeviceRef>,
    on_progress: RecoveryCallback<'_>,
) -> Result<BTreeMap<DeviceId, Rc<BlockStore>>, StartError> {
    let mut stores = BTreeMap::new();
    for (id, device) in devices {
        let map = ctx.shared.map();
        if map.device(id).is_some_and(|entry| entry.state() == DeviceState::Failed) {
            // A failed device returns only after a format, under a new id.
            replayed.stores.remove(&id);
            continue;
        }
        let Some(recovery) = replayed.stores.remove(&id) else { continue };
        let name = device.info().name.clone();
        let (store, _report) = recovery
            .finish(Env::from(ctx), device, resources.blocks.clone(), |progress| {
                on_progress(&name, progress);
            })
            .await?;
        stores.insert(id, store);
    }
    Ok(stores)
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
