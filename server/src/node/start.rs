//! The start of a shard. Steps 2 and 3 concern the node, and only its first shard runs them. The order of the steps matters:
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

use bb_bfs::Bfs;
use bb_blockstore::{BlockStore, Env, Expected, Superblock, Uuid};
use bb_cluster::{DeviceState, PlanLimits};
use bb_commitlog::{ClusterUuid, Log, Options};
use bb_context::auth::signer::SecurityConfig;
use bb_context::shard_id::ShardId;
use bb_context::{Context, ProcessWide, Shared};
use bb_files::lost::LostService;
use bb_files::{FileService, StrandedService};
use bb_membership::{Membership, MembershipInit};
use bb_mutants::Mutant;
use bb_namespace::leases::LeaseService;
use bb_namespace::write_back::{NameHost, TreeBfs, WriteBack};
use bb_namespace::{FindPartition, Namespace, NamespaceService, SessionService};
use bb_nvme::DeviceRef;
use bb_partition::replication::journal::Journal;
use bb_partition::scrub::Scrubber;
use bb_partition::{HostConfig, OnServe, PartitionHost, background};
use bb_proto::DeviceId;
use bb_residency::ResidencyService;
use bb_runtime::{BufPool, Rt};
use bb_transport::{Address, Caller};

use super::admission::{Admission, begin_incarnation, check_node, check_start};
use super::devices::DeviceChanges;
use super::failed_devices::FailedDevices;
use super::replay::Replayed;
use super::shards::startup::{Admitted, FoundDevices, Startup};
use super::shards::{Links, ShardWiring};
use super::stores::Stores;
use super::{Shard, StartError, StartTracker};
use crate::rebalance::Rebalancer;
use crate::sizing::MemorySettings;
use crate::transfers::TransferService;

/// The default session lease. It outlasts several lost renewals and a server restart.
pub const SESSION_LEASE: Duration = Duration::from_secs(60);

/// The resources and settings from which a shard is started.
pub struct NodeResources {
    /// The listen address. It replaces the one in the map.
    pub address: Address,
    /// The node's additional endpoints.
    pub rails: Vec<bb_proto::Rail>,
    /// The node's slice. It replaces the one in the map.
    pub slice: String,
    /// The node's failure domain, or an empty string.
    pub domain: String,
    /// The buffer pool.
    pub pool: BufPool,
    /// The shard's ring of the commit log.
    pub log: DeviceRef,
    /// Options for opening the log. Start-up fills in the expected identity.
    pub log_options: Options,
    /// The shard's data devices, in any order.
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
    pub blocks: bb_blockstore::BlockStoreConfig,
    /// A session expires after this long without a renewal. It is also the grace period in which
    /// clients reclaim their open files after a restart.
    pub session_lease: Duration,
    /// True in an ad hoc instance.
    pub in_job: bool,
    /// Settings of the partitions. The memory budget follows from `memory`.
    pub host: HostConfig,
    /// The memory of the whole node. See invariant 16 (metadata budget).
    pub memory: MemorySettings,
    /// Rate limits of the planner, used while this node is the leader.
    pub plan: PlanLimits,
    /// The key and group database for authorizing clients. `None` means that clients are trusted.
    pub security: Option<SecurityConfig>,
}

impl Shard {
    /// Starts a shard. All shards of a node must be started together. The node can handle requests
    /// when this has returned for the first shard.
    ///
    /// # Errors
    /// [`StartError`]. Nothing was served and nothing was lost.
    pub async fn start(
        rt: &Rt,
        resources: NodeResources,
        wiring: ShardWiring,
    ) -> Result<Rc<Self>, StartError> {
        Self::start_if(rt, resources, wiring, &|_, _| Ok(())).await
    }

