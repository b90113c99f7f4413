//! A simulated node for residency tests. Blocks are kept in memory instead of on devices, and the
//! other services are real.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::process_id::ProcessId;
use bb_cluster::ClusterMap;
use bb_commitlog::{
    ClusterUuid, FormatOptions, Log, LogIdentity, LogUuid, Lsn, Nonce, Options, Replay,
    ReplayError, StreamId,
};
use bb_context::{Context, Shared, Stream, single_node};
use bb_files::{FileContext, FileService};
use bb_namespace::write_back::WriteBack;
use bb_nvme::{DeviceRef, SimDisk, SimDiskOptions};
use bb_partition::file::record::HandleKey;
use bb_partition::file::{FileChange, FileMutation};
use bb_partition::host::{HostConfig, PartitionHost};
use bb_partition::region::mutation::RegionId;
use bb_partition::replay::PartitionReplay;
use bb_partition::replication::journal::Journal;
use bb_partition::{InlineMeter, Mutation, Partition};
use bb_pgio::{Limits, PgIo, PgLayout, Sealed};
use bb_proto::meta::{
    BfsStamp, ByteCounts, FileOperation, FileStat, FileState, OperationState, OperationStatus,
    ReadThrough, Residency as Op, decode, encode,
};
use bb_proto::{
    Capability, Commit, Failure, Fid, Fragment, GetBlock, GetBlockReply, Header, Incarnation, Kind,
    OpId, PartitionId, PgBody, PgDescriptor, PgId, PutBlock, RegionIndex, Rights, ServiceClass,
    SessionId, Tick, TruncateEpoch, partition_of,
};
use bb_runtime::{Buf, BufMut, BufPool, Executor, Rt};
use bb_transport::{
    Address, CallError, CallFuture, CallReply, Caller, Incoming, LoadReport, Outgoing, Peer, Role,
};

use super::fake_bfs::{FakeBfs, Mounted};
use crate::{Partitions, ResidencyService};

pub const PARTITIONS: u32 = 4;
pub const REGION_LOG2: u8 = 20;
pub const FID: Fid = Fid(42);
pub const HANDLE: &[u8] = b"handle";
/// The amount of inline data above which packing starts, in bytes.
pub const PACK_ABOVE_BYTES: u64 = 16 << 10;
const RING_BYTES: u64 = 32 << 20;

type Blocks = BTreeMap<(u32, PgId, u8), (Vec<u8>, Vec<u32>)>;

/// The services of one incarnation.
type Services = (Rc<PartitionHost>, Rc<FileService>, Rc<ResidencyService>);

/// The simulated network and the endpoints behind it.
pub struct Net {
    rt: Rt,
    services: RefCell<Option<Services>>,
    blocks: RefCell<Blocks>,
    /// How long a block takes to be written.
    put_latency: Cell<Duration>,
}

struct ToNet(Rc<Net>);

impl Caller for ToNet {
    fn call(&self, _to: &Address, request: Outgoing) -> CallFuture {
        let (net, deadline) = (self.0.clone(), request.deadline);
        Box::pin(async move {
            net.rt.sleep(Duration::from_micros(net.rt.random_below(500))).await;
            let rt = net.rt.clone();
            // As over a real network, the request continues after its caller stops waiting.
            let work = rt.spawn(async move { net.dispatch(request).await });
            match rt.timeout(deadline, work).await {
                Ok(Ok(reply)) => reply,
                Ok(Err(_)) => Err(CallError::Disconnected { maybe_sent: true }),
                Err(_) => Err(CallError::TimedOut),
            }
        })
    }
}

fn ok_reply(body: Vec<u8>) -> Result<CallReply, CallError> {
    Ok(CallReply { body, payload: None, vitals: LoadReport::default() })
}

