//! The rules that the model does not cover.

use bb_proto::transfer::{ERROR_BYTES_MAX, Obstacle, Replacement, State};

use super::super::movers::LEASE;
use super::*;

#[test]
fn part_fails_at_its_twentieth_expiry_but_may_be_abandoned_more_often() {
    let mut primary = Primary::new();
    primary.submit(transfer(1)).unwrap();
    for _ in 0..30 {
        let grant = primary.claim(&mover(1), false).unwrap();
        primary.finish(1, grant, Outcome::Abandoned, "");
    }
    for attempt in 31..=50 {
        assert_eq!(primary.claim(&mover(1), false).unwrap().attempt, attempt);
        primary.pass(10);
    }
    let status = primary.status(1).unwrap();
    assert_eq!(status.state(), State::Failed);
    assert_eq!(status.error, "its mover has died or lost contact with the servers 20 times");
}

#[test]
fn first_error_and_first_remark_are_kept_and_cut_between_characters() {
    let mut primary = Primary::new();
    primary.submit(Transfer { parts: vec![Part::default(); 5], ..transfer(1) }).unwrap();
    let long = "€".repeat(ERROR_BYTES_MAX);
    let (done, failed) = (Outcome::Done, Outcome::Failed);
    for (outcome, message) in [(done, ""), (failed, &long), (done, "a"), (failed, "b"), (done, "c")]
    {
        let grant = primary.claim(&mover(1), false).unwrap();
        primary.finish(1, grant, outcome, message);
    }
    let status = primary.status(1).unwrap();
    assert_eq!((&*status.error, &*status.note), (&long[..ERROR_BYTES_MAX / 3 * 3], "a"));
}

#[test]
fn instructions_can_be_replaced_until_the_first_claim() {
    let mut primary = Primary::new();
    primary.submit(transfer(1)).unwrap();
    let replace = |parts| Change {
        id: 1,
        replacement: Some(Replacement { plan: vec![7], parts: vec![Part::default(); parts] }),
        bandwidth: Some(parts as u64),
        ..Change::default()
    };
    primary.change(replace(2)).unwrap();
    assert_eq!(primary.change(replace(0)).unwrap_err().errno, libc::EINVAL);
    let grants = [1, 2].map(|id| primary.claim(&mover(id), false).unwrap().part);
    assert_eq!(grants, [0, 1]);
    primary.pass(10);
    let refusal = primary.change(replace(3)).unwrap_err();
    assert_eq!(refusal.detail, "transfer t000000000001 has already started");
    let kept = primary.status(1).unwrap().transfer;
    assert_eq!((kept.plan, kept.parts.len(), kept.limits.bandwidth), (vec![7], 2, 2));
}

#[test]
fn new_primary_draws_no_conclusion_from_absent_movers_for_one_lease() {
    let mut primary = Primary::new();
    let bound = Part { context: 7, ..Part::default() };
    let parts = vec![Part::default(), Part { stage: 1, is_cleanup: true, ..bound.clone() }];
    primary.submit(Transfer { parts, ..transfer(1) }).unwrap();
    primary.submit(transfer(2)).unwrap();
    primary.submit(Transfer { parts: vec![bound], ..transfer(3) }).unwrap();
    let grant = primary.claim(&mover(1), false).unwrap();
    primary.finish(1, grant, Outcome::Failed, "error");
    primary.claim(&mover(1), false).unwrap();
    primary.now.unix_ms += 60_000;
    primary.scheduler = Scheduler::new(primary.now.instant + LEASE);
    let adopter = Mover { adopts: true, ..mover(2) };
    assert_eq!(primary.claim(&adopter, false), None);
    primary.scheduler.movers.remove(2);
    let seen = |primary: &mut Primary| {
        [1, 2, 3].map(|id| primary.status(id).map(|of| (of.state(), of.obstacle())).unwrap())
    };
    primary.pass(9);
    let (waits, no_mover) = ((State::Queued, Obstacle::None), (State::Queued, Obstacle::NoMover));
    assert_eq!(seen(&mut primary), [waits, (State::Running, Obstacle::None), waits]);
    primary.pass(1);
    assert_eq!(seen(&mut primary), [(State::Failed, Obstacle::None), no_mover, no_mover]);
}

#[test]
fn large_submission_that_a_failover_interrupts_has_no_effect() {
    let mut primary = Primary::new();
    let large = |byte| Transfer { plan: vec![byte; 200_000], ..transfer(1) };
    let records = primary.records(Step::Submit(large(1).into()));
    assert!(primary.state.apply(&records[1]).transfer().is_err());
    primary.state.apply(&records[0]).transfer().unwrap();
    primary.reload();
    assert_eq!(primary.status(1), None);
    primary.pass(0);
    assert!(primary.state.transfers.is_empty());
    primary.state.apply(&records[0]).transfer().unwrap();
    primary.submit(large(2)).unwrap();
    assert!(primary.status(1).unwrap().transfer == large(2));
}

#[test]
fn invalid_submissions_are_refused() {
    let mut primary = Primary::new();
    let far = vec![Part { host: "h".repeat(65), ..Part::default() }];
    for invalid in [
        transfer(0),
        Transfer { parts: Vec::new(), ..transfer(1) },
        Transfer { parts: vec![Part::default(); 2_101], ..transfer(1) },
        Transfer { parts: far, ..transfer(1) },
        Transfer { job: "j".repeat(257), ..transfer(1) },
        Transfer { needs: vec![1], ..transfer(1) },
        Transfer { needs: (2..1_000).collect(), after: (1_000..1_027).collect(), ..transfer(1) },
    ] {
        assert_eq!(primary.submit(invalid).unwrap_err().errno, libc::EINVAL);
    }
    assert_eq!(primary.log(Step::SetPolicy(3)).unwrap_err().errno, libc::EINVAL);
    assert!(primary.state.transfers.is_empty());
}
