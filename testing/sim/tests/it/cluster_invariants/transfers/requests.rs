//! Requests to servers that do not fail.

use bb_proto::accounting::HOST_BYTES_MAX;
use bb_proto::transfer::{Obstacle, PARTS_MAX, PLAN_BYTES_MAX, Policy, Replacement, State};
use futures_util::future::{join, join_all};

use super::*;

#[test]
fn long_polls_of_a_new_cluster_end_with_the_change_that_they_wait_for() {
    on_servers(1, 1, async |world| {
        let (alice, mover) = (Caller::new(world, ALICE).await, mover(1));
        assert!(alice.0.client.transfer_queue(ALICE, None).await.unwrap().is_authenticated);
        assert_eq!(alice.submit(transfer(1, &[0])).await.obstacle(), Obstacle::NoMover);
        let first = alice.claim(&mover, 0).await.grant.unwrap();
        let later = Duration::from_millis(1_100);
        let delay = async |poll: std::pin::Pin<&mut dyn Future<Output = ()>>, action| {
            let act = async {
                world.rt.sleep(later).await;
                alice.send(action).await.unwrap();
                world.rt.now()
            };
            let (woken, acted) = join(async { (poll.await, world.rt.now()).1 }, act).await;
            assert!(woken.since(acted) < Duration::from_millis(200));
        };
        let done = Report { mover: mover.clone(), grant: first, outcome: 1, ..Report::default() };
        let query = async { assert_eq!(alice.query(1, 5_000).await.state(), State::Done) };
        delay(std::pin::pin!(query), Action::Report(done)).await;
        let claim = async { assert_eq!(alice.claim(&mover, 5_000).await.grant.unwrap().id, 2) };
        delay(std::pin::pin!(claim), Action::Submit(transfer(2, &[0]))).await;
    });
}

#[test]
fn only_the_owner_decides_what_runs() {
    on_servers(1, 1, async |world| {
        let [alice, bob, root] = [ALICE, BOB, 0].map(|uid| Caller::new(world, uid));
        let (alice, bob, root) = (alice.await, bob.await, root.await);
        alice.submit(transfer(1, &[0])).await;
        let change = Change { id: 1, ..Change::default() };
        let of_owner = [
            Action::Submit(transfer(2, &[0])),
            Action::Change(Change { release: Some(1), ..change.clone() }),
            Action::Change(Change { replacement: Some(Replacement::default()), ..change.clone() }),
            Action::SetPolicy(Policy::Idle.into()),
            Action::Claim(Claim { mover: mover(1), ..Claim::default() }),
            Action::Report(Report { mover: mover(1), ..Report::default() }),
            Action::Leave(1),
        ];
        for action in of_owner {
            assert_eq!(root.refusal(action.clone()).await.0, libc::EPERM);
            assert_eq!(bob.refusal(action).await.0, libc::EPERM);
        }
        let of_admins = [
            Action::List(List::default()),
            Action::Query(Query { id: 1, wait_ms: 0 }),
            Action::Change(Change { places: Some(1), bandwidth: Some(5), ..change.clone() }),
            Action::Change(Change { cancel: true, ..change }),
        ];
        for action in of_admins {
            let why = "user 1002 may not use the transfer queue of user 1001".to_owned();
            assert_eq!(bob.refusal(action.clone()).await, (libc::EPERM, why));
            assert_eq!(root.send(action).await.unwrap().transfers.len(), 1);
        }
        let status = alice.query(1, 0).await;
        assert_eq!((status.state(), status.transfer.limits.bandwidth), (State::Cancelled, 5));
        let of_bob = bob.0.client.transfer_queue(BOB, Some(Action::List(List::default()))).await;
        assert_eq!(of_bob.unwrap().transfers, []);
    });
}

