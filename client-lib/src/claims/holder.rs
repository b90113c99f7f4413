//! A client's claims on one file.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;

use bb_mutants::Mutant;
use bb_proto::meta::{CLAIM_TERM, ClaimMode, WHOLE_FILE};
use bb_proto::{Capability, RangeSet, TruncateEpoch};
use bb_runtime::sync::Notify;
use bb_runtime::{Instant, Rt};

use super::gate::{WriteGate, WritePass};
use super::pages::Pages;
use crate::error::{Error, Result};
use crate::file::inode::{Inode, InodeOpen};

/// The phases of a holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// It serves the file's calls.
    Active,
    /// The last writer is being closed, which ends the claims. New calls wait for the next holder.
    Closing,
    /// That close has failed, or the primary has forgotten a reader. The holder ends when its data
    /// and its pages are gone.
    Draining,
    /// Its claims were broken. It ends when the data that it buffered has been discarded.
    Broken,
    /// The inode no longer has it.
    Ended,
}

/// The part of a [`bb_proto::meta::ClaimWant`] that a call chooses.
#[derive(Clone)]
pub(super) struct Need {
    /// `None` for a commit, which needs only the confirmation that the claims are unbroken.
    pub mode: Option<ClaimMode>,
    pub range: Range<u64>,
    pub is_read_only: bool,
    pub is_for_pages: bool,
}

impl Need {
    pub fn of(opened: &InodeOpen, mode: ClaimMode, range: Range<u64>) -> Self {
        Self { mode: Some(mode), range, is_read_only: opened.is_read_only(), is_for_pages: false }
    }
}

/// A call that waits for a reply of the primary.
pub(super) struct Want {
    pub need: Need,
    pub began_at: Instant,
    pub ticket: Cell<u64>,
    /// A write or an append gets its hold with the reply, so that a recall cannot come first.
    pub outcome: RefCell<Option<Result<Option<Hold>>>>,
}

/// The state of a [`Holder`].
pub(super) struct Claims {
    pub phase: Phase,
    /// False while only read-only opens have used it. It then protects no data.
    pub may_write: bool,
    /// The primary's stamp, or 0 while it does not know the holder.
    pub stamp: u64,
    /// True from the rejection of a stamp until the reply to the reclaim.
    pub must_reclaim: bool,
    /// The end of the term.
    pub valid_until: Instant,
    /// When the last request that a primary has accepted was sent.
    pub renewed_at: Instant,
    /// The newest truncate epoch in which the claims are known to be unbroken.
    pub confirmed_epoch: TruncateEpoch,
    /// The exclusive claims that new calls may use.
    pub usable: RangeSet,
    /// True while those are the whole file.
    pub is_whole: bool,
    /// Made at its first use, and kept equal to `usable`.
    pub gate: Option<WriteGate>,
    /// The written part of them, which is released in batches.
    pub used: RangeSet,
    /// The number of ranges that were granted since the last batch.
    pub grant_count: usize,
    /// The shared claims that new calls may use.
    pub read: RangeSet,
    pub pages: Pages,
    pub append_from: Option<u64>,
    /// The bytes that the primary has asked for, and has yet to be told about.
    pub recalled: RangeSet,
    /// True if the next request releases all claims that protect no data.
    pub releases_all: bool,
    /// The ends of the file that recalls have asked for. The size must reach them first.
    pub owed_sizes: Vec<u64>,
    /// The bytes of the writes and appends in progress.
    pub holds: Vec<Range<u64>>,
    pub wants: Vec<Rc<Want>>,
    /// The predictions for the next request.
    pub ahead: Vec<Range<u64>>,
    /// True if a request should be sent now.
    pub is_due: bool,
    /// When the last request was sent.
    pub asked_at: Option<Instant>,
    /// See [`bb_proto::meta::ClaimReply::pause_us`].
    pub paused_until: Option<Instant>,
    pub used_at: Instant,
    /// See [`bb_proto::meta::ClaimReply::is_strict`].
    pub is_strict: bool,
    /// True while its own task talks to the primary.
    pub is_served: bool,
    /// True while it is in a watch of many readers, or waits for the next one.
    pub is_parked: bool,
    /// True if that watch has reported a recall.
    pub has_news: bool,
    pub is_writing_back: bool,
}

