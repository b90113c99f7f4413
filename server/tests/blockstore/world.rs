//! The test fixture: two simulated disks that outlive the process, a process that uses them, and a
//! mock home partition.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{ClusterMap, DeviceEntry};
use bb_commitlog::{
    ClusterUuid, FormatOptions, Log, LogIdentity, LogUuid, Lsn, Nonce, Options, Replay,
    ReplayError, StreamId,
};
use bb_nvme::{Device, DeviceRef, SimDevice, SimDisk, SimDiskOptions};
use bb_proto::meta::{PgStatus, PgStatusEntry, PgStatusReply, decode, encode};
use bb_proto::rebuild::ReportCorrupt;
use bb_proto::{
    Capability, DeviceId, Failure, Fid, GetBlock, GetBlockReply, Incarnation, Kind, PartitionId,
    PgId, PutBlock, Rights, ServiceClass, SessionId, Tick,
};
use bb_runtime::{Buf, BufPool, Executor, Rt};
use bb_server::blockstore::{
    BlockKey, BlockStore, BlockStoreConfig, DeviceIdentity, Env, Expected, OpenError, Recovery,
    RecoveryReport, Uuid, format_device, read_superblock,
};
use bb_server::context::{Shared, Stream, single_node};
use bb_transport::{Address, CallError, CallFuture, CallReply, Caller, LoadReport, Outgoing};

pub const DEVICE: DeviceId = DeviceId(3);
pub const CLUSTER: Uuid = Uuid([9; 16]);
pub const NONCE: Nonce = Nonce(4711);
pub const SESSION: SessionId = SessionId(77);
pub const WINDOW: u32 = 60;

pub fn identity() -> DeviceIdentity {
    let uuid = Uuid([5; 16]);
    DeviceIdentity {
        device: DEVICE,
        uuid,
        incarnation: Incarnation(1),
        cluster: CLUSTER,
        nonce: NONCE,
    }
}

fn map() -> ClusterMap {
    let device =
        DeviceEntry { uuid: vec![5; 16], capacity_bytes: 0, ..single_node::device(DEVICE.0) };
    ClusterMap {
        cluster: CLUSTER.0.to_vec(),
        devices: vec![device],
        window_ticks: WINDOW,
        ..single_node::map(4, 1)
    }
}

/// A mock that replies for every home partition.
#[derive(Default)]
pub struct Home {
    pub replies: RefCell<BTreeMap<PgId, (u32, Vec<u8>)>>,
    pub queried: RefCell<Vec<PgId>>,
    pub unresponsive: Cell<bool>,
    pub reports: RefCell<Vec<ReportCorrupt>>,
}

impl Caller for Home {
    fn call(&self, _: &Address, request: Outgoing) -> CallFuture {
        if self.unresponsive.get() {
            return Box::pin(std::future::ready(Err(CallError::TimedOut)));
        }
        if request.kind != Kind::PgStatus {
            if request.kind == Kind::ReportCorrupt {
                self.reports.borrow_mut().push(decode(&request.body).unwrap());
            }
            let done = CallReply { body: Vec::new(), payload: None, vitals: LoadReport::default() };
            return Box::pin(std::future::ready(Ok(done)));
        }
        let query: PgStatus = decode(&request.body).unwrap();
        assert!(query.resolve, "members request a final decision");
        let entries = query.pgs.iter().map(|pg| {
            let pg = PgId::from(*pg);
            self.queried.borrow_mut().push(pg);
            let (state, descriptor) = self.replies.borrow().get(&pg).cloned().unwrap_or_default();
            PgStatusEntry { state, descriptor }
        });
        let body = encode(&PgStatusReply { entries: entries.collect() });
        Box::pin(std::future::ready(Ok(CallReply {
            body,
            payload: None,
            vitals: LoadReport::default(),
        })))
    }
}

struct Receiver(Recovery);

fn page_of(stream: StreamId) -> u32 {
    match Stream::from_id(stream) {
        Some(Stream::Blocks { device: DEVICE, page }) => page,
        other => panic!("unexpected stream: {other:?}"),
    }
}

