//! Directed tests: one fault at a time, injected at the worst moment.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use crate::world::{World, seeds, simulate, small_limits};
use bb_consensus::{ChangeError, ProposeError, Role, Settings, VoterNumber};
use bb_runtime::Rt;

const fn v(number: u64) -> VoterNumber {
    VoterNumber(number)
}

fn set(numbers: &[u64]) -> BTreeSet<VoterNumber> {
    numbers.iter().map(|&number| v(number)).collect()
}

async fn group(rt: &Rt, count: u64, settings: Settings, padding: usize) -> Rc<World> {
    let world = World::new(rt, settings, padding);
    world.create(count).await;
    world
}

fn others(world: &World, leader: VoterNumber) -> Vec<VoterNumber> {
    world.up().into_iter().filter(|number| *number != leader).collect()
}

/// The leader and a follower with a slow disk acknowledge an entry, and both crash at once. The
/// follower restarts and forms a quorum with the third voter, which never saw the entry.
async fn acknowledged_and_crashed(rt: Rt) -> Option<String> {
    let world = group(&rt, 3, small_limits(), 0).await;
    let leader = world.wait_leader().await;
    world.propose_somewhere().await;
    let [slow, offline] = others(&world, leader.number())[..] else { panic!("three voters") };
    for other in [leader.number(), slow] {
        world.cut(other, offline, true);
    }
    world.disks.borrow()[&slow].slow_us.set(100_000);
    let acknowledged = world.propose(&leader).await;
    world.crash(slow);
    world.crash(leader.number());
    world.heal();
    world.start(slow);
    if acknowledged {
        world.propose_somewhere().await;
        world.start(leader.number());
        world.converge().await;
    }
    world.oracle.borrow().violation.clone()
}

#[test]
fn acknowledged_entry_survives_crash_of_its_quorum() {
    for seed in seeds(20) {
        assert_eq!(simulate(seed, acknowledged_and_crashed).0, None, "seed {seed}");
    }
}

/// A voter votes for one candidate, crashes, and then gets a vote request from the other.
async fn voted_and_crashed(rt: Rt) -> Option<String> {
    let world = World::new(&rt, small_limits(), 0);
    world.create(3).await;
    world.cut(v(1), v(2), true);
    world.cut(v(2), v(3), true);
    world.disks.borrow()[&v(3)].slow_us.set(100_000);
    while world.get(v(1)).is_none_or(|first| first.role() != Role::Leader) {
        if world.get(v(3)).is_some_and(|third| third.role() == Role::Leader) {
            return None;
        }
        rt.sleep(Duration::from_micros(200)).await;
    }
    world.crash(v(3));
    world.cut(v(1), v(3), true);
    world.cut(v(2), v(3), false);
    world.start(v(3));
    rt.sleep(Duration::from_secs(5)).await;
    world.oracle.borrow().violation.clone()
}

#[test]
fn restarted_voter_does_not_vote_twice_in_a_term() {
    for seed in seeds(20) {
        assert_eq!(simulate(seed, voted_and_crashed).0, None, "seed {seed}");
    }
}

/// The leader is partitioned without noticing, while the other voters continue.
async fn deposed(rt: Rt) -> Option<String> {
    let world = group(&rt, 3, small_limits(), 0).await;
    let old = world.wait_leader().await;
    world.propose_somewhere().await;
    assert!(world.read(old.number()).await);
    for other in others(&world, old.number()) {
        world.cut(old.number(), other, true);
    }
    let mut acknowledged = 0;
    for _ in 0..400 {
        rt.sleep(Duration::from_millis(10)).await;
        let reading = world.clone();
        let number = old.number();
        rt.spawn(async move {
            reading.read(number).await;
        });
        let current = world.leader().filter(|leader| leader.number() != number);
        if let Some(current) = current {
            acknowledged += u64::from(world.propose(&current).await);
        }
    }
    assert!(acknowledged > 50, "{acknowledged}");
    assert_ne!(old.role(), Role::Leader, "a leader without a quorum must step down");
    assert!(old.read_barrier().await.is_err());
    world.oracle.borrow().violation.clone()
}

#[test]
fn deposed_leader_fails_read_barriers() {
    for seed in seeds(10) {
        assert_eq!(simulate(seed, deposed).0, None, "seed {seed}");
    }
}