    /// Like [`Self::start`], if `admit` agrees. Only the first shard calls it.
    ///
    /// # Errors
    /// As for [`Self::start`], or the error of `admit`.
    pub async fn start_if(
        rt: &Rt,
        mut resources: NodeResources,
        mut wiring: ShardWiring,
        admit: Admission<'_>,
    ) -> Result<Rc<Self>, StartError> {
        let recovered = Self::recover(rt, &mut resources, &mut wiring, admit);
        let (shard, init) = match Box::pin(recovered).await {
            Ok(recovered) => recovered,
            Err(error) => return Err(wiring.fail(error)),
        };
        wiring.startup.finish().await?;
        shard.links.attach(&shard, wiring.inbox);
        if let Some(init) = init {
            let membership = Membership::new(&shard.ctx, init)?;
            shard.membership.get_or_init(|| membership).start(shard.links.clone());
            rt.spawn(shard.clone().watch_locks());
            rt.spawn(shard.clone().keep_marking());
            rt.spawn(shard.membership().clone().exit_on_down_notice(shard.ctx.bfs.clone()));
            rt.spawn(shard.membership().clone().find_moved_peers(shard.ctx.bfs.clone()));
            rt.spawn(shard.membership().clone().finish_upgrade());
            rt.spawn(shard.membership().clone().report_blockers());
            rt.spawn(shard.membership().clone().watch_for_restore(shard.ctx.bfs.clone()));
            rt.spawn(super::activity::record(rt.clone(), Rc::downgrade(&shard)));
            rt.spawn(shard.tree_registry().resume_interrupted());
            rt.spawn(shard.keep_registry().supervise());
            rt.spawn(shard.rule_registry().expire());
            rt.spawn(shard.clone().record_waits());
            shard.mark_devices_failed(resources.failed_devices);
        }
        shard.start_background();
        Ok(shard)
    }

    /// Runs steps 1 to 4. The first shard also gets the inputs of the membership service.
    async fn recover(
        rt: &Rt,
        resources: &mut NodeResources,
        wiring: &mut ShardWiring,
        admit: Admission<'_>,
    ) -> Result<(Rc<Self>, Option<MembershipInit>), StartError> {
        let (superblocks, devices) = identify(resources, wiring).await?;
        let mut replayed = Replayed::new(&superblocks);
        replayed.keeps_absent = true;
        replayed.tracker = Some(wiring.tracker.clone());
        let log = open_log(rt, resources, wiring, &superblocks, &mut replayed).await?;
        wiring.tracker.update(|own| (own.is_replayed, own.devices) = (true, devices.len() as u64));
        let mut found = FoundDevices { superblocks, unusable: resources.unusable.clone() };
        let (id, process_wide) = (wiring.id, wiring.process_wide.clone());
        let context = |admitted| context(rt, resources, log.clone(), id, process_wide, admitted);
        let (ctx, init) = match &mut wiring.startup {
            Startup::Other(first) => (context(first.report(found).await?), None),
            Startup::First(others) => {
                for other in others.iter_mut() {
                    other.add_devices(&mut found).await?;
                }
                let ctx = context(check_node(resources, &log, id, &replayed, &found).await?);
                check_start(&ctx, admit, replayed.local.mark()).await?;
                let init =
                    begin_incarnation(&ctx, &mut replayed, resources, &wiring.tracker).await?;
                let Shared { node, incarnation, chunk, .. } = *ctx.shared;
                for other in others {
                    let (map, tick) = ((*ctx.shared.map()).clone(), ctx.shared.tick());
                    other.admit(Admitted { node, incarnation, map, tick, chunk });
                }
                (ctx, Some(init))
            }
        };
        let stores =
            recover_stores(&ctx, resources, &mut replayed, devices, &wiring.tracker).await?;
        Ok((Self::assemble(ctx, resources, wiring, replayed, stores), init))
    }

