//! A faulty backing mount or commit log on one server costs that server its roles. The same fault on
//! all servers changes nothing.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, Error};
use bb_cluster::ImpairmentCause::{self, BackingFs, SlowLog};
use bb_cluster::{ClusterMap, NodeEntry};
use bb_proto::meta::Residency;
use bb_runtime::Executor;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Machine, Setup, World};
use futures_util::future::{join, join_all};

use super::{FLAGS, bytes_of, client, expect_bytes, home_of, primary};

/// Service must return within this time.
const LIMIT_S: u64 = 30;
const SLOW: Duration = Duration::from_millis(5);

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The Raft role of the faulty node.
#[derive(Clone, Copy)]
enum Role {
    Leader,
    Voter,
    None,
}

struct Cluster {
    world: Rc<World>,
    faulty: Rc<Machine>,
    node: u32,
    may_go_down: Cell<bool>,
    files: Cell<usize>,
}

/// Runs a test on four nodes. `data` is the N of the geometry N+1.
fn with_faulty(role: Role, data: u8, deterministic: bool, test: impl AsyncFnOnce(&Cluster)) {
    let seed = std::env::var("BB_TEST_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    executor.block_on(Box::pin(async {
        let setup = Setup { shards: 1..=2, deterministic, ..Setup::draw(&rt, Scenario::NodesCalm) };
        let setup = Setup { nodes: 4, devices: 2, data, parity: 1, partitions: 8, ..setup };
        let world = World::new(&rt, setup);
        world.start_cluster(0).await.expect("a cluster");
        rt.sleep(secs(15)).await;
        let leader = world.nodes()[0].membership().leader();
        let has_role = |entry: NodeEntry| match role {
            Role::Leader => Some(entry.node_id()) == leader,
            Role::Voter => Some(entry.node_id()) != leader && entry.voter != 0,
            Role::None => entry.voter == 0,
        };
        let faulty = world.machines.iter().find(|it| it.entry().is_some_and(has_role)).cloned();
        let faulty = faulty.expect("a node has the role");
        let node = faulty.entry().expect("it runs").id;
        test(&Cluster { world, faulty, node, may_go_down: false.into(), files: 0.into() }).await;
    }));
}

async fn write(client: &Client, path: &[u8], bytes: &[u8]) -> Result<(), Error> {
    let file = client.open(path, FLAGS, 0o644).await?;
    file.pwrite(bytes, 0).await?;
    file.close().await
}

async fn run(client: &Client, path: &[u8], kind: Residency) -> Result<(), Error> {
    let file = client.open(path, libc::O_RDWR, 0).await?;
    file.start(kind, 0, 0, 0).await?.wait(|_| {}).await?;
    file.close().await
}

impl Cluster {
    fn map(&self) -> Rc<ClusterMap> {
        self.world.map().expect("a map")
    }

    fn cause(&self) -> Option<ImpairmentCause> {
        let annexes = self.world.nodes().into_iter().map(|node| node.context().shared.annex());
        let annex = annexes.max_by_key(|annex| annex.epoch).expect("a node runs");
        assert!(annex.impaired().all(|found| found.node == self.node), "{annex:?}");
        annex.impairment(self.node).map(|found| found.cause())
    }

    fn has_replicas(&self) -> bool {
        self.map().partitions.iter().any(|entry| entry.includes(self.node))
    }

    /// Waits for `condition`, and checks meanwhile that redundancy is never reduced.
    async fn within(&self, seconds: u64, condition: impl Fn() -> bool) -> bool {
        let pending = || {
            let map = self.map();
            if !self.may_go_down.get() {
                assert!(map.nodes.iter().all(NodeEntry::is_active), "a node was marked down");
                assert!(map.partitions.iter().all(|entry| entry.replica_count() >= 2));
            }
            (!condition()).then(String::new)
        };
        self.world.wait_for(secs(seconds), pending).await.is_ok()
    }

    async fn expect_relief(&self, cause: ImpairmentCause) {
        let began = self.world.rt.now();
        let is_relieved = self.within(LIMIT_S, || !self.has_replicas()).await;
        println!("{cause:?}: roles moved after {:.1?}", self.world.rt.now().since(began));
        assert_eq!((self.cause(), is_relieved), (Some(cause), true));
    }

    async fn expect_return(&self) {
        let is_primary = || self.map().partitions.iter().any(|entry| entry.primary == self.node);
        assert!(self.within(90, is_primary).await, "the work does not return");
        assert_eq!(self.cause(), None);
        self.expect_service().await;
    }

    async fn expect_no_change(&self, seconds: u64) {
        let epoch = self.map().epoch;
        assert!(!self.within(seconds, || self.map().epoch != epoch).await, "{:?}", self.cause());
    }