/// One client's use of one file, from its first claim until it is idle or closes the file.
pub(crate) struct Holder {
    pub(super) id: u64,
    pub(super) rt: Rt,
    /// The capability of its latest request, for requests after the last open has been closed.
    pub(super) capability: Cell<Capability>,
    pub(super) claims: RefCell<Claims>,
    /// Wakes the holder's tasks.
    pub(super) changed: Notify,
    /// Wakes the calls that wait.
    pub(super) answered: Notify,
}

/// Keeps bytes claimed while a write or an append is in progress.
pub(crate) struct Hold {
    holder: Rc<Holder>,
    range: Range<u64>,
}

impl Hold {
    /// True if the write must be committed before it returns.
    pub fn is_strict(&self) -> bool {
        self.holder.claims.borrow().is_strict
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut claims = self.holder.claims.borrow_mut();
        if let Some(at) = claims.holds.iter().position(|hold| *hold == self.range) {
            claims.holds.swap_remove(at);
        }
        if !claims.recalled.is_empty() {
            self.holder.changed.notify_all();
        }
    }
}

/// Whether buffered data may be committed in the file's current epoch.
pub(crate) enum Standing {
    Confirmed,
    /// The epoch may be that of a fence. The primary must be asked.
    Unconfirmed,
    Broken,
}

/// The error for the data that a broken claim has cost.
pub(crate) fn broken_claim() -> Error {
    let detail = "this process did not respond while another one needed the same file, so the \
                  data that it still buffered was discarded";
    Error::errno_of(libc::EIO, detail)
}

impl Holder {
    pub(super) fn new(id: u64, rt: &Rt, capability: Capability) -> Rc<Self> {
        let claims = Claims {
            phase: Phase::Active,
            may_write: false,
            stamp: 0,
            must_reclaim: false,
            valid_until: Instant::ZERO,
            renewed_at: Instant::ZERO,
            confirmed_epoch: TruncateEpoch(0),
            usable: RangeSet::default(),
            is_whole: false,
            gate: None,
            used: RangeSet::default(),
            grant_count: 0,
            read: RangeSet::default(),
            pages: Pages::default(),
            append_from: None,
            recalled: RangeSet::default(),
            releases_all: false,
            owed_sizes: Vec::new(),
            holds: Vec::new(),
            wants: Vec::new(),
            ahead: Vec::new(),
            is_due: false,
            asked_at: None,
            paused_until: None,
            used_at: rt.cached_now(),
            is_strict: false,
            is_served: false,
            is_parked: false,
            has_news: false,
            is_writing_back: false,
        };
        Rc::new(Self {
            id,
            rt: rt.clone(),
            capability: Cell::new(capability),
            claims: RefCell::new(claims),
            changed: Notify::new(),
            answered: Notify::new(),
        })
    }

    pub(super) fn phase(&self) -> Phase {
        self.claims.borrow().phase
    }

    /// Starts a write or an append on `range`, which is claimed.
    pub(super) fn hold(self: &Rc<Self>, claims: &mut Claims, range: Range<u64>) -> Hold {
        if !claims.is_whole && range.end != u64::MAX {
            claims.used.insert(range.clone());
        }
        claims.holds.push(range.clone());
        Hold { holder: self.clone(), range }
    }

    /// Starts a write, unless it has to ask the primary.
    pub(super) fn try_write(self: &Rc<Self>, range: &Range<u64>) -> Option<Hold> {
        let mut claims = self.claims.borrow_mut();
        let is_claimed = claims.begin_use(self.rt.now()) && claims.is_exclusive(range);
        // A write with a pass must not wait for the recall that waits for it.
        let is_claimed = is_claimed || claims.has_pass(|pass| pass == range);
        is_claimed.then(|| self.hold(&mut claims, range.clone()))
    }

