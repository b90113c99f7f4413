//! Short histories that the checker must accept or reject.

use libc::{EACCES, ENOENT, S_IFDIR, S_IFREG};

use super::*;
use crate::bfs::Object;

const USER: u32 = 7;

/// A state with these directories, names and ids. The ids below 10 are directories.
fn state(entries: &[(u64, &str, u64)]) -> Snapshot {
    let object = |inode| {
        let mode = if inode < 10 { S_IFDIR | 0o777 } else { S_IFREG | 0o666 };
        Object { inode, mode, links: 1, ..Object::default() }
    };
    let mut state = Snapshot::from([(ROOT, object(ROOT))]);
    for (directory, name, id) in entries {
        state.insert(*id, object(*id));
        state.entry(*directory).or_default().entries.insert((*name).to_owned(), *id);
    }
    state
}

fn call(uid: u32, op: Op, path: &'static str, began: usize) -> Call {
    Call {
        uid,
        op,
        at: Location { start: ROOT, names: path.split_terminator('/').collect() },
        began,
    }
}

fn allows(states: &[Snapshot], call: Call, reply: &Reply) -> bool {
    let mut checker = Checker::default();
    let number = checker.begin(call);
    checker.end(states, number, reply, false).is_ok()
}

/// Checks a whole history. A call without a reply has an unknown outcome.
fn passes(states: &[Snapshot], calls: &[(&Call, Option<Reply>)], failed_over: bool) -> bool {
    let mut checker = Checker::default();
    calls.iter().all(|(call, reply)| {
        let number = checker.begin((*call).clone());
        reply.as_ref().is_none_or(|reply| checker.end(states, number, reply, failed_over).is_ok())
    }) && checker.finish(states).is_ok()
}

#[test]
fn old_results_are_allowed_only_for_calls_that_overlap_the_change() {
    let states = [state(&[(1, "a", 10)]), state(&[(1, "a", 11), (1, "b", 12)])];
    for (op, path, reply) in [
        (Op::OpenToRead, "a", Reply::Object(10)),
        (Op::Stat, "a", Reply::Attributes { id: None, inode: 10, mode: S_IFREG | 0o666, links: 1 }),
        (Op::Stat, "b", Reply::Errno(ENOENT)),
        (Op::List, "", Reply::Names(vec![("a".to_owned(), 10)])),
    ] {
        assert!(allows(&states, call(USER, op.clone(), path, 0), &reply), "{reply:?}");
        assert!(!allows(&states, call(USER, op, path, 1), &reply), "{reply:?}");
    }
}

#[test]
fn name_is_never_missing_while_it_is_replaced() {
    let states = [state(&[(1, "a", 10), (1, "b", 11)]), state(&[(1, "a", 11)])];
    assert!(!allows(&states, call(USER, Op::OpenToRead, "a", 0), &Reply::Errno(ENOENT)));
}

#[test]
fn chmod_of_an_ancestor_applies_per_user_and_not_to_handles() {
    let mut states = [(); 2].map(|()| state(&[(1, "d", 2), (2, "a", 10)]));
    states[1].get_mut(&ROOT).unwrap().mode = S_IFDIR | 0o700;
    let open = |uid| call(uid, Op::OpenToRead, "d/a", 1);
    let by_handle = Call { at: Location { start: 2, names: vec!["a"] }, ..open(USER) };
    for (call, is_permitted) in [(open(USER), false), (open(0), true), (by_handle, true)] {
        assert_eq!(allows(&states, call.clone(), &Reply::Object(10)), is_permitted);
        assert_eq!(allows(&states, call, &Reply::Errno(EACCES)), !is_permitted);
    }
    let chmod = |uid| call(uid, Op::Chmod(0o700), "", 0);
    assert!(passes(&states, &[(&chmod(0), Some(Reply::Done))], false));
    assert!(!passes(&states, &[(&chmod(USER), None)], false));
}

#[test]
fn failed_chmod_takes_no_effect_even_on_a_file_that_is_then_deleted() {
    let mut states = [state(&[(1, "a", 10)]), state(&[(1, "a", 10)]), state(&[])];
    states[1].get_mut(&10).unwrap().mode = S_IFREG | 0o600;
    let (chmod, unlink) = (call(0, Op::Chmod(0o600), "a", 0), call(0, Op::Unlink, "a", 0));
    let calls = |errno| [(&chmod, Some(Reply::Errno(errno))), (&unlink, None)];
    assert!(passes(&states, &[(&chmod, Some(Reply::Done)), (&unlink, None)], false));
    assert!(!passes(&states, &calls(libc::ESTALE), false));
    assert!(!passes(&states[..2], &calls(libc::ESTALE), false));
    assert!(!passes(&states, &calls(ENOENT), false));
}

#[test]
fn create_is_stale_only_if_its_file_was_removed() {
    let states = [state(&[]), state(&[(1, "a", 10)]), state(&[])];
    let (create, unlink) =
        (call(0, Op::Create { exclusive: true }, "a", 0), call(0, Op::Unlink, "a", 0));
    let calls = [(&create, Some(Reply::Errno(libc::ESTALE))), (&unlink, None)];
    assert!(passes(&states, &calls, false));
    assert!(!passes(&states[..2], &calls, false));
    assert!(!passes(&states[..1], &calls, false));
}

#[test]
fn components_are_resolved_in_order() {
    let mut states = [state(&[(1, "d", 2)]), state(&[(1, "e", 2), (2, "a", 10)])];
    assert!(allows(&states, call(USER, Op::OpenToRead, "d/a", 0), &Reply::Object(10)));
    states.reverse();
    assert!(!allows(&states, call(USER, Op::OpenToRead, "d/a", 0), &Reply::Object(10)));
}

#[test]
fn one_of_two_racing_unlinks_succeeds() {
    let (states, unlink) = ([state(&[(1, "a", 10)]), state(&[])], call(USER, Op::Unlink, "a", 0));
    let (won, lost) = (|| (&unlink, Some(Reply::Done)), || (&unlink, Some(Reply::Errno(ENOENT))));
    assert!(passes(&states, &[won(), lost()], false));
    assert!(!passes(&states, &[won(), won()], false));
    assert!(!passes(&states, &[lost(), lost()], false));
    assert!(passes(&states, &[won(), won()], true));
    assert!(!passes(&states[..1], &[won()], true), "a failover excuses only races");
    assert!(!passes(&states, &[lost()], true), "a call does not race with itself");
}

#[test]
fn call_with_unknown_outcome_takes_effect_at_most_once_after_its_start() {
    let states = [state(&[(1, "a", 10)]), state(&[]), state(&[(1, "a", 11)]), state(&[])];
    let (unlink, late) = (call(USER, Op::Unlink, "a", 0), call(USER, Op::Unlink, "a", 1));
    assert!(passes(&states[..1], &[(&unlink, None)], false));
    assert!(passes(&states[..2], &[(&unlink, None)], false));
    assert!(!passes(&states[..2], &[(&late, None)], false));
    let create = call(0, Op::Create { exclusive: true }, "a", 1);
    let calls = [(&create, Some(Reply::Object(11))), (&unlink, None), (&late, None)];
    assert!(!passes(&states, &calls[..2], false));
    assert!(passes(&states, &calls, false));
}

#[test]
fn pairing_revises_an_earlier_choice() {
    let mut choices = Choices::from([(0, [1, 2].into()), (1, [1].into())]);
    assert_eq!(unpaired(&choices), None);
    choices.insert(2, [2].into());
    assert_eq!(unpaired(&choices), Some(2));
}
