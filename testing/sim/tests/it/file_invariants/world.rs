//! A test fixture: one server's partitions and its file and session services, over a simulated
//! backing file system and across restarts. The log is an in-memory list of records; the
//! replication engine's own tests use a real one.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{ClusterMap, DeviceEntry, NodeEntry, PartitionEntry};
use bb_commitlog::Pace;
use bb_proto::meta::{
    Credentials, FileHandle, FileRegions, FileSize, FileStat, FileState, Namespace, NamespaceOp,
    NamespaceReply, OpMode, OpOpen, OpPath, OpRename, RegionOperation, RegionOperationReply,
    SessionOpen, SessionOpenReply, decode, encode,
};
use bb_proto::{
    Capability, Code, Commit, DeviceId, Failure, Fid, Fragment, Header, Incarnation, Kind, Member,
    NodeId, OpId, PartitionId, PgBody, PgDescriptor, PgId, RegionIndex, ServiceClass, SessionId,
    Tick, TruncateEpoch, partition_of, partition_of_session,
};
use bb_runtime::{BufPool, Executor, Rt};
use bb_server::context::Shared;
use bb_server::files::{FileContext, FileService};
use bb_server::namespace::write_back::WriteBack;
use bb_server::namespace::{NamespaceService as _, SessionService};
use bb_server::partition::host::{HostConfig, HostEnv, PartitionHost};
use bb_server::partition::region::mutation::{PurgeMode, Range, RegionId, RegionMutation};
use bb_server::partition::replication::journal::{FrameTicket, Journal, JournalFuture, Ticket};
use bb_server::partition::{Mutation, PartitionReplay};
use bb_server::process_id::ProcessId;
use bb_sim::bfs::{SimBfs, SimProcess};
use bb_transport::{
    Address, CallError, CallFuture, CallReply, Caller, Incoming, LoadReport, Outgoing, Peer,
    Response, Role,
};

pub const PARTITIONS: u32 = 4;
/// The cluster clock, which does not advance in these tests.
pub const TICK: u64 = 1000;
pub const LEASE: Duration = Duration::from_secs(30);
const BFS: [u8; 16] = [2; 16];

type Records = Rc<RefCell<Vec<(PartitionId, Vec<u8>)>>>;

/// An in-memory journal. An appended record is durable at once, but its completion is delayed so
/// that the server can die in between. Trailing records that no caller waits for are lost in a
/// crash.
struct MemoryJournal {
    rt: Rt,
    records: Records,
    unawaited: Rc<Cell<usize>>,
}

struct MemoryTicket {
    rt: Rt,
    records: Records,
    unawaited: Rc<Cell<usize>>,
    partition: PartitionId,
}

impl Ticket for MemoryTicket {
    fn append(self: Box<Self>, record: &[u8], pace: Pace) -> Result<JournalFuture<()>, Failure> {
        self.records.borrow_mut().push((self.partition, record.to_vec()));
        self.unawaited.set(if pace == Pace::WithNext { self.unawaited.get() + 1 } else { 0 });
        Ok(Box::pin(async move {
            self.rt.sleep(Duration::from_micros(1 + self.rt.random_below(50))).await;
            Ok(())
        }))
    }
}

impl Journal for MemoryJournal {
    fn admit(
        &self,
        partition: PartitionId,
        _: ServiceClass,
        _: usize,
    ) -> JournalFuture<Box<dyn Ticket>> {
        let (rt, records) = (self.rt.clone(), self.records.clone());
        let unawaited = self.unawaited.clone();
        Box::pin(
            async move { Ok(Box::new(MemoryTicket { rt, records, unawaited, partition }) as _) },
        )
    }

    fn admit_frame(&self, _: ServiceClass, _: Vec<usize>) -> JournalFuture<Box<dyn FrameTicket>> {
        Box::pin(async { Err(Failure::new(Code::Unsupported, "not in these tests")) })
    }