#[test]
fn lagging_follower_gets_multi_frame_snapshot() {
    for seed in seeds(5) {
        simulate(seed, |rt| async move {
            let settings =
                Settings { checkpoint_entries: 40, keep_entries: 10, ..Settings::default() };
            let frame = settings.message_bytes_max;
            let world = group(&rt, 3, settings, 3 << 20).await;
            let leader = world.wait_leader().await;
            let behind = others(&world, leader.number())[0];
            world.crash(behind);
            for _ in 0..200 {
                world.propose_somewhere().await;
            }
            assert!(leader.status().checkpoint > 100);
            world.loss_percent.set(10);
            world.largest.set(0);
            world.start(behind);
            rt.timeout(Duration::from_secs(20), world.converge()).await.unwrap();
            assert!(world.largest.get() > frame / 2, "the snapshot must be sent in chunks");
            world.check();
        });
    }
}

#[test]
fn all_voters_are_replaced_and_the_leader_leaves_last() {
    for seed in seeds(20) {
        simulate(seed, |rt| async move {
            let world = group(&rt, 3, small_limits(), 0).await;
            for _ in 0..60 {
                world.propose_somewhere().await;
            }
            for number in 4..=6 {
                world.start(v(number));
            }
            let leader = world.wait_leader().await;
            let wanted = set(&[4, 5, 6]);
            let change = leader.change_voters(wanted.clone());
            rt.timeout(Duration::from_secs(10), change).await.unwrap().unwrap();
            let changed = rt.now();
            assert_ne!(leader.role(), Role::Leader);
            while world.leader().is_none_or(|leader| !wanted.contains(&leader.number())) {
                rt.sleep(Duration::from_millis(1)).await;
            }
            // The old leader picked a successor, so no election timeout had to pass.
            assert!(rt.now().since(changed) < Duration::from_millis(500));
            for number in 1..=3 {
                world.crash(v(number));
            }
            world.propose_somewhere().await;
            assert_eq!(world.wait_leader().await.status().voters, wanted);
            world.converge().await;
            world.check();
        });
    }
}

/// The old voters stop permanently as soon as the change returns. The new voters in `crashes` then
/// crash and keep only their durable state. One of them may stay offline.
fn voters_replaced(before: u64, wanted: &[u64], crashes: &[u64], offline: Option<u64>) {
    for seed in seeds(20) {
        simulate(seed, |rt| async move {
            let world = group(&rt, before, small_limits(), 0).await;
            for _ in 0..30 {
                world.propose_somewhere().await;
            }
            for &number in wanted.iter().filter(|number| **number > before) {
                world.start(v(number));
            }
            for disk in world.disks.borrow().values() {
                disk.slow_us.set([200, 60_000][usize::try_from(seed % 2).unwrap()]);
            }
            let leader = world.wait_leader().await;
            leader.change_voters(set(wanted)).await.unwrap();
            for number in (1..=before).filter(|number| !wanted.contains(number)) {
                world.crash(v(number));
            }
            for &number in crashes {
                world.crash(v(number));
            }
            for &number in crashes.iter().filter(|number| offline != Some(**number)) {
                world.start(v(number));
            }
            let progress = async {
                world.propose_somewhere().await;
                if let Some(offline) = offline {
                    world.start(v(offline));
                }
                world.converge().await;
            };
            let progress = rt.timeout(Duration::from_secs(15), progress).await;
            assert!(progress.is_ok(), "seed {seed}: no leader was elected");
            assert_eq!(world.wait_leader().await.status().voters, set(wanted));
            world.check();
        });
    }
}

#[test]
fn removed_voters_can_stop_immediately() {
    voters_replaced(3, &[4, 5, 6], &[], None);
    voters_replaced(3, &[3, 4, 5], &[], None);
    voters_replaced(3, &[4], &[], None);
    voters_replaced(1, &[2, 3, 4], &[], None);
}

#[test]
fn new_configuration_survives_power_loss() {
    voters_replaced(3, &[4, 5, 6], &[4, 5, 6], None);
    voters_replaced(3, &[3, 4, 5], &[3, 4, 5], None);
    voters_replaced(3, &[1], &[1], None);
    voters_replaced(3, &[2], &[2], None);
}

