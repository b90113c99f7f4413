//! The transfers in the state of format 13.

use std::time::{Duration, Instant};

use bb_proto::transfer::{
    Action, Change, Claim, Grant, List, Mover, Outcome, Part, Policy, Progress, QueueReply, Report,
    State, Transfer,
};

use bb_testkit::clock;

use crate::transfer_queue::send;

fn transfer(id: u64) -> Transfer {
    // The plan of transfer 7 is logged in pieces.
    let plan = id.to_le_bytes().repeat(if id == 7 { 20_000 } else { 1 });
    Transfer {
        id,
        job: "1".to_owned(),
        plan,
        parts: vec![Part { host: "node".to_owned(), ..Part::default() }],
        needs: Vec::from_iter((id == 6).then_some(5)),
        is_held: id == 5,
        ..Transfer::default()
    }
}

fn mover() -> Mover {
    Mover { id: 1, host: "node".to_owned(), ..Mover::default() }
}

fn claim(servers: &[String]) -> QueueReply {
    send(servers, Action::Claim(Claim { mover: mover(), ..Claim::default() })).expect("claims")
}

fn report(servers: &[String], grant: Grant, outcome: Outcome) {
    let progress = Progress { bytes_done: 100, ..Progress::default() };
    let (outcome, message) = (outcome.into(), "message".to_owned());
    let report = Report { mover: mover(), grant, progress, outcome, message };
    assert!(!send(servers, Action::Report(report)).expect("reports").is_lost);
}

fn shift() -> Action {
    Action::Change(Change { id: 8, token: 1, places: Some(1), ..Change::default() })
}

#[test]
#[ignore = "writes a fixture; see testing/compat/README.md"]
fn write_transfers() {
    let servers = std::env::var("BB_SERVERS").expect("make-state.sh sets it");
    let servers: Vec<String> = servers.split(',').map(str::to_owned).collect();
    let act = |action| send(&servers, action).expect("is accepted");
    let is_first_run = act(Action::List(List::default())).transfers.is_empty();
    if is_first_run {
        act(Action::SetPolicy(Policy::SharedFirst.into()));
        (1..=6).for_each(|id| drop(act(Action::Submit(transfer(id)))));
        report(&servers, claim(&servers).grant.expect("is ready"), Outcome::Done);
        act(Action::Change(Change { id: 3, cancel: true, ..Change::default() }));
    } else {
        report(&servers, claim(&servers).grant.expect("is ready"), Outcome::Failed);
        (7..=8).for_each(|id| drop(act(Action::Submit(transfer(id)))));
        act(shift());
        claim(&servers);
    }
}

/// Checks the queue that [`write_transfers`] has left. The servers were started after `began`.
pub(super) fn check(servers: &[String], began: Instant) {
    let act = |action| send(servers, action).expect("is accepted");
    // If the stored claim has expired by now, the mover gets another on the same part.
    let grant = claim(servers).grant.expect("has a claim");
    assert_eq!(grant.id, 4);
    report(servers, grant, Outcome::Done);
    // The servers recognize the retry.
    act(shift());
    let list = act(Action::List(List { after: 0, ended: true }));
    assert_eq!(list.policy(), Policy::SharedFirst);
    assert!(list.transfers.iter().all(|of| of.transfer == transfer(of.transfer.id)));
    // After its first minute, a primary applies the retention times to the old fixture.
    if clock::now() - began < Duration::from_secs(60) {
        let found: Vec<_> = list.transfers.iter().map(|of| (of.state(), of.position)).collect();
        let others = [State::Done, State::Failed, State::Cancelled, State::Done, State::Held];
        assert_eq!(found[..5], others.map(|state| (state, 0)));
        assert_eq!(found[5..], [1, 3, 2].map(|position| (State::Queued, position)));
        let [done, failed, ..] = &list.transfers[..] else { unreachable!() };
        assert_eq!((&*done.note, &*failed.error), ("message", "message"));
        assert_eq!((done.progress.bytes_done, list.transfers[5].waits_for), (100, 5));
    }
    let next = claim(servers).grant.expect("is ready");
    assert_eq!((next.id, next.attempt), (8, 1));
}