    fn assemble(
        ctx: Context,
        resources: &NodeResources,
        wiring: &ShardWiring,
        replayed: Replayed,
        stores: BTreeMap<DeviceId, Rc<BlockStore>>,
    ) -> Rc<Self> {
        let failed_devices = FailedDevices::default();
        for (id, recovery) in replayed.stores {
            wiring.devices.insert(id, wiring.id.index);
            failed_devices.keep(id, recovery.into_kept_table());
        }
        let trees = WriteBack::new((&ctx).into(), &resources.host);
        let ctx = Context { bfs: Rc::new(TreeBfs::new(trees.clone())), ..ctx };
        let budgets = super::space::budgets(resources.memory, &ctx);
        let metadata_bytes_max = budgets.metadata_bytes / u64::from(wiring.id.count);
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
        let namespace = Namespace::new((&ctx).into(), trees.clone());
        let leases = LeaseService::new(&ctx, namespace.clone(), metadata_bytes_max);
        let namespace: Rc<dyn NamespaceService> = namespace;
        let sessions = {
            let host = partitions.clone();
            let find: FindPartition = Rc::new(move |id| host.partition(id));
            let lease = resources.session_lease;
            SessionService::new(
                (&ctx).into(),
                find,
                namespace.clone(),
                files.clone(),
                lease,
                metadata_bytes_max,
            )
        };
        if resources.in_job {
            sessions.follow_connections();
        }
        let residency = ResidencyService::new(ctx.clone(), partitions.clone(), files.clone());
        residency.attach(trees.clone());
        let names = NameHost::new(
            &ctx,
            trees.clone(),
            partitions.clone(),
            files.clone(),
            residency.clone(),
            metadata_bytes_max,
        );
        let links = Links::new(wiring.id, wiring.inboxes.clone());
        let transfers =
            TransferService::new(ctx.rt.clone(), ctx.shared.clone(), metadata_bytes_max);
        let on_serve =
            on_serve(&namespace, &files, &sessions, &residency, &leases, transfers.clone());
        partitions.attach_membership(links.clone(), on_serve);
        Rc::new(Self {
            rebalancer: Rebalancer::new((&ctx).into(), partitions.clone()),
            scrubber: Scrubber::new((&ctx).into(), partitions.clone()),
            lost: LostService::new((&ctx).into(), files.clone(), partitions.clone(), links.clone()),
            throttle: bb_files::throttle::Throttle::new((&ctx).into()),
            coordinator: crate::qos::Coordinator::new(&ctx.rt, ctx.shared.clone()),
            ctx,
            links,
            device_table: wiring.devices.clone(),
            membership: Default::default(),
            supervision: Default::default(),
            stranded: StrandedService::new(files.clone(), partitions.clone()),
            stores: Stores::new(stores),
            device_changes: DeviceChanges::new(resources.blocks.clone()),
            failed_devices,
            additions: Default::default(),
            keep_runners: Rc::default(),
            refuses_writes: Default::default(),
            partitions,
            files,
            sessions,
            leases,
            transfers,
            trees,
            names,
            namespace,
            residency,
            metadata_bytes_max,
            block_table_bytes_max: budgets.block_table_bytes,
            bfs_probe: Rc::default(),
            write_probe: Rc::default(),
            mount_monitor: Rc::default(),
            log_unmapper: Rc::default(),
            block_check: Default::default(),
            stopping: false.into(),
            history: Default::default(),
            requests: std::cell::RefCell::default(),
        })
    }

    /// Marks the operator's `--give-up` devices as failed in the map, once this node has joined.
    fn mark_devices_failed(&self, devices: Vec<DeviceId>) {
        let membership = self.membership().clone();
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
        rt.spawn(bb_membership::sample_unresponsive_peers(self.ctx.clone()));
        self.start_log_unmap();
        self.stores.values().for_each(|store| self.start_store(&store));
        rt.spawn(self.clone().check_blocks(self.ctx.log.head()));
        rt.spawn(self.clone().watch_devices());
        rt.spawn(self.clone().drop_unneeded_tables());
        rt.spawn(background::run(Rc::downgrade(&self.partitions)));
        self.partitions.start_rebuild();
        self.rebalancer.start();
        let served = self.partitions.clone();
        let residency = self.residency.clone();
        rt.spawn(self.sessions.clone().expire(
            Box::new(move || served.partitions().collect()),
            Box::new(move || residency.has_full_device()),
        ));
        self.residency.start();
        rt.spawn(NameHost::run(Rc::downgrade(&self.names), rt.clone()));
        let node = self.clone();
        let links = self.links.clone();
        let report = async move |own| {
            links.call(0, async |first| first.residency.report_shard(own).await).await
        };
        rt.spawn(self.residency.clone().run_engine(move || node.space(), report));
        self.scrubber.spawn_tasks();
        rt.spawn(self.stranded.clone().run());
        let node = self.clone();
        self.lost.start(move || node.stores.values().for_each(|store| store.start_recheck()));
        rt.spawn(self.clone().report_rebuild());
        self.start_supervision();
    }

    /// Starts the background work of a store, at start-up or when its device is added.
    pub(super) fn start_store(self: &Rc<Self>, store: &Rc<BlockStore>) {
        let shard = Rc::downgrade(self);
        let id = store.superblock().device;
        store.on_failure(move |_| {
            if let Some(shard) = shard.upgrade() {
                shard.give_up_when_safe(id);
            }
        });
        self.divide_block_table_budget();
        store.start();
        store.start_recheck();
    }
}

