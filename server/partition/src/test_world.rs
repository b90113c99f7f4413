//! A test fixture: one node with partitions on a simulated disk. The rest of the cluster is faked.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_commitlog::{
    ClusterUuid, FormatOptions, Log, LogIdentity, LogUuid, Lsn, Nonce, Options, Replay,
    ReplayError, StreamId,
};
use bb_context::{Shared, Stream, single_node};
use bb_nvme::{DeviceRef, SimDisk, SimDiskOptions};
use bb_proto::meta::{FileStat, FileState, FreeBlocks, decode, encode};
use bb_proto::{
    BODY_BYTES_MAX, Capability, Commit, DeviceId, Failure, Fid, Fragment, Header, Incarnation,
    Kind, Member, OpId, PartitionId, PgBody, PgDescriptor, PgId, RegionIndex, Rights, ServiceClass,
    SessionId, Tick, TruncateEpoch, partition_of,
};
use bb_runtime::{BufPool, Executor, Rt};
use bb_transport::{
    Address, CallError, CallFuture, CallReply, Caller, Incoming, LoadReport, Outgoing, Peer,
    Response, Role,
};

use super::host::{HostConfig, HostEnv, PartitionHost};
use super::replay::PartitionReplay;
use super::replication::journal::Journal;

pub const PARTITIONS: u32 = 8;
pub const WINDOW: u64 = 60;
pub const REGION_LOG2: u8 = 20;
pub const EPOCH: TruncateEpoch = TruncateEpoch(5);
const RING_BYTES: u64 = 32 << 20;

/// The fake rest of the cluster.
pub struct FakeCluster {
    rt: Rt,
    host: RefCell<Option<Rc<PartitionHost>>>,
    pub files: RefCell<BTreeMap<Fid, FileState>>,
    /// How often each block was freed.
    pub freed: RefCell<BTreeMap<(PgId, u32), u32>>,
    /// Number of `FreeBlocks` requests, by device.
    pub free_requests: RefCell<BTreeMap<DeviceId, u32>>,
    /// Devices that do not reply.
    pub silent_devices: RefCell<BTreeSet<DeviceId>>,
    /// The number of replies to drop, by request kind.
    pub lost_replies: RefCell<BTreeMap<Kind, u32>>,
}

struct FakeCaller(Rc<FakeCluster>);

impl Caller for FakeCaller {
    fn call(&self, _to: &Address, request: Outgoing) -> CallFuture {
        let fake_cluster = self.0.clone();
        Box::pin(async move {
            let delay = Duration::from_micros(fake_cluster.rt.random_below(2_000));
            fake_cluster.rt.sleep(delay).await;
            let kind = request.kind;
            let reply = fake_cluster.clone().reply(request).await;
            let lost = match fake_cluster.lost_replies.borrow_mut().get_mut(&kind) {
                Some(left) if *left > 0 => {
                    *left -= 1;
                    true
                }
                _ => false,
            };
            if lost { Err(CallError::TimedOut) } else { reply }
        })
    }
}

impl FakeCluster {
    async fn reply(self: Rc<Self>, request: Outgoing) -> Result<CallReply, CallError> {
        let good = |body| Ok(CallReply { body, payload: None, vitals: LoadReport::default() });
        match request.kind {
            Kind::FileStat => {
                let stat: FileStat = decode(&request.body).unwrap();
                let files = self.files.borrow();
                good(encode(&files.get(&stat.fid.into()).cloned().unwrap_or_default()))
            }
            Kind::FreeBlocks => {
                let device = DeviceId(request.target);
                *self.free_requests.borrow_mut().entry(device).or_default() += 1;
                if self.silent_devices.borrow().contains(&DeviceId(request.target)) {
                    return Err(CallError::TimedOut);
                }
                let list: FreeBlocks = decode(&request.body).unwrap();
                for block in list.blocks {
                    *self.freed.borrow_mut().entry((block.pg.into(), block.index)).or_default() +=
                        1;
                }
                good(Vec::new())
            }
            _ => {
                let host = self.host.borrow().clone().expect("started");
                let header = Header {
                    target: request.target,
                    fence: request.fence,
                    ..Header::request(request.kind, request.class)
                };
                let (body, peer) = (request.body, peer(Role::Server));
                match host.handle(Incoming { header, body, payload: None, peer }).await {
                    Ok(response) => good(response.body),
                    Err(failure) => Err(CallError::Refused(failure, LoadReport::default())),
                }
            }
        }
    }
}

fn peer(role: Role) -> Rc<Peer> {
    Rc::new(Peer::new(1, role, "test".into()))
}