    fn new_path(&self) -> Vec<u8> {
        format!("/file{}", self.files.replace(self.files.get() + 1)).into_bytes()
    }

    async fn expect_service(&self) {
        let jobs = (0..8).map(async |salt| {
            let (writer, path) = (client(&self.world).await, self.new_path());
            write(&writer.client, &path, &bytes_of(30_000, salt)).await.expect("written");
            run(&writer.client, &path, Residency::Sync).await.expect("synced");
            self.world.kill_client(&writer);
            assert!(self.world.bfs.files()[&path] == bytes_of(30_000, salt));
        });
        self.world.rt.timeout(secs(10), join_all(jobs)).await.expect("no client waits");
    }

    /// Writes a file whose primary is the faulty node.
    async fn file_on_faulty(&self, client: &Client) -> Vec<u8> {
        loop {
            let path = self.new_path();
            let file = client.open(&path, FLAGS, 0o644).await.expect("created");
            let home = primary(&self.world, home_of(file.fid(), 0));
            file.pwrite(&bytes_of(50_000, 1), 0).await.expect("written");
            file.close().await.expect("closed");
            if Rc::ptr_eq(&home, &self.faulty) {
                return path;
            }
        }
    }

    /// Writes of 64 KiB with fsync per second, from one client to 16 files in turn.
    async fn write_rate(&self) -> f64 {
        let (writer, bytes) = (client(&self.world).await, bytes_of(64 << 10, 0));
        let mut files = Vec::new();
        for number in 0..16 {
            let path = format!("/rate{number}").into_bytes();
            let file = writer.client.open(&path, FLAGS, 0o644).await.expect("opened");
            file.pwrite(&bytes, 0).await.expect("written");
            file.fsync().await.expect("durable");
            files.push(file);
        }
        // Some simulated servers delay all commits for a moment after the writer has changed.
        self.world.rt.sleep(Duration::from_millis(200)).await;
        let mut times = Vec::new();
        for file in files.iter().cycle().take(128) {
            let began = self.world.rt.now();
            file.pwrite(&bytes, 0).await.expect("written");
            file.fsync().await.expect("durable");
            times.push(self.world.rt.now().since(began));
        }
        self.world.kill_client(&writer);
        // One outlier can take as long as all other writes, also in a healthy cluster.
        times.sort_unstable();
        124.0 / times[..124].iter().sum::<Duration>().as_secs_f64()
    }
}

#[test]
fn work_leaves_a_hung_or_failing_mount_and_returns() {
    for (role, hangs) in [(Role::Leader, true), (Role::None, true), (Role::Voter, false)] {
        with_faulty(role, 2, false, async |cluster| {
            let (bfs, host) = (&cluster.world.bfs, cluster.faulty.number());
            let set = |on| if hangs { bfs.hang_mount(host, on) } else { bfs.fail_mount(host, on) };
            cluster.expect_service().await;
            set(true);
            cluster.expect_relief(BackingFs).await;
            cluster.expect_service().await;
            assert!(!cluster.within(40, || cluster.has_replicas()).await);
            set(false);
            cluster.expect_return().await;
        });
    }
}

#[test]
fn work_leaves_a_blocked_pool_although_the_probes_succeed() {
    with_faulty(Role::Leader, 2, false, async |cluster| {
        let (bfs, host) = (&cluster.world.bfs, cluster.faulty.number());
        bfs.block_pool(host, true);
        cluster.expect_relief(BackingFs).await;
        cluster.expect_service().await;
        assert!(!cluster.within(40, || cluster.has_replicas()).await);
        bfs.block_pool(host, false);
        cluster.expect_return().await;
    });
}

#[test]
fn pool_that_is_slow_or_blocked_everywhere_moves_nothing() {
    with_faulty(Role::Voter, 2, false, async |cluster| {
        // Each call stands for a thread that has become free, and is occupied again at once.
        let block =
            |nth: usize| cluster.world.bfs.block_pool((cluster.faulty.number() + nth) % 4, true);
        for _ in 0..3 {
            block(0);
            cluster.expect_no_change(15).await;
        }
        (0..4).for_each(block);
        for nth in 0..8 {
            block(nth);
            cluster.expect_no_change(7).await;
        }
        cluster.expect_no_change(LIMIT_S).await;
        (0..4).for_each(|host| cluster.world.bfs.block_pool(host, false));
        cluster.expect_no_change(10).await;
        cluster.expect_service().await;
    });
}