    fn retire(&self, _: PartitionId) -> Result<JournalFuture<()>, Failure> {
        Err(Failure::new(Code::Unsupported, "not in these tests"))
    }

    fn checkpoint(&self, _: PartitionId, _: Vec<u8>) -> Result<JournalFuture<()>, Failure> {
        Err(Failure::new(Code::Unsupported, "not in these tests"))
    }
}

/// The state that survives server restarts.
pub struct World {
    pub rt: Rt,
    pub bfs: SimBfs,
    records: Records,
    /// The number of trailing records that no caller waits for.
    unawaited: Rc<Cell<usize>>,
    incarnation: Cell<u64>,
    server: RefCell<Option<Rc<ServerProcess>>>,
    pool: BufPool,
    pub grace: Cell<Duration>,
}

/// One incarnation of the server.
struct ServerProcess {
    domain: Rt,
    process: Rc<SimProcess>,
    host: Rc<PartitionHost>,
    files: Rc<FileService>,
    sessions: Rc<SessionService>,
}

struct LoopbackCaller(std::rc::Weak<World>);

impl Caller for LoopbackCaller {
    fn call(&self, _: &Address, request: Outgoing) -> CallFuture {
        let world = self.0.upgrade().expect("the world outlives its servers");
        Box::pin(async move {
            let Outgoing { kind, target, body, .. } = request;
            world.rt.sleep(Duration::from_micros(1 + world.rt.random_below(20))).await;
            let server = world.server.borrow().clone();
            let server = server.ok_or(CallError::Disconnected { maybe_sent: false })?;
            match server.handle(Role::Server, kind, PartitionId(target), body).await {
                Ok(response) => Ok(CallReply {
                    body: response.body,
                    payload: None,
                    vitals: LoadReport::default(),
                }),
                Err(failure) => Err(CallError::Refused(failure, LoadReport::default())),
            }
        })
    }
}

impl ServerProcess {
    async fn handle(
        &self,
        role: Role,
        kind: Kind,
        target: PartitionId,
        body: Vec<u8>,
    ) -> Result<Response, Failure> {
        let header =
            Header { target: target.0, fence: 1, ..Header::request(kind, ServiceClass::Client) };
        let peer = Rc::new(Peer::new(1, role, "test".into()));
        let request = Incoming { header, body, payload: None, peer };
        if kind == Kind::SessionClose && target.0 == bb_server::files::WHOLE_NODE {
            return self.files.end_session_here(self.host.partitions(), &request).await;
        }
        let partition = self.host.partition(target).expect("every partition is local");
        match kind {
            Kind::SessionOpen => self.sessions.open(&request).await,
            Kind::Namespace | Kind::SessionRenew | Kind::SessionClose => {
                self.sessions.clone().handle(partition, request).await
            }
            Kind::FileOpen
            | Kind::FileClose
            | Kind::FileStat
            | Kind::FileRegions
            | Kind::FileSize
            | Kind::FileTruncate
            | Kind::FileCheck
            | Kind::FileRenamed
            | Kind::FileDrop => self.files.clone().handle(partition, request).await,
            Kind::RegionOperation => {
                let operation: RegionOperation = decode(&request.body)?;
                let id =
                    RegionId { fid: operation.fid.into(), region: RegionIndex(operation.region) };
                let range = Range { start: 0, end: u64::MAX };
                let purge = RegionMutation::Purge { id, range, mode: PurgeMode::Clean };
                partition.submit(ServiceClass::Client, Mutation::Region(purge)).await?;
                Ok(Response::body(encode(&RegionOperationReply::default())))
            }
            Kind::RegionEnd => self.files.appends.serve_region_end(&self.host, &request).await,
            Kind::FreeBlocks => Ok(Response::default()),
            Kind::Commit => self.files.commit(&self.host, request).await,
            _ => self.host.clone().handle(request).await,
        }
    }
}

