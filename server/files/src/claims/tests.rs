//! Tests of the rules for one file. The simulator tests them with real clients.

use std::ops::Range;
use std::time::Duration;

use bb_proto::SessionId;
use bb_proto::meta::{
    CLAIM_RANGES_MAX, ClaimMode, ClaimReply, ClaimRequest, ClaimWant, WHOLE_FILE,
};
use bb_runtime::Instant;

use super::HolderId;
use super::file::{Conditions, FileClaims};

const SHARED: Conditions = Conditions {
    now: Instant::ZERO,
    size: 1_000,
    may_grant: true,
    is_only_writer: false,
    has_room: true,
};

fn file_with(holders: u64) -> FileClaims {
    let mut file = FileClaims::default();
    for id in 1..=holders {
        file.add_holder(HolderId(id), SessionId(id), 1, Instant::ZERO);
        file.admit_writer(HolderId(id));
    }
    file
}

fn wanting(holder: u64, mode: ClaimMode, range: Range<u64>) -> ClaimRequest {
    let wants = vec![ClaimWant { mode: mode.into(), range: range.into(), ..ClaimWant::default() }];
    ClaimRequest { holder, stamp: 1, wants, ..ClaimRequest::default() }
}

fn decide(file: &mut FileClaims, request: &ClaimRequest, conditions: Conditions) -> ClaimReply {
    let mut reply = ClaimReply::default();
    file.decide(request, conditions, &mut reply);
    reply
}

fn writes(file: &mut FileClaims, holder: u64, range: Range<u64>) -> bool {
    decide(file, &wanting(holder, ClaimMode::Write, range), SHARED).tickets == [0]
}

fn is_recalled(file: &FileClaims, holder: u64) -> bool {
    !file.holders[&HolderId(holder)].recalled.is_empty()
}

#[test]
fn claims_are_exact_and_a_conflict_recalls_only_its_holder() {
    let mut file = file_with(3);
    assert!(writes(&mut file, 1, 0..47) && writes(&mut file, 2, 47..94));
    assert!(!writes(&mut file, 3, 46..47));
    assert!(is_recalled(&file, 1) && !is_recalled(&file, 2));
    file.release(HolderId(1), &[(46..47).into()]);
    assert!(writes(&mut file, 3, 46..47));
    assert!(!writes(&mut file, 3, 45..46));
}

#[test]
fn prediction_displaces_nothing() {
    let mut file = file_with(2);
    assert!(writes(&mut file, 1, 50..60));
    let ahead = [0..10, 40..70, 55..58].map(Into::into).to_vec();
    let request = ClaimRequest { holder: 2, stamp: 1, ahead, ..ClaimRequest::default() };
    assert_eq!(decide(&mut file, &request, SHARED).granted, [0..10, 40..50].map(Into::into));
    assert!(!is_recalled(&file, 1));
}

#[test]
fn read_waits_only_for_the_claims_before_its_ticket() {
    let mut file = file_with(2);
    assert!(writes(&mut file, 1, 0..10));
    let mut read = wanting(2, ClaimMode::Read, 0..10);
    read.wants[0].ticket = decide(&mut file, &read, SHARED).tickets[0];
    assert_ne!(decide(&mut file, &read, SHARED).tickets, [0]);
    file.release(HolderId(1), &[(0..10).into()]);
    assert!(writes(&mut file, 1, 0..10));
    let reply = decide(&mut file, &read, SHARED);
    assert_eq!((reply.tickets, reply.read), (vec![0], vec![]));
}

#[test]
fn read_claim_reaches_to_the_neighbouring_writers() {
    let mut file = file_with(2);
    assert!(writes(&mut file, 1, 0..10) && writes(&mut file, 1, 900..910));
    assert!(writes(&mut file, 2, 500..510));
    let reply = decide(&mut file, &wanting(2, ClaimMode::Read, 100..200), SHARED);
    assert_eq!(reply.read, [(10..900).into()]);
}

#[test]
fn waiter_keeps_its_turn_until_it_stops_asking() {
    let mut file = file_with(3);
    assert!(writes(&mut file, 1, 0..10) && !writes(&mut file, 2, 0..20));
    assert!(!writes(&mut file, 3, 15..16));
    let later = Conditions { now: Instant::ZERO + Duration::from_secs(2), ..SHARED };
    assert_eq!(decide(&mut file, &wanting(3, ClaimMode::Write, 15..16), later).tickets, [0]);
}

#[test]
fn holder_beyond_a_limit_must_release_before_it_gets_more() {
    for (has_room, limit) in [(true, CLAIM_RANGES_MAX as u64), (false, 16)] {
        let mut file = file_with(1);
        let conditions = Conditions { has_room, ..SHARED };
        let mut write =
            |at: u64| decide(&mut file, &wanting(1, ClaimMode::Write, at..at + 1), conditions);
        assert_eq!((0..2 * limit).find(|at| write(*at).tickets != [0]), Some(limit + 1));
        assert!(is_recalled(&file, 1));
        file.release(HolderId(1), &[WHOLE_FILE.into()]);
        let request =
            ClaimRequest { ahead: vec![(5..6).into()], ..wanting(1, ClaimMode::Write, 0..1) };
        let reply = decide(&mut file, &request, conditions);
        assert_eq!((reply.tickets, reply.granted.len()), (vec![0], 1 + usize::from(has_room)));
    }
}