#[test]
fn mount_that_hangs_everywhere_takes_no_node_down() {
    with_faulty(Role::Leader, 2, false, async |cluster| {
        let set =
            |nth: usize, on| cluster.world.bfs.hang_mount((cluster.faulty.number() + nth) % 4, on);
        for on in [true, false] {
            for nth in 0..4 {
                set(nth, on);
                cluster.expect_no_change(1).await;
            }
            cluster.expect_no_change(20).await;
        }
        // With these gaps, the first node looks like the only faulty one.
        for (on, order) in [(true, [0, 1, 2, 3]), (false, [3, 2, 1, 0])] {
            for nth in order {
                set(nth, on);
                cluster.within(15, || false).await;
            }
        }
        cluster.expect_return().await;
    });
}

#[test]
fn invariant_10_write_stuck_on_a_hung_mount_never_overwrites_newer_data() {
    with_faulty(Role::Voter, 2, false, async |cluster| {
        let (world, host) = (&cluster.world, cluster.faulty.number());
        let writer = client(world).await;
        let path = cluster.file_on_faulty(&writer.client).await;
        let sync = || {
            let (process, path) = (writer.clone(), path.clone());
            writer.rt.spawn(async move { run(&process.client, &path, Residency::Sync).await })
        };
        // A storage target that hangs for all nodes is no reason to move anything.
        (0..4).for_each(|any| world.bfs.hang_writes(any, true));
        let first = sync();
        cluster.expect_no_change(LIMIT_S).await;
        assert_eq!(world.bfs.hung_calls(host), 1);
        (0..4).for_each(|any| world.bfs.hang_writes(any, any == host));

        world.bfs.hang_mount(host, true);
        cluster.expect_relief(BackingFs).await;
        let newer = bytes_of(50_000, 9);
        write(&writer.client, &path, &newer).await.expect("written");
        let second = sync();
        cluster.expect_service().await;
        // The write outlasts the fault of the mount.
        world.bfs.hang_mount(host, false);
        assert!(!cluster.within(LIMIT_S, || cluster.has_replicas()).await);
        world.bfs.hang_writes(host, false);
        for sync in [first, second] {
            sync.await.expect("alive").expect("synced");
        }
        cluster.expect_return().await;
        assert!(world.bfs.files()[&path] == newer);
    });
}

#[test]
fn invariant_10_open_stuck_on_a_hung_mount_truncates_nothing_later() {
    with_faulty(Role::Voter, 2, false, async |cluster| {
        let (world, host) = (&cluster.world, cluster.faulty.number());
        let mut writers = Vec::new();
        for _ in 0..16 {
            let (writer, path) = (client(world).await, cluster.new_path());
            write(&writer.client, &path, b"old contents").await.expect("written");
            writers.push((writer, path));
        }
        world.bfs.hang_mount(host, true);
        let began = world.rt.now();
        let rewrites = writers.iter().map(async |(writer, path)| {
            let file = writer.client.open(path, libc::O_RDWR | libc::O_TRUNC, 0).await?;
            file.pwrite(b"new", 0).await?;
            file.close().await
        });
        let results = join_all(rewrites).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        assert!((5..LIMIT_S).contains(&world.rt.now().since(began).as_secs()));
        world.bfs.hang_mount(host, false);
        cluster.expect_return().await;
        for (_, path) in &writers {
            expect_bytes(world, path, b"new").await;
        }
    });
}

#[test]
fn invariant_28_open_in_a_paused_server_leaves_no_claim_behind() {
    with_faulty(Role::Voter, 2, false, async |cluster| {
        let (world, host) = (&cluster.world, cluster.faulty.number());
        let mut writers = Vec::new();
        for _ in 0..16 {
            let (writer, path) = (client(world).await, cluster.new_path());
            writer.client.set_coherent(true);
            write(&writer.client, &path, b"old").await.expect("written");
            writers.push((writer, path));
        }
        world.bfs.hang_mount(host, true);
        let rewrites = writers.iter().map(async |(writer, path)| {
            let file = writer.client.open(path, libc::O_RDWR, 0).await.expect("opens");
            file.pwrite(b"new", 0).await.expect("written");
            file.close().await.expect("closes");
        });
        // The server is paused while it waits for the backing file system.
        let pause = async {
            world.rt.sleep(Duration::from_millis(100)).await;
            cluster.faulty.freeze();
            world.bfs.hang_mount(host, false);
        };
        join(join_all(rewrites), pause).await;
        cluster.faulty.thaw();
        world.rt.sleep(secs(1)).await;
        let reader = client(world).await;
        reader.client.set_coherent(true);
        for (_, path) in &writers {
            let file = reader.client.open(path, libc::O_RDONLY, 0).await.expect("opens");
            let mut data = [0; 3];
            file.pread(&mut data, 0).await.expect("no writer is in the way");
            assert_eq!(&data, b"new");
        }
    });
}