#[test]
fn any_majority_of_new_voters_can_elect_a_leader() {
    for offline in 4..=6 {
        voters_replaced(3, &[4, 5, 6], &[offline], Some(offline));
        voters_replaced(3, &[4, 5, 6], &[4, 5, 6], Some(offline));
    }
}

/// A sole voter is elected at startup. If it sent messages before its vote was durable, it could be
/// elected again in the same term.
#[test]
fn sole_voter_sends_nothing_before_its_vote_is_durable() {
    for seed in seeds(10) {
        simulate(seed, |rt| async move {
            let settings = Settings { change_timeout_ms: 1000, ..small_limits() };
            let world = group(&rt, 1, settings, 0).await;
            let leader = world.wait_leader().await;
            // Put a learner that never starts into the checkpoint, so that it is known at startup.
            leader.change_voters(set(&[1, 9])).await.unwrap_err();
            for _ in 0..60 {
                assert!(world.propose(&leader).await);
            }
            rt.sleep(Duration::from_secs(1)).await;
            world.crash(v(1));
            let disk = world.disks.borrow()[&v(1)].clone();
            disk.slow_us.set(100_000);
            *world.tapped.borrow_mut() = Some(Vec::new());
            let before = disk.appends.get();
            world.start(v(1));
            rt.sleep(Duration::from_micros(10)).await;
            let sent = || world.tapped.borrow().as_ref().map_or(0, Vec::len);
            assert_eq!(disk.appends.get(), before + 1, "the vote must be in flight to the disk");
            assert_eq!(sent(), 0);
            rt.sleep(Duration::from_secs(1)).await;
            assert!(sent() > 0);
        });
    }
}

/// The only new voter learns of the change, is elected and acknowledges proposals while the old
/// leader waits for its disk. The old leader then leads an earlier term of a one-voter group to
/// which it does not belong.
#[test]
fn removed_leader_fails_read_barriers() {
    let mut both = 0;
    for seed in seeds(20) {
        both += simulate(seed, |rt| async move {
            let world = group(&rt, 3, small_limits(), 0).await;
            world.propose_somewhere().await;
            world.start(v(4));
            let old = world.wait_leader().await;
            let changing = old.clone();
            rt.spawn(async move { changing.change_voters(set(&[4])).await });
            let until = async |holds: &dyn Fn() -> bool| {
                while !holds() {
                    rt.sleep(Duration::from_micros(10)).await;
                }
            };
            // Voter 4 becomes a learner first.
            until(&|| old.status().voters == set(&[4])).await;
            let leave = old.status().applied + 1;
            until(&|| old.status().last_index == leave).await;
            // The entry is being written. The next write takes longer than an election.
            world.disks.borrow()[&old.number()].slow_us.set(20_000_000);
            until(&|| old.status().commit == leave).await;
            world.blocked.borrow_mut().insert((v(4), old.number()));
            let mut both = 0;
            for _ in 0..2500 {
                rt.sleep(Duration::from_millis(10)).await;
                let (reading, number) = (world.clone(), old.number());
                rt.spawn(async move { reading.read(number).await });
                if let Some(new) = world.get(v(4)).filter(|new| new.role() == Role::Leader) {
                    both += u64::from(old.role() == Role::Leader);
                    assert!(world.propose(&new).await);
                }
            }
            world.check();
            both
        })
        .0;
    }
    assert!(both > 0, "no run had two simultaneous leaders");
}

#[test]
fn voter_with_lost_log_rejoins_under_new_number() {
    for seed in seeds(10) {
        simulate(seed, |rt| async move {
            let world = group(&rt, 3, small_limits(), 0).await;
            for _ in 0..30 {
                world.propose_somewhere().await;
            }
            world.crash(v(2));
            world.disks.borrow_mut().remove(&v(2));
            world.start(v(9));
            loop {
                let leader = world.wait_leader().await;
                match leader.change_voters(set(&[1, 3, 9])).await {
                    Ok(()) => break,
                    Err(ChangeError::NotLeader(_)) => rt.sleep(Duration::from_millis(50)).await,
                    Err(error) => panic!("{error}"),
                }
            }
            world.converge().await;
            world.check();
        });
    }
}

