//! Keeps a client's writes in program order across another client's truncate. See invariant 7
//! (truncate).
//!
//! Groups are committed concurrently, and a truncate reaches the regions at different times. It can
//! therefore remove a later group while it rejects an earlier one for its epoch. Resending the
//! earlier group unchanged would order it after the truncate, and so after the later group.
//!
//! A commit that is recorded in epoch `e` proves that no truncate after `e` had returned when its
//! group was sealed. That group and all earlier ones are ordered before those truncates: the client
//! truncates their uncommitted data itself. Without a truncate, this needs no request and no wait.

use std::cell::Cell;
use std::rc::Rc;

use bb_mutants::Mutant;
use bb_proto::meta::{self, FileStat, FileState};
use bb_proto::{Fragment, Kind, TruncateEpoch};
use bb_runtime::Instant;

use super::store::GroupStore;
use crate::claims::{Holder, Standing, broken_claim};
use crate::connection::rpc::Request;
use crate::error::Result;
use crate::file::inode::{Inode, SealedGroup};

/// The position of a sealed group relative to the file's truncates.
#[derive(Default)]
pub(crate) struct TruncateOrder {
    /// The oldest epoch in which a commit of this group or a later one was recorded. The group
    /// precedes every truncate after it.
    recorded_in: Cell<Option<TruncateEpoch>>,
    /// The truncates after the first epoch, up to the second, have been applied to the group.
    applied: Cell<Option<(TruncateEpoch, TruncateEpoch)>>,
    /// The smallest size of the applied truncates.
    truncated_to: Cell<Option<u64>>,
    /// The number of the group's commits that are in flight or in doubt.
    in_flight: Cell<u32>,
    /// The epoch of those commits.
    in_flight_epoch: Cell<TruncateEpoch>,
}

impl TruncateOrder {
    /// Limits a file offset to the size that truncates have left of the group.
    pub fn clamp(&self, end: u64) -> u64 {
        self.truncated_to.get().map_or(end, |size| size.min(end))
    }

    /// The group's `recorded_in`, if it precedes a truncate up to `epoch`.
    fn precedes(&self, epoch: TruncateEpoch) -> Option<TruncateEpoch> {
        self.recorded_in.get().filter(|recorded_in| *recorded_in < epoch)
    }
}

/// A commit that may be recorded in `epoch`. Keep it until the commit has an outcome, and send all
/// retries in that epoch: the reply to a duplicate does not say in which epoch it was recorded.
pub(crate) struct InFlightCommit<'a> {
    inode: &'a Inode,
    group: &'a SealedGroup,
    pub epoch: TruncateEpoch,
}

/// The step that must be taken before a group can be committed in the current epoch.
enum Prerequisite {
    /// A commit of this group or a later one is in flight in an older epoch.
    AwaitOutcome,
    /// The group precedes the truncates after this epoch, and not all are applied to it.
    ApplyTruncates(TruncateEpoch),
    /// The epoch may be that of a fence against this holder. See invariant 27 (claims).
    ConfirmClaims(Rc<Holder>),
    /// The claims of the group's data were broken, so it must never be committed.
    Discard,
}

impl<'a> InFlightCommit<'a> {
    /// Begins a commit in the current epoch. Returns `None` if a truncate has to be handled first,
    /// by [`GroupStore::begin_commit_after_truncate`].
    pub fn try_begin(inode: &'a Inode, group: &'a SealedGroup) -> Option<Self> {
        prerequisite(inode, group).is_none().then(|| Self::begin(inode, group))
    }

    fn begin(inode: &'a Inode, group: &'a SealedGroup) -> Self {
        let (order, epoch) = (&group.order, inode.epoch.get());
        order.in_flight.set(order.in_flight.get() + 1);
        order.in_flight_epoch.set(epoch);
        Self { inode, group, epoch }
    }

    /// Notes that the commit, whose data ends at the file offset `end`, was recorded.
    pub fn recorded(&self, end: u64) {
        let committed_end = &self.inode.committed_end;
        committed_end.set(committed_end.get().max((self.epoch, end)));
        for other in self.inode.groups.borrow().iter() {
            let oldest = other.order.precedes(self.epoch).unwrap_or(self.epoch);
            other.order.recorded_in.set(Some(oldest));
            if std::ptr::eq(&raw const **other, self.group) {
                break;
            }
        }
    }
}

impl Drop for InFlightCommit<'_> {
    fn drop(&mut self) {
        let in_flight = &self.group.order.in_flight;
        in_flight.set(in_flight.get() - 1);
        if self.epoch < self.inode.epoch.get() {
            // Other commits may be waiting for this outcome.
            self.inode.progress.notify_all();
        }
    }
}