impl Net {
    async fn dispatch(self: Rc<Self>, request: Outgoing) -> Result<CallReply, CallError> {
        let reject = |failure| Err(CallError::Refused(failure, LoadReport::default()));
        match request.kind {
            Kind::PutBlock => {
                self.rt.sleep(self.put_latency.get()).await;
                let put = PutBlock::decode(&request.body).unwrap();
                let bytes: Vec<u8> = request.payload.iter().flat_map(|b| b.to_vec()).collect();
                let name = (request.target, put.pg, put.index);
                self.blocks.borrow_mut().insert(name, (bytes, put.chunk_crcs));
                ok_reply(Vec::new())
            }
            Kind::GetBlock => {
                let get = GetBlock::decode(&request.body).unwrap();
                let blocks = self.blocks.borrow();
                let Some((bytes, crcs)) = blocks.get(&(request.target, get.pg, get.index)) else {
                    return reject(Failure::new(bb_proto::Code::Stale, ""));
                };
                let of = |run: std::ops::Range<usize>| {
                    &bytes[run.start << get.chunk_log2..run.end << get.chunk_log2]
                };
                let mut sink = request.sink.unwrap();
                sink.copy_from_slice(&get.runs().flat_map(of).copied().collect::<Vec<u8>>());
                let chunk_crcs = get.runs().flat_map(|run| crcs[run].to_vec()).collect();
                let body = GetBlockReply { chunk_crcs }.encode();
                Ok(CallReply { body, payload: Some(sink), vitals: LoadReport::default() })
            }
            Kind::FreeBlocks => ok_reply(Vec::new()),
            kind => {
                let node = self.services.borrow().clone();
                let Some((host, files, residency)) = node else {
                    return Err(CallError::Disconnected { maybe_sent: false });
                };
                let header = Header {
                    target: request.target,
                    fence: request.fence,
                    deadline_ms: u32::try_from(request.deadline.as_millis()).unwrap(),
                    ..Header::request(kind, request.class)
                };
                let peer = Rc::new(Peer::new(1, Role::Server, "test".into()));
                let payload = request.payload.first().cloned();
                let incoming = Incoming { header, body: request.body, payload, peer };
                let reply = match kind {
                    Kind::FileOperation
                    | Kind::OperationStatus
                    | Kind::RegionOperation
                    | Kind::ReadThrough => residency.serve(incoming).await,
                    Kind::FileStat | Kind::FileSize | Kind::FileTruncate => {
                        let partition = host.addressed(&incoming.header).unwrap();
                        files.handle(partition, incoming).await
                    }
                    _ => host.handle(incoming).await,
                };
                match reply {
                    Ok(response) => {
                        let payload = request.sink.map(|mut sink| {
                            let bytes: Vec<u8> =
                                response.payload.iter().flat_map(|b| b.to_vec()).collect();
                            sink.set_len(bytes.len());
                            sink.copy_from_slice(&bytes);
                            sink
                        });
                        Ok(CallReply {
                            body: response.body,
                            payload,
                            vitals: LoadReport::default(),
                        })
                    }
                    Err(failure) => reject(failure),
                }
            }
        }
    }
}

/// The node's partitions as residency sees them. One of them can be made to appear remote.
struct PartitionView {
    host: Rc<PartitionHost>,
    elsewhere: Rc<Cell<Option<PartitionId>>>,
}

impl Partitions for PartitionView {
    fn get(&self, id: PartitionId) -> Option<Rc<Partition>> {
        self.host.get(id).filter(|_| Some(id) != self.elsewhere.get())
    }

    fn all(&self) -> Vec<Rc<Partition>> {
        let mut all = self.host.all();
        all.retain(|partition| Some(partition.id()) != self.elsewhere.get());
        all
    }

    fn inline(&self) -> &InlineMeter {
        Partitions::inline(&*self.host)
    }
}

/// One machine, across several incarnations of its server.
pub struct World {
    pub rt: Rt,
    disk: SimDisk,
    pub pool: BufPool,
    pub bfs: Rc<FakeBfs>,
    net: Rc<Net>,
    incarnation: Cell<u64>,
    sequence: Cell<u32>,
}

/// One incarnation of the server.
pub struct ServerProcess {
    pub host: Rc<PartitionHost>,
    pub files: Rc<FileService>,
    pub namespace: Rc<bb_namespace::Namespace>,
    pub shared: Rc<Shared>,
    pub process: Rt,
    pub log: Log,
    /// A partition that residency reaches only over the network.
    pub elsewhere: Rc<Cell<Option<PartitionId>>>,
    io: PgIo,
    caller: Rc<dyn Caller>,
}

struct OnlyPartitions(PartitionReplay);

fn id(stream: StreamId) -> PartitionId {
    match Stream::from_id(stream) {
        Some(Stream::Partition(id)) => id,
        other => panic!("stream {other:?}"),
    }
}

impl Replay for OnlyPartitions {
    fn snapshot(&mut self, stream: StreamId, _: Lsn, bytes: &[u8]) -> Result<(), ReplayError> {
        self.0.snapshot(id(stream), bytes).unwrap();
        Ok(())
    }
    fn record(&mut self, stream: StreamId, _: Lsn, bytes: &[u8]) -> Result<(), ReplayError> {
        self.0.record(id(stream), bytes).unwrap();
        Ok(())
    }
    fn retired(&mut self, stream: StreamId, _: Lsn) -> Result<(), ReplayError> {
        self.0.retired(id(stream));
        Ok(())
    }
}

