//! Users with steady loads, and the measurement of their rates in virtual time.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_client::{BatchJob, Client, ClientOptions};
use bb_proto::Kind;
use bb_proto::meta::{Credentials, decode, encode};
use bb_proto::qos::{Class, RuleChange, Subject, Terms};
use bb_runtime::Executor;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{ClientProcess, Operator, Setup, World};
use bb_transport::{Account, Address, CallFuture, Caller, Outgoing};

use super::super::{FAILOVER_TIME, FLAGS, client};

pub const ALICE: u32 = 1001;
pub const BOB: u32 = 1002;
pub const MIB: u64 = 1 << 20;
pub const SECOND: Duration = Duration::from_secs(1);
/// The bytes of a read or write.
pub const PIECE: u64 = 64 << 10;

/// Runs a test on servers with authentication and the public directories /a, /a/deep and /b.
pub fn on_servers<T>(nodes: usize, test: impl AsyncFnOnce(&World) -> T) -> T {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup {
            nodes,
            devices: if nodes == 1 { 4 } else { 1 },
            device_bytes: 1 << 30,
            shards: if nodes == 1 { 2..=2 } else { 1..=2 },
            data: 2,
            parity: 1,
            partitions: 8,
            authenticates: true,
            ..Setup::draw(&rt, Scenario::NodesCalm)
        };
        let world = World::new(&rt, setup);
        world.start_cluster(0).await.unwrap();
        rt.sleep(FAILOVER_TIME).await;
        let root = client(&world).await.client.acting_as(credentials(0));
        for path in ["/a", "/a/deep", "/b"] {
            root.mkdir(path.as_bytes(), 0o777).await.unwrap();
        }
        test(&world).await
    })
}

pub async fn change(world: &World, change: RuleChange) {
    Operator::new(world).unwrap().set_rule(change).await.unwrap();
}

pub async fn limit(world: &World, subject: &Subject, class: Class, rate: u64) {
    change(world, RuleChange::limit(subject.clone(), class, rate)).await;
}

pub const fn credentials(uid: u32) -> Credentials {
    Credentials { uid, gid: uid, groups: Vec::new(), umask: 0 }
}

pub fn job(id: &str) -> BatchJob {
    BatchJob { id: id.to_owned(), step: None }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Library {
    Current,
    /// Draws no tokens, and names only its own user.
    Unpaced,
    /// Draws no tokens, but claims to.
    Modified,
}

pub type Counter = Rc<Cell<u64>>;

struct Tap {
    inner: Rc<dyn Caller>,
    library: Library,
    payload_bytes: Counter,
}

impl Caller for Tap {
    fn call(&self, to: &Address, request: Outgoing) -> CallFuture {
        self.call_as(to, request, Account::default())
    }

    fn call_as(&self, to: &Address, request: Outgoing, account: Account) -> CallFuture {
        let hides_limits = request.kind == Kind::QosTerms && self.library != Library::Current;
        let account = if self.library == Library::Unpaced { Account::default() } else { account };
        let sent: usize = request.payload.iter().map(|part| part.len()).sum();
        let (call, counter) =
            (self.inner.call_as(to, request, account), self.payload_bytes.clone());
        Box::pin(async move {
            let mut reply = call.await?;
            let received = reply.payload.as_ref().map_or(0, |payload| payload.len());
            counter.update(|sum| sum + (sent + received) as u64);
            if hides_limits {
                reply.body = encode(&Terms { limits: Vec::new(), ..decode(&reply.body).unwrap() });
            }
            Ok(reply)
        })
    }
}

/// The processes of one user's job. They are killed on drop.
pub struct Job<'a> {
    world: &'a World,
    pub processes: Vec<Rc<ClientProcess>>,
    /// The bytes or operations of completed calls.
    pub done: Counter,
    /// The payloads on the network.
    pub moved: Counter,
}

impl Drop for Job<'_> {
    fn drop(&mut self) {
        self.processes.iter().for_each(|process| self.world.kill_client(process));
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// Writes of [`PIECE`] bytes, with an fsync after every fourth.
    Write,
    /// Reads of [`PIECE`] bytes.
    Read,
    Stat,
}

impl<'a> Job<'a> {
    /// The job's id is the user's.
    pub async fn start(world: &'a World, uid: u32, count: usize, library: Library) -> Self {
        let (processes, done, moved) = Default::default();
        let mut this = Self { world, processes, done, moved };
        for _ in 0..count {
            let options = ClientOptions {
                credentials: credentials(uid),
                batch_job: Some(job(&uid.to_string())),
                command_timeout: SECOND * 30,
                read_cache_bytes: 2 << 20,
                ..ClientOptions::default()
            };
            let tap = |inner| -> Rc<dyn Caller> {
                Rc::new(Tap { inner, library, payload_bytes: this.moved.clone() })
            };
            let process = world.connect_as(options, 256 << 20, tap).await.unwrap();
            this.processes.push(process);
        }
        this
    }

    /// Makes each process repeat `work`. A `#` in the path stands for its number.
    pub fn repeat(&self, work: Work, path: &str) {
        for (rank, process) in self.processes.iter().enumerate() {
            let path = path.replace('#', &rank.to_string());
            repeat(process, process.client.clone(), work, path, self.done.clone());
        }
    }
}

/// Starts an endless load of up to 50 calls per second. A failed call fails the test.
pub fn repeat(process: &ClientProcess, client: Client, work: Work, path: String, done: Counter) {
    let rt = process.rt.clone();
    process.rt.spawn(async move {
        let flags = if matches!(work, Work::Read) { libc::O_RDONLY } else { FLAGS };
        let file = client.open(path.as_bytes(), flags, 0o666).await.unwrap();
        let mut bytes = vec![1; PIECE.try_into().unwrap()];
        let len = if flags == FLAGS { 4 * MIB } else { file.size().await.unwrap() };
        for call in 0..=u64::MAX {
            let offset = call * PIECE % len;
            let amount = match work {
                Work::Write => file.pwrite(&bytes, offset).await.unwrap(),
                Work::Read => file.pread(&mut bytes, offset).await.unwrap(),
                Work::Stat => client.stat(path.as_bytes()).await.map(|_| 1).unwrap(),
            };
            if matches!(work, Work::Write) && call % 4 == 3 {
                file.fsync().await.unwrap();
            }
            done.update(|sum| sum + amount as u64);
            rt.sleep(SECOND / 50).await;
        }
    });
}

/// The rates of some counters, from two seconds on.
pub async fn rates<const N: usize>(world: &World, seconds: u32, of: [&Counter; N]) -> [u64; N] {
    world.rt.sleep(SECOND * 2).await;
    of.iter().for_each(|counter| counter.set(0));
    world.rt.sleep(SECOND * seconds).await;
    of.map(|counter| counter.get() / u64::from(seconds))
}

#[track_caller]
pub fn assert_near(what: &str, found: u64, expected: u64) {
    println!("{what}: {:.3} of {expected}", found as f64 / expected as f64);
    assert!(found.abs_diff(expected) <= expected / 10, "{what}: {found} instead of {expected}");
}