impl Replay for Receiver {
    fn snapshot(&mut self, stream: StreamId, lsn: Lsn, bytes: &[u8]) -> Result<(), ReplayError> {
        let taken = self.0.snapshot(page_of(stream), bytes);
        taken.map_err(|fault| ReplayError { stream, lsn, why: fault.to_string() })
    }
    fn record(&mut self, stream: StreamId, lsn: Lsn, bytes: &[u8]) -> Result<(), ReplayError> {
        let taken = self.0.record(page_of(stream), lsn, bytes);
        taken.map_err(|fault| ReplayError { stream, lsn, why: fault.to_string() })
    }
    fn retired(&mut self, stream: StreamId, lsn: Lsn) -> Result<(), ReplayError> {
        let taken = self.0.retired(page_of(stream));
        taken.map_err(|fault| ReplayError { stream, lsn, why: fault.to_string() })
    }
}

pub struct World {
    pub rt: Rt,
    pub data: SimDisk,
    pub log: SimDisk,
    pub home: Rc<Home>,
    pub tick: Cell<u64>,
    /// Whether newly started processes run the checkpoint task.
    pub has_checkpoints: Cell<bool>,
}

/// The part of a running server that these tests need.
pub struct Process {
    pub rt: Rt,
    pub pool: BufPool,
    pub log: Rc<Log>,
    pub store: Rc<BlockStore>,
    pub shared: Rc<Shared>,
    pub device: Rc<SimDevice>,
    pub report: RecoveryReport,
}

/// Runs `test` with two empty disks. The data disk holds `chunks` MiB of blocks.
pub fn simulate<F: Future>(seed: u64, chunks: u64, test: impl FnOnce(World) -> F) -> F::Output {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    let data = SimDisk::new(&rt, &SimDiskOptions::new("data", (1 + chunks) << 20));
    let log = SimDisk::new(&rt, &SimDiskOptions::new("log", 12 << 20));
    let (tick, has_checkpoints) = (Cell::new(100), Cell::new(true));
    let world = World { rt, data, log, home: Rc::default(), tick, has_checkpoints };
    executor.block_on(test(world))
}

/// Runs `test` with formatted disks.
pub fn formatted<F: Future>(seed: u64, chunks: u64, test: impl FnOnce(World) -> F) -> F::Output {
    simulate(seed, chunks, |world| async move {
        world.format().await;
        test(world).await
    })
}

pub fn config() -> BlockStoreConfig {
    BlockStoreConfig { unmap_interval: Duration::from_millis(3), ..BlockStoreConfig::default() }
}

impl World {
    pub async fn format(&self) {
        let pool = BufPool::new(8 << 20, false).unwrap();
        let dev: DeviceRef = self.log.attach();
        let log =
            LogIdentity { log: LogUuid([7; 16]), cluster: ClusterUuid(CLUSTER.0), nonce: NONCE };
        let options = FormatOptions {
            group_bytes_max: 64 << 10,
            zero_ring: false,
            ..FormatOptions::new(log)
        };
        Log::format(&self.rt, &pool, &dev, &options, &mut |_, _| ()).await.unwrap();
        let dev: DeviceRef = self.data.attach();
        format_device(&dev, &pool, identity(), false, |_| ()).await.unwrap();
    }

    pub async fn start(&self) -> Process {
        self.try_start().await.unwrap()
    }

    pub async fn try_start(&self) -> Result<Process, OpenError> {
        let rt = self.rt.new_domain();
        let pool = BufPool::new(64 << 20, false).unwrap();
        let device = self.data.attach();
        let dev: DeviceRef = device.clone();
        let superblock = read_superblock(&dev, &pool).await?;
        superblock.check("data", &Expected { cluster: CLUSTER, nonce: NONCE })?;
        let mut receiver = Receiver(Recovery::new(superblock));
        let log_dev: DeviceRef = self.log.attach();
        let opened = Log::open(&rt, &pool, &log_dev, Options::default(), &mut receiver).await;
        let log = Rc::new(opened.unwrap());
        let shared = single_node::shared(&rt, Incarnation(1), map(), Tick(self.tick.get()));
        let env = Env {
            rt: rt.clone(),
            pool: pool.clone(),
            log: log.clone(),
            caller: self.home.clone(),
            shared: shared.clone(),
        };
        let (store, report) = receiver.0.finish(env, dev, config(), |_| ()).await?;
        store.start();
        let process = Process { rt, pool, log, store, shared, device, report };
        if self.has_checkpoints.get() {
            let (rt, log, store) = (&process.rt, &process.log, &process.store);
            rt.spawn(checkpointer(rt.clone(), log.clone(), store.clone()));
        }
        Ok(process)
    }

    pub fn set_tick(&self, process: &Process, tick: u64) {
        self.tick.set(tick);
        process.shared.set_tick(Tick(tick));
    }

