//! Formats a node, for a new cluster or an existing one. This is the core of `bbd format`.

use std::rc::Rc;
use std::time::Duration;

use bb_blockstore::Uuid;
use bb_cluster::{
    Change, ClusterMap, ClusterState, Command, CommandResult, DeviceEntry, Join, Leave, NewDevice,
    NodeEntry, PartitionEntry,
};
use bb_commitlog::format::RING_OFFSET;
use bb_commitlog::{
    ClusterUuid, FormatOptions as LogFormat, Layout, Log, LogError, LogIdentity, LogUuid, Nonce,
    Options,
};
use bb_context::Stream;
use bb_context::shard_id::shard_of;
use bb_membership::{LocalState, create_raft_group};
use bb_nvme::DeviceRef;
use bb_partition::PartitionState;
use bb_partition::snapshot::encode_snapshot;
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::meta::{GetMap, GetMapReply, decode, encode};
use bb_proto::{DeviceId, Incarnation, Kind, NodeId, PartitionId, ServiceClass, Tick};
use bb_runtime::{BufPool, Rt};
use bb_transport::{Address, CallError, Caller, Outgoing};

use super::StartError;
use super::replay::Replayed;
use super::shards::ShardPlan;
use crate::sizing::FormatSizes;

/// Maximum number of partitions. Each needs one of the commit log's 65,536 streams.
pub const PARTITIONS_MAX: u32 = 32_768;

/// The parameters of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormatPlan {
    /// The setting `sync-age`. Without it, the cluster also starts without directory leases.
    pub sync_age_seconds: Option<i64>,
    /// Id of the first node.
    pub node: u32,
    /// The first node's listen address.
    pub address: String,
    /// UUID of the backing file system, from its marker.
    pub bfs: [u8; 16],
    /// Data blocks per parity group.
    pub data: u8,
    /// Parity blocks per parity group.
    pub parity: u8,
    /// Erasure code of new groups.
    pub codec: u8,
    /// Number of metadata partitions.
    pub partitions: u32,
    /// log2 of the region size of new files, in bytes.
    pub region_log2: u32,
    /// The window W of invariant 1 (orphan blocks), in ticks.
    pub window_ticks: u32,
    /// Use rendezvous placement instead of least-loaded placement.
    pub deterministic: bool,
    /// The settings of background work.
    pub policy: bb_cluster::Policy,
    /// Zero-fill the devices first. See invariant 13 (volatile caches).
    pub zero_fill: bool,
    /// The node's shards.
    pub shards: ShardPlan,
    /// The sizes of the node's rings and chunks.
    pub sizes: FormatSizes,
}

/// A progress callback. It receives the device name, the bytes done and the total bytes.
pub type Progress<'a> = &'a mut dyn FnMut(&str, u64, u64);

pub(super) fn uuid(rt: &Rt) -> [u8; 16] {
    let bits = u128::from(rt.random_u64()) << 64 | u128::from(rt.random_u64());
    uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid().into_bytes()
}

/// The superblocks, and a ring of 16 groups of the largest size.
pub const LOG_BYTES_MIN: u64 = RING_OFFSET + 16 * bb_runtime::SLAB_BYTES_MAX as u64;

/// Checks that `device` is large enough for a commit log, or else for data.
///
/// # Errors
/// [`StartError`].
pub fn check_capacity(device: &DeviceRef, is_log: bool) -> Result<(), StartError> {
    /// The superblocks, and one chunk.
    const DATA_BYTES_MIN: u64 = 2 * bb_blockstore::CHUNK_BYTES;
    let found = device.info().capacity_bytes;
    if is_log && found < LOG_BYTES_MIN {
        return Err(LogError::DeviceTooSmall {
            needed_bytes: LOG_BYTES_MIN,
            capacity_bytes: found,
        }
        .into());
    }
    if found < DATA_BYTES_MIN {
        let device = device.info().name.clone();
        return Err(
            bb_blockstore::OpenError::TooSmall { device, found, needed: DATA_BYTES_MIN }.into()
        );
    }
    Ok(())
}

