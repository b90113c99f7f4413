//! Replication under crashes, message loss, network partitions and map changes.

#![expect(clippy::cast_possible_truncation, reason = "small random numbers")]

mod world;

use std::rc::Rc;
use std::time::Duration;

use bb_proto::{ConfigNumber, NodeId, PartitionId, ServiceClass, SessionId, Tick};
use bb_runtime::Executor;

use self::world::{PARTITIONS, World};
use crate::partition::mutation::Mutation;
use crate::partition::session::{SessionChange, SessionMutation};
use crate::process_id::ProcessId;

fn simulate<F: Future<Output = ()>>(seed: u64, run: impl FnOnce(bb_runtime::Rt) -> F) -> u64 {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    executor.block_on(run(rt));
    executor.trace_hash()
}

/// Waits until every partition is fully replicated and idle.
async fn settle(world: &Rc<World>, copies: usize) {
    for _ in 0..2_000 {
        world.refill(copies);
        world.rt.sleep(Duration::from_millis(100)).await;
        let whole = world
            .map
            .borrow()
            .partitions
            .iter()
            .all(|entry| entry.backups.len() + 1 == copies && entry.filling.is_empty());
        let served = (0..PARTITIONS).map(PartitionId).all(|at| {
            let primary = NodeId(world.map.borrow().partitions[at.0 as usize].primary);
            world.life(primary).is_some_and(|life| life.host.partition(at).is_some())
        });
        if whole && served {
            world.rt.sleep(Duration::from_secs(10)).await;
            return;
        }
    }
    panic!("the cluster did not become healthy: {}", world.describe());
}

fn check(world: &World, seed: u64) {
    assert_eq!(*world.problems.borrow(), Vec::<String>::new(), "seed {seed}");
    assert_eq!(world.lost(), [], "seed {seed}: acknowledged writes were lost");
    for (at, entry) in (0..).map(PartitionId).zip(&world.map.borrow().partitions) {
        let bytes = |node: u32| {
            let life = world.life(NodeId(node)).expect("all are up");
            let replica = life.host.replica(at).expect("a listed node has a replica");
            let applied = replica.state().applied();
            (applied, replica.state_bytes())
        };
        let primary = bytes(entry.primary);
        for backup in &entry.backups {
            let other = bytes(*backup);
            let text = || world.describe();
            assert_eq!(other.0, primary.0, "seed {seed}: {at}, node {backup} lags: {}", text());
            assert!(other == primary, "seed {seed}: partition {at}: node {backup} differs");
        }
    }
}

/// Runs writers until `nemesis` completes.
async fn with_writers<F: Future<Output = ()>>(world: &Rc<World>, chaos: F) {
    let stop = Rc::new(std::cell::Cell::new(false));
    let writers: Vec<_> = (0..6)
        .map(|n| {
            let (world, stop) = (world.clone(), stop.clone());
            world.rt.clone().spawn(async move {
                while !stop.get() {
                    world.write(PartitionId(n % PARTITIONS)).await;
                    let pause = world.rt.random_below(10_000);
                    world.rt.sleep(Duration::from_micros(pause)).await;
                }
            })
        })
        .collect();
    chaos.await;
    stop.set(true);
    for writer in writers {
        let _ = writer.await;
    }
}

#[test]
fn replicas_that_nothing_happens_to_are_equal() {
    simulate(1, |rt| async move {
        let world = World::new(&rt, 3, 3);
        with_writers(&world, rt.sleep(Duration::from_secs(5))).await;
        settle(&world, 3).await;
        assert!(world.acked.borrow().len() > 500, "{}", world.acked.borrow().len());
        check(&world, 1);
    });
}

#[test]
fn a_member_that_starts_again_hears_from_its_new_primary_how_far_all_is_committed() {
    simulate(3, |rt| async move {
        let world = World::new(&rt, 3, 3);
        settle(&world, 3).await;
        world.write(PartitionId(0)).await;
        rt.sleep(Duration::from_secs(1)).await;
        let entry = world.map.borrow().partitions[0].clone();
        // The third node knows the commit point and has nothing to send.
        let ended = [NodeId(entry.primary), NodeId(entry.backups[0])];
        ended.iter().for_each(|node| world.kill(*node));
        ended.iter().rev().for_each(|node| world.start(*node));
        settle(&world, 3).await;
        check(&world, 3);
    });
}

#[test]
fn a_member_that_was_replaced_while_it_started_again_is_not_called_damaged() {
    simulate(4, |rt| async move {
        let world = World::new(&rt, 4, 2);
        settle(&world, 2).await;
        world.write(PartitionId(0)).await;
        let entry = world.map.borrow().partitions[0].clone();
        let (primary, backup) = (NodeId(entry.primary), NodeId(entry.backups[0]));
        world.unaware.set(Some(primary));
        world.kill(backup);
        world.start(backup);
        let before = world.map.borrow().clone();
        world.change(|map| {
            map.partitions[0].backups.clear();
            map.partitions[0].config += 1;
        });
        rt.sleep(Duration::from_secs(1)).await;
        // The primary sees the restart, but not yet that the node is no longer a backup.
        world.show(primary, before);
        rt.sleep(Duration::from_secs(1)).await;
        world.unaware.set(None);
        settle(&world, 2).await;
        check(&world, 4);
    });
}

#[test]
fn a_backup_is_filled_while_its_partition_is_written_without_a_pause() {
    simulate(5, |rt| async move {
        let world = World::new(&rt, 3, 2);
        settle(&world, 2).await;
        let stop = Rc::new(std::cell::Cell::new(false));
        for _ in 0..30 {
            let (world, stop) = (world.clone(), stop.clone());
            rt.spawn(async move {
                while !stop.get() {
                    world.write(PartitionId(0)).await;
                }
            });
        }
        rt.sleep(Duration::from_secs(1)).await;
        world.refill(3);
        rt.sleep(Duration::from_secs(10)).await;
        let entry = world.map.borrow().partitions[0].clone();
        stop.set(true);
        assert_eq!((entry.backups.len(), entry.filling.len()), (2, 0));
        settle(&world, 3).await;
        check(&world, 5);
    });
}