#[test]
fn write_rate_recovers_from_a_slow_log() {
    for (role, data, deterministic) in
        [(Role::Leader, 2, false), (Role::None, 2, true), (Role::Voter, 3, false)]
    {
        with_faulty(role, data, deterministic, async |cluster| {
            let healthy = cluster.write_rate().await;
            cluster.faulty.log_disk.set_extra_latency(SLOW);
            let slow = cluster.write_rate().await;
            cluster.expect_relief(SlowLog).await;
            let votes = || cluster.faulty.entry().is_none_or(|entry| entry.voter != 0);
            assert!(cluster.within(10, || !votes()).await, "it keeps its vote");
            let moved = cluster.write_rate().await;
            println!(
                "{data}+1, deterministic {deterministic}: {healthy:.0}, {slow:.0}, {moved:.0} writes/s"
            );
            assert!(slow < 0.5 * healthy && moved > 1.2 * slow);
            // With 3+1, every group needs a block on the slow node.
            assert!(data == 3 || moved > 0.7 * healthy);
        });
    }
}

#[test]
fn idle_slow_log_gets_no_replicas_until_it_is_repaired() {
    with_faulty(Role::Leader, 2, false, async |cluster| {
        cluster.faulty.log_disk.set_extra_latency(Duration::from_millis(300));
        cluster.expect_relief(SlowLog).await;
        assert!(!cluster.within(90, || cluster.has_replicas()).await);
        cluster.faulty.log_disk.set_extra_latency(Duration::ZERO);
        cluster.expect_return().await;

        // From now on the log is slow only while it has replicas, which no probe can show.
        cluster.faulty.log_disk.set_extra_latency(SLOW);
        cluster.write_rate().await;
        cluster.expect_relief(SlowLog).await;
        cluster.faulty.log_disk.set_extra_latency(Duration::ZERO);
        assert!(!cluster.within(90, || cluster.has_replicas()).await, "a relapse waits longer");
    });
}

/// The truncates of one file run in turn, and together take longer than a drain may.
#[test]
fn queued_truncates_do_not_keep_a_role_on_a_slow_log() {
    with_faulty(Role::Voter, 2, false, async |cluster| {
        let world = &cluster.world;
        let path = cluster.file_on_faulty(&client(world).await.client).await;
        let is_done = Cell::new(false);
        let truncates = (0..10).map(async |_| {
            let process = client(world).await;
            let file = process.client.open(&path, FLAGS, 0o644).await.expect("opens");
            while !is_done.get() {
                file.truncate(100).await.expect("truncates");
            }
        });
        let relief = async {
            cluster.faulty.log_disk.set_extra_latency(Duration::from_millis(300));
            let is_relieved = cluster.within(LIMIT_S, || !cluster.has_replicas()).await;
            is_done.set(true);
            is_relieved
        };
        assert!(join(relief, join_all(truncates)).await.0, "the handover starves");
    });
}

#[test]
fn brief_or_common_log_latency_moves_nothing() {
    with_faulty(Role::Voter, 2, false, async |cluster| {
        cluster.faulty.log_disk.set_extra_latency(SLOW * 10);
        cluster.expect_no_change(5).await;
        cluster.faulty.log_disk.set_extra_latency(Duration::ZERO);
        cluster.expect_no_change(10).await;
        for (factor, machine) in (1..).zip(&cluster.world.machines) {
            machine.log_disk.set_extra_latency(SLOW * factor);
        }
        cluster.write_rate().await;
        cluster.expect_no_change(LIMIT_S).await;
    });
}

#[test]
fn node_with_a_stalled_log_is_marked_down_with_its_cause() {
    for role in [Role::Leader, Role::Voter, Role::None] {
        with_faulty(role, 2, false, async |cluster| {
            let writer = client(&cluster.world).await;
            let path = cluster.file_on_faulty(&writer.client).await;
            cluster.may_go_down.set(true);
            cluster.faulty.log_disk.stall();
            let (process, own_path) = (writer.clone(), path.clone());
            let written = writer.rt.spawn(async move {
                write(&process.client, &own_path, &bytes_of(50_000, 2)).await
            });
            cluster.expect_relief(SlowLog).await;
            let written = cluster.world.rt.timeout(secs(10), written).await.expect("in time");
            written.expect("alive").expect("written");
            cluster.expect_service().await;
            cluster.faulty.log_disk.release();
            cluster.expect_return().await;
            expect_bytes(&cluster.world, &path, &bytes_of(50_000, 2)).await;
        });
    }
}
