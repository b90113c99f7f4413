//! A lasting fault of the links between servers stops no client for long, and excludes one node.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{IndexedAnnex, NodeEntry, Policy};
use bb_proto::NodeId;
use bb_proto::meta::Residency;
use bb_runtime::Executor;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{ClientProcess, Operator, Setup, World};
use bb_transport::Address;
use bb_transport::sim::PathFault;
use futures_util::future::{join, join_all};

use super::{FLAGS, bytes_of, client, expect_bytes, kill_and_keep_down};

const STALL_MAX: Duration = secs(30);

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

struct Cluster {
    world: Rc<World>,
    /// The leader, then the other two voters, then the rest.
    nodes: Vec<NodeEntry>,
    files: Cell<usize>,
}

fn in_cluster(nodes: usize, test: impl AsyncFnOnce(&Cluster)) {
    let seed = std::env::var("BB_TEST_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    executor.block_on(Box::pin(async {
        let setup = Setup { shards: 1..=2, ..Setup::draw(&rt, Scenario::NodesCalm) };
        let setup = Setup { nodes, devices: 2, data: 2, parity: 1, partitions: 32, ..setup };
        let world = World::new(&rt, setup);
        world.start_cluster(0).await.expect("a cluster");
        rt.sleep(secs(30)).await;
        let leader = world.nodes()[0].shards[0].membership().leader();
        let mut nodes = world.map().expect("a map").nodes.clone();
        nodes.sort_by_key(|node| (Some(node.node_id()) != leader, node.voter == 0));
        test(&Cluster { world, nodes, files: Cell::new(0) }).await;
    }));
}

impl Cluster {
    fn address(&self, at: usize) -> Address {
        self.nodes[at].address.as_str().into()
    }

    fn cut(&self, a: usize, b: usize) {
        self.world.net.partition(&self.address(a), &self.address(b));
    }

    fn damage(&self, a: usize, b: usize, fault: PathFault) {
        self.world.net.set_path_fault(&self.address(a), &self.address(b), Some(fault));
    }

    fn kill(&self, at: usize) {
        let machine = self.world.machines.iter().find(|it| it.address == self.address(at));
        kill_and_keep_down(machine.expect("a machine"));
    }

    async fn eject_after(&self, seconds: i32) {
        let policy = Policy { eject_after_s: Some(seconds), ..Policy::default() };
        Operator::new(&self.world).expect("an operator").set(policy).await.expect("set");
    }

    async fn expect_files(&self, step: usize) {
        for number in (0..self.files.get()).step_by(step) {
            expect_bytes(&self.world, format!("/file{number}").as_bytes(), &content(number)).await;
        }
    }

    fn annex(&self) -> Rc<IndexedAnnex> {
        let all = self.world.nodes().into_iter().map(|node| node.context().shared.annex());
        all.max_by_key(|annex| annex.epoch).expect("a running node")
    }

    fn down(&self) -> Vec<usize> {
        let map = self.world.map().expect("a map");
        (0..self.nodes.len()).filter(|at| !map.is_active(self.nodes[*at].id)).collect()
    }

    /// How often a node has rejoined.
    fn rejoins(&self) -> u64 {
        let map = self.world.map().expect("a map");
        let now = |id| map.node(NodeId(id)).expect("a node").incarnation;
        self.nodes.iter().map(|node| now(node.id) - node.incarnation).sum()
    }

    async fn write_and_sync(&self, process: &ClientProcess) {
        let number = self.files.replace(self.files.get() + 1);
        let path = format!("/file{number}").into_bytes();
        let file = process.client.open(&path, FLAGS, 0o644).await.expect("created");
        file.pwrite(&content(number), 0).await.expect("written");
        file.fsync().await.expect("durable");
        let sync = file.start(Residency::Sync, 0, 0, 0).await.expect("started");
        sync.wait(|_| {}).await.expect("synced");
        file.close().await.expect("closed");
    }

    /// Writes and syncs files for `seconds`. No file may stall, and at most K nodes may be down.
    async fn work(&self, seconds: u64) {
        let rt = &self.world.rt;
        let end = rt.now() + secs(seconds);
        let writer = || async move {
            let (mut began, mut longest) = (rt.now(), Duration::ZERO);
            let process = client(&self.world).await;
            while rt.now() < end {
                let done = rt.timeout(STALL_MAX, Box::pin(self.write_and_sync(&process))).await;
                assert!(done.is_ok(), "a file has stalled: {:?}", self.annex());
                longest = longest.max(rt.now().since(began));
                rt.sleep(secs(2)).await;
                began = rt.now();
            }
            longest
        };
        let watch = async {
            while rt.now() < end {
                assert!(self.down().len() <= 1, "{:?}", self.annex());
                rt.sleep(Duration::from_millis(100)).await;
            }
        };
        let (stalls, ()) = join(join_all((0..4).map(|_| writer())), watch).await;
        println!("longest stall: {:?}", stalls.iter().max());
    }

    /// Expects that one of `suspects` is excluded and stays out, and that it returns after a repair.
    async fn expect_exclusion(&self, suspects: &[usize], rejoins_max: u64) {
        self.work(45).await;
        let (down, annex) = (self.down(), self.annex());
        assert!(self.rejoins() <= rejoins_max, "a node oscillates: {annex:?}");
        assert!(down.len() == 1 && suspects.contains(&down[0]), "down: {down:?}; {annex:?}");
        assert!(annex.is_excluded(self.nodes[down[0]].id), "{annex:?}");
        self.world.net.heal_all();
        assert!(self.world.wait_until_healthy(secs(60)).await, "{:?}", self.annex());
        assert_eq!(self.annex().impaired().count(), 0);
        self.expect_files(15).await;
    }
}

