//! Applies random transactions, in any order and with repetitions, to the tables of two partitions.

use std::collections::BTreeMap;

use bb_proto::{PartitionId, Reader, Writer};

use super::mutation::{
    Action, Attempt, Finish, Link, Local, NameChange, NameMutation, NameOutcome, SetName, Step,
    Transaction, Verdict,
};
use super::records::{Inode, ROOT};
use super::{Key, NameTable};
use crate::table::{ApplyContext, Encoded, PartitionTable};

const TREE: u64 = 7;
const DIRECTORY: u32 = libc::S_IFDIR | 0o755;

fn apply(table: &mut NameTable, partition: u32, change: NameChange) -> NameOutcome {
    let context = ApplyContext { partition: PartitionId(partition), sequence: 0 };
    table.apply(&context, &NameMutation { change: Some(change) })
}

/// A transaction that partition 0 decides.
fn transact(sequence: u64, number: u64, steps: Vec<Step>) -> NameChange {
    let attempt = Attempt { session: 1, sequence, epoch: 1, number, tick: 0 };
    let common = Transaction {
        attempt,
        tree: TREE,
        split_entries: u32::MAX,
        result: number,
        ..Default::default()
    };
    NameChange::Transact(Box::new(Transaction { steps, ..common }))
}

fn create(number: u64, mode: u32) -> Step {
    Step::new(
        number,
        Action::Create(Box::new(Inode { mode, links: 1, version: 1, ..Inode::default() })),
    )
}

fn set(name: &str, expected: u64, new: u64) -> Step {
    let access = vec![DIRECTORY, 0, 0];
    Step::new(
        ROOT,
        Action::Name(SetName { name: name.into(), expected, new, kind: 8, uid: 0, access }),
    )
}

fn with_root() -> NameTable {
    let mut table = NameTable::default();
    assert!(apply(&mut table, 0, transact(1, 0, vec![create(ROOT, DIRECTORY)])).is_done());
    table
}

/// Decoding counts everything again.
fn assert_survives_a_snapshot(table: &NameTable) {
    let mut out = Writer::with_capacity(0);
    table.encode(&mut out);
    assert_eq!(&NameTable::decode(&mut Reader::new(&out.finish())).unwrap(), table);
}

#[test]
fn only_one_attempt_of_an_operation_commits() {
    let mut table = with_root();
    let first = transact(2, 1, vec![set("a", 0, 10), create(10, libc::S_IFREG)]);
    assert_eq!(apply(&mut table, 0, first.clone()).verdict(), Verdict::Committed);
    assert_eq!(apply(&mut table, 0, first).verdict(), Verdict::Committed);
    let retry = apply(&mut table, 0, transact(2, 2, vec![set("b", 0, 11)]));
    assert_eq!((retry.verdict(), retry.result), (Verdict::Superseded, 1));
    let resolved = Attempt { session: 1, sequence: 3, epoch: 1, number: 4, tick: 0 };
    assert_eq!(apply(&mut table, 0, NameChange::Resolve(resolved)).verdict(), Verdict::Rejected);
    assert_eq!(
        apply(&mut table, 0, transact(3, 3, vec![set("b", 0, 11)])).verdict(),
        Verdict::Rejected
    );
    assert_eq!(table.tree(TREE).entry(ROOT, b"b").current, 0);
}

#[test]
fn name_does_not_change_after_its_directory_has_other_permissions() {
    let (mut table, mut step) = (with_root(), set("a", 0, 10));
    if let Some(Action::Name(set)) = &mut step.action {
        set.access[0] |= 0o022;
    }
    assert_eq!(apply(&mut table, 0, transact(2, 1, vec![step])).verdict(), Verdict::Rejected);
}

#[test]
fn random_transactions_match_a_map_and_free_all_memory() {
    for seed in 0..20 {
        let (mut random, mut table) = (fastrand::Rng::with_seed(seed), with_root());
        let (mut model, mut prepared) = (BTreeMap::<String, u64>::new(), Vec::new());
        for sequence in 2..200 {
            let name = format!("n{}", random.u8(..12));
            let (old, new) = (model.get(&name).copied().unwrap_or(0), sequence << 8);
            let (is_stale, is_participant) = (random.u8(..8) == 0, random.bool());
            let unlink = Action::Link(Link {
                successor: 0,
                change: -1,
                directory: ROOT,
                name: name.clone().into(),
            });
            let steps = match old {
                0 => vec![set(&name, is_stale.into(), new), create(new, libc::S_IFREG)],
                _ => vec![set(&name, old + u64::from(is_stale), 0), Step::new(old, unlink)],
            };
            let is_locked = table.is_locked(TREE, Key::Name(ROOT, name.as_bytes()));
            let NameChange::Transact(mut transaction) = transact(sequence, 1, steps) else {
                unreachable!()
            };
            transaction.decider = is_participant.into();
            let (attempt, after) = (transaction.attempt, if old == 0 { new } else { 0 });
            match apply(&mut table, 0, NameChange::Transact(transaction)).verdict() {
                Verdict::Rejected => assert!(is_stale || is_locked),
                _ if is_stale || is_locked => panic!("seed {seed}: a condition was ignored"),
                Verdict::Prepared => prepared.push((attempt, name, after)),
                _ => _ = model.insert(name, after),
            }
            if !prepared.is_empty() && random.bool() {
                let (attempt, name, after) = prepared.swap_remove(random.usize(..prepared.len()));
                let commits = random.bool();
                apply(&mut table, 0, NameChange::Finish(Finish { attempt, commits }));
                model.extend(commits.then_some((name, after)));
            }
            let tree = table.tree(TREE);
            assert!(
                model
                    .iter()
                    .all(|(name, inode)| tree.entry(ROOT, name.as_bytes()).current == *inode)
            );
            assert_eq!(tree.differing, model.values().filter(|inode| **inode != 0).count() as u64);
            if let Some(inode) = tree.unlinked().first().copied().filter(|_| random.bool()) {
                let local = Local { tree: TREE, inode, removes: true, ..Local::default() };
                apply(&mut table, 0, NameChange::Local(Box::new(local)));
            }
        }
        assert_survives_a_snapshot(&table);
        apply(&mut table, 0, NameChange::Discard(TREE));
        assert!(table.trees().is_empty());
    }
}