#[test]
fn absent_new_voter_does_not_block_the_group() {
    for seed in seeds(10) {
        simulate(seed, |rt| async move {
            let world = group(&rt, 2, small_limits(), 0).await;
            world.propose_somewhere().await;
            let leader = world.wait_leader().await;
            // With 8 and 9 absent, the set {1, 2, 8, 9} would have no majority.
            let change = leader.change_voters(set(&[1, 2, 8, 9]));
            rt.timeout(Duration::from_secs(5), change).await.unwrap_err();
            assert!(world.propose(&leader).await);
            assert_eq!(leader.status().voters, set(&[1, 2]));
            assert_eq!(leader.status().learners, set(&[8, 9]));
            let back = leader.change_voters(set(&[1, 2]));
            rt.timeout(Duration::from_secs(5), back).await.unwrap().unwrap();
            assert_eq!(leader.status().learners, set(&[]));
            assert!(world.read(leader.number()).await);
            world.check();
        });
    }
}

#[test]
fn voter_change_fails_on_timeout_or_lost_leadership() {
    for seed in seeds(10) {
        simulate(seed, |rt| async move {
            let settings = Settings { change_timeout_ms: 3000, ..small_limits() };
            let world = group(&rt, 3, settings, 0).await;
            world.propose_somewhere().await;
            let leader = world.wait_leader().await;
            let begin = rt.now();
            let slow = leader.change_voters(set(&[1, 2, 3, 9])).await.unwrap_err();
            let learners = set(&[9]);
            assert_eq!(slow, ChangeError::Timeout { timeout_ms: 3000, learners });
            assert_eq!(rt.now().since(begin), Duration::from_secs(3));
            for other in others(&world, leader.number()) {
                world.cut(leader.number(), other, true);
            }
            // The second change waits for the first.
            let first = leader.change_voters(set(&[1, 2, 3]));
            let second = leader.change_voters(set(&[1, 2]));
            let both = futures_util::future::join(first, second);
            let limit = Duration::from_millis(2500);
            let (first, second) = rt.timeout(limit, both).await.expect("no quorum, no leader");
            assert!(matches!(first, Err(ChangeError::NotLeader(_))), "{first:?}");
            assert!(matches!(second, Err(ChangeError::NotLeader(_))), "{second:?}");
            world.check();
        });
    }
}

#[test]
fn removed_voter_reports_removal_or_stays_harmless() {
    let (mut notified, mut count) = (0, 0);
    for seed in seeds(20) {
        let knows_removal = simulate(seed, |rt| async move {
            let world = group(&rt, 3, small_limits(), 0).await;
            world.propose_somewhere().await;
            let leader = world.wait_leader().await;
            let removed = others(&world, leader.number())[0];
            let wanted = world.up().into_iter().filter(|number| *number != removed).collect();
            world.start(v(9));
            assert!(
                !world.get(v(9)).unwrap().status().removed,
                "voter 9 was never in the configuration"
            );
            leader.change_voters(wanted).await.unwrap();
            let term = leader.term();
            rt.sleep(Duration::from_secs(5)).await;
            let knows_removal = world.get(removed).unwrap().status().removed;
            // The voter must reach the same conclusion from its own log.
            world.crash(removed);
            world.start(removed);
            rt.sleep(Duration::from_secs(5)).await;
            assert_eq!(world.get(removed).unwrap().status().removed, knows_removal);
            if knows_removal {
                assert_eq!(world.get(removed).unwrap().role(), Role::Follower);
            }
            assert_eq!((leader.role(), leader.term()), (Role::Leader, term));
            assert!(!leader.status().removed);
            world.check();
            knows_removal
        })
        .0;
        (notified, count) = (notified + u64::from(knows_removal), count + 1);
    }
    assert!(notified * 2 >= count, "{notified} of {count} learned of their removal");
}

#[test]
fn barriers_and_proposals_are_batched() {
    let ((), _) = simulate(1, |rt| async move {
        let world = group(&rt, 3, Settings::default(), 0).await;
        world.propose_somewhere().await;
        let leader = world.wait_leader().await;
        rt.sleep(Duration::from_millis(205)).await;
        let before = world.messages.get();
        let barriers = (0..1000).map(|_| leader.read_barrier());
        for outcome in futures_util::future::join_all(barriers).await {
            outcome.unwrap();
        }
        // One or two rounds, and perhaps a heartbeat in between.
        assert!(world.messages.get() - before <= 16, "{}", world.messages.get() - before);
        let disk = world.disks.borrow()[&leader.number()].clone();
        let before = disk.appends.get();
        let proposals = (0..1000).map(|_| world.propose(&leader));
        assert!(futures_util::future::join_all(proposals).await.into_iter().all(|ok| ok));
        assert!(disk.appends.get() - before <= 3, "{}", disk.appends.get() - before);
        world.check();
    });
}