#[test]
fn rule_14_a_checkpoint_waits_for_no_room_that_only_checkpoints_make() {
    simulate(6, |rt| async move {
        let world = World::new(&rt, 3, 2);
        settle(&world, 2).await;
        world.fill_logs(true);
        let primary = NodeId(world.map.borrow().partitions[0].primary);
        let host = world.life(primary).expect("it is up").host.clone();
        for _ in 0..3 {
            let written = host.checkpoint(PartitionId(0));
            let written = rt.timeout(Duration::from_secs(5), written).await;
            written.expect("the checkpoint must not wait for log space").expect("it is written");
        }
        world.fill_logs(false);
        settle(&world, 2).await;
        check(&world, 6);
    });
}

#[test]
fn a_role_is_given_away_after_the_last_file_that_was_being_made_and_without_a_standing_intent() {
    simulate(2, |rt| async move {
        const WAIT: Duration = Duration::from_secs(1);
        let world = World::new(&rt, 3, 3);
        settle(&world, 3).await;
        let at = PartitionId(0);
        let entry = world.map.borrow().partitions[0].clone();
        let life = world.life(NodeId(entry.primary)).expect("up");
        let partition = life.host.partition(at).expect("served");
        let (config, process) = (ConfigNumber(entry.config), ProcessId::new(entry.primary, 1));
        let change = SessionChange::Standing { process, upto: Tick(5) };
        let standing = SessionMutation { session: SessionId(0), change };
        partition.submit(ServiceClass::Client, Mutation::Session(standing)).await.expect("logged");
        let work = partition.begin_work();
        assert!(partition.begin_hand_over(config));
        assert!(rt.timeout(WAIT, partition.drained(config, process)).await.is_err());
        drop(work);
        assert!(rt.timeout(WAIT, partition.drained(config, process)).await.expect("in time"));
        assert_eq!(partition.state().sessions.makers().count(), 0);
    });
}

/// Injects one random fault and the cluster's reaction to it.
async fn one_fault(world: &Rc<World>, copies: usize) {
    let rt = &world.rt;
    let node = NodeId(1 + rt.random_below(u64::from(world.node_count())) as u32);
    match rt.random_below(4) {
        0 => {
            // Restart before the failure is detected.
            world.kill(node);
            rt.sleep(Duration::from_millis(rt.random_below(50))).await;
            world.start(node);
        }
        1 => {
            world.kill(node);
            rt.sleep(Duration::from_millis(rt.random_below(500))).await;
            world.take_down(node);
            rt.sleep(Duration::from_millis(rt.random_below(1_000))).await;
            world.start(node);
        }
        2 => {
            // The isolated node keeps running, and later rejoins as a new incarnation.
            world.cut_off.borrow_mut().insert(node);
            rt.sleep(Duration::from_millis(rt.random_below(500))).await;
            world.take_down(node);
            rt.sleep(Duration::from_millis(rt.random_below(1_000))).await;
            if rt.random_below(2) == 0 {
                world.cut_off.borrow_mut().remove(&node);
                rt.sleep(Duration::from_millis(rt.random_below(300))).await;
            }
            world.kill(node);
            world.cut_off.borrow_mut().remove(&node);
            world.start(node);
        }
        _ => {
            // All nodes crash at once.
            let all: Vec<NodeId> = (1..=world.node_count()).map(NodeId).collect();
            all.iter().for_each(|node| world.kill(*node));
            for node in all {
                rt.sleep(Duration::from_millis(rt.random_below(300))).await;
                world.start(node);
            }
        }
    }
    world.refill(copies);
    if rt.random_below(2) == 0 {
        settle_roughly(world).await;
    }
}

async fn settle_roughly(world: &Rc<World>) {
    world.rt.sleep(Duration::from_millis(world.rt.random_below(4_000))).await;
}

fn storm(seed: u64) -> u64 {
    simulate(seed, |rt| async move {
        let nodes = 3 + rt.random_below(3) as u32;
        let copies = 2 + rt.random_below(2) as usize;
        let world = World::new(&rt, nodes, copies as u32);
        world.rough.set(true);
        with_writers(&world, async {
            for _ in 0..8 {
                rt.sleep(Duration::from_millis(rt.random_below(1_500))).await;
                one_fault(&world, copies).await;
                // At most one node is down at a time, because K may be 1.
                settle_members(&world, copies).await;
            }
        })
        .await;
        world.rough.set(false);
        settle(&world, copies).await;
        check(&world, seed);
    })
}

/// Waits until every partition has a backup, so that the next fault cannot destroy the last copy.
async fn settle_members(world: &Rc<World>, copies: usize) {
    for _ in 0..3_000 {
        let enough = world.map.borrow().partitions.iter().all(|entry| !entry.backups.is_empty());
        if enough {
            return;
        }
        world.refill(copies);
        world.rt.sleep(Duration::from_millis(50)).await;
    }
    panic!("no second copies: {}", world.describe());
}

#[test]
fn replicas_survive_storms() {
    let seeds = std::env::var("BB_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(25);
    let first = std::env::var("BB_SEED").ok().and_then(|n| n.parse().ok()).unwrap_or(0);
    (first..first + seeds).for_each(|seed| {
        storm(seed);
    });
}

#[test]
fn the_same_storm_runs_the_same_way() {
    assert_eq!(storm(3), storm(3));
}
