//! The name table of a partition: its trees, and the state of transactions and operations.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bb_mutants::Mutant;
use bb_proto::PartitionId;
use prost::Message;

use super::mutation::{Attempt, NameChange, NameMutation, NameOutcome, Transaction, Verdict};
use super::steps::Key;
use super::tree::TreeTable;
use crate::table::{ApplyContext, PartitionTable};

/// The records that one [`NameChange::Discard`] removes, in a few milliseconds.
const DISCARD_RECORDS: usize = 8_192;
/// The memory of a session with one node of operations, and that of an operation or a decision.
const SESSION_BYTES: u64 = 512;
const OPERATION_BYTES: u64 = 64;

/// See [`observe`].
pub type Observer = Box<dyn Fn(PartitionId, &Transaction)>;

thread_local! {
    static OBSERVER: RefCell<Option<Observer>> = const { RefCell::new(None) };
}

/// Shows `observer` each transaction that a replica on this thread prepares or commits. The
/// simulator takes the order of all changes from it.
pub fn observe(observer: Option<Observer>) {
    OBSERVER.set(observer);
}

/// The latest attempt of an operation that has reached this partition, or the one that committed.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Operation {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// Set once the attempt has committed here, at its decider.
    #[prost(fixed64, optional, tag = "3")]
    pub result: Option<u64>,
    #[prost(uint64, tag = "4")]
    pub tree: u64,
}

/// The operations of one session that its client may still retry.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Session {
    #[prost(uint64, tag = "1")]
    pub acknowledged: u64,
    /// The tick of the latest attempt.
    #[prost(uint64, tag = "2")]
    pub tick: u64,
    #[prost(btree_map = "uint64, message", tag = "3")]
    pub operations: BTreeMap<u64, Operation>,
}

impl Session {
    pub fn bytes(&self) -> u64 {
        SESSION_BYTES + OPERATION_BYTES * self.operations.len() as u64
    }
}

/// The names and inodes of all write-back trees in one partition.
#[derive(Default, Debug, PartialEq, Eq)]
pub struct NameTable {
    pub(super) trees: BTreeMap<u64, TreeTable>,
    /// The transactions that wait for their decision.
    pub(super) prepared: BTreeMap<Attempt, Transaction>,
    /// The committed transactions, with their participants, until all of those have applied them.
    pub(super) decisions: BTreeMap<Attempt, Vec<u32>>,
    pub(super) sessions: BTreeMap<u64, Session>,
    pub(super) session_bytes: u64,
    /// The memory of all trees. Each mutation needs it, and there can be thousands of them.
    pub(super) tree_bytes: u64,
}

impl NameTable {
    /// True if a release without write-back trees can read the partition.
    pub fn is_empty(&self) -> bool {
        self.trees.is_empty()
            && self.prepared.is_empty()
            && self.decisions.is_empty()
            && self.sessions.is_empty()
    }

    /// The trees that have records here, by id.
    pub const fn trees(&self) -> &BTreeMap<u64, TreeTable> {
        &self.trees
    }

    /// The records of a tree.
    pub fn tree(&self, id: u64) -> &TreeTable {
        static EMPTY: std::sync::LazyLock<TreeTable> = std::sync::LazyLock::new(TreeTable::default);
        self.trees.get(&id).unwrap_or(&EMPTY)
    }

    /// The transactions that wait for their decision.
    pub const fn prepared(&self) -> &BTreeMap<Attempt, Transaction> {
        &self.prepared
    }

    /// The decisions that a participant may not have applied.
    pub const fn decisions(&self) -> &BTreeMap<Attempt, Vec<u32>> {
        &self.decisions
    }

    /// Each session's id and latest tick, and whether it stands for a server's own operation.
    pub fn sessions(&self) -> impl Iterator<Item = (u64, u64, bool)> {
        self.sessions.iter().map(|(id, it)| (*id, it.tick, it.operations.contains_key(&0)))
    }

    /// Whether a prepared transaction has locked a part of `key`.
    pub fn is_locked(&self, tree: u64, key: Key<'_>) -> bool {
        let mut of_tree = self.prepared.values().filter(|prepared| prepared.tree == tree);
        of_tree.any(|prepared| prepared.steps.iter().any(|step| step.locks(key)))
    }

    /// The outcome of an attempt that this partition has seen, or that a later one has overtaken.
    fn known(&self, attempt: &Attempt) -> Option<NameOutcome> {
        if self.prepared.contains_key(attempt) {
            return Some(NameOutcome::of(Verdict::Prepared));
        }
        let session = self.sessions.get(&attempt.session);
        let Some(known) = session.and_then(|it| it.operations.get(&attempt.sequence)) else {
            if self.decisions.contains_key(attempt) {
                return Some(NameOutcome::of(Verdict::Committed));
            }
            let is_acknowledged = (1..=session?.acknowledged).contains(&attempt.sequence);
            return is_acknowledged.then(|| NameOutcome::of(Verdict::Acknowledged));
        };
        let order = (known.epoch, known.number).cmp(&(attempt.epoch, attempt.number));
        match known.result {
            Some(_) if Mutant::ForgetNameResult.is_active() && order.is_ne() => None,
            Some(result) => {
                let verdict = if order.is_eq() { Verdict::Committed } else { Verdict::Superseded };
                Some(NameOutcome { result, tree: known.tree, ..NameOutcome::of(verdict) })
            }
            None => order.is_ge().then(|| NameOutcome::of(Verdict::Rejected)),
        }
    }

