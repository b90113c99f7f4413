//! A node is not ejected while its start advances or waits for the backing file system, and is
//! ejected when it is stuck.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{NodeEntry, Policy};
use bb_nvme::FaultKind;
use bb_proto::NodeId;
use bb_runtime::Executor;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Machine, Operator, Setup, World};

use super::kill_and_keep_down;

const GRACE_SECONDS: i32 = 15;

/// Runs a test in a 2+1 cluster with a spare node, and one ring in each log.
fn in_cluster<F: Future<Output = ()>>(test: impl FnOnce(Rc<World>) -> F) {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup =
            Setup { shards: 1..=1, log_bytes: 64 << 20, ..Setup::draw(&rt, Scenario::NodesCalm) };
        let setup = Setup { nodes: 4, devices: 2, data: 2, parity: 1, partitions: 8, ..setup };
        let world = World::new(&rt, setup);
        world.start_cluster(0).await.expect("a cluster");
        test(world).await;
    });
}

fn is_ejected(world: &World, node: NodeId) -> bool {
    world.map().expect("a map").node(node).is_some_and(NodeEntry::has_left)
}

/// Lets the log's reads in flight complete, and stalls the next ones.
async fn allow_reads(world: &World, machine: &Machine) {
    machine.log_disk.release();
    world.rt.sleep(Duration::from_micros(1)).await;
    machine.log_disk.stall_reads();
}

/// Restarts a server, whose replay then crawls for three grace periods.
async fn replay_slowly(world: &World) -> (Rc<Machine>, NodeId) {
    let policy = Policy { eject_after_s: Some(GRACE_SECONDS), ..Policy::default() };
    Operator::new(world).expect("an operator").set(policy).await.expect("set");
    let machine = world.machines[3].clone();
    let node = machine.node().expect("it runs").context().shared.node;
    kill_and_keep_down(&machine);
    machine.log_disk.stall_reads();
    machine.start();
    // The superblocks are read one at a time, and the ring with several reads in flight.
    let stalled = || machine.log_disk.fault_counts().get(FaultKind::Stall);
    for step in 0.. {
        assert!(step < 100, "the replay does not begin");
        let before = stalled();
        allow_reads(world, &machine).await;
        world.rt.sleep(Duration::from_millis(5)).await;
        if stalled() > before + 2 {
            break;
        }
    }
    for _ in 0..3 {
        world.rt.sleep(Duration::from_secs(11)).await;
        allow_reads(world, &machine).await;
    }
    world.rt.sleep(Duration::from_secs(12)).await;
    assert!(!machine.is_serving() && !is_ejected(world, node));
    (machine, node)
}

#[test]
fn node_whose_replay_advances_outlasts_the_grace_period() {
    in_cluster(|world| async move {
        let (machine, node) = replay_slowly(&world).await;
        machine.log_disk.release();
        assert!(world.wait_until_healthy(Duration::from_secs(120)).await);
        assert!(machine.is_serving() && !is_ejected(&world, node));
    });
}

#[test]
fn node_whose_replay_is_stuck_is_ejected() {
    in_cluster(|world| async move {
        let (_machine, node) = replay_slowly(&world).await;
        world.rt.sleep(Duration::from_secs(15)).await;
        assert!(is_ejected(&world, node));
    });
}

#[test]
fn node_that_waits_for_a_free_inode_is_not_ejected_and_starts_by_itself() {
    in_cluster(|world| async move {
        let policy = Policy { eject_after_s: Some(GRACE_SECONDS), ..Policy::default() };
        let operator = Operator::new(&world).expect("an operator");
        operator.set(policy).await.expect("set");
        let machine = &world.machines[3];
        let node = machine.node().expect("it runs").context().shared.node;
        kill_and_keep_down(machine);
        world.bfs.exhaust_inodes(3, true);
        machine.start();
        world.rt.sleep(Duration::from_secs(60)).await;
        assert!(!machine.is_serving() && !is_ejected(&world, node));
        let statuses = operator.status().await;
        let mut deferred = statuses.iter().flat_map(|status| &status.deferred_ejections);
        assert!(deferred.any(|ejection| ejection.reason.contains("No space left")));
        world.bfs.exhaust_inodes(3, false);
        world.rt.sleep(Duration::from_secs(10)).await;
        assert!(machine.is_serving());
    });
}
