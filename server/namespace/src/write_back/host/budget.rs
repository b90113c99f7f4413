//! Limits the memory of names. Unlike other metadata, a sync does not free it.

use std::cell::Cell;
use std::time::Duration;

use bb_partition::names::mutation::{Action, Transaction};
use bb_proto::Failure;
use bb_runtime::Instant;

use super::Hosted;
use crate::write_back::Hints;

/// Names may take the metadata budget divided by this. Inline data takes up to half of it.
const SHARE_DIVISOR: u64 = 4;
/// A name in a scratch directory also stands for its file's record, region and group, which no sync frees.
const SCRATCH_FACTOR: u64 = 4;
/// Far from the limit, a user's verdict is kept for this long. Counting visits all partitions.
const VERDICT_TIME: Duration = Duration::from_millis(100);
/// More than a shard can add in that time.
const MARGIN_BYTES: u64 = 4 << 20;

pub(super) struct Budget {
    bytes_max: u64,
    /// Until when each user has room.
    has_room: Hints<u32, Instant>,
    /// True if the last count has found a user near the limit.
    pub is_tight: Cell<bool>,
}

impl Budget {
    pub fn new(metadata_bytes_max: u64) -> Self {
        Self {
            bytes_max: metadata_bytes_max / SHARE_DIVISOR,
            has_room: Hints::default(),
            is_tight: Cell::new(false),
        }
    }
}

/// The user whose memory a transaction adds to. Removals and renames always work.
fn payer(transaction: &Transaction) -> Option<u32> {
    transaction.steps.iter().find_map(|step| match step.action.as_ref()? {
        Action::Create(inode) => Some(inode.uid),
        Action::Name(set) if set.new != 0 && set.new == transaction.result => Some(set.uid),
        Action::Update(update)
            if update.xattrs.as_ref().is_some_and(|it| !it.xattrs.is_empty()) =>
        {
            Some(update.uid)
        }
        _ => None,
    })
}

impl Hosted {
    /// Refuses new names to a user who has as much as remains free. A single user thus gets half of
    /// the share, and leaves the rest to the others.
    pub(super) fn check_budget(&self, transaction: &Transaction) -> Result<(), Failure> {
        let (budget, now) = (&self.host.budget, self.view.trees.ctx.rt.cached_now());
        let Some(uid) = payer(transaction) else { return Ok(()) };
        if budget.has_room.get(&uid).is_some_and(|until| now < until) {
            return Ok(());
        }
        let (mut all, mut own) = (0, 0);
        let annex = self.view.trees.ctx.shared.annex();
        for replica in self.host.partitions.replicas() {
            for (id, tree) in replica.state().names.trees() {
                let is_scratch = annex.tree(*id).is_some_and(|tree| tree.scratch().is_some());
                let factor = if is_scratch { SCRATCH_FACTOR } else { 1 };
                all += factor * tree.charged_bytes();
                own += factor * tree.bytes_of(uid);
            }
        }
        // An ad hoc instance has no other user.
        let used = if self.bfs().is_single_user() { all / 2 } else { all + own };
        budget.is_tight.set(used + MARGIN_BYTES >= budget.bytes_max);
        if !budget.is_tight.get() {
            budget.has_room.set(uid, now + VERDICT_TIME);
        }
        if used < budget.bytes_max {
            return Ok(());
        }
        let why = "the names of this user in write-back trees and scratch directories fill their \
                   share of a server's memory; remove files, or end a tree";
        Err(Failure::errno(libc::ENOSPC, why))
    }
}
