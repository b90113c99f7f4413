//! A server starts from an old copy of its disks (invariant 30).

use std::rc::Rc;
use std::time::Duration;

use bb_nvme::{SimDisk, SimImage};
use bb_sim::workload::FixedFile;
use bb_sim::world::{Machine, Operator, World};

use super::{FAILOVER_TIME, client, in_cluster, kill_and_keep_down};

type Outcome = Result<(), String>;

/// Longer than the time between two marks of a log.
const MARK_TIME: Duration = Duration::from_secs(6);

fn machine_that_votes(world: &World, votes: bool) -> Rc<Machine> {
    let is_wanted = |machine: &&Rc<Machine>| {
        (machine.entry().expect("it runs").voter != 0) == votes
            && world.leader() != Some(machine.number())
    };
    world.machines.iter().find(is_wanted).expect("such a machine").clone()
}

/// Copies `disks`, writes files, kills the server, and puts the copies back.
async fn go_back(world: &World, machine: &Machine, disks: Vec<&SimDisk>) -> Vec<FixedFile> {
    let copies: Vec<SimImage> = disks.iter().map(|disk| disk.image()).collect();
    let files = FixedFile::write_many(world, &client(world).await.client, 20).await;
    world.rt.sleep(MARK_TIME).await;
    kill_and_keep_down(machine);
    world.rt.sleep(FAILOVER_TIME).await;
    disks.iter().zip(&copies).for_each(|(disk, copy)| disk.restore(copy));
    files.expect("written")
}

async fn problems(world: &World) -> Vec<String> {
    let problems = Operator::new(world).expect("an operator").problems().await;
    problems.iter().map(ToString::to_string).collect()
}

/// Loses another server as soon as the status is healthy, and reads the files.
async fn expect_whole_when_healthy(
    world: &World,
    machine: &Machine,
    files: &[FixedFile],
) -> Outcome {
    let deadline = world.rt.now() + 10 * FAILOVER_TIME;
    while !problems(world).await.is_empty() {
        assert!(world.rt.now() < deadline, "{:?}", problems(world).await);
        world.rt.sleep(Duration::from_millis(20)).await;
    }
    let other = world.machines.iter().find(|other| other.number() != machine.number());
    kill_and_keep_down(other.expect("several machines"));
    let reader = client(world).await;
    for file in files {
        file.verify(&reader.client).await?;
    }
    Ok(())
}

fn old_log_is_refused() -> Outcome {
    in_cluster(4, |world| async move {
        let machine = machine_that_votes(&world, false);
        let node = machine.entry().expect("it runs").id;
        go_back(&world, &machine, machine.all_disks().collect()).await;
        // Each attempt writes to the log, which must not make it pass for current.
        if machine.start_until_serving(FAILOVER_TIME).await {
            return Err("the server serves".to_owned());
        }
        let failure = machine.start_failure().expect("a failure");
        assert!(failure.why.contains("is an old copy"), "{failure:?}");
        let refused = format!("node {node} is refused: its server has an old copy of its disks");
        assert!(problems(&world).await.contains(&refused), "{:?}", problems(&world).await);
        Ok(())
    })
}

fn permitted_copy_is_repaired() -> Outcome {
    in_cluster(4, |world| async move {
        let machine = machine_that_votes(&world, false);
        let node = machine.entry().expect("it runs").id;
        let files = go_back(&world, &machine, machine.all_disks().collect()).await;
        world.bfs.remove_node_record(node);
        assert!(machine.start_until_serving(FAILOVER_TIME).await);
        expect_whole_when_healthy(&world, &machine, &files).await
    })
}

#[test]
fn invariant_30_old_copy_of_a_log_is_refused_and_the_status_says_so() {
    assert_eq!(old_log_is_refused(), Ok(()));
}

#[test]
fn invariant_30_old_copy_that_starts_is_repaired_before_the_cluster_is_healthy() {
    assert_eq!(permitted_copy_is_repaired(), Ok(()));
}

#[test]
fn invariant_30_old_copy_of_a_data_device_is_repaired() {
    let outcome = in_cluster(4, |world| async move {
        let machine = machine_that_votes(&world, false);
        let files = go_back(&world, &machine, machine.disks.iter().collect()).await;
        assert!(machine.start_until_serving(FAILOVER_TIME).await);
        expect_whole_when_healthy(&world, &machine, &files).await
    });
    assert_eq!(outcome, Ok(()));
}

#[test]
fn voter_with_an_old_log_is_marked_as_damaged_instead_of_restarting() {
    in_cluster(3, |world| async move {
        let machine = machine_that_votes(&world, true);
        let node = machine.entry().expect("it runs").node_id();
        go_back(&world, &machine, machine.all_disks().collect()).await;
        world.bfs.remove_node_record(node.0);
        machine.start();
        world.rt.sleep(2 * FAILOVER_TIME).await;
        assert!(machine.node().expect("it has started").membership().is_removed());
        assert!(world.map().expect("a map").node(node).expect("the node").damaged);
    });
}

#[test]
#[cfg(feature = "mutants")]
fn invariant_30_mutants_are_detected() {
    use bb_mutants::Mutant;
    let detectors: [(Mutant, fn() -> Outcome); 2] = [
        (Mutant::TrustOldCopy, old_log_is_refused),
        (Mutant::SkipBlockCheck, permitted_copy_is_repaired),
    ];
    for (mutant, detector) in detectors {
        let _injection = mutant.inject();
        assert!(detector().is_err(), "{mutant:?}");
    }
}
