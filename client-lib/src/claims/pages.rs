//! The pages that a cache above the client may have, and the task that drops them. See invariant 28
//! (readers and pages).
//!
//! A page is locked while it is being read, and dropping it waits for that lock. A read that waits
//! for a claim may in turn be waiting for the drop. But its pages are known to be empty, so the
//! holder *forgets* them, and starts the drop again without them.

use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::RangeSet;
use bb_proto::meta::WHOLE_FILE;
use bb_runtime::Instant;
use futures_util::future::{Either, LocalBoxFuture, select};

use super::holder::{Claims, Holder, Phase};
use super::tasks::TICK;
use crate::file::inode::Inode;

/// Pages stay for this long after a read, so that the thread that has faulted can use them.
const USE_TIME: Duration = Duration::from_millis(1);
/// The longest wait for such a read.
const READ_WAIT_MAX: Duration = Duration::from_millis(100);
/// Before Linux 6.16, a drop does not wait for a write-back that has already begun. It counts as
/// complete when no page has been written for this long.
const SETTLE_TIME: Duration = Duration::from_millis(2);
/// The lifetime of pages that no claim protects, because a writer of the file does not claim.
const UNCLAIMED_TIME: Duration = Duration::from_secs(1);

/// A cache of one file's pages above the client, such as the kernel's.
pub trait PageCache {
    /// Writes back and drops all pages that overlap `ranges`. A call may wait for a page that is being
    /// read, and must not delay later calls meanwhile.
    fn drop_pages(&self, ranges: Vec<Range<u64>>) -> LocalBoxFuture<'static, ()>;
}

/// The bytes that may be in the [`PageCache`]. They stay claimed until they are dropped.
#[derive(Default)]
pub(super) struct Pages {
    shared: RangeSet,
    /// A mapping may have changed these.
    exclusive: RangeSet,
    /// The part of both that must be dropped.
    outdated: RangeSet,
    /// Rises when a part of `outdated` is forgotten.
    generation: u64,
    /// When all pages become outdated, if any has no claim.
    unclaimed_until: Option<Instant>,
    /// The bytes of the reads in progress.
    pub filling: Vec<Range<u64>>,
    pub filled_at: Instant,
    pub written_at: Instant,
}

impl Pages {
    pub fn is_empty(&self) -> bool {
        self.shared.is_empty() && self.exclusive.is_empty()
    }

    pub fn has_shared(&self) -> bool {
        !self.shared.is_empty()
    }

    pub fn has_outdated(&self) -> bool {
        !self.outdated.is_empty()
    }

    /// True if a writer elsewhere would have to wait for each page, and none does.
    pub fn are_claimed(&self) -> bool {
        self.outdated.is_empty() && self.unclaimed_until.is_none()
    }

    pub fn overlaps(&self, range: &Range<u64>) -> bool {
        self.shared.overlaps(range) || self.exclusive.overlaps(range)
    }

    pub fn is_exclusive(&self, range: &Range<u64>) -> bool {
        self.exclusive.contains(range)
    }

    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.shared.iter().chain(self.exclusive.iter())
    }

    pub fn outdated_within(
        &self,
        range: &Range<u64>,
    ) -> impl Iterator<Item = Range<u64>> + use<'_> {
        self.outdated.within(range)
    }

    /// Has the pages in `range` dropped.
    pub fn outdate(&mut self, range: &Range<u64>) {
        self.outdated.extend(self.shared.within(range).chain(self.exclusive.within(range)));
    }

    /// Records that the cache has no page in `range`. Returns true if a drop must start again.
    pub fn forget(&mut self, range: &Range<u64>) -> bool {
        let was_outdated = self.outdated.overlaps(range);
        self.generation += u64::from(was_outdated);
        self.shared.remove(range);
        self.exclusive.remove(range);
        self.outdated.remove(range);
        was_outdated
    }

    /// Like [`Self::forget`], but only for the pages that no mapping can have changed.
    pub fn forget_shared(&mut self, range: &Range<u64>) {
        let mut shared: RangeSet = self.shared.within(range).collect();
        self.exclusive.within(range).for_each(|exclusive| shared.remove(&exclusive));
        for range in shared.iter() {
            self.forget(&range);
        }
    }

    /// Forgets all pages. The next open must find out whether they are still valid.
    pub fn clear(&mut self) {
        *self = Self { generation: self.generation + 1, ..Self::default() };
    }

    /// The next ranges to drop. The shared ones go first, because they cannot wait for a commit.
    fn next_drop(&self) -> RangeSet {
        let mut shared = self.outdated.clone();
        shared.subtract(&self.exclusive);
        if shared.is_empty() { self.outdated.clone() } else { shared }
    }
}