fn fragment(offset: u64, pg_offset: usize, len: usize) -> Fragment {
    let small = |n: usize| u32::try_from(n).unwrap();
    Fragment { offset, pg_offset: small(pg_offset), len: small(len) }
}

fn map() -> ClusterMap {
    ClusterMap { codec: 0, region_log2: u32::from(REGION_LOG2), ..single_node::map(PARTITIONS, 1) }
}

/// Runs `test` in virtual time with an empty log and an empty backing file system.
pub fn simulate<F: Future>(seed: u64, test: impl FnOnce(Rc<World>) -> F) -> F::Output {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    let capacity = bb_commitlog::format::RING_OFFSET + RING_BYTES;
    let world = Rc::new(World {
        rt: rt.clone(),
        disk: SimDisk::new(&rt, &SimDiskOptions::new("log", capacity)),
        pool: BufPool::new(64 << 20, false).unwrap(),
        bfs: FakeBfs::new(&rt),
        net: Rc::new(Net {
            rt,
            services: RefCell::default(),
            blocks: RefCell::default(),
            put_latency: Cell::default(),
        }),
        incarnation: Cell::new(0),
        sequence: Cell::new(0),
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
    pub async fn start(&self) -> ServerProcess {
        let process = self.rt.new_domain();
        self.incarnation.set(self.incarnation.get() + 1);
        let incarnation = Incarnation(self.incarnation.get());
        let dev: DeviceRef = self.disk.attach();
        let mut replay = OnlyPartitions(PartitionReplay::new());
        let log =
            Log::open(&process, &self.pool, &dev, Options::default(), &mut replay).await.unwrap();
        let tick = Tick(1000 * incarnation.0);
        let shared = single_node::shared(&process, incarnation, map(), tick);
        self.bfs.alive.borrow_mut().insert(ProcessId::new(1, incarnation.0));
        let ctx = Context {
            rt: process.clone(),
            pool: self.pool.clone(),
            log: Rc::new(log.clone()),
            caller: Rc::new(ToNet(self.net.clone())),
            bfs: Rc::new(Mounted(self.bfs.clone())),
            shared: shared.clone(),
        };
        let journal: Rc<dyn Journal> = Rc::new(log.clone());
        let config = HostConfig {
            pack_above_bytes: PACK_ABOVE_BYTES,
            pack_groups_min: 8,
            ..HostConfig::default()
        };
        let host = PartitionHost::new((&ctx).into(), &journal, config, replay.0.finish());
        let files = FileService::new(FileContext::from(&ctx), Duration::from_secs(1));
        let names = bb_namespace::Namespace::new(
            (&ctx).into(),
            WriteBack::new((&ctx).into(), &HostConfig::default()),
        );
        let elsewhere = Rc::new(Cell::new(None));
        let seen = Rc::new(PartitionView { host: host.clone(), elsewhere: elsewhere.clone() });
        let residency = ResidencyService::new(ctx.clone(), seen, files.clone());
        *self.net.services.borrow_mut() = Some((host.clone(), files.clone(), residency.clone()));
        residency.start();
        let view = shared.clone();
        let caller = ctx.caller.clone();
        let io = PgIo::new(process.clone(), ctx.pool, caller.clone(), view, Limits::default());
        ServerProcess { host, files, namespace: names, shared, process, log, elsewhere, io, caller }
    }

    /// Starts a server and opens a new, empty file.
    pub async fn start_with_an_empty_file(&self) -> ServerProcess {
        self.bfs.put(HANDLE, b"");
        let node = self.start().await;
        node.create_record(self).await;
        node
    }

    /// Kills the process. With `fenced`, its lock on the BFS is released too.
    pub fn kill(&self, node: ServerProcess, fenced: bool) {
        *self.net.services.borrow_mut() = None;
        self.rt.kill(node.process.domain());
        self.disk.power_loss();
        if fenced {
            self.bfs.alive.borrow_mut().remove(&ProcessId::new(1, node.shared.incarnation.0));
        }
        drop(node);
    }

    /// Sets the latency of block writes.
    pub fn slow_puts(&self, latency: Duration) {
        self.net.put_latency.set(latency);
    }

    pub async fn wait_ms(&self, ms: u64) {
        self.rt.sleep(Duration::from_millis(ms)).await;
    }

    pub fn next(&self) -> u32 {
        self.sequence.set(self.sequence.get() + 1);
        self.sequence.get()
    }
}

/// The capability that servers present to each other.
pub fn server() -> Capability {
    Capability { session: SessionId(7), fid: FID, rights: Rights::SERVER, signature: [0; 16] }
}

impl ServerProcess {
    pub fn partition(&self, region: u32) -> Rc<Partition> {
        self.host.partition(partition_of(FID, RegionIndex(region), PARTITIONS)).unwrap()
    }

    /// Makes `node` the primary of all partitions, with these backups.
    pub fn move_to(&self, node: u32, backups: &[u32]) {
        let mut map = (*self.shared.map()).clone();
        map.epoch += 1;
        for entry in &mut map.partitions {
            entry.config += 1;
            entry.since = entry.config;
            entry.primary = node;
            entry.backups = backups.to_vec();
        }
        self.shared.set_map(map);
        self.host.follow_map(true);
    }

    pub async fn file(&self, change: FileChange) {
        let mutation = Mutation::File(FileMutation { fid: FID, change });
        self.partition(0).submit(ServiceClass::Client, mutation).await.unwrap();
    }

    /// Creates the file's record, as its first open does.
    pub async fn create_record(&self, world: &World) {
        let found = world.bfs.get(HANDLE);
        let stamp = BfsStamp { size: found.bytes.len() as u64, mtime_ns: found.mtime_ns };
        let key = HandleKey { handle_type: 1, handle: HANDLE.into(), birth_ns: 0 };
        self.file(FileChange::Create {
            owner: None,
            key,
            region_log2: REGION_LOG2,
            epoch: TruncateEpoch(5),
            stamp,
            path: None,
        })
        .await;
        self.file(FileChange::Register { run: 0, regions: 1024 }).await;
    }

    pub fn epoch(&self) -> TruncateEpoch {
        self.partition(0).state().files.get(FID).unwrap().epoch
    }

    pub async fn call(&self, kind: Kind, region: u32, body: Vec<u8>) -> Result<CallReply, Failure> {
        self.call_with(kind, region, body, Vec::new(), None).await
    }

    async fn call_with(
        &self,
        kind: Kind,
        region: u32,
        body: Vec<u8>,
        payload: Vec<Buf>,
        sink: Option<BufMut>,
    ) -> Result<CallReply, Failure> {
        let target = partition_of(FID, RegionIndex(region), PARTITIONS);
        let config = self.shared.map().config(target).0;
        let deadline = Duration::from_secs(100);
        let request = Outgoing::new(kind, ServiceClass::Client, deadline, body);
        let mut request = request.to(target.0, config);
        (request.payload, request.sink) = (payload, sink);
        match self.caller.call(&Address::from(single_node::ADDRESS), request).await {
            Ok(reply) => Ok(reply),
            Err(CallError::Refused(failure, _)) => Err(failure),
            Err(error) => panic!("{error}"),
        }
    }

    /// Writes data as an application does, as one group in one region.
    pub async fn write(&self, world: &World, offset: u64, bytes: &[u8]) {
        let region = u32::try_from(offset >> REGION_LOG2).unwrap();
        let geometry = bb_erasure::Geometry::new(2, 1).unwrap();
        let layout = PgLayout::fit(geometry, bytes.len(), 12);
        let block = layout.block_bytes();
        let total = layout.geometry.total();
        let mut data = self.io.take_buffers(&vec![block; total]).await;
        let parity = data.split_off(layout.geometry.data());
        let mut blocks = Vec::new();
        for (index, mut buffer) in data.into_iter().enumerate() {
            buffer.set_len(block);
            buffer.fill(0);
            let from = (index * block).min(bytes.len());
            let part = &bytes[from..bytes.len().min(from + block)];
            buffer[..part.len()].copy_from_slice(part);
            blocks.push(buffer.freeze());
        }
        let sealed = Sealed::new(layout, blocks, parity).unwrap();
        let home = partition_of(FID, RegionIndex(region), PARTITIONS);
        let (slot, sequence) = (self.shared.tick(), world.next());
        let pg = PgId { slot, session: SessionId(7), sequence, home };
        let descriptor = self.io.write(&server(), pg, &sealed).await.unwrap();
        self.commit(vec![fragment(offset, 0, bytes.len())], descriptor, Vec::new()).await;
    }

    /// Writes data as an inline group.
    pub async fn write_inline(&self, world: &World, offset: u64, bytes: &[u8]) {
        self.write_scattered(world, offset, bytes, bytes.len(), 0).await;
    }

    /// Writes an inline group as fragments of `fragment_len` bytes that start `stride` apart.
    pub async fn write_scattered(
        &self,
        world: &World,
        offset: u64,
        bytes: &[u8],
        fragment_len: usize,
        stride: usize,
    ) {
        let region = u32::try_from(offset >> REGION_LOG2).unwrap();
        let home = partition_of(FID, RegionIndex(region), PARTITIONS);
        let (slot, sequence) = (self.shared.tick(), world.next());
        let pg = PgId { slot, session: SessionId(7), sequence, home };
        let mut payload = world.pool.alloc(bytes.len()).await;
        payload.set_len(bytes.len());
        payload.copy_from_slice(bytes);
        let len = u32::try_from(bytes.len()).unwrap();
        let body = PgBody::Inline { len, crc: bb_erasure::crc32c(bytes) };
        let descriptor = PgDescriptor { pg, body };
        let at = |n: usize| fragment(offset + (n * stride) as u64, n * fragment_len, fragment_len);
        let fragments = (0..bytes.len() / fragment_len).map(at).collect();
        self.commit(fragments, descriptor, vec![payload.freeze()]).await;
    }

    async fn commit(&self, fragments: Vec<Fragment>, descriptor: PgDescriptor, payload: Vec<Buf>) {
        let (offset, size) = (fragments[0].offset, fragments.last().unwrap().end());
        let commit = Commit {
            capability: server(),
            epoch: self.epoch(),
            size_raise: 0,
            mtime_ns: 0,
            closes: 0,
            stage: OpId(0),
            packed: Vec::new(),
            descriptor,
            participants: Vec::new(),
            fragments,
        };
        let region = u32::try_from(offset >> REGION_LOG2).unwrap();
        self.call_with(Kind::Commit, region, commit.encode(), payload, None).await.unwrap();
        let raise = FileChange::RaiseSize { epoch: self.epoch(), size, mtime_ns: 0 };
        self.file(raise).await;
    }

    /// Starts an operation and returns its id.
    pub async fn begin(&self, residency: Op, force: u32) -> Result<OpId, Failure> {
        let message = FileOperation {
            refresh: false,
            uid: None,
            job: String::new(),
            capability: (&server()).into(),
            residency: residency.into(),
            offset: 0,
            len: 0,
            force,
            session: 0,
            sequence: 0,
        };
        let reply = self.call(Kind::FileOperation, 0, encode(&message)).await?;
        let state: OperationState = decode(&reply.body).unwrap();
        Ok(OpId(state.op))
    }

    pub async fn status(&self, op: OpId, wait_ms: u32, cancel: bool) -> OperationState {
        let message = OperationStatus { op: op.0, wait_ms, cancel };
        let reply = self.call(Kind::OperationStatus, 0, encode(&message)).await.unwrap();
        decode(&reply.body).unwrap()
    }

    /// Runs an operation to its end.
    pub async fn run(&self, residency: Op, force: u32) -> Result<OperationState, Failure> {
        let op = self.begin(residency, force).await?;
        loop {
            let state = self.status(op, 60_000, false).await;
            if let Some(failure) = state.failure {
                return Err(failure);
            }
            if state.ended {
                return Ok(state);
            }
        }
    }

    pub async fn stat(&self) -> FileState {
        let message = FileStat { fid: FID.into(), counts: true, ..FileStat::default() };
        decode(&self.call(Kind::FileStat, 0, encode(&message)).await.unwrap().body).unwrap()
    }

    pub async fn counts(&self) -> ByteCounts {
        self.stat().await.bytes.unwrap()
    }

    /// Reads unbuffered data from the BFS.
    pub async fn read_through(&self, world: &World, offset: u64, len: u32) -> Vec<u8> {
        let region = u32::try_from(offset >> REGION_LOG2).unwrap();
        let message =
            ReadThrough { capability: (&server()).into(), offset, len, ..Default::default() };
        let sink = world.pool.alloc(len as usize).await;
        let reply = self
            .call_with(Kind::ReadThrough, region, encode(&message), Vec::new(), Some(sink))
            .await;
        reply.unwrap().payload.unwrap().to_vec()
    }

    /// The number of inline groups and of block groups in a region's partition.
    pub fn counts_of_groups(&self, region: u32) -> (usize, usize) {
        let partition = self.partition(region);
        let state = partition.state();
        let small = state.pgs.iter().filter(|(_, group)| !group.inline.is_empty()).count();
        (small, state.pgs.len() - small)
    }

    /// True if region 0 has a sync intent.
    pub fn has_intent(&self) -> bool {
        let partition = self.partition(0);
        let state = partition.state();
        let region = state.regions.get(RegionId { fid: FID, region: RegionIndex(0) });
        region.is_some_and(|region| !region.intents().is_empty())
    }
}
