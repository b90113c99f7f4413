use std::time::Duration;

use bb_proto::Fid;
use bb_proto::lease::directories::{LEASE, USABLE_LEASE};
use bb_proto::meta::{Attributes, Credentials, FoundEntry, SignedHandle};
use bb_runtime::Instant;

use super::table::{Name, Subject, Table, Ticket};
use crate::Entry;

/// The directories form a chain: each is the only one in its predecessor.
const DEPTH: usize = 3;

fn fid(depth: usize) -> Fid {
    Fid(depth as u128 + 1)
}

fn name(depth: usize) -> Name<'static> {
    Name { parent: depth.checked_sub(1).map(fid), text: b"d" }
}

fn entry(depth: usize, attributes: Attributes) -> Entry {
    let handle = SignedHandle { fid: fid(depth).into(), ..SignedHandle::default() };
    Entry::new(FoundEntry { attributes, handle, xattr_names: None, index: 0 })
}

fn user(uid: u32) -> Credentials {
    Credentials { uid, ..Credentials::default() }
}

/// A request in flight. The server has run it once it has `seen` a state.
enum Request {
    Lookup { ticket: Ticket, depth: usize, uid: u32, sent_at: Instant },
    Chmod { id: u64, depth: usize },
    Create { depth: usize },
}

/// The servers' state. `mode` counts the changes that affect an entry, and `mtime_ns` the creates.
/// An answer names its user in `uid`, and the sending of its request in `atime_ns`.
#[test]
fn answers_have_all_own_changes_that_have_returned() {
    let rt = bb_runtime::Executor::simulated(1).rt();
    let draw = |bound: usize| usize::try_from(rt.random_u64() % bound as u64).unwrap();
    let mut table = Table::default();
    let mut now = Instant::ZERO;
    let mut truth = [Attributes::default(); DEPTH];
    let mut returned = truth;
    let mut in_flight: Vec<(Request, Option<[Attributes; DEPTH]>)> = Vec::new();
    let mut hits = 0;
    for _ in 0..200_000 {
        now = now + Duration::from_micros(draw(1_000) as u64);
        let depth = draw(DEPTH);
        let uid = u32::from(draw(2) == 0);
        match draw(100) {
            0 => {
                let (id, _) = table.begin_change(vec![Subject::Attributes(Some(fid(depth)))]);
                in_flight.push((Request::Chmod { id, depth }, None));
            }
            1..6 => in_flight.push((Request::Create { depth }, None)),
            6..50 => match table.lookup(&user(uid), name(depth), fid(depth), now) {
                Some(Entry { attributes, .. }) => {
                    assert_eq!((attributes.uid, attributes.mode), (uid, truth[depth].mode));
                    assert!(attributes.mtime_ns >= returned[depth].mtime_ns);
                    let sent_at = Instant::from_nanos(attributes.atime_ns.cast_unsigned());
                    assert!(now < sent_at + USABLE_LEASE);
                    hits += 1;
                }
                None => {
                    let Some(ticket) = table.begin_lease(name(depth), fid(depth), now) else {
                        continue;
                    };
                    in_flight.push((Request::Lookup { ticket, depth, uid, sent_at: now }, None));
                }
            },
            _ if in_flight.is_empty() => {}
            _ => match in_flight.swap_remove(draw(in_flight.len())) {
                (request, None) => {
                    match request {
                        Request::Lookup { .. } => {}
                        Request::Chmod { depth, .. } => {
                            truth.iter_mut().skip(depth).take(2).for_each(|one| one.mode += 1);
                        }
                        Request::Create { depth } => {
                            truth[depth].mtime_ns += 1;
                            truth[depth].ctime_ns += 1;
                        }
                    }
                    in_flight.push((request, Some(truth)));
                }
                (Request::Lookup { ticket, depth, uid, sent_at }, Some(seen)) => {
                    let atime_ns = sent_at.as_nanos().cast_signed();
                    let found = entry(depth, Attributes { uid, atime_ns, ..seen[depth] });
                    table.end_lease(&ticket, &user(uid), Some(found));
                }
                (Request::Chmod { id, .. }, Some(_)) => table.end_change(id, true),
                (Request::Create { depth }, Some(seen)) => {
                    table.note_contents(fid(depth), (draw(8) > 0).then_some(&seen[depth]));
                    returned[depth].mtime_ns = returned[depth].mtime_ns.max(seen[depth].mtime_ns);
                }
            },
        }
    }
    assert!(hits > 20_000, "{hits}");
}

#[test]
fn only_a_busy_directory_asks_and_a_refusal_pauses_its_requests() {
    let mut table = Table::default();
    let mut requests = |interval: Duration, start: Instant| {
        let asks = |step: &u32| {
            let now = start + interval * *step;
            assert!(table.lookup(&user(0), name(0), fid(0), now).is_none());
            let ticket = table.begin_lease(name(0), fid(0), now);
            ticket.inspect(|ticket| table.end_lease(ticket, &user(0), None)).is_some()
        };
        (0..100).filter(asks).count()
    };
    assert_eq!(requests(LEASE / 2, Instant::ZERO), 0);
    assert_eq!(requests(LEASE / 20, Instant::ZERO + LEASE * 100), 5);
}

#[test]
fn change_with_an_unknown_outcome_waits_for_later_leases() {
    let mut table = Table::default();
    let (id, holder) = table.begin_change(vec![Subject::Everything]);
    table.end_change(id, true);
    let (id, same_holder) = table.begin_change(vec![Subject::Everything]);
    table.end_change(id, false);
    assert_eq!(holder, same_holder);
    assert_ne!(table.begin_change(Vec::new()).1, holder);
}

#[test]
#[cfg(feature = "mutants")]
fn model_detects_the_mutant_that_keeps_a_racing_lookup() {
    let _injection = bb_mutants::Mutant::KeepRacingLookup.inject();
    assert!(std::panic::catch_unwind(answers_have_all_own_changes_that_have_returned).is_err());
}
