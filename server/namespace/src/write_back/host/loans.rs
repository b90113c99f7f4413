//! Lends the names and files of a directory to the caches of clients. See decision 63.
//!
//! A host lends a directory to all clients only while it does not change. The first change *ends* that
//! loan with one recall, and the following ones need none. Nothing is logged, so a new primary first
//! recalls all loans of the tree.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_files::holds::Affected;
use bb_files::opens::FileLocks;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::names::mutation::{Action, Transaction};
use bb_proto::lease::{ABSENCE_MAX, CONTENTS_BYTES_MAX, LOANS, loan_key};
use bb_proto::{Failure, Fid, PartitionId};
use bb_runtime::Instant;

use super::Hosted;
use crate::write_back::messages::{Lent, Loan};

/// A transaction that must wait longer for a recall is rejected. Another partition may have prepared it,
/// and its locks would keep the holders from registering their opens.
const RECALL_WAIT: Duration = Duration::from_millis(200);
/// At this number of a tree's loans on one shard, they are all recalled.
const LOANS_MAX: usize = 65_536;

/// The changes of one directory or file.
#[derive(Default)]
struct Changes {
    in_flight: u32,
    quiet_at: Instant,
}

/// One shard's loans in one tree, by directory.
#[derive(Default)]
struct TreeLoans {
    to_all: BTreeSet<u64>,
    to_holder: BTreeSet<u64>,
    changes: BTreeMap<u64, Changes>,
    /// The tenures whose predecessors have no loans left.
    settled: BTreeSet<(PartitionId, Option<u64>)>,
    /// No loan starts while all are being recalled.
    is_full: bool,
    /// Until then, a holder may have opens of which no server knows.
    absent_until: Instant,
    /// The files that were unlinked in such a time, and its end.
    kept: BTreeMap<u64, Instant>,
}

impl TreeLoans {
    fn is_changing(&self, inode: u64) -> bool {
        self.changes.get(&inode).is_some_and(|changes| changes.in_flight > 0)
            && !Mutant::LendDuringChange.is_active()
    }
}

#[derive(Default)]
pub(super) struct Loans {
    trees: RefCell<BTreeMap<u64, TreeLoans>>,
    /// Each partition's tenure, and a map epoch at which it had begun. A later tree had no other primary.
    tenures: RefCell<BTreeMap<PartitionId, (Option<u64>, u64)>>,
    /// Admits one recall for each tree.
    recalls: FileLocks,
}

impl Loans {
    pub fn note_tenure(&self, partition: &Partition, epoch: u64) {
        let mut tenures = self.tenures.borrow_mut();
        if tenures.get(&partition.id()).is_none_or(|(tenure, _)| *tenure != partition.tenure()) {
            tenures.insert(partition.id(), (partition.tenure(), epoch));
        }
    }

    /// Forgets the trees that have ended, and the changes that no longer matter.
    pub fn sweep(&self, now: Instant, has_tree: impl Fn(u64) -> bool) {
        self.trees.borrow_mut().retain(|id, loans| {
            loans.changes.retain(|_, changes| changes.in_flight > 0 || now < changes.quiet_at);
            loans.kept.retain(|_, until| now < *until);
            has_tree(*id)
        });
    }
}

/// Keeps directories and files from being lent to all, until it is dropped.
pub(super) struct Changing {
    hosted: Hosted,
    inodes: Vec<u64>,
}

impl Drop for Changing {
    fn drop(&mut self) {
        let trees = &self.hosted.view.trees;
        let quiet_at = trees.ctx.rt.now() + trees.loan_pause;
        self.hosted.with_loans(|loans| {
            for inode in &self.inodes {
                if let Some(changes) = loans.changes.get_mut(inode) {
                    changes.in_flight = changes.in_flight.saturating_sub(1);
                    changes.quiet_at = quiet_at;
                }
            }
        });
    }
}

impl Changing {
    /// True if no client has a loan that the change would make wrong.
    fn is_clear(&self) -> bool {
        let is_lent = |loans: &mut TreeLoans| {
            self.inodes.iter().any(|directory| loans.to_all.contains(directory))
        };
        self.inodes.is_empty() || self.hosted.is_settled() && !self.hosted.with_loans(is_lent)
    }

    /// Ends the loans to all clients.
    pub async fn end_loans(&self) -> Result<(), Failure> {
        if self.is_clear() { Ok(()) } else { Box::pin(self.recall_loans(false)).await }
    }