/// Returns the hook that runs when this node becomes a partition's primary. It recovers the
/// partition's services as after a restart.
fn on_serve(
    namespace: &Rc<dyn NamespaceService>,
    files: &Rc<FileService>,
    sessions: &Rc<SessionService>,
    residency: &Rc<ResidencyService>,
    leases: &Rc<LeaseService>,
    transfers: Rc<TransferService>,
) -> OnServe {
    let (namespace, files, leases) = (namespace.clone(), files.clone(), leases.clone());
    let (sessions, residency) = (Rc::downgrade(sessions), Rc::downgrade(residency));
    Box::new(move |partition| {
        files.begin_grace(partition);
        leases.begin_grace(partition.id());
        namespace.clone().resume(partition);
        files.resume(partition);
        transfers.resume(partition);
        if let Some(sessions) = sessions.upgrade() {
            sessions.begin_lease(partition);
        }
        if let Some(residency) = residency.upgrade() {
            residency.resume(partition);
        }
    })
}

type Devices = BTreeMap<DeviceId, DeviceRef>;

/// Reads the superblocks. A device is added to `unusable` if its superblock cannot be read, or if
/// it was formatted with another log: it may be a used drive that has not been added yet.
async fn identify(
    resources: &mut NodeResources,
    wiring: &ShardWiring,
) -> Result<(Vec<Superblock>, Devices), StartError> {
    let log = bb_commitlog::read_identity(&resources.log, &resources.pool).await?;
    let expected = Expected { cluster: Uuid(log.cluster.0), nonce: log.nonce };
    let mut formatted = Vec::new();
    for device in &resources.devices {
        let name = device.info().name.clone();
        match bb_blockstore::read_superblock(device, &resources.pool).await {
            Ok(found) => formatted.push((found.check(&name, &expected), name, found, device)),
            Err(error) => resources.unusable.push((name, error.to_string())),
        }
    }
    // If no device matches, the log is more likely the wrong one, and opening it reports that.
    let is_right_log =
        formatted.iter().any(|(checked, ..)| checked.is_ok()) || !wiring.devices.is_empty();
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

/// Replays the shard's ring, and checks that its devices belong to it.
async fn open_log(
    rt: &Rt,
    resources: &NodeResources,
    wiring: &ShardWiring,
    superblocks: &[Superblock],
    replayed: &mut Replayed,
) -> Result<Rc<Log>, StartError> {
    let mut options = with_expected_identity(resources.log_options.clone(), superblocks);
    options.expect.log = wiring.ring.map(|ring| ring.log).or(options.expect.log);
    let log = Log::open(rt, &resources.pool, &resources.log, options, replayed).await?;
    let expected =
        Expected { cluster: Uuid(log.identity().cluster.0), nonce: log.identity().nonce };
    for superblock in superblocks {
        superblock.check(&format!("device {}", superblock.device), &expected)?;
    }
    Ok(Rc::new(log))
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

fn context(
    rt: &Rt,
    resources: &NodeResources,
    log: Rc<Log>,
    shard: ShardId,
    process_wide: ProcessWide,
    Admitted { node, incarnation, map, tick, chunk }: Admitted,
) -> Context {
    resources.caller.set_cluster(map.cluster.clone());
    resources.caller.set_rails(&map.rails());
    let mut shared = Shared::new(rt, node, resources.address.clone(), incarnation, map, tick);
    (shared.shard, shared.process_wide) = (shard, process_wide);
    shared.chunk = chunk;
    shared.rails.clone_from(&resources.rails);
    shared.domain.clone_from(&resources.domain);
    shared.slice.clone_from(&resources.slice);
    if let Some(security) = &resources.security {
        shared.enable_auth(security.clone());
    }
    Context {
        rt: rt.clone(),
        pool: resources.pool.clone(),
        log,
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
    tracker: &StartTracker,
) -> Result<BTreeMap<DeviceId, Rc<BlockStore>>, StartError> {
    let mut stores = BTreeMap::new();
    tracker.update(|own| own.is_admitted = true);
    for (id, device) in devices {
        let map = ctx.shared.map();
        if map.device(id).is_some_and(|entry| entry.state() == DeviceState::Failed) {
            // A failed device returns only after a format, under a new id.
            tracker.update(|own| own.devices_done += 1);
            continue;
        }
        let Some(recovery) = replayed.stores.remove(&id) else { continue };
        let (store, _report) = recovery
            .finish(Env::from(ctx), device, resources.blocks.clone(), |_| {
                tracker.update(|own| own.blocks_done += 1);
            })
            .await?;
        stores.insert(id, store);
        tracker.update(|own| own.devices_done += 1);
    }
    Ok(stores)
}