    /// Starts an append to a file of `size` bytes, unless it has to ask the primary.
    pub(super) fn try_append(self: &Rc<Self>, size: u64) -> Option<Hold> {
        let mut claims = self.claims.borrow_mut();
        if !claims.begin_use(self.rt.now()) {
            return None;
        }
        let shared = claims.append_from.filter(|from| *from <= size).map(|from| from..u64::MAX);
        let shared = shared.filter(|tail| !claims.recalled.overlaps(tail));
        let tail =
            shared.or_else(|| Some(size..u64::MAX).filter(|all| claims.is_exclusive(all)))?;
        Some(self.hold(&mut claims, tail))
    }

    /// True if no other client can have changed `range` since it was claimed, in a file of `size`
    /// bytes.
    pub(super) fn may_read(&self, range: &Range<u64>, size: u64) -> bool {
        let mut claims = self.claims.borrow_mut();
        // Any write beyond the size decides whether these bytes exist.
        let range = if range.end > size { range.start.min(size)..u64::MAX } else { range.clone() };
        claims.begin_use(self.rt.now()) && claims.is_readable(&range)
    }

    /// Whether data may be committed in `epoch`. A break needs a longer silence than a term, so any
    /// epoch that is known within the term is safe.
    pub fn standing(&self, epoch: TruncateEpoch) -> Standing {
        let mut claims = self.claims.borrow_mut();
        if claims.phase == Phase::Broken {
            return Standing::Broken;
        }
        if epoch > claims.confirmed_epoch && self.rt.now() < claims.valid_until {
            claims.confirmed_epoch = epoch;
        }
        if epoch <= claims.confirmed_epoch
            || !claims.may_write
            || Mutant::CommitUnconfirmed.is_active()
        {
            return Standing::Confirmed;
        }
        Standing::Unconfirmed
    }

    /// Opens the gate if writes may be buffered, and returns it.
    pub(super) fn gate(&self) -> WriteGate {
        let claims = &mut *self.claims.borrow_mut();
        let may_open = !claims.is_strict
            && claims.phase == Phase::Active
            && self.rt.cached_now() < claims.valid_until;
        let gate = claims.gate();
        gate.set_open(may_open);
        gate.clone()
    }

    /// Takes the holder from its inode. The calls that wait start another.
    pub(super) fn end(self: &Rc<Self>, inode: &Inode) {
        inode.holder.borrow_mut().take_if(|holder| Rc::ptr_eq(holder, self));
        let mut claims = self.claims.borrow_mut();
        if claims.phase == Phase::Broken {
            // That size belongs to the data that was discarded.
            inode.unacked_end.set(0);
        }
        claims.phase = Phase::Ended;
        claims.close_gate();
        self.changed.notify_all();
        self.answered.notify_all();
    }
}

impl Claims {
    /// Returns true if a call may use the claims now.
    pub fn begin_use(&mut self, now: Instant) -> bool {
        self.used_at = now;
        self.phase == Phase::Active
            && (now < self.valid_until || Mutant::IgnoreClaimTerm.is_active())
    }

    fn gate(&mut self) -> &WriteGate {
        self.gate.get_or_insert_with(|| WriteGate::new(self.usable.clone()))
    }

    /// Lets a write of `range` go ahead of a recall. The caller knows that it is still claimed.
    pub fn force_pass(&mut self, range: &Range<u64>) -> WritePass {
        self.gate().force_pass(range)
    }

    pub fn close_gate(&self) {
        self.gate.iter().for_each(|gate| gate.set_open(false));
    }

