//! Whole groups under a nemesis (random fault injection). Checks that all voters apply one command
//! order, no acknowledged command is lost, no read is stale, and progress resumes when the faults
//! stop.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use crate::world::{World, seeds, simulate, small_limits};
use bb_consensus::VoterNumber;
use bb_runtime::Rt;

/// Time allowed after the faults stop: enough for two elections and a snapshot.
const PROGRESS_WITHIN: Duration = Duration::from_secs(15);

#[derive(Clone, Copy)]
struct Nemesis {
    voters: u64,
    /// Extra nodes for voter changes. Zero disables voter changes.
    spare: u64,
    secs: u64,
}

/// Runs the nemesis. Returns the number of applied commands and the first violation.
async fn nemesis(rt: Rt, nemesis: Nemesis) -> (usize, Option<String>) {
    let world = World::new(&rt, small_limits(), 0);
    world.create(nemesis.voters).await;
    let all: BTreeSet<_> = (1..=nemesis.voters + nemesis.spare).map(VoterNumber).collect();
    for &number in all.iter().skip(usize::try_from(nemesis.voters).unwrap()) {
        world.start(number);
    }
    // The latencies range from a crash almost never interrupting a write to almost always doing so.
    let slow_us = [200, 5_000, 60_000][usize::try_from(rt.random_below(3)).unwrap()];
    for disk in world.disks.borrow().values() {
        disk.slow_us.set(slow_us);
    }
    let over = Rc::new(Cell::new(false));
    for _ in 0..3 {
        rt.spawn(client(world.clone(), over.clone()));
    }
    for _ in 0..2 {
        rt.spawn(reader(world.clone(), over.clone()));
    }
    if nemesis.spare > 0 {
        rt.spawn(changer(world.clone(), all.clone(), over.clone()));
    }
    let end = rt.now() + Duration::from_secs(nemesis.secs);
    while rt.now() < end {
        rt.sleep(Duration::from_millis(rt.random_below(1200))).await;
        fault(&world, &all);
    }
    world.heal();
    over.set(true);
    start_all(&world, &all);
    let progress = rt.timeout(PROGRESS_WITHIN, async {
        world.propose_somewhere().await;
        world.converge().await;
    });
    if progress.await.is_err() {
        let leader = world.leader().map(|leader| leader.status());
        world.oracle.borrow_mut().report(format!("no progress without faults: {leader:?}"));
    }
    let truth = world.oracle.borrow();
    (truth.history.len(), truth.violation.clone())
}

async fn client(world: Rc<World>, over: Rc<Cell<bool>>) {
    while !over.get() {
        world.rt.sleep(Duration::from_millis(world.rt.random_below(60))).await;
        let up = world.up();
        if up.is_empty() {
            continue;
        }
        // Usually target the leader, and sometimes a random node, which may be a stale leader.
        let random_node = usize::try_from(world.rt.random_below(up.len() as u64)).unwrap();
        let target = match world.rt.random_below(3) {
            0 => world.get(up[random_node]),
            _ => world.leader(),
        };
        if let Some(target) = target {
            world.propose(&target).await;
        }
    }
}

async fn reader(world: Rc<World>, over: Rc<Cell<bool>>) {
    while !over.get() {
        world.rt.sleep(Duration::from_millis(world.rt.random_below(30))).await;
        for number in world.up() {
            let reading = world.clone();
            world.rt.spawn(async move {
                reading.read(number).await;
            });
        }
    }
}

async fn changer(world: Rc<World>, all: BTreeSet<VoterNumber>, over: Rc<Cell<bool>>) {
    while !over.get() {
        world.rt.sleep(Duration::from_millis(500 + world.rt.random_below(3000))).await;
        let mut wanted = all.clone();
        wanted.retain(|_| world.rt.random_below(3) > 0);
        let Some(leader) = world.leader().filter(|_| !wanted.is_empty()) else { continue };
        let retired = std::mem::take(&mut *world.retired.borrow_mut());
        for number in retired.into_iter().filter(|number| world.get(*number).is_none()) {
            world.start(number);
        }
        let change = leader.change_voters(wanted.clone());
        if world.rt.timeout(Duration::from_secs(4), change).await.is_ok_and(|done| done.is_ok()) {
            let retired: BTreeSet<_> = all.difference(&wanted).copied().collect();
            for &number in &retired {
                world.crash(number);
            }
            *world.retired.borrow_mut() = retired;
        }
    }
}