/// Creates a single-node cluster: formats the log and the data devices, and logs the first map.
/// Existing data is lost.
///
/// The log is formatted first and gets the node id last. A log without an id thus identifies the
/// devices of a format that did not finish.
///
/// # Errors
/// [`StartError`]. The node cannot be started after a failed format.
pub async fn format(
    rt: &Rt,
    pool: &BufPool,
    log_device: &DeviceRef,
    devices: &[DeviceRef],
    plan: &FormatPlan,
    progress: Progress<'_>,
) -> Result<ClusterMap, StartError> {
    let identity = LogIdentity {
        log: LogUuid(uuid(rt)),
        cluster: ClusterUuid(uuid(rt)),
        nonce: Nonce(rt.random_u64()),
    };
    let named: Vec<(u32, [u8; 16])> = (1..).zip(devices.iter().map(|_| uuid(rt))).collect();
    let layout = Layout::new(identity, plan.shards.count(), log_device.info().capacity_bytes);
    let stores = NewStores {
        rt,
        pool,
        log_device,
        layout,
        shards: &plan.shards,
        zero_fill: plan.zero_fill,
        ring_bytes: plan.sizes.ring_bytes,
    };
    let log = stores.format_log(plan.partitions, progress).await?;
    let capacities = stores.format_devices(devices, &named, progress).await?;
    let entries = named
        .iter()
        .zip(capacities)
        .map(|((id, uuid), capacity_bytes)| DeviceEntry {
            id: *id,
            uuid: uuid.to_vec(),
            incarnation: 1,
            node: plan.node,
            state: 0,
            capacity_bytes,
            draining: false,
            retired: false,
        })
        .collect();
    let mut state = ClusterState::new(first_map(plan, identity, entries), Tick(1))?;
    if let Some(seconds) = plan.sync_age_seconds {
        state = state.with_sync_age(seconds).with_directory_leases();
    }
    let state = state.with_newest_format();
    let map = state.map.clone();
    create_raft_group(rt, &log, 1, state).await?;
    write_local_state(&log, NodeId(plan.node), &map, layout, plan.sizes).await?;
    log.close().await?;
    Ok(map)
}

/// Formats a node for an existing cluster, which assigns the node and device ids. After a failure
/// the node is withdrawn from the map, and a retry gets new ids.
///
/// # Errors
/// [`StartError`].
pub async fn join(
    rt: &Rt,
    pool: &BufPool,
    log_device: &DeviceRef,
    devices: &[DeviceRef],
    plan: &JoinPlan,
    progress: Progress<'_>,
) -> Result<NodeId, StartError> {
    let cluster: [u8; 16] = plan.map.cluster.as_slice().try_into().unwrap_or_default();
    let identity = LogIdentity {
        log: LogUuid(uuid(rt)),
        cluster: ClusterUuid(cluster),
        nonce: Nonce(rt.random_u64()),
    };
    let uuids: Vec<[u8; 16]> = devices.iter().map(|_| uuid(rt)).collect();
    let join = Join {
        log: identity.log.0.to_vec(),
        address: plan.address.clone(),
        devices: uuids
            .iter()
            .zip(devices)
            .map(|(uuid, device)| NewDevice {
                uuid: uuid.to_vec(),
                capacity_bytes: device.info().capacity_bytes,
            })
            .collect(),
        witness: plan.witness,
        ..Join::default()
    };
    let layout = Layout::new(identity, plan.shards.count(), log_device.info().capacity_bytes);
    let stores = NewStores {
        rt,
        pool,
        log_device,
        layout,
        shards: &plan.shards,
        zero_fill: plan.zero_fill,
        ring_bytes: plan.sizes.ring_bytes,
    };
    let log = stores.format_log(0, progress).await?;
    let (joined, map) = propose(rt, plan, Change::Join(join)).await?;
    let node = NodeId(joined.node);
    let named: Vec<(u32, [u8; 16])> = joined.devices.into_iter().zip(uuids).collect();
    let finish = async {
        stores.format_devices(devices, &named, progress).await?;
        write_local_state(&log, node, &map, layout, plan.sizes).await?;
        Ok(log.close().await?)
    };
    let finished = finish.await;
    if finished.is_err() {
        withdraw(rt, plan, node.0).await;
    }
    finished.map(|()| node)
}

/// Removes a node that has never started from the cluster. Returns false if that failed.
pub async fn withdraw(rt: &Rt, plan: &JoinPlan, node: u32) -> bool {
    let leave = Leave { node, incarnation: 0, abandon_partitions: false };
    let result = propose(rt, plan, Change::Leave(leave)).await;
    result
        .inspect_err(
            |error| tracing::warn!(node, %error, "an unused node stays in the cluster map"),
        )
        .is_ok()
}

/// The parameters for joining a cluster.
pub struct JoinPlan {
    /// The cluster's map, fetched from one of its nodes.
    pub map: ClusterMap,
    /// The new node's listen address.
    pub address: String,
    /// The node votes but holds no data or partitions.
    pub witness: bool,
    /// Zero-fill the devices first (invariant 13).
    pub zero_fill: bool,
    /// The node's shards.
    pub shards: ShardPlan,
    /// The sizes of the node's rings and chunks.
    pub sizes: FormatSizes,
    /// Sends requests to the cluster's nodes.
    pub caller: Rc<dyn Caller>,
    /// How long to retry.
    pub timeout: Duration,
}

