//! Orderly shutdowns after which some servers never start again (invariant 29).

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, ClientOptions};
use bb_cluster::{AnnexChange, Command};
use bb_runtime::Executor;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Machine, Operator, Setup, World};
use futures_util::future::join_all;

use super::{FAILOVER_TIME, FLAGS, bytes_of, client};

const FILES: usize = 16;
const FILE_BYTES: usize = 40_000;

type Outcome = Result<(), String>;

/// Runs a test in a cluster with one spare node, whose files have version 0.
fn with_files<F: Future<Output = Outcome>>(
    seed: u64,
    parity: u8,
    test: impl FnOnce(Rc<World>) -> F,
) -> Outcome {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    let outcome = executor.block_on(async {
        let nodes = 3 + usize::from(parity);
        let setup = Setup::draw(&rt, Scenario::NodesCalm);
        let setup = Setup { nodes, devices: 1, data: 2, parity, partitions: 8, ..setup };
        let world = World::new(&rt, setup);
        world.start_cluster(0).await?;
        rt.sleep(FAILOVER_TIME).await;
        let writer = client(&world).await;
        write_all(&writer.client, 0).await;
        writer.client.clone().disconnect().await.expect("ends");
        world.kill_client(&writer);
        rt.sleep(Duration::from_secs(1)).await;
        world.machines.iter().for_each(|machine| machine.auto_restart.set(false));
        test(world).await
    });
    outcome.map_err(|violation| format!("seed {seed}: {violation}"))
}

fn path_of(file: usize) -> Vec<u8> {
    format!("/f{file}").into_bytes()
}

fn contents(file: usize, version: usize) -> Vec<u8> {
    bytes_of(FILE_BYTES, file + version * FILES)
}

async fn write_all(client: &Client, version: usize) {
    let write = async |number| {
        let file = client.open(&path_of(number), FLAGS, 0o644).await.expect("opened");
        file.pwrite(&contents(number, version), 0).await.expect("written");
        file.close().await.expect("closed");
    };
    join_all((0..FILES).map(write)).await;
}

/// The machines in a random order.
fn shuffled(world: &World) -> Vec<Rc<Machine>> {
    let mut left = world.machines.clone();
    let mut order = Vec::new();
    while !left.is_empty() {
        let at = usize::try_from(world.draw(left.len() as u64)).expect("few");
        order.push(left.swap_remove(at));
    }
    order
}

/// Starts all servers but `lost`, and counts the files that can then be read. Each of them must
/// have `version`.
async fn count_readable(
    world: &World,
    lost: &[Rc<Machine>],
    version: usize,
) -> Result<usize, String> {
    for machine in &world.machines {
        machine.auto_restart.set(!lost.iter().any(|other| Rc::ptr_eq(machine, other)));
    }
    // Only K nodes fail over in a minute, and those that stopped first may count.
    world.rt.sleep(Duration::from_secs(80)).await;
    let reader = world.connect(ClientOptions::default()).await?;
    let read = async |number| {
        let file = reader.client.open(&path_of(number), libc::O_RDONLY, 0).await.ok()?;
        let mut data = vec![0; FILE_BYTES + 1];
        let len = file.pread(&mut data, 0).await.ok()?;
        Some(data[..len] == contents(number, version))
    };
    let attempts = (0..FILES).map(|number| world.rt.timeout(Duration::from_secs(10), read(number)));
    let results: Vec<bool> = join_all(attempts).await.into_iter().flatten().flatten().collect();
    if results.contains(&false) {
        return Err("a file has older data than was acknowledged".to_owned());
    }
    Ok(results.len())
}

/// Stops the idle servers in turn, and then loses K of them.
fn stop_in_turn(seed: u64) -> Outcome {
    let parity = if seed % 4 == 3 { 2 } else { 1 };
    with_files(seed, parity, async |world| {
        let order = shuffled(&world);
        for machine in &order {
            machine.stop(FAILOVER_TIME).await;
        }
        let lost = &order[1..=usize::from(parity)];
        match count_readable(&world, lost, 0).await? {
            FILES => Ok(()),
            readable => Err(format!("only {readable} files are readable")),
        }
    })
}

/// Rewrites the files after the first server has stopped. Then the site loses power, and a server.
fn write_between_stops(seed: u64) -> Outcome {
    with_files(seed, 1, async |world| {
        let order = shuffled(&world);
        let writer = client(&world).await;
        order[0].stop(FAILOVER_TIME).await;
        write_all(&writer.client, 1).await;
        world.kill_client(&writer);
        order[1..].iter().for_each(|machine| machine.cut_power());
        count_readable(&world, &order[1..2], 1).await.map(drop)
    })
}

#[test]
fn invariant_29_servers_that_stop_in_turn_survive_the_loss_of_k() {
    assert_eq!((0..4).try_for_each(stop_in_turn), Ok(()));
}

#[test]
fn invariant_29_replica_that_missed_a_commit_never_takes_over() {
    assert_eq!((0..2).try_for_each(write_between_stops), Ok(()));
}

#[test]
#[cfg(feature = "mutants")]
fn invariant_29_mutants_are_detected() {
    use bb_mutants::Mutant;
    let detectors: [(Mutant, fn(u64) -> Outcome); 2] = [
        (Mutant::DeleteFormerReplicas, stop_in_turn),
        (Mutant::CommitBesideFormerReplicas, write_between_stops),
    ];
    for (mutant, detector) in detectors {
        let _injection = mutant.inject();
        assert!((0..12).try_for_each(detector).is_err(), "{mutant:?}");
    }
}

#[test]
fn cluster_that_is_stopped_as_a_whole_keeps_all_replicas() {
    let outcome = with_files(0, 1, async |world| {
        let before = world.map().expect("a map");
        let order = Command::annex(AnnexChange::StopCluster(()));
        Operator::new(&world)?.execute(&order).await?;
        let (slow, others) = world.machines.split_last().expect("machines");
        let stop = async |machine: &Rc<Machine>| {
            machine.node().expect("it runs").membership().wait_for_maintenance().await;
            machine.stop(FAILOVER_TIME).await;
        };
        // The others would have time for a failover.
        stop(slow).await;
        world.rt.sleep(FAILOVER_TIME).await;
        let after = world.map().expect("a map");
        assert!(after.nodes.iter().all(bb_cluster::NodeEntry::is_active));
        assert_eq!(after.partitions, before.partitions);
        join_all(others.iter().map(stop)).await;
        assert_eq!(count_readable(&world, &others[1..2], 0).await?, FILES);
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}