/// One machine, across restarts of its server.
pub struct World {
    pub rt: Rt,
    pub disk: SimDisk,
    pub pool: BufPool,
    pub fake_cluster: Rc<FakeCluster>,
    pub map: RefCell<ClusterMap>,
    pub tick: Cell<u64>,
    pub config: HostConfig,
}

/// One incarnation of the server.
pub struct TestNode {
    pub host: Rc<PartitionHost>,
    pub shared: Rc<Shared>,
    pub log: Log,
    process: Rt,
}

struct OnlyPartitions(PartitionReplay);

impl OnlyPartitions {
    fn id(stream: StreamId) -> PartitionId {
        match Stream::from_id(stream) {
            Some(Stream::Partition(id)) => id,
            other => panic!("stream {other:?}"),
        }
    }
}

impl Replay for OnlyPartitions {
    fn snapshot(&mut self, stream: StreamId, _: Lsn, bytes: &[u8]) -> Result<(), ReplayError> {
        self.0.snapshot(Self::id(stream), bytes).unwrap();
        Ok(())
    }
    fn record(&mut self, stream: StreamId, _: Lsn, bytes: &[u8]) -> Result<(), ReplayError> {
        self.0.record(Self::id(stream), bytes).unwrap();
        Ok(())
    }
    fn retired(&mut self, stream: StreamId, _: Lsn) -> Result<(), ReplayError> {
        self.0.retired(Self::id(stream));
        Ok(())
    }
}

fn sample_map() -> ClusterMap {
    ClusterMap {
        region_log2: u32::from(REGION_LOG2),
        window_ticks: u32::try_from(WINDOW).unwrap(),
        ..single_node::map(PARTITIONS, 3)
    }
}

/// Runs `test` on virtual time with a formatted, empty log.
pub fn simulate<F: Future>(seed: u64, test: impl FnOnce(Rc<World>) -> F) -> F::Output {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    let pool = BufPool::new(16 << 20, false).unwrap();
    let capacity = bb_commitlog::format::RING_OFFSET + RING_BYTES;
    let disk = SimDisk::new(&rt, &SimDiskOptions::new("log", capacity));
    let fake_cluster = Rc::new(FakeCluster {
        rt: rt.clone(),
        host: RefCell::default(),
        files: RefCell::default(),
        freed: RefCell::default(),
        free_requests: RefCell::default(),
        silent_devices: RefCell::default(),
        lost_replies: RefCell::default(),
    });
    let world = Rc::new(World {
        rt,
        disk,
        pool,
        fake_cluster,
        map: RefCell::new(sample_map()),
        tick: Cell::new(1000),
        config: HostConfig::default(),
    });
    executor.block_on(async {
        let identity = LogIdentity {
            log: LogUuid([7; 16]),
            cluster: ClusterUuid([1; 16]),
            nonce: Nonce(4711),
        };
        let options = FormatOptions { zero_ring: false, ..FormatOptions::new(identity) };
        let dev: DeviceRef = world.disk.attach();
        Log::format(&world.rt, &world.pool, &dev, &options, &mut |_, _| ()).await.unwrap();
        test(world).await
    })
}

impl World {
    /// Starts a server from the log's contents.
    pub async fn start(&self) -> TestNode {
        let process = self.rt.new_domain();
        let dev: DeviceRef = self.disk.attach();
        let mut replay = OnlyPartitions(PartitionReplay::new());
        let log =
            Log::open(&process, &self.pool, &dev, Options::default(), &mut replay).await.unwrap();
        let map = self.map.borrow().clone();
        let shared = single_node::shared(&process, Incarnation(1), map, Tick(self.tick.get()));
        let env = HostEnv {
            rt: process.clone(),
            pool: self.pool.clone(),
            caller: Rc::new(FakeCaller(self.fake_cluster.clone())),
            shared: shared.clone(),
        };
        let journal: Rc<dyn Journal> = Rc::new(log.clone());
        let host = PartitionHost::new(env, &journal, self.config, replay.0.finish());
        *self.fake_cluster.host.borrow_mut() = Some(host.clone());
        process.spawn(super::background::run(Rc::downgrade(&host)));
        TestNode { host, shared, log, process }
    }

    /// Cuts the power.
    pub fn power_cut(&self, node: TestNode) {
        self.tick.set(node.shared.tick().0);
        *self.fake_cluster.host.borrow_mut() = None;
        self.rt.kill(node.process.domain());
        self.disk.power_loss();
        drop(node);
    }