impl Claims {
    /// Records that the cache is about to get the pages of `range`.
    pub(super) fn add_pages(&mut self, range: &Range<u64>, is_exclusive: bool, now: Instant) {
        let pages = &mut self.pages;
        if is_exclusive {
            pages.shared.remove(range);
            pages.exclusive.insert(range.clone());
        } else {
            pages.shared.insert(range.clone());
        }
        if self.is_strict {
            pages.unclaimed_until.get_or_insert(now + UNCLAIMED_TIME);
        }
    }

    /// Outdates all pages if their time has ended. Returns the time until the next check.
    fn expire_pages(&mut self, now: Instant) -> Duration {
        let has_expired = now >= self.valid_until && !Mutant::KeepPagesAfterTerm.is_active();
        if self.pages.unclaimed_until.take_if(|until| *until <= now).is_some() || has_expired {
            self.pages.outdate(&WHOLE_FILE);
        }
        if now < self.valid_until { self.valid_until.since(now).min(TICK) } else { TICK }
    }
}

impl Holder {
    pub(super) fn has_outdated_pages(&self) -> bool {
        self.claims.borrow().pages.has_outdated()
    }

    /// Waits until no page is outdated. The holder's task must be running.
    pub(super) async fn await_dropped_pages(&self) {
        while self.has_outdated_pages() && self.phase() != Phase::Ended {
            self.changed.notified().await;
        }
    }

    /// Waits until the reads of the outdated pages have been used. Two hosts could otherwise take a
    /// page from each other without end.
    async fn await_use(&self) {
        let deadline = self.rt.now() + READ_WAIT_MAX;
        let is_being_read = || {
            let pages = &self.claims.borrow().pages;
            pages.filling.iter().any(|range| pages.outdated.overlaps(range))
        };
        while is_being_read() && self.rt.now() < deadline {
            self.rt.sleep(USE_TIME).await;
        }
        let rest = (self.claims.borrow().pages.filled_at + USE_TIME).since(self.rt.now());
        if !rest.is_zero() {
            self.rt.sleep(rest).await;
        }
    }

    async fn drop_pages(&self, inode: &Inode, ranges: &RangeSet) {
        let Some(cache) = inode.page_cache.borrow().clone() else { return };
        let may_be_dirty =
            ranges.iter().any(|range| self.claims.borrow().pages.exclusive.overlaps(&range));
        cache.drop_pages(ranges.iter().collect()).await;
        let mut is_settled = !may_be_dirty;
        while !is_settled {
            let began_at = self.rt.now();
            self.rt.sleep(SETTLE_TIME).await;
            is_settled = self.claims.borrow().pages.written_at <= began_at;
        }
    }
}

/// Drops a holder's pages when they become outdated.
pub(super) async fn drop_outdated_pages(inode: &Inode, holder: &Holder) {
    loop {
        let changed = holder.changed.notified();
        let pause = holder.claims.borrow_mut().expire_pages(holder.rt.now());
        if !holder.has_outdated_pages() {
            if holder.claims.borrow().pages.is_empty() {
                changed.await;
            } else {
                // The next iteration checks the term.
                let _ = holder.rt.timeout(pause, changed).await;
            }
            continue;
        }
        holder.await_use().await;
        let ranges = holder.claims.borrow().pages.next_drop();
        let generation = holder.claims.borrow().pages.generation;
        let is_overtaken = async {
            while holder.claims.borrow().pages.generation == generation {
                holder.changed.notified().await;
            }
        };
        let is_overtaken = pin!(is_overtaken);
        let dropped = pin!(holder.drop_pages(inode, &ranges));
        if let Either::Right(_) = select(is_overtaken, dropped).await {
            for range in ranges.iter() {
                holder.claims.borrow_mut().pages.forget(&range);
            }
        }
        holder.changed.notify_all();
    }
}