    /// Whether a transaction is new, and would be prepared or committed now.
    pub fn admits(&self, partition: PartitionId, transaction: &Transaction) -> bool {
        let tree = self.tree(transaction.tree);
        self.known(&transaction.attempt).is_none()
            && transaction.steps.iter().all(|step| {
                tree.admits(partition, step) && !self.is_locked(transaction.tree, step.key())
            })
    }

    fn record(&mut self, attempt: &Attempt, acknowledged: u64, committed: Option<&Transaction>) {
        let mut session = self.take_session(attempt.session).unwrap_or_default();
        let Attempt { epoch, number, .. } = *attempt;
        let (result, tree) = (committed.map(|it| it.result), committed.map_or(0, |it| it.tree));
        session.operations.insert(attempt.sequence, Operation { epoch, number, result, tree });
        session.tick = session.tick.max(attempt.tick);
        if acknowledged > session.acknowledged && acknowledged < attempt.sequence {
            session.acknowledged = acknowledged;
            session.operations = session.operations.split_off(&(acknowledged + 1));
        }
        self.session_bytes += session.bytes();
        self.sessions.insert(attempt.session, session);
    }

    fn take_session(&mut self, id: u64) -> Option<Session> {
        self.sessions.remove(&id).inspect(|session| self.session_bytes -= session.bytes())
    }

    fn transact(&mut self, partition: PartitionId, transaction: &Transaction) -> NameOutcome {
        let Transaction { attempt, acknowledged, result, tree, .. } = *transaction;
        if let Some(known) = self.known(&attempt) {
            return known;
        }
        let (is_admitted, decides) =
            (self.admits(partition, transaction), transaction.decider == partition.0);
        self.record(&attempt, acknowledged, (is_admitted && decides).then_some(transaction));
        if !is_admitted {
            return NameOutcome::of(Verdict::Rejected);
        }
        OBSERVER
            .with_borrow(|observer| observer.iter().for_each(|tell| tell(partition, transaction)));
        if !decides {
            self.prepared.insert(attempt, transaction.clone());
            return NameOutcome::of(Verdict::Prepared);
        }
        self.commit(transaction);
        if !transaction.participants.is_empty() {
            self.decisions.insert(attempt, transaction.participants.clone());
        }
        NameOutcome { result, tree, ..NameOutcome::of(Verdict::Committed) }
    }

    fn commit(&mut self, transaction: &Transaction) {
        self.edit_tree(transaction.tree, |tree| {
            transaction.steps.iter().for_each(|step| tree.apply_step(transaction, step));
        });
    }

    fn edit_tree(&mut self, id: u64, edit: impl FnOnce(&mut TreeTable)) {
        let tree = self.trees.entry(id).or_default();
        self.tree_bytes -= tree.bytes();
        edit(tree);
        self.tree_bytes += tree.bytes();
        if tree.is_empty() {
            self.trees.remove(&id);
        }
    }
}

impl PartitionTable for NameTable {
    type Mutation = NameMutation;
    type Outcome = NameOutcome;

    fn apply(&mut self, context: &ApplyContext, mutation: &NameMutation) -> NameOutcome {
        match &mutation.change {
            Some(NameChange::Transact(new)) => return self.transact(context.partition, new),
            Some(NameChange::Resolve(attempt)) => {
                return self.known(attempt).unwrap_or_else(|| {
                    self.record(attempt, 0, None);
                    NameOutcome::of(Verdict::Rejected)
                });
            }
            Some(NameChange::Finish(finish)) => {
                let prepared = self.prepared.remove(&finish.attempt);
                if let Some(prepared) = prepared.filter(|_| finish.commits) {
                    self.commit(&prepared);
                }
            }
            Some(NameChange::Acknowledge(attempt)) => _ = self.decisions.remove(attempt),
            Some(NameChange::Forget(sessions)) => {
                for id in &sessions.ids {
                    if self.sessions.get(id).is_some_and(|it| it.tick < sessions.before_tick) {
                        self.take_session(*id);
                    }
                }
            }
            Some(NameChange::Local(local)) => {
                self.edit_tree(local.tree, |tree| tree.apply_local(local));
            }
            Some(NameChange::Discard(id)) => {
                // Their conditions would no longer hold.
                self.prepared.retain(|_, prepared| prepared.tree != *id);
                self.edit_tree(*id, |tree| tree.discard(DISCARD_RECORDS));
            }
            None => {}
        }
        NameOutcome::of(Verdict::Committed)
    }

    fn memory_bytes(&self) -> u64 {
        let transactions = (self.prepared.len() + self.decisions.len()) as u64 * SESSION_BYTES;
        self.tree_bytes + self.session_bytes + transactions
    }
}
