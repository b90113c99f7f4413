//! Queues under the loss of servers.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bb_proto::partition_of_user;
use bb_proto::transfer::{Obstacle, Policy, State};
use bb_sim::world::Machine;
use futures_util::future::{join, join_all};

use super::super::{kill_and_keep_down, primary};
use super::*;

fn queue_primary(world: &World) -> Rc<Machine> {
    primary(world, partition_of_user(ALICE, PARTITIONS))
}

/// The status without the fields that only a primary knows.
fn stored(status: Status) -> Status {
    Status { obstacle: 0, unserved: Vec::new(), ..status }
}

#[test]
fn order_and_results_survive_failovers_backfills_and_a_power_cut() {
    on_servers(1, 3, async |world| {
        let (alice, mover) = (Caller::new(world, ALICE).await, mover(1));
        alice.send(Action::SetPolicy(Policy::SharedFirst.into())).await.unwrap();
        for (id, outcome) in [(1, Outcome::Done), (2, Outcome::Failed)] {
            alice.submit(transfer(id, &[0])).await;
            alice.report(&mover, alice.claim(&mover, 0).await.grant.unwrap(), outcome).await;
        }
        alice.submit(Transfer { needs: vec![2], ..transfer(3, &[0]) }).await;
        alice.submit(Transfer { is_held: true, ..transfer(4, &[0]) }).await;
        alice.submit(Transfer { needs: vec![4], is_input: true, ..transfer(5, &[0]) }).await;
        alice.submit(Transfer { plan: vec![6; 200_000], ..transfer(6, &[0]) }).await;
        alice.submit(transfer(7, &[0])).await;
        let shift = Change { id: 7, token: 1, places: Some(1), ..Change::default() };
        alice.change(shift.clone()).await;
        let list = async || Vec::from_iter(alice.list().await.into_iter().map(stored));
        let before = list().await;
        assert_eq!(before[2].error, "it needs transfer t000000000002, which has failed");

        for _ in 0..3 {
            let machine = queue_primary(world);
            kill_and_keep_down(&machine);
            // The retry of a change has no second effect.
            assert_eq!(alice.change(shift.clone()).await.position, 2);
            assert_eq!(alice.query(7, 0).await.obstacle(), Obstacle::None);
            assert!(list().await == before);
            machine.auto_restart.set(true);
            assert!(world.wait_until_healthy(FAILOVER_TIME * 5).await);
            world.rt.sleep(FAILOVER_TIME * 2).await;
        }
        assert_eq!(alice.query(7, 0).await.obstacle(), Obstacle::NoMover);
        world.machines.iter().for_each(|machine| machine.cut_power());
        assert!(list().await == before);

        alice.submit(Transfer { is_shared: true, ..transfer(8, &[0]) }).await;
        alice.change(Change { id: 4, release: Some(0), ..Change::default() }).await;
        for id in [8, 7, 6, 4, 5] {
            let grant = alice.claim(&mover, 0).await.grant.unwrap();
            assert_eq!(grant.id, id);
            alice.report(&mover, grant, Outcome::Done).await;
        }
    });
}

#[test]
fn claim_gets_a_fresh_lease_from_a_new_primary() {
    let is_lost = || {
        on_servers(1, 3, async |world| {
            let (alice, mover) = (Caller::new(world, ALICE).await, mover(1));
            alice.submit(transfer(1, &[0])).await;
            let grant = alice.claim(&mover, 0).await.grant.unwrap();
            kill_and_keep_down(&queue_primary(world));
            alice.query(1, 0).await;
            world.rt.sleep(7 * SECOND).await;
            alice.report(&mover, grant, Outcome::Running).await.is_lost
        })
    };
    assert!(!is_lost());
    #[cfg(feature = "mutants")]
    {
        let _mutant = bb_mutants::Mutant::ExpireClaimsAtTakeOver.inject();
        assert!(is_lost());
    }
}

/// What the movers know about a part.
#[derive(Default)]
struct Seen {
    /// The highest attempt that was granted, with its mover.
    latest: (u32, u64),
    /// The attempt whose success a server has accepted.
    done: Option<u32>,
}

type Ledger = RefCell<BTreeMap<(u64, u32), Seen>>;

/// Runs parts until none is left. Now and then it falls silent for longer than its lease.
async fn run_mover(world: &World, mover: Mover, ledger: &Ledger) {
    let alice = Caller::new(world, ALICE).await;
    loop {
        let reply = alice.claim(&mover, 5_000).await;
        let Some(grant) = reply.grant else { if reply.has_work { continue } else { return } };
        let (key, claimed) = ((grant.id, grant.part), &reply.transfers[0].transfer);
        // Part N is in stage N / 2.
        let earlier = (0..grant.part / 2 * 2).map(|part| (grant.id, part));
        let needed = claimed.needs.iter().flat_map(|id| (0..4).map(|part| (*id, part)));
        let prerequisites: Vec<_> = earlier.chain(needed).collect();
        {
            let mut ledger = ledger.borrow_mut();
            assert!(prerequisites.iter().all(|key| ledger.contains_key(key)), "{grant:?}");
            let seen = ledger.entry(key).or_default();
            assert!(seen.done.is_none_or(|done| done > grant.attempt), "{grant:?} is done");
            assert!(grant.attempt != seen.latest.0 || mover.id == seen.latest.1, "{grant:?}");
            seen.latest = seen.latest.max((grant.attempt, mover.id));
        }
        for outcome in [Outcome::Running, Outcome::Running, Outcome::Done] {
            world.sleep_up_to(if world.one_in(12) { 20 * SECOND } else { SECOND }).await;
            let is_superseded = ledger.borrow()[&key].latest.0 > grant.attempt;
            if alice.report(&mover, grant, outcome).await.is_lost {
                break;
            }
            assert!(!is_superseded, "two claims were live: {grant:?}");
            if outcome == Outcome::Done {
                let earlier =
                    ledger.borrow_mut().entry(key).or_default().done.replace(grant.attempt);
                assert_eq!(earlier, None, "{grant:?} was done twice");
            }
        }
    }
}

#[test]
fn each_part_has_one_live_claim_and_is_done_once_while_servers_crash() {
    for seed in 1..=3 {
        on_servers(seed, 3, async |world| {
            let (alice, ledger) = (Caller::new(world, ALICE).await, Ledger::default());
            for id in 1..=16 {
                let needs = Vec::from_iter((id > 4).then(|| 1 + world.draw(id - 1)));
                alice.submit(Transfer { needs, ..transfer(id, &[0, 0, 1, 1]) }).await;
            }
            let crashes = async {
                for round in 0..3 {
                    world.sleep_up_to(10 * SECOND).await;
                    if round == 1 {
                        world.machines.iter().for_each(|machine| machine.cut_power());
                    } else {
                        queue_primary(world).kill();
                    }
                    world.rt.sleep(SECOND).await;
                    assert!(world.wait_until_healthy(FAILOVER_TIME * 10).await);
                }
            };
            join(join_all((1..=3).map(|id| run_mover(world, mover(id), &ledger))), crashes).await;

            let all = alice.list().await;
            assert!(
                all.iter().all(|of| of.state() == State::Done && of.progress.bytes_done == 400)
            );
            let ledger = ledger.borrow();
            assert_eq!((all.len(), ledger.len()), (16, 64));
            assert!(ledger.values().all(|seen| seen.done == Some(seen.latest.0)));
            assert!(ledger.values().any(|seen| seen.latest.0 > 1), "no claim has expired");
        });
    }
}