#[test]
fn largest_transfers_fit_the_log_and_the_pages_of_a_list() {
    on_servers(1, 1, async |world| {
        let alice = Caller::new(world, ALICE).await;
        let largest = |id: u8| Transfer {
            plan: vec![id; PLAN_BYTES_MAX],
            parts: vec![Part { host: "h".repeat(HOST_BYTES_MAX), ..Part::default() }; PARTS_MAX],
            ..transfer(id.into(), &[])
        };
        join_all((1..=3).map(|id| alice.submit(largest(id)))).await;
        let listed = alice.list().await.into_iter().map(|status| status.transfer);
        assert!(listed.eq((1..=3).map(largest)));
        for bytes in [PLAN_BYTES_MAX + 1, 2 << 20] {
            let too_long = Action::Submit(Transfer { plan: vec![0; bytes], ..largest(4) });
            assert_eq!(alice.refusal(too_long).await.0, libc::EINVAL);
        }
        let unknown = alice.refusal(Action::Query(Query { id: 4, wait_ms: 5_000 })).await;
        assert_eq!(unknown, (libc::ENOENT, "the queue has no transfer t000000000004".to_owned()));
    });
}

#[test]
fn claim_of_a_silent_mover_goes_to_another_one() {
    on_servers(1, 1, async |world| {
        let (alice, silent, other) = (Caller::new(world, ALICE).await, mover(1), mover(2));
        alice.submit(transfer(1, &[0])).await;
        let first = alice.claim(&silent, 0).await.grant.unwrap();
        assert_eq!(alice.claim(&silent, 0).await.grant, Some(first));
        assert_eq!(alice.report(&silent, first, Outcome::Running).await.running, 1);
        assert_eq!(alice.query(1, 0).await.progress.bytes_done, 100);
        let waiting = alice.claim(&other, 5_000).await;
        assert_eq!((waiting.grant, waiting.has_work), (None, true));
        world.rt.sleep(4 * SECOND).await;
        let second = alice.claim(&other, 5_000).await.grant.unwrap();
        assert_eq!(second, Grant { attempt: 2, ..first });
        assert!(alice.report(&silent, first, Outcome::Done).await.is_lost);
        assert_eq!(alice.query(1, 0).await.progress.bytes_done, 0);
        for _ in 0..2 {
            assert!(!alice.report(&other, second, Outcome::Done).await.is_lost);
        }
        let status = alice.query(1, 0).await;
        assert_eq!((status.state(), status.progress.bytes_done), (State::Done, 100));
    });
}

#[test]
fn cancellation_waits_for_a_cleanup_only_while_its_mover_lives() {
    on_servers(1, 1, async |world| {
        let (alice, mover) = (Caller::new(world, ALICE).await, mover(1));
        for id in 1..=3 {
            let mut new = transfer(id, &[0, 1]);
            new.parts[1].is_cleanup = true;
            alice.submit(new).await;
            let grant = alice.claim(&mover, 0).await.grant.unwrap();
            if id == 3 {
                alice.send(Action::Leave(mover.id)).await.unwrap();
            }
            let mut status = alice.change(Change { id, cancel: true, ..Change::default() }).await;
            if id < 3 {
                assert!(alice.report(&mover, grant, Outcome::Running).await.must_stop);
                alice.report(&mover, grant, Outcome::Abandoned).await;
                assert_eq!(alice.query(id, 0).await.state(), State::Queued);
                if id == 1 {
                    let cleanup = alice.claim(&mover, 0).await.grant.unwrap();
                    assert!(!alice.report(&mover, cleanup, Outcome::Running).await.must_stop);
                    alice.report(&mover, cleanup, Outcome::Done).await;
                } else {
                    world.rt.sleep(11 * SECOND).await;
                }
                status = alice.query(id, 0).await;
            }
            assert_eq!(status.state(), State::Cancelled, "transfer {id}");
        }
    });
}

#[test]
fn simultaneous_movers_each_get_their_own_part() {
    on_servers(1, 1, async |world| {
        let alice = Caller::new(world, ALICE).await;
        alice.submit(transfer(1, &[0; 200])).await;
        let movers: Vec<Mover> = (1..=200).map(mover).collect();
        let replies = join_all(movers.iter().map(|mover| alice.claim(mover, 0))).await;
        let mut parts: Vec<u32> = replies.iter().map(|reply| reply.grant.unwrap().part).collect();
        parts.sort_unstable();
        assert!(parts.into_iter().eq(0..200));
    });
}