/// Proposes `change` to each node until the leader accepts it. Returns the result, and a map that
/// contains the change.
async fn propose(
    rt: &Rt,
    plan: &JoinPlan,
    change: Change,
) -> Result<(CommandResult, ClusterMap), StartError> {
    let command = Command::new(change).encode_command();
    let body = encode(&Propose { command });
    let refused = |why: String| StartError::Join(why);
    let deadline = rt.now() + plan.timeout;
    let mut last = "no node replied".to_owned();
    while rt.now() < deadline {
        let mut rejections = 0;
        for node in &plan.map.nodes {
            let address = Address::from(node.address.as_str());
            let call = |kind, body: Vec<u8>| {
                let wait = Duration::from_secs(2);
                plan.caller.call(&address, Outgoing::new(kind, ServiceClass::Control, wait, body))
            };
            // `Join` and `Leave` are idempotent: a retry returns the same result.
            let both = async {
                let proposed = call(Kind::Propose, body.clone()).await?;
                let get_map = GetMap { epoch: 0, deltas: false, annex_epoch: None };
                Ok((proposed, call(Kind::GetMap, encode(&get_map)).await?))
            };
            let (proposed, map_reply) = match both.await {
                Ok(replies) => replies,
                Err(error) => {
                    rejections += usize::from(matches!(error, CallError::Rejected(_)));
                    last = format!("{}: {error}", node.address);
                    continue;
                }
            };
            let reply: ProposeReply =
                decode(&proposed.body).map_err(|failure| refused(failure.to_string()))?;
            let executed: CommandResult =
                decode(&reply.outcome).map_err(|failure| refused(failure.to_string()))?;
            if !executed.rejection.is_empty() {
                return Err(refused(executed.rejection));
            }
            let reply: GetMapReply =
                decode(&map_reply.body).map_err(|failure| refused(failure.to_string()))?;
            let map = ClusterMap::decode_map(&reply.map)?;
            return Ok((executed, map));
        }
        // Every node rejected the handshake, so the authentication method or the cluster key
        // differs. A retry cannot help.
        if rejections == plan.map.nodes.len() {
            break;
        }
        rt.sleep(Duration::from_millis(200)).await;
    }
    Err(refused(last))
}

/// The log and the data devices of a new node.
struct NewStores<'a> {
    rt: &'a Rt,
    pool: &'a BufPool,
    log_device: &'a DeviceRef,
    layout: Layout,
    shards: &'a ShardPlan,
    ring_bytes: Option<u64>,
    zero_fill: bool,
}

impl NewStores<'_> {
    /// Formats devices with the given ids and UUIDs, and returns their usable sizes in bytes.
    async fn format_devices(
        &self,
        devices: &[DeviceRef],
        named: &[(u32, [u8; 16])],
        progress: Progress<'_>,
    ) -> Result<Vec<u64>, StartError> {
        let mut capacities = Vec::new();
        for (at, (device, (id, uuid))) in devices.iter().zip(named).enumerate() {
            let ring = self.layout.identity(self.shards.shard_of(at));
            let id = bb_blockstore::DeviceIdentity {
                device: DeviceId(*id),
                uuid: Uuid(*uuid),
                incarnation: Incarnation(1),
                cluster: Uuid(ring.cluster.0),
                nonce: ring.nonce,
            };
            let info = device.info();
            let report = |done| progress(&info.name, done, info.capacity_bytes);
            let formatted =
                bb_blockstore::format_device(device, self.pool, id, self.zero_fill, report);
            capacities.push(formatted.await?.capacity_bytes);
        }
        Ok(capacities)
    }

    /// Formats every ring with its share of the first `partitions`. Returns the first ring, open.
    async fn format_log(
        &self,
        partitions: u32,
        progress: Progress<'_>,
    ) -> Result<Rc<Log>, StartError> {
        let first = self.format_ring(0, partitions, progress).await?;
        for ring in 1..self.layout.rings() {
            self.format_ring(ring, partitions, progress).await?.close().await?;
        }
        Ok(Rc::new(first))
    }

    /// Each partition gets an empty snapshot. A stream that is missing later is then known to be
    /// lost rather than empty.
    async fn format_ring(
        &self,
        ring: u32,
        partitions: u32,
        progress: Progress<'_>,
    ) -> Result<Log, StartError> {
        let Self { rt, pool, layout, .. } = *self;
        let (device, rings) = (layout.device(rt, self.log_device, ring)?, layout.rings());
        let options = LogFormat {
            zero_ring: self.zero_fill,
            ring_bytes: self.ring_bytes,
            ..layout.format_options(ring)
        };
        let mut report = |done, all| {
            progress(&device.info().name, u64::from(ring) * all + done, u64::from(rings) * all);
        };
        Log::format(rt, pool, &device, &options, &mut report).await?;
        let log =
            Log::open(rt, pool, &device, Options::default(), &mut Replayed::default()).await?;
        let mut written = Vec::new();
        for id in (0..partitions).map(PartitionId).filter(|id| shard_of(*id, rings) == ring) {
            let empty = encode_snapshot(&PartitionState::new(id), std::iter::empty());
            written.push(log.checkpoint(Stream::Partition(id).id(), empty)?.durable);
        }
        for durable in written {
            durable.await?;
        }
        Ok(log)
    }
}