    /// True if the bytes of any pass satisfy `condition`.
    pub fn has_pass(&self, condition: impl FnMut(&Range<u64>) -> bool) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.has_pass(condition))
    }

    pub fn has_passes(&self) -> bool {
        self.has_pass(|_| true)
    }

    pub fn is_exclusive(&self, range: &Range<u64>) -> bool {
        self.is_whole || self.usable.contains(range)
    }

    pub fn is_readable(&self, range: &Range<u64>) -> bool {
        !self.is_strict && (self.is_exclusive(range) || self.read.contains(range))
    }

    /// Starts a new term, for a request sent at `sent_at` that the primary has accepted.
    pub fn renew(&mut self, sent_at: Instant, epoch: TruncateEpoch) {
        self.valid_until = self.valid_until.max(sent_at + CLAIM_TERM);
        self.renewed_at = self.renewed_at.max(sent_at);
        self.confirmed_epoch = self.confirmed_epoch.max(epoch);
    }

    /// Stops the use of all claims, because the primary does not know them.
    pub fn lose_stamp(&mut self) {
        self.close_gate();
        self.stamp = 0;
        self.valid_until = Instant::ZERO;
        self.pages.outdate(&WHOLE_FILE);
        self.must_reclaim = self.may_write;
        self.is_due = true;
        if !self.may_write && self.phase == Phase::Active {
            self.phase = Phase::Draining;
        }
    }

    /// Stops new calls from using `range`.
    pub fn withdraw(&mut self, range: &Range<u64>) {
        self.gate.iter().for_each(|gate| gate.withdraw(range));
        self.is_whole = false;
        self.usable.remove(range);
        self.used.remove(range);
        self.read.remove(range);
        self.pages.outdate(range);
    }

    /// Takes note of a recall. Another writer is near, so all claims that protect no data go too.
    pub fn recall(&mut self, range: Range<u64>) {
        self.withdraw(&range);
        if !self.recalled.contains(&range) {
            self.releases_all = true;
            self.recalled.insert(range);
        }
    }

    /// The bytes that must stay claimed: those of cached pages and of uncommitted data, and the last
    /// one of a size that the primary lacks.
    pub fn protected(&mut self, inode: &Inode) -> RangeSet {
        let mut protected = self.protected_by_writes(inode);
        if !Mutant::ReleaseCachedPages.is_active() {
            protected.extend(self.pages.ranges());
        }
        protected
    }

    fn protected_by_writes(&mut self, inode: &Inode) -> RangeSet {
        let mut protected: RangeSet = self.holds.iter().cloned().collect();
        // A new pass could otherwise get bytes that the caller is about to release.
        if let Some(gate) = self.gate.as_ref().filter(|_| !Mutant::IgnorePasses.is_active()) {
            gate.close_into(&mut protected);
        }
        if !self.may_write || Mutant::ReleaseDirtyClaim.is_active() {
            return protected;
        }
        if let Some(open) = &*inode.open_group.borrow() {
            let fragments = open.packer.fragments();
            protected.extend(fragments.iter().map(|fragment| fragment.offset..fragment.end()));
        }
        // A failed group stays for as long as one of its commits may still arrive.
        for group in inode.groups.borrow().iter() {
            protected.extend(group.ranges.iter().cloned());
        }
        let end = unreported_end(inode);
        self.owed_sizes.retain(|owed| inode.size_acknowledged.get() < *owed && *owed <= end);
        if end > 0 {
            // A later write beyond it must not let the recall end before the size is raised.
            if self.recalled.contains(&(end - 1..end)) && !self.owed_sizes.contains(&end) {
                self.owed_sizes.push(end);
            }
            protected.extend(self.owed_sizes.iter().chain([&end]).map(|end| end - 1..*end));
        }
        // The primary ends a claim for appends as a whole.
        let tail = self.append_from.map(|from| from..u64::MAX);
        protected.extend(tail.filter(|tail| protected.overlaps(tail)));
        protected
    }

    /// True if nothing depends on the claims.
    pub fn is_unneeded(&self, inode: &Inode) -> bool {
        self.close_gate();
        let is_committed =
            inode.is_flushed() && (unreported_end(inode) == 0 || self.phase != Phase::Active);
        // In the other phases, the calls that wait need the next holder.
        self.holds.is_empty()
            && !self.has_passes()
            && self.pages.is_empty()
            && (self.wants.is_empty() || self.phase != Phase::Active)
            && (is_committed || !self.may_write)
    }

    /// Enters a claim on the whole file, or on a part of it.
    pub fn add_exclusive(&mut self, range: Range<u64>) {
        self.is_whole |= range == WHOLE_FILE;
        self.grant_count += 1;
        self.gate.iter().for_each(|gate| gate.add(range.clone()));
        self.usable.insert(range);
    }
}

/// The size that the primary still has to be told, or 0. After an error it may never be sent.
fn unreported_end(inode: &Inode) -> u64 {
    let is_void = inode.error.borrow().is_some() || Mutant::ReleaseBeforeSize.is_active();
    if is_void { 0 } else { inode.unacked_end.get() }
}