fn prerequisite(inode: &Inode, group: &SealedGroup) -> Option<Prerequisite> {
    if Mutant::ResendAfterTruncate.is_active() {
        return None;
    }
    let epoch = inode.epoch.get();
    if let Some(holder) = &*inode.holder.borrow() {
        match holder.standing(epoch) {
            Standing::Confirmed => {}
            Standing::Unconfirmed => return Some(Prerequisite::ConfirmClaims(holder.clone())),
            Standing::Broken => return Some(Prerequisite::Discard),
        }
    }
    let groups = inode.groups.borrow();
    let later = groups.iter().rev().take_while(|other| !std::ptr::eq(&raw const ***other, group));
    // A failed group can stay in doubt indefinitely, and the application gets its error.
    let is_undecided = |other: &SealedGroup| {
        let order = &other.order;
        order.in_flight.get() > 0 && order.in_flight_epoch.get() < epoch && !other.failed.get()
    };
    if later.map(Rc::as_ref).chain([group]).any(is_undecided) {
        return Some(Prerequisite::AwaitOutcome);
    }
    let after = group.order.precedes(epoch)?;
    let is_applied =
        group.order.applied.get().is_some_and(|(from, to)| from <= after && epoch <= to);
    (!is_applied).then_some(Prerequisite::ApplyTruncates(after))
}

impl GroupStore {
    /// Begins a commit once the group's order against the known truncates is decided, and those
    /// that it precedes are applied to it.
    pub async fn begin_commit_after_truncate<'a>(
        &self,
        inode: &'a Rc<Inode>,
        group: &'a SealedGroup,
        deadline: Instant,
    ) -> Result<InFlightCommit<'a>> {
        loop {
            let progress = inode.progress.notified();
            let left = self.rpc.extended(deadline).since(self.rpc.rt().now());
            match prerequisite(inode, group) {
                None => return Ok(InFlightCommit::begin(inode, group)),
                Some(Prerequisite::Discard) => return Err(broken_claim()),
                Some(_) if left.is_zero() => return Err(self.rpc.timed_out()),
                Some(Prerequisite::AwaitOutcome) => {
                    // The next iteration reports a timeout.
                    let _ = self.rpc.rt().timeout(left, progress).await;
                }
                Some(Prerequisite::ConfirmClaims(holder)) => {
                    let holders = self.holders.upgrade().ok_or_else(broken_claim)?;
                    holders.confirm_claims(inode, &holder, deadline).await?;
                }
                Some(Prerequisite::ApplyTruncates(after)) => {
                    self.apply_truncates(inode, group, after).await?;
                }
            }
        }
    }

    /// Removes from a group the data that the truncates after epoch `after` cover.
    async fn apply_truncates(
        &self,
        inode: &Inode,
        group: &SealedGroup,
        after: TruncateEpoch,
    ) -> Result<()> {
        let known = inode.epoch.get();
        let body = FileStat {
            fid: inode.fid.into(),
            truncates_after: Some(after.0),
            ..FileStat::default()
        };
        let request = Request::new(Kind::FileStat, meta::encode(&body));
        let reply = self.rpc.call(self.rpc.record_partition(inode.fid), &request).await?;
        let state: FileState = meta::decode(&reply.body)?;
        group.order.applied.set(Some((after, known.max(TruncateEpoch(state.epoch)))));
        // The epoch also rises when the file record is recreated. The size is then `u64::MAX`.
        if state.known {
            let size = group.order.clamp(state.size);
            group.order.truncated_to.set(Some(size));
            truncate(&mut group.uncommitted.borrow_mut(), size);
            if let Some(contents) = &mut *group.contents.borrow_mut() {
                truncate(&mut contents.fragments, size);
            }
            inode.discount_lost_writes();
        }
        Ok(())
    }
}

impl Inode {
    /// Call this after `group` has left the list of sealed groups. If a truncate followed it, its
    /// data no longer counts towards the size.
    pub fn group_resolved(&self, group: &SealedGroup) {
        if group.order.precedes(self.epoch.get()).is_some() {
            self.discount_lost_writes();
        }
    }

    /// Lowers the size that is still to be sent to the end of the writes that survive.
    pub fn discount_lost_writes(&self) {
        let (epoch, end) = self.committed_end.get();
        let committed = if epoch == self.epoch.get() { end } else { 0 };
        let reached = self.unacked_end.get().min(committed.max(self.dirty_end()));
        self.unacked_end.set(if reached > self.size_acknowledged.get() { reached } else { 0 });
    }
}

fn truncate(fragments: &mut Vec<Fragment>, size: u64) {
    fragments.retain_mut(|fragment| fragment.truncate(size));
}