/// Inline data and blocks alternate, so that both replication and sync send large messages.
fn content(number: usize) -> Vec<u8> {
    bytes_of([4_000, 20_000][number % 2], number)
}

fn cut_link(a: usize, b: usize, suspects: &[usize]) {
    in_cluster(5, async |cluster| {
        cluster.cut(a, b);
        cluster.expect_exclusion(suspects, 0).await;
    });
}

#[test]
fn broken_link_excludes_one_node_until_it_is_repaired() {
    cut_link(3, 4, &[3, 4]);
}

#[cfg(feature = "mutants")]
#[test]
#[should_panic(expected = "a file has stalled")]
fn mutant_ignore_broken_links_is_detected() {
    let _injection = bb_mutants::Mutant::IgnoreBrokenLinks.inject();
    cut_link(3, 4, &[3, 4]);
}

#[cfg(feature = "mutants")]
#[test]
#[should_panic(expected = "a node oscillates")]
fn mutant_rejoin_over_broken_link_is_detected() {
    let _injection = bb_mutants::Mutant::RejoinOverBrokenLink.inject();
    cut_link(3, 4, &[3, 4]);
}

#[test]
fn broken_link_to_the_leader_excludes_the_other_node() {
    cut_link(0, 1, &[1]);
}

#[test]
fn firewall_in_one_direction_excludes_a_node_without_ejecting_it() {
    in_cluster(5, async |cluster| {
        cluster.eject_after(20).await;
        let rails = cluster.nodes[4].rails.iter().map(|rail| Address::from(rail.address.as_str()));
        for listener in rails.chain([cluster.address(4)]) {
            cluster.world.net.set_route_cut(&cluster.address(1), &listener, true);
        }
        cluster.expect_exclusion(&[4], 0).await;
    });
}

#[test]
fn lossy_link_between_voters_excludes_one_of_them() {
    in_cluster(4, async |cluster| {
        cluster.damage(1, 2, PathFault::Loses(40));
        cluster.expect_exclusion(&[1, 2], 0).await;
    });
}

#[test]
fn flapping_link_keeps_its_node_excluded() {
    in_cluster(4, async |cluster| {
        cluster.damage(2, 3, PathFault::Flaps(secs(4), secs(4)));
        cluster.expect_exclusion(&[3], 0).await;
    });
}

#[test]
fn node_with_a_flapping_adapter_stays_excluded() {
    in_cluster(4, async |cluster| {
        (0..3).for_each(|peer| cluster.damage(3, peer, PathFault::Flaps(secs(8), secs(6))));
        // The exclusion needs failed probes from the node, which it does not report in every cycle.
        for _ in 0..8 {
            if !cluster.annex().is_excluded(cluster.nodes[3].id) {
                cluster.work(14).await;
            }
        }
        println!("rejoins before the exclusion: {}", cluster.rejoins());
        cluster.expect_exclusion(&[3], cluster.rejoins()).await;
    });
}

#[test]
fn node_that_loses_large_packets_to_all_is_the_one_excluded() {
    for faulty in [0, 1] {
        in_cluster(5, async |cluster| {
            for peer in (0..5).filter(|peer| *peer != faulty) {
                cluster.damage(faulty, peer, PathFault::DropsAbove(1500));
            }
            cluster.expect_exclusion(&[faulty], 0).await;
        });
    }
}

#[test]
fn leader_with_two_broken_links_steps_down_and_is_excluded() {
    in_cluster(5, async |cluster| {
        cluster.cut(0, 3);
        cluster.cut(0, 4);
        cluster.expect_exclusion(&[0], 1).await;
    });
}

#[test]
fn second_broken_link_moves_the_exclusion_to_the_common_node() {
    in_cluster(5, async |cluster| {
        cluster.cut(1, 4);
        cluster.work(30).await;
        assert_eq!(cluster.down(), [4]);
        cluster.cut(1, 3);
        cluster.expect_exclusion(&[1], 1).await;
    });
}

#[test]
fn excluded_node_returns_when_another_node_fails() {
    // The other end of the link, and a third node.
    for dead in [1, 3] {
        in_cluster(5, async |cluster| {
            let writer = client(&cluster.world).await;
            let file = writer.client.open(b"/dirty", FLAGS, 0o644).await.expect("created");
            let expected = bytes_of(200_000, 1);
            for (offset, group) in (0..).step_by(20_000).zip(expected.chunks(20_000)) {
                file.pwrite(group, offset).await.expect("written");
                file.fsync().await.expect("durable");
            }
            // An open can need the broken link, while a read only needs the blocks.
            let reader = client(&cluster.world).await;
            let opened = reader.client.open(b"/dirty", libc::O_RDONLY, 0).await.expect("opened");
            cluster.cut(1, 4);
            cluster.work(25).await;
            assert_eq!(cluster.down(), [4]);
            cluster.kill(dead);
            cluster.world.rt.sleep(secs(15)).await;
            assert_eq!(cluster.down(), [dead]);
            let mut found = vec![0; expected.len()];
            opened.pread(&mut found, 0).await.expect("read");
            assert!(found == expected, "the data differs from what was written");
        });
    }
}

#[test]
fn excluded_node_that_dies_is_ejected() {
    in_cluster(5, async |cluster| {
        cluster.eject_after(20).await;
        cluster.cut(1, 4);
        cluster.work(25).await;
        assert!(cluster.annex().is_excluded(cluster.nodes[4].id));
        cluster.kill(4);
        cluster.world.rt.sleep(secs(80)).await;
        let map = cluster.world.map().expect("a map");
        assert!(map.node(cluster.nodes[4].node_id()).is_some_and(NodeEntry::has_left));
        cluster.expect_files(3).await;
    });
}