fn map() -> ClusterMap {
    let device = |id| DeviceEntry {
        id,
        uuid: vec![9; 16],
        incarnation: 1,
        node: 1,
        state: 0,
        capacity_bytes: 1 << 30,
        draining: false,
        retired: false,
    };
    let partition = PartitionEntry { config: 1, primary: 1, ..PartitionEntry::default() };
    ClusterMap {
        format: 1,
        epoch: 1,
        cluster: vec![1; 16],
        bfs: BFS.to_vec(),
        nodes: vec![NodeEntry {
            id: 1,
            address: "n1".into(),
            incarnation: 1,
            ..NodeEntry::default()
        }],
        devices: (0..3).map(device).collect(),
        partitions: vec![partition; PARTITIONS as usize],
        data: 2,
        parity: 1,
        codec: 1,
        region_log2: 20,
        window_ticks: 60,
        deterministic: false,
        ..ClusterMap::default()
    }
}

/// Runs a test in a new world with one running server.
pub fn simulate<F: Future>(seed: u64, test: impl FnOnce(Rc<World>) -> F) -> F::Output {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    let world = Rc::new(World {
        bfs: SimBfs::new(&rt, BFS),
        rt,
        records: Records::default(),
        unawaited: Rc::default(),
        incarnation: Cell::new(0),
        server: RefCell::default(),
        pool: BufPool::new(4 << 20, false).expect("pool"),
        grace: Cell::new(Duration::ZERO),
    });
    executor.block_on(async {
        world.start().await;
        let output = test(world.clone()).await;
        world.kill();
        output
    })
}

impl World {
    /// Starts a server and replays the log.
    pub async fn start(self: &Rc<Self>) {
        self.incarnation.set(self.incarnation.get() + 1);
        let incarnation = Incarnation(self.incarnation.get());
        let domain = self.rt.new_domain();
        let process = self.bfs.process();
        let bfs: Rc<dyn bb_server::bfs::Bfs> = process.clone();
        bfs.hold_lock(ProcessId::new(1, incarnation.0)).await.expect("lock");
        let address = Address::from("n1");
        let shared =
            Rc::new(Shared::new(&domain, NodeId(1), address, incarnation, map(), Tick(TICK)));
        shared.lease.granted(self.rt.now(), Duration::from_secs(1_000_000), 0);
        let caller: Rc<dyn Caller> = Rc::new(LoopbackCaller(Rc::downgrade(self)));
        let mut replay = PartitionReplay::new();
        for (partition, record) in self.records.borrow().iter() {
            replay.record(*partition, record).expect("replay");
        }
        let journal: Rc<dyn Journal> = Rc::new(MemoryJournal {
            rt: domain.clone(),
            records: self.records.clone(),
            unawaited: self.unawaited.clone(),
        });
        let env = HostEnv {
            rt: domain.clone(),
            pool: self.pool.clone(),
            caller: caller.clone(),
            shared: shared.clone(),
        };
        let host = PartitionHost::new(env, &journal, HostConfig::default(), replay.finish());
        let parts = FileContext { rt: domain.clone(), caller, bfs, shared };
        let files = FileService::new(parts.clone(), self.grace.get());
        let namespace = bb_server::namespace::Namespace::new(
            parts.clone(),
            WriteBack::new(parts.clone(), &HostConfig::default()),
        );
        let finder = host.clone();
        let find = Rc::new(move |id| finder.partition(id));
        let sessions = SessionService::new(parts, find, namespace.clone(), files.clone(), LEASE, 0);
        let server = ServerProcess { domain, process, host, files, sessions };
        let partitions: Vec<_> = server.host.partitions().collect();
        *self.server.borrow_mut() = Some(Rc::new(server));
        let server = self.server.borrow().clone().expect("set above");
        for partition in &partitions {
            server.files.resume(partition);
            namespace.clone().resume(partition);
        }
        drop(
            server.domain.spawn(
                server
                    .sessions
                    .clone()
                    .expire(Box::new(move || partitions.clone()), Box::new(|| false)),
            ),
        );
    }