    /// With `also_exclusive`, this also ends the loans to the holders of exclusive leases.
    async fn recall_loans(&self, also_exclusive: bool) -> Result<(), Failure> {
        let hosted = &self.hosted;
        let _turn = hosted.host.loans.recalls.lock(Fid(hosted.id().into())).await;
        // Such a holder can get a new loan meanwhile, which must stay listed.
        let mut exclusive = self.inodes.clone();
        exclusive.retain(|inode| {
            also_exclusive && hosted.with_loans(|loans| loans.to_holder.remove(inode))
        });
        let is_lent = |inode: &&u64| hosted.with_loans(|loans| loans.to_all.contains(inode));
        let lent = self.inodes.iter().filter(is_lent).chain(&exclusive);
        let mut keys: Vec<u64> =
            lent.map(|directory| loan_key(hosted.view.fid(*directory))).collect();
        // One recall covers all partitions that this shard has taken over.
        let mut settled = None;
        if !hosted.is_settled() {
            let served = hosted.host.partitions.partitions();
            settled = Some(served.map(|partition| (partition.id(), partition.tenure())).collect());
            keys.push(LOANS);
        }
        let recalled = hosted.recall(&keys).await;
        hosted.with_loans(|loans| {
            if recalled.is_err() {
                return loans.to_holder.extend(exclusive);
            }
            self.inodes.iter().for_each(|inode| _ = loans.to_all.remove(inode));
            if let Some(settled) = settled {
                loans.settled = settled;
            }
        });
        recalled
    }

    /// Like [`Self::end_loans`], for a transaction. After false, the recall continues.
    pub async fn try_end_loans(self: &Rc<Self>) -> bool {
        if self.is_clear() {
            return true;
        }
        let rt = &self.hosted.view.trees.ctx.rt;
        let this = self.clone();
        let _ = rt.timeout(RECALL_WAIT, rt.spawn(async move { this.end_loans().await })).await;
        self.is_clear()
    }
}

impl Hosted {
    fn with_loans<T>(&self, action: impl FnOnce(&mut TreeLoans) -> T) -> T {
        action(self.host.loans.trees.borrow_mut().entry(self.id()).or_default())
    }

    /// Precedes a read. Only a read with `starts` begins a loan to all: each create follows the lookup
    /// of a missing name.
    pub(super) fn lend(&self, loan: &Loan, holder: Option<u64>, starts: bool) -> Lent {
        // An eviction needs to know of each open, and would have to recall each loan.
        if self.view.tree.evicts() {
            return Lent::No;
        }
        let directory = loan.directory;
        let now = self.view.trees.ctx.rt.now();
        // A recall of the loan would wait for the deferred creates, which would wait for the recall.
        let is_exclusive = !loan.is_released && holder != Some(0);
        let lent = self.with_loans(|loans| {
            let is_quiet =
                loans.changes.get(&directory).is_none_or(|changes| now >= changes.quiet_at);
            let is_wanted = starts || loans.to_all.contains(&directory);
            if loans.is_full {
                Lent::No
            } else if is_exclusive && holder.is_none_or(|holder| holder == loan.holder) {
                loans.to_holder.insert(directory);
                Lent::ToHolder
            } else if is_exclusive || loans.is_changing(directory) {
                Lent::No
            } else if loan.may_be_to_all && is_quiet && is_wanted {
                loans.to_all.insert(directory);
                Lent::ToAll
            } else {
                Lent::No
            }
        });
        self.limit_loans();
        lent
    }

    fn limit_loans(&self) {
        let has_filled = self.with_loans(|loans| {
            let is_full = loans.to_all.len() + loans.to_holder.len() >= LOANS_MAX;
            is_full && !std::mem::replace(&mut loans.is_full, true)
        });
        if has_filled {
            let this = self.clone();
            self.view.trees.ctx.rt.spawn(async move {
                let has_ended = this.recall(&[LOANS]).await.is_ok();
                this.with_loans(|loans| {
                    loans.to_all.retain(|_| !has_ended);
                    loans.to_holder.retain(|_| !has_ended);
                    loans.is_full = false;
                });
            });
        }
    }