    /// Advances virtual time, so that background work runs.
    pub async fn wait_s(&self, seconds: u64) {
        self.rt.sleep(Duration::from_secs(seconds)).await;
    }

    /// Adds a file whose regions are all registered.
    pub fn add_file(&self, fid: Fid, epoch: TruncateEpoch) {
        let state = FileState {
            known: true,
            epoch: epoch.0,
            size: u64::MAX,
            region_log2: u32::from(REGION_LOG2),
            runs: vec![0],
            ..FileState::default()
        };
        self.fake_cluster.files.borrow_mut().insert(fid, state);
    }

    /// Modifies a file's fake record.
    pub fn change_file(&self, fid: Fid, change: impl FnOnce(&mut FileState)) {
        change(self.fake_cluster.files.borrow_mut().get_mut(&fid).expect("added"));
    }

    /// How often a block was freed.
    pub fn freed(&self, pg: PgId, index: u32) -> u32 {
        self.fake_cluster.freed.borrow().get(&(pg, index)).copied().unwrap_or(0)
    }
}

impl TestNode {
    /// Clones the handle, for use in a task.
    pub fn clone_for_test(node: &Self) -> Self {
        Self {
            host: node.host.clone(),
            shared: node.shared.clone(),
            log: node.log.clone(),
            process: node.process.clone(),
        }
    }

    /// Sends a request as a client (or a server) would.
    pub async fn send(
        &self,
        role: Role,
        kind: Kind,
        target: PartitionId,
        body: Vec<u8>,
        payload: Option<Vec<u8>>,
    ) -> Result<Response, Failure> {
        self.deliver(3, role, kind, target, body, payload).await
    }

    /// Like `send`, with an explicit configuration number.
    pub async fn send_as(
        &self,
        config: u64,
        role: Role,
        kind: Kind,
        target: PartitionId,
        body: Vec<u8>,
    ) -> Result<Response, Failure> {
        self.deliver(config, role, kind, target, body, None).await
    }

    async fn deliver(
        &self,
        fence: u64,
        role: Role,
        kind: Kind,
        target: PartitionId,
        body: Vec<u8>,
        payload: Option<Vec<u8>>,
    ) -> Result<Response, Failure> {
        assert!(body.len() <= BODY_BYTES_MAX as usize);
        let header =
            Header { target: target.0, fence, ..Header::request(kind, ServiceClass::Client) };
        let pool = BufPool::new(1 << 20, false).unwrap();
        let payload = payload.map(|bytes| {
            let mut buf = pool.try_alloc(bytes.len()).unwrap();
            buf.set_len(bytes.len());
            buf.copy_from_slice(&bytes);
            buf.freeze()
        });
        self.host.clone().handle(Incoming { header, body, payload, peer: peer(role) }).await
    }

    pub async fn commit(&self, to: PartitionId, commit: &Commit) -> Result<Response, Failure> {
        self.send(Role::Client, Kind::Commit, to, commit.encode(), None).await
    }
}

/// A region that does not share its partition with its file's record.
pub fn far_region(number: u64) -> (Fid, RegionIndex, PartitionId) {
    (0..u128::MAX)
        .map(|seed| Fid(u128::from(number) << 64 | seed))
        .map(|fid| (fid, RegionIndex(1), partition_of(fid, RegionIndex(1), PARTITIONS)))
        .find(|(fid, _, at)| partition_of(*fid, RegionIndex(0), PARTITIONS) != *at)
        .expect("one of them")
}

pub fn pg_at(home: PartitionId, slot: u64, sequence: u32) -> PgId {
    PgId { slot: Tick(slot), session: SessionId(1), sequence, home }
}

/// A commit of `len` bytes at `at` in region 1.
pub fn commit_of(fid: Fid, pg: PgId, at: u64, len: u32) -> Commit {
    Commit {
        capability: Capability {
            session: SessionId(1),
            fid,
            rights: Rights(Rights::READ.0 | Rights::WRITE.0),
            signature: [0; 16],
        },
        epoch: EPOCH,
        size_raise: 0,
        mtime_ns: 0,
        closes: 0,
        stage: OpId(0),
        packed: Vec::new(),
        descriptor: PgDescriptor {
            pg,
            body: PgBody::Blocks {
                data: 2,
                parity: 1,
                codec: 1,
                block_log2: 16,
                chunk_log2: 14,
                members: (0..3).map(|d| Member { device: DeviceId(d), crc: 0 }).collect(),
            },
        },
        participants: Vec::new(),
        fragments: vec![Fragment { offset: (1 << REGION_LOG2) + at, pg_offset: 0, len }],
    }
}
