use std::time::Duration;

use bb_proto::Fid;
use bb_proto::lease::directories::{LEASE, USABLE_LEASE};
use bb_proto::meta::{
    Attributes, Credentials, FoundEntry, Namespace, NamespaceOp, NamespaceReply, OpAt, OpMode,
    OpPath, SignedHandle,
};
use bb_runtime::Instant;

use super::TreeCache;
use super::directories::{Directories, DirectoryChange, NO_TREE, Ticket};
use super::store::Key;

/// The directories form a chain: each is the only one in its predecessor.
const DEPTH: usize = 3;

fn fid(depth: usize) -> Fid {
    Fid(depth as u128 + 1)
}

fn handle(depth: usize) -> SignedHandle {
    SignedHandle { fid: fid(depth).into(), ..SignedHandle::default() }
}

fn key(depth: usize, uid: u32) -> Key {
    let caller = Credentials { uid, ..Credentials::default() };
    Key::of_name(NO_TREE, Fid(depth as u128), b"d", &caller)
}

fn entry(depth: usize, attributes: Attributes) -> FoundEntry {
    FoundEntry { attributes, handle: handle(depth), xattr_names: None, index: 0 }
}

fn request_in(depth: usize, op: NamespaceOp) -> Namespace {
    let at = OpAt { base: Some(handle(depth)), to_base: None, op: Some(op) };
    Namespace { op: Some(NamespaceOp::At(Box::new(at))), ..Namespace::default() }
}

fn chmod(depth: usize) -> Namespace {
    request_in(depth, NamespaceOp::Chmod(OpMode::default()))
}

/// A request in flight. The server has run it once it has `seen` a state.
enum Request {
    Lookup { ticket: Ticket, depth: usize, uid: u32, sent_at: Instant },
    Chmod { change: DirectoryChange, depth: usize },
    Unlink { change: DirectoryChange, depth: usize },
}

/// The servers' state. `mode` counts the changes that affect an entry, and `mtime_ns` the unlinks.
/// An answer names its user in `uid`, and the sending of its request in `atime_ns`.
#[test]
fn answers_have_all_own_changes_that_have_returned() {
    let rt = bb_runtime::Executor::simulated(1).rt();
    let draw = |bound: usize| usize::try_from(rt.random_u64() % bound as u64).unwrap();
    let cache = TreeCache::for_kernel(0);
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
                let change = cache.begin_change(&mut chmod(depth)).unwrap();
                in_flight.push((Request::Chmod { change, depth }, None));
            }
            1..6 => {
                let mut unlink = request_in(depth, NamespaceOp::Unlink(OpPath::default()));
                let change = cache.begin_change(&mut unlink).unwrap();
                in_flight.push((Request::Unlink { change, depth }, None));
            }
            6..50 => {
                let directories = &mut cache.lock().directories;
                if let Some(cached) = directories.lookup(&key(depth, uid), fid(depth), now) {
                    let attributes = cached.answer.entry.as_ref().unwrap().attributes;
                    assert_eq!((attributes.uid, attributes.mode), (uid, truth[depth].mode));
                    assert!(attributes.mtime_ns >= returned[depth].mtime_ns);
                    let sent_at = Instant::from_nanos(attributes.atime_ns.cast_unsigned());
                    assert!(now < sent_at + USABLE_LEASE);
                    hits += 1;
                } else if let Some(ticket) = directories.begin(key(depth, uid), fid(depth), now) {
                    in_flight.push((Request::Lookup { ticket, depth, uid, sent_at: now }, None));
                }
            }
            _ if in_flight.is_empty() => {}
            _ => match in_flight.swap_remove(draw(in_flight.len())) {
                (request, None) => {
                    match request {
                        Request::Lookup { .. } => {}
                        Request::Chmod { depth, .. } => {
                            truth.iter_mut().skip(depth).take(2).for_each(|one| one.mode += 1);
                        }
                        Request::Unlink { depth, .. } => {
                            truth[depth].mtime_ns += 1;
                            truth[depth].ctime_ns += 1;
                        }
                    }
                    in_flight.push((request, Some(truth)));
                }
                (Request::Lookup { ticket, depth, uid, sent_at }, Some(seen)) => {
                    let atime_ns = sent_at.as_nanos().cast_signed();
                    let found = entry(depth, Attributes { uid, atime_ns, ..seen[depth] });
                    cache.lock().directories.end(ticket, Some(found));
                }
                (Request::Chmod { change, .. }, Some(_)) => {
                    change.finish(&Ok(NamespaceReply::default()));
                }
                (Request::Unlink { change, depth }, Some(seen)) => {
                    let entry = (draw(8) > 0).then(|| Box::new(entry(depth, seen[depth])));
                    change.finish(&Ok(NamespaceReply { entry, ..NamespaceReply::default() }));
                    returned[depth].mtime_ns = returned[depth].mtime_ns.max(seen[depth].mtime_ns);
                }
            },
        }
    }
    assert!(hits > 20_000, "{hits}");
}

#[test]
fn only_a_busy_directory_asks_and_a_refusal_pauses_its_requests() {
    let mut directories = Directories::default();
    let mut requests = |interval: Duration, start: Instant| {
        let asks = |step: &u32| {
            let now = start + interval * *step;
            assert!(directories.lookup(&key(0, 0), fid(0), now).is_none());
            let ticket = directories.begin(key(0, 0), fid(0), now);
            ticket.map(|ticket| directories.end(ticket, None)).is_some()
        };
        (0..100).filter(asks).count()
    };
    assert_eq!(requests(LEASE / 2, Instant::ZERO), 0);
    assert_eq!(requests(LEASE / 20, Instant::ZERO + LEASE * 100), 5);
}

#[test]
fn change_with_an_unknown_outcome_waits_for_later_leases() {
    let cache = TreeCache::for_kernel(0);
    let mut requests = [chmod(0), chmod(0), chmod(0)];
    cache.begin_change(&mut requests[0]).unwrap().finish(&Ok(NamespaceReply::default()));
    drop(cache.begin_change(&mut requests[1]));
    drop(cache.begin_change(&mut requests[2]));
    let holders = requests.map(|request| request.directory_holder);
    assert!(holders[0] == holders[1] && holders[1] != holders[2]);
}

#[test]
#[cfg(feature = "mutants")]
fn model_detects_the_mutant_that_keeps_a_racing_lookup() {
    let _injection = bb_mutants::Mutant::KeepRacingLookup.inject();
    assert!(std::panic::catch_unwind(answers_have_all_own_changes_that_have_returned).is_err());
}