async fn write_local_state(
    log: &Log,
    node: NodeId,
    map: &ClusterMap,
    layout: Layout,
    sizes: FormatSizes,
) -> Result<(), StartError> {
    // Use a checkpoint, because a map can exceed the maximum record size.
    let first =
        LocalState::new(node, map).with_shards(layout.rings()).with_chunk(sizes.chunk).snapshot();
    Ok(log.checkpoint(Stream::Node.id(), first)?.durable.await?)
}

/// Lease length. When a server fails, its writers stall for slightly longer than this.
const LEASE_MS: u32 = 3_000;
/// 1 % of the lease plus 100 ms.
const DRIFT_MS: u32 = 130;
/// Heartbeat interval.
const HEARTBEAT_MS: u32 = 250;
/// Eight missed heartbeats, so that a busy server is not mistaken for a failed one.
const SUSPECT_MS: u32 = 2_000;

fn first_map(plan: &FormatPlan, identity: LogIdentity, devices: Vec<DeviceEntry>) -> ClusterMap {
    let next_device = devices.iter().map(|device| device.id + 1).max().unwrap_or(1);
    let own =
        PartitionEntry { config: 1, since: 1, primary: plan.node, ..PartitionEntry::default() };
    ClusterMap {
        format: 0,
        epoch: 1,
        cluster: identity.cluster.0.to_vec(),
        bfs: plan.bfs.to_vec(),
        nodes: vec![NodeEntry {
            id: plan.node,
            address: plan.address.clone(),
            log: identity.log.0.to_vec(),
            voter: 1,
            ..NodeEntry::default()
        }],
        devices,
        partitions: vec![own; plan.partitions as usize],
        data: u32::from(plan.data),
        parity: u32::from(plan.parity),
        codec: u32::from(plan.codec),
        region_log2: plan.region_log2,
        window_ticks: plan.window_ticks,
        deterministic: plan.deterministic,
        lease_ms: LEASE_MS,
        drift_ms: DRIFT_MS,
        heartbeat_ms: HEARTBEAT_MS,
        suspect_ms: SUSPECT_MS,
        next_node: plan.node + 1,
        next_device,
        next_voter: 2,
        command_version: bb_cluster::COMMAND_VERSION,
        policy: Some(plan.policy).filter(|policy| *policy != Default::default()),
        ..ClusterMap::default()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use bb_nvme::{SimDisk, SimDiskOptions};
    use bb_runtime::Executor;
    use bb_transport::{CallFuture, CallReply, LoadReport};

    use super::*;

    /// A leader whose first reply to each kind of request is lost.
    struct Leader {
        state: RefCell<ClusterState>,
        requests: RefCell<Vec<Kind>>,
    }

    impl Caller for Leader {
        fn call(&self, _: &Address, request: Outgoing) -> CallFuture {
            let mut state = self.state.borrow_mut();
            let body = if request.kind == Kind::Propose {
                let propose: Propose = decode(&request.body).expect("a proposal");
                let command = Command::decode_command(&propose.command).expect("a command");
                let outcome = encode(&state.execute(1, &command));
                encode(&ProposeReply { outcome, ..ProposeReply::default() })
            } else {
                encode(&GetMapReply { map: state.map.encode_map(), ..GetMapReply::default() })
            };
            let is_lost = !self.requests.borrow().contains(&request.kind);
            self.requests.borrow_mut().push(request.kind);
            let reply = CallReply { body, payload: None, vitals: LoadReport::default() };
            let reply = if is_lost { Err(CallError::TimedOut) } else { Ok(reply) };
            Box::pin(std::future::ready(reply))
        }
    }

    fn plan(partitions: u32) -> FormatPlan {
        FormatPlan {
            sync_age_seconds: None,
            node: 1,
            address: "n1".into(),
            bfs: [5; 16],
            data: 1,
            parity: 0,
            codec: 1,
            partitions,
            region_log2: 26,
            window_ticks: 60,
            deterministic: false,
            policy: Default::default(),
            zero_fill: false,
            sizes: FormatSizes::default(),
            shards: ShardPlan::default(),
        }
    }

    #[test]
    fn maximum_partition_count_formats_and_replays() {
        let executor = Executor::simulated(2);
        let rt = executor.rt();
        let disk = |name, bytes| SimDisk::new(&rt, &SimDiskOptions::new(name, bytes));
        let (log, data) = (disk("log", 1 << 30), disk("data", 1 << 30));
        let pool = BufPool::new(64 << 20, false).expect("memory");
        executor.block_on(async {
            let devices: [DeviceRef; 2] = [log.attach(), data.attach()];
            let plan = plan(PARTITIONS_MAX);
            let (log, data) = (&devices[0], &devices[1..]);
            let map = format(&rt, &pool, log, data, &plan, &mut |_, _, _| ()).await;
            let map = map.expect("it is formatted");
            let mut replayed = Replayed::default();
            let read = Log::open(&rt, &pool, log, Options::default(), &mut replayed).await;
            read.expect("it is read");
            assert_eq!(replayed.local.map().expect("a map"), map);
        });
    }

    #[test]
    fn join_retries_lost_replies_and_gets_one_node_id() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let identity =
            LogIdentity { log: LogUuid([1; 16]), cluster: ClusterUuid([2; 16]), nonce: Nonce(3) };
        let map = first_map(&plan(1), identity, Vec::new());
        let state = ClusterState::new(map.clone(), Tick(1)).expect("a good map");
        let leader = Rc::new(Leader { state: RefCell::new(state), requests: RefCell::default() });
        let plan = JoinPlan {
            map,
            address: "n2".into(),
            witness: false,
            zero_fill: false,
            sizes: FormatSizes::default(),
            shards: ShardPlan::default(),
            caller: leader.clone(),
            timeout: Duration::from_secs(10),
        };
        let join = Join { log: vec![4; 16], address: "n2".into(), ..Join::default() };
        let (joined, map) =
            executor.block_on(propose(&rt, &plan, Change::Join(join))).expect("it joins");
        assert_eq!((joined.node, map.nodes.len()), (2, 2));
        let requests = [Kind::Propose, Kind::Propose, Kind::GetMap, Kind::Propose, Kind::GetMap];
        assert_eq!(*leader.requests.borrow(), requests);
    }

    #[test]
    fn join_that_fails_on_a_device_withdraws_the_node_and_leaves_an_unfinished_log() {
        let executor = Executor::simulated(3);
        let rt = executor.rt();
        let identity =
            LogIdentity { log: LogUuid([1; 16]), cluster: ClusterUuid([2; 16]), nonce: Nonce(3) };
        let map = first_map(&plan(1), identity, Vec::new());
        let state = ClusterState::new(map.clone(), Tick(1)).expect("a good map");
        let leader = Rc::new(Leader { state: RefCell::new(state), requests: RefCell::default() });
        let (address, timeout) = ("n2".into(), Duration::from_secs(10));
        let caller = leader.clone();
        let plan = JoinPlan {
            map,
            address,
            witness: false,
            zero_fill: false,
            sizes: FormatSizes::default(),
            shards: ShardPlan::new(2, &Default::default(), &[]),
            caller,
            timeout,
        };
        let disk = |name, bytes| SimDisk::new(&rt, &SimDiskOptions::new(name, bytes));
        let (log, too_small) = (disk("log", 64 << 20), disk("data", 1 << 20));
        let pool = BufPool::new(64 << 20, false).expect("memory");
        executor.block_on(async {
            let [log, data]: [DeviceRef; 2] = [log.attach(), too_small.attach()];
            let joined = join(&rt, &pool, &log, &[data], &plan, &mut |_, _, _| ()).await;
            assert!(matches!(joined, Err(StartError::Device(_))), "{joined:?}");
            let read = crate::node::read_logged_node(&rt, &pool, &log, &[]).await;
            assert!(matches!(read, Err(StartError::Unfinished)), "{read:?}");
        });
        assert!(leader.state.borrow().map.node(NodeId(2)).is_some_and(NodeEntry::has_left));
    }
}