    /// Starts a change of files, or of the names and files in directories.
    pub(super) fn begin_change(&self, mut inodes: Vec<u64>) -> Changing {
        inodes.retain(|_| !Mutant::KeepLoan.is_active());
        self.with_loans(|loans| {
            for inode in &inodes {
                loans.changes.entry(*inode).or_default().in_flight += 1;
            }
        });
        Changing { hosted: self.clone(), inodes }
    }

    /// True while a transaction on a file is in flight. It may have found the file in another directory.
    pub(super) fn is_changing(&self, file: u64) -> bool {
        self.with_loans(|loans| loans.is_changing(file))
    }

    /// The files that a transaction changes, and the directories whose loans it ends. Its coordinator
    /// recalls the answers about the directories themselves.
    pub(super) fn inodes_changed_by(&self, transaction: &Transaction) -> Vec<u64> {
        let mut inodes = Vec::new();
        for step in &transaction.steps {
            match step.action {
                Some(Action::Name(_) | Action::Split(_)) => inodes.push(step.inode),
                Some(Action::Link(_) | Action::Update(_)) => {
                    let directory = self.directory_of(step.inode);
                    inodes.extend(directory.into_iter().flat_map(|parent| [parent, step.inode]));
                }
                _ => {}
            }
        }
        inodes
    }

    /// The only directory in which a file is lent.
    pub(super) fn directory_of(&self, file: u64) -> Option<u64> {
        let state = self.partition.state();
        let inode = state.names.tree(self.id()).inodes().get(&file)?;
        (!inode.is_directory()).then_some(inode.parent)
    }

    /// Follows a change of a file that no new loan can miss.
    pub(super) async fn end_loan_of(&self, file: u64) -> Result<(), Failure> {
        self.begin_change(Vec::from_iter(self.directory_of(file))).end_loans().await
    }

    /// Follows the publication of files. A server must see their opens, and detect direct changes.
    pub(super) async fn end_local_opens(&self, files: &[u64]) -> Result<(), Failure> {
        let directories: BTreeSet<u64> =
            files.iter().filter_map(|file| self.directory_of(*file)).collect();
        if directories.is_empty() {
            return Ok(());
        }
        self.begin_change(directories.into_iter().collect()).recall_loans(true).await
    }

    /// True if no earlier primary of the partition may have loans left.
    fn is_settled(&self) -> bool {
        let id = self.partition.id();
        let is_first =
            |(tenure, epoch): &(Option<u64>, u64)| *tenure == self.tenure && *epoch < self.id();
        self.host.loans.tenures.borrow().get(&id).is_some_and(is_first)
            || self.with_loans(|loans| loans.settled.contains(&(id, self.tenure)))
            || Mutant::ForgetLoans.is_active()
    }

    async fn recall(&self, keys: &[u64]) -> Result<(), Failure> {
        let mut affected = Affected::default();
        keys.iter().for_each(|key| affected.add(&[self.id()], *key));
        let has_absent_holder = Cell::new(false);
        let nothing = std::future::ready(Ok(()));
        self.view.trees.ctx.hold_for_removal(affected, &has_absent_holder, nothing).await?;
        if has_absent_holder.get() {
            self.note_absent_holder();
        }
        Ok(())
    }

    pub(super) fn note_absent_holder(&self) {
        let until = self.view.trees.ctx.rt.now() + ABSENCE_MAX;
        self.with_loans(|loans| loans.absent_until = until);
    }

    /// Keeps the small files that a transaction unlinks, if an absent holder may have them open.
    pub(super) fn keep_for_absent_holders(&self, transaction: &Transaction) {
        let until = self.with_loans(|loans| loans.absent_until);
        if self.view.trees.ctx.rt.now() >= until || Mutant::ForgetAbsentHolder.is_active() {
            return;
        }
        for step in &transaction.steps {
            if matches!(&step.action, Some(Action::Link(link)) if link.change < 0)
                && self.is_small(step.inode)
            {
                self.with_loans(|loans| loans.kept.insert(step.inode, until));
            }
        }
    }

    pub(super) fn is_kept(&self, file: u64) -> bool {
        self.with_loans(|loans| loans.kept.contains_key(&file))
    }

    /// False for a file that is too large for a local open.
    pub(super) fn is_small(&self, file: u64) -> bool {
        let state = self.partition.state();
        state.files.get(self.view.fid(file)).is_none_or(|record| record.size <= CONTENTS_BYTES_MAX)
    }
}