    /// Kills the server immediately.
    pub fn kill(&self) {
        if let Some(server) = self.server.borrow_mut().take() {
            server.process.kill();
            self.rt.kill(server.domain.domain());
            let mut records = self.records.borrow_mut();
            let kept = records.len() - self.unawaited.take();
            records.truncate(kept);
        }
    }

    /// Sends a request as a client does, retrying while the server is busy or down.
    pub async fn call(
        &self,
        kind: Kind,
        to: PartitionId,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, Failure> {
        loop {
            match self.call_once(kind, to, body.clone()).await {
                Err(failure) if failure.kind() == Code::Busy => {
                    self.rt.sleep(Duration::from_millis(5)).await;
                }
                result => return result,
            }
        }
    }

    /// Sends a request once. Fails with `Busy` if the server is down or dies meanwhile.
    pub async fn call_once(
        &self,
        kind: Kind,
        to: PartitionId,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, Failure> {
        let gone = || Failure::new(Code::Busy, "no server");
        let server = self.server.borrow().clone().ok_or_else(gone)?;
        let domain = server.domain.clone();
        let reply = domain.spawn(async move { server.handle(Role::Client, kind, to, body).await });
        reply.await.map_err(|_| gone())?.map(|response| response.body)
    }

    /// Sends a request once, in the role of a server.
    pub async fn call_as_server(
        &self,
        kind: Kind,
        to: PartitionId,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, Failure> {
        let server = self.server.borrow().clone().expect("alive");
        server.handle(Role::Server, kind, to, body).await.map(|response| response.body)
    }

    pub async fn session(&self, key: u8) -> Client<'_> {
        let open =
            SessionOpen { key: vec![key; 16], host: "h".into(), pid: 1, job: 0, owner: None };
        let body = self.call(Kind::SessionOpen, PartitionId(0), encode(&open)).await.expect("open");
        let reply: SessionOpenReply = decode(&body).expect("reply");
        Client { world: self, session: SessionId(reply.session), next: Cell::new(1), uid: 7 }
    }

    pub async fn file(&self, fid: Fid) -> FileState {
        let stat = FileStat { fid: fid.into(), counts: true, ..FileStat::default() };
        let body = self.call(Kind::FileStat, home(fid), encode(&stat)).await.expect("stat");
        decode(&body).expect("state")
    }
}

/// The partition of a file's record and of its region 0.
pub fn home(fid: Fid) -> PartitionId {
    partition_of(fid, RegionIndex(0), PARTITIONS)
}

/// A minimal client with one session.
pub struct Client<'a> {
    pub world: &'a World,
    pub session: SessionId,
    next: Cell<u64>,
    pub uid: u32,
}

impl Client<'_> {
    pub fn next_sequence(&self) -> u64 {
        self.next.replace(self.next.get() + 1)
    }

    pub fn request(&self, sequence: u64, op: NamespaceOp) -> Vec<u8> {
        let uid = self.uid;
        let credentials = Credentials { uid, gid: uid, groups: vec![], umask: 0 };
        encode(&Namespace {
            session: self.session.0,
            sequence,
            credentials,
            // Retries resend the same bytes, so mark every request as a possible retry.
            is_retry: true,
            op: Some(op),
            ..Namespace::default()
        })
    }

    pub fn home(&self) -> PartitionId {
        partition_of_session(self.session, PARTITIONS)
    }

    /// Runs one operation, retrying with the same sequence number until it gets a reply.
    pub async fn op(&self, op: NamespaceOp) -> Result<NamespaceReply, Failure> {
        let body = self.request(self.next_sequence(), op);
        decode(&self.world.call(Kind::Namespace, self.home(), body).await?)
    }