/// Starts every node that is down and not retired.
fn start_all(world: &Rc<World>, all: &BTreeSet<VoterNumber>) {
    for &number in all {
        if world.get(number).is_none() && !world.retired.borrow().contains(&number) {
            world.start(number);
        }
    }
}

fn fault(world: &Rc<World>, all: &BTreeSet<VoterNumber>) {
    let rt = &world.rt;
    let pick =
        || *all.iter().nth(usize::try_from(rt.random_below(all.len() as u64)).unwrap()).unwrap();
    match rt.random_below(10) {
        0..3 => {
            let number = pick();
            if world.get(number).is_some() {
                world.crash(number);
            } else if !world.retired.borrow().contains(&number) {
                world.start(number);
            }
        }
        // Crash all nodes at once, so that only durable state survives.
        3 => {
            for number in world.up() {
                world.crash(number);
                world.start(number);
            }
        }
        4 => {
            start_all(world, all);
        }
        5 => world.loss_percent.set(rt.random_below(30)),
        6 => {
            world.duplicate_percent.set(rt.random_below(30));
            world.delay_us.set([500, 5_000, 300_000][usize::try_from(rt.random_below(3)).unwrap()]);
        }
        7 => {
            let one_way = (pick(), pick());
            world.blocked.borrow_mut().insert(one_way);
        }
        8 => {
            // Isolate one node in one or both directions, which creates a stale leader.
            let alone = world.leader().map_or_else(pick, |leader| leader.number());
            let mut blocked = world.blocked.borrow_mut();
            let both = rt.random_below(2) == 0;
            for &other in all {
                blocked.insert((other, alone));
                if both {
                    blocked.insert((alone, other));
                }
            }
        }
        _ => {
            world.blocked.borrow_mut().clear();
            if rt.random_below(3) == 0 {
                world.disks.borrow()[&pick()].slow_us.set(50_000);
            }
            if rt.random_below(3) == 0 {
                world.heal();
            }
        }
    }
}

fn run_seeds(voters: u64, spare: u64, count: u64) {
    let (mut commands, mut quiet, mut runs) = (0, 0, 0);
    for seed in seeds(count) {
        let ((applied, broken), _) =
            simulate(seed, |rt| nemesis(rt, Nemesis { voters, spare, secs: 25 }));
        assert!(broken.is_none(), "seed {seed}: {}", broken.unwrap_or_default());
        commands += applied;
        runs += 1;
        quiet += u64::from(applied < 20);
    }
    assert!(commands > 0 && quiet * 4 <= runs, "too many runs made almost no progress: {quiet}");
}

#[test]
fn sole_voter_keeps_acknowledged_commands_across_crashes() {
    run_seeds(1, 0, 20);
}

#[test]
fn three_voters_agree_under_faults() {
    run_seeds(3, 0, 40);
}

#[test]
fn five_voters_agree_under_faults() {
    run_seeds(5, 0, 25);
}

#[test]
fn seven_voters_agree_under_faults() {
    run_seeds(7, 0, 10);
}

#[test]
fn voter_changes_keep_agreement_under_faults() {
    run_seeds(3, 3, 40);
}

#[test]
fn voter_changes_in_larger_group_keep_agreement_under_faults() {
    run_seeds(5, 3, 10);
}

#[test]
fn group_growing_from_one_voter_agrees_under_faults() {
    run_seeds(1, 4, 25);
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in seeds(4) {
        let run = || simulate(seed, |rt| nemesis(rt, Nemesis { voters: 3, spare: 2, secs: 15 }));
        let (first, second) = (run(), run());
        assert_eq!(first, second, "seed {seed}");
    }
}

/// Each mutant must be detected by one of the seeds that pass without it. (The unpersisted vote
/// needs `directed.rs`.)
#[cfg(feature = "mutants")]
mod mutants {
    use super::*;
    use bb_mutants::Mutant;

    fn found(mutant: Mutant) {
        let _injection = mutant.inject();
        let found = (0..200).find_map(|seed| {
            // An assertion in raft-rs may be what detects the mutant.
            let run = std::panic::catch_unwind(|| {
                simulate(seed, |rt| nemesis(rt, Nemesis { voters: 3, spare: 0, secs: 25 })).0.1
            });
            run.unwrap_or_else(|_| Some("panic".to_owned())).map(|what| (seed, what))
        });
        println!("{:?}", found.expect("no seed detects the mutant"));
    }

    #[test]
    fn nemesis_detects_barrier_without_quorum() {
        found(Mutant::BarrierWithoutQuorum);
    }

    #[test]
    fn nemesis_detects_reply_before_persist() {
        found(Mutant::SendBeforePersist);
    }
}