#[test]
fn sole_voter_leads_immediately_and_recovers_after_restart() {
    simulate(1, |rt| async move {
        let world = group(&rt, 1, small_limits(), 0).await;
        rt.timeout(Duration::from_millis(150), world.wait_leader()).await.unwrap();
        for round in 0..5 {
            for _ in 0..100 {
                let leader = world.wait_leader().await;
                assert!(world.propose(&leader).await);
            }
            world.crash(v(1));
            world.start(v(1));
            let leader = rt.timeout(Duration::from_millis(150), world.wait_leader()).await.unwrap();
            assert!(world.read(v(1)).await, "round {round}");
            assert!(leader.leading_since().is_some());
            assert!(leader.status().memory_bytes < 100_000);
        }
        assert_eq!(world.oracle.borrow().acknowledged, 500);
        world.check();
    });
}

#[test]
fn follower_rejects_requests_with_leader_hint() {
    simulate(1, |rt| async move {
        let world = group(&rt, 3, small_limits(), 0).await;
        world.propose_somewhere().await;
        let leader = world.wait_leader().await;
        world.converge().await;
        let follower = world.get(others(&world, leader.number())[0]).unwrap();
        let hint = Some(leader.number());
        assert_eq!(follower.read_barrier().await.unwrap_err().hint, hint);
        let refused = follower.propose(vec![1; 8]).await.unwrap_err();
        assert!(matches!(refused, ProposeError::NotLeader(it) if it.hint == hint));
        let refused = follower.change_voters(set(&[1])).await.unwrap_err();
        assert!(matches!(refused, ChangeError::NotLeader(it) if it.hint == hint));
        let too_large = leader.propose(vec![1; 1001]).await.unwrap_err();
        assert_eq!(too_large, ProposeError::Size { bytes: 1001, max: 1000 });
        assert!(leader.propose(Vec::new()).await.is_err());
        assert!(leader.change_voters(BTreeSet::new()).await.is_err());
    });
}

#[test]
fn idle_group_sends_few_messages_and_writes_nothing() {
    simulate(1, |rt| async move {
        let world = group(&rt, 3, Settings::default(), 0).await;
        world.propose_somewhere().await;
        world.converge().await;
        let (before, begin) = (world.messages.get(), std::time::Duration::from_secs(100));
        let appends = world.disks.borrow()[&v(1)].appends.get();
        rt.sleep(begin).await;
        let per_second = (world.messages.get() - before) as f64 / begin.as_secs_f64();
        println!("messages per second of the whole group: {per_second}");
        assert!(per_second <= 21.0, "{per_second}");
        assert_eq!(
            world.disks.borrow()[&v(1)].appends.get(),
            appends,
            "an idle group wrote to disk"
        );
        let status = world.wait_leader().await.status();
        assert!(status.memory_bytes < 10_000, "{status:?}");
    });
}

/// The tests above must detect each mutant.
#[cfg(feature = "mutants")]
mod mutants {
    use super::*;
    use bb_mutants::Mutant;

    fn found<F: Future<Output = Option<String>>>(mutant: Mutant, run: fn(Rt) -> F) {
        let _injection = mutant.inject();
        let found = (0..20).find_map(|seed| {
            // An assertion in raft-rs may be what detects the mutant.
            let run = std::panic::catch_unwind(|| simulate(seed, run).0);
            run.unwrap_or_else(|_| Some("panic".to_owned()))
        });
        println!("{}", found.expect("no seed detects the mutant"));
    }

    #[test]
    fn detects_reply_before_persist() {
        found(Mutant::SendBeforePersist, acknowledged_and_crashed);
    }

    #[test]
    fn detects_unpersisted_vote() {
        found(Mutant::ForgetVote, voted_and_crashed);
    }

    #[test]
    fn detects_barrier_without_quorum() {
        found(Mutant::BarrierWithoutQuorum, deposed);
    }
}