    /// Simulates SIGKILL. Written data stays in the disks' caches.
    pub fn kill(&self, process: Process) {
        self.rt.kill(process.rt.domain());
        self.data.process_crash();
        self.log.process_crash();
        drop(process);
    }

    /// Simulates a power cut.
    pub fn cut_power(&self, process: Process) {
        self.rt.kill(process.rt.domain());
        self.data.power_loss();
        self.log.power_loss();
        drop(process);
    }
}

/// Keeps the ring from filling up, like the server's checkpoint task.
async fn checkpointer(rt: Rt, log: Rc<Log>, store: Rc<BlockStore>) {
    loop {
        rt.sleep(Duration::from_millis(2)).await;
        let usage = log.usage();
        if usage.used_bytes < usage.ring_bytes / 8 {
            continue;
        }
        let Some((stream, _)) = log.oldest() else { continue };
        if let Ok(append) = store.checkpoint(page_of(stream)) {
            let _ = append.durable.await;
        }
    }
}

pub fn pg(slot: u64, sequence: u32) -> PgId {
    PgId { slot: Tick(slot), session: SESSION, sequence, home: PartitionId(sequence % 4) }
}

pub fn key(sequence: u32, index: u8) -> BlockKey {
    BlockKey { pg: pg(50, sequence), index }
}

pub fn capability() -> Capability {
    let rights = Rights(Rights::READ.0 | Rights::WRITE.0);
    Capability { session: SESSION, fid: Fid(1), rights, signature: [0; 16] }
}

/// The contents of a block, which are unique to its key.
pub fn content(key: BlockKey, block_log2: u8) -> Vec<u8> {
    let seed = u64::from(key.pg.sequence) << 8 | u64::from(key.index);
    let mut rng = fastrand::Rng::with_seed(seed ^ key.pg.slot.0 << 40);
    let mut bytes = vec![0; 1 << block_log2];
    for word in bytes.as_chunks_mut::<8>().0 {
        word.copy_from_slice(&rng.u64(..).to_le_bytes());
    }
    bytes
}

pub fn put_of(key: BlockKey, block_log2: u8, chunk_log2: u8) -> PutBlock {
    let bytes = content(key, block_log2);
    PutBlock {
        pg: key.pg,
        capability: capability(),
        index: key.index,
        block_log2,
        chunk_log2,
        chunk_crcs: bytes.chunks(1 << chunk_log2).map(bb_erasure::crc32c).collect(),
    }
}

impl Process {
    pub async fn payload(&self, bytes: &[u8]) -> Buf {
        let mut buf = self.pool.alloc(bytes.len()).await;
        buf.copy_from_slice(bytes);
        buf.freeze()
    }

    pub async fn put(&self, key: BlockKey, block_log2: u8) -> Result<(), Failure> {
        self.put_as(key, block_log2, ServiceClass::Client).await
    }

    pub async fn put_as(
        &self,
        key: BlockKey,
        block_log2: u8,
        class: ServiceClass,
    ) -> Result<(), Failure> {
        let payload = self.payload(&content(key, block_log2)).await;
        self.store.handle_put(put_of(key, block_log2, 12), payload, class).await
    }

    /// Reads chunks and checks them against their checksums, as a client does.
    pub async fn get_chunks(
        &self,
        key: BlockKey,
        first: u16,
        count: u16,
    ) -> Result<Vec<u8>, Failure> {
        let get = GetBlock {
            pg: key.pg,
            capability: capability(),
            index: key.index,
            chunk_log2: 12,
            chunk_first: first,
            chunk_count: count,
            extra_runs: Vec::new(),
            pages: 0..0,
        };
        let reply = self.store.handle_get(&get).await?;
        let crcs = GetBlockReply::decode(&reply.body).unwrap().chunk_crcs;
        let bytes: Vec<u8> = reply.payload.iter().flat_map(|buf| buf.to_vec()).collect();
        let found: Vec<u32> = bytes.chunks(4096).map(bb_erasure::crc32c).collect();
        assert_eq!(found, crcs, "{key}: the bytes do not match the checksums that came along");
        Ok(bytes)
    }

    pub async fn get(&self, key: BlockKey, block_log2: u8) -> Result<Vec<u8>, Failure> {
        self.get_chunks(key, 0, 1 << (block_log2 - 12)).await
    }

    pub async fn free(&self, key: BlockKey) -> Result<(), Failure> {
        self.store.handle_free(vec![key]).await
    }

    pub fn flushes(&self) -> u64 {
        self.device.stats().flush.count
    }
}