    pub async fn open(&self, path: &str, flags: i32) -> Result<(Fid, FileHandle), Failure> {
        let handle = *self.op(open(path, flags)).await?.file.expect("a regular file");
        Ok((Capability::from(&handle.capability).fid, handle))
    }

    /// Commits `len` bytes at the start of a file and updates its size.
    pub async fn write(&self, fid: Fid, handle: &FileHandle, len: u32) -> Result<(), Failure> {
        let regions = FileRegions { capability: handle.capability.clone(), run: 0, regions: 1024 };
        self.world.call(Kind::FileRegions, home(fid), encode(&regions)).await?;
        self.commit(fid, handle, len).await?;
        self.update_size(fid, handle, u64::from(len), Kind::FileSize).await.map(drop)
    }

    pub async fn commit(&self, fid: Fid, handle: &FileHandle, len: u32) -> Result<(), Failure> {
        self.commit_with(fid, handle, (RegionIndex(0), len), 0, 0).await
    }

    /// Commits `len` bytes at the start of a region.
    pub async fn commit_in(
        &self,
        fid: Fid,
        handle: &FileHandle,
        region: RegionIndex,
        len: u32,
    ) -> Result<(), Failure> {
        self.commit_with(fid, handle, (region, len), 0, 0).await
    }

    /// Commits the last data of an open, and closes it in the same request.
    pub async fn commit_last(
        &self,
        fid: Fid,
        handle: &FileHandle,
        len: u32,
    ) -> Result<(), Failure> {
        self.commit_with(fid, handle, (RegionIndex(0), len), u64::from(len), handle.open_id).await
    }

    async fn commit_with(
        &self,
        fid: Fid,
        handle: &FileHandle,
        (region, len): (RegionIndex, u32),
        size_raise: u64,
        closes: u64,
    ) -> Result<(), Failure> {
        let sequence = u32::try_from(self.next_sequence()).expect("few");
        let home = partition_of(fid, region, PARTITIONS);
        let pg = PgId { slot: Tick(1000), session: self.session, sequence, home };
        let members = (0..3).map(|d| Member { device: DeviceId(d), crc: 0 }).collect();
        let body = PgBody::Blocks {
            data: 2,
            parity: 1,
            codec: 1,
            block_log2: 16,
            chunk_log2: 14,
            members,
        };
        let commit = Commit {
            capability: (&handle.capability).into(),
            epoch: TruncateEpoch(handle.epoch),
            size_raise,
            mtime_ns: 0,
            closes,
            stage: OpId(0),
            packed: Vec::new(),
            descriptor: PgDescriptor { pg, body },
            participants: Vec::new(),
            fragments: vec![Fragment { offset: u64::from(region.0) << 20, pg_offset: 0, len }],
        };
        self.world.call(Kind::Commit, home, commit.encode()).await.map(drop)
    }

    pub async fn update_size(
        &self,
        fid: Fid,
        handle: &FileHandle,
        size: u64,
        kind: Kind,
    ) -> Result<FileState, Failure> {
        let request = FileSize {
            ends_holder: 0,
            capability: handle.capability.clone(),
            epoch: handle.epoch,
            size,
            append: 0,
            durable_name: false,
            open_id: handle.open_id,
            mtime_ns: 0,
            reads: None,
        };
        decode(&self.world.call(kind, home(fid), encode(&request)).await?)
    }
}

pub fn open(path: &str, flags: i32) -> NamespaceOp {
    NamespaceOp::Open(OpOpen { path: path.into(), flags, mode: 0o644, reopen: None })
}

pub fn at(path: &str) -> OpPath {
    OpPath { path: path.into(), no_follow: true }
}

pub fn mkdir(path: &str) -> NamespaceOp {
    NamespaceOp::Mkdir(OpMode { path: path.into(), mode: 0o755 })
}

pub fn rename(from: &str, to: &str) -> NamespaceOp {
    NamespaceOp::Rename(OpRename { from: from.into(), to: to.into(), flags: 0 })
}
