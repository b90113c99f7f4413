//! The claims on one file, and their holders.

mod conflicts;
mod wants;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bb_proto::meta::{CLAIM_TERM, ClaimMode, ClaimRange, ClaimWant, WHOLE_FILE, Witness};
use bb_proto::{RangeSet, SessionId};
use bb_runtime::Instant;

use super::HolderId;
use super::exclusive::ExclusiveClaims;
use super::holder::Holder;
use super::readers::Pacing;

/// When a holder's term has ended for certain, although its clock may be slower.
pub(super) const TERM_END: Duration = CLAIM_TERM.saturating_add(Duration::from_millis(500));
/// A new primary grants only reclaims for this long. The terms that its predecessor has granted
/// end within that time, and a running holder finds the new primary.
pub(super) const GRACE: Duration = CLAIM_TERM.saturating_add(Duration::from_secs(1));
/// The memory of a holder, in units of one exclusive claim.
const HOLDER_WEIGHT: usize = 8;
/// The serial number of a reclaimed claim, which is older than every ticket.
const RECLAIMED: u64 = 0;

/// The facts outside the table that decide a request.
#[derive(Clone, Copy)]
pub(super) struct Conditions {
    pub now: Instant,
    /// The size in the file's record.
    pub size: u64,
    /// False during a truncate, and while the holders of a former primary may still reclaim.
    pub may_grant: bool,
    /// True if no other session has the file open for writing.
    pub is_only_writer: bool,
    /// False if the file or the shard has reached its limit of claims.
    pub has_room: bool,
}

/// A refused want that needs a claim. Later ones that conflict with it wait behind it.
struct Turn {
    holder: HolderId,
    want: ClaimWant,
    /// The bytes that the want needed when it was last sent.
    range: Range<u64>,
    first_asked_at: Instant,
    asked_at: Instant,
}

/// A need for bytes that others may hold.
pub(super) struct Need {
    pub mode: ClaimMode,
    pub range: Range<u64>,
    /// Only claims with a lower serial number are in the way.
    pub before: u64,
    /// The claims of a holder that has been silent for this long may be broken.
    pub break_after: Option<Duration>,
    /// See [`ClaimWant::is_read_only`].
    pub is_read_only: bool,
}

/// The work that a decision leaves to the caller.
#[derive(Default)]
pub(super) struct Effects {
    /// A silent holder is in the way, and can be broken only after a fence.
    pub needs_fence: bool,
    /// The holders whose claims were broken.
    pub broken: Vec<HolderId>,
    /// The session of each of them, and its peer if it has one.
    pub broken_clients: Vec<(SessionId, Option<String>)>,
    /// The writers that are in a reader's way, and have missed their term.
    pub silent: BTreeSet<HolderId>,
}

/// A claim for appends.
struct Appender {
    from: u64,
    serial: u64,
}

/// The claims on one file.
#[derive(Default)]
pub(super) struct FileClaims {
    pub holders: BTreeMap<HolderId, Holder>,
    /// The holders that [are absent](Holder::is_absent).
    absent: BTreeSet<HolderId>,
    /// The number of holders that [may write](Holder::may_write).
    writer_count: usize,
    exclusive: ExclusiveClaims,
    /// The shared claims of the holders that have any.
    readers: BTreeMap<HolderId, RangeSet>,
    appenders: BTreeMap<HolderId, Appender>,
    /// Oldest first.
    turns: Vec<Turn>,
    pacing: Pacing,
    /// The serial number of the newest claim.
    serial: u64,
    /// True while a writer that does not claim has the file open.
    pub is_strict: bool,
    /// When the newest completed fence began.
    pub fenced_at: Instant,
    /// The waits of truncates, and of the opens of writers that do not claim.
    pub witness: Witness,
}

const fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

impl FileClaims {
    /// The memory in use, in units of one exclusive claim.
    pub fn weight(&self) -> usize {
        self.exclusive.len() + self.turns.len() + self.holders.len() * HOLDER_WEIGHT
    }

    /// A ticket that is newer than all present claims.
    pub const fn ticket(&self) -> u64 {
        self.serial + 1
    }

    pub fn holder(&mut self, id: HolderId) -> &mut Holder {
        self.holders.get_mut(&id).expect("every claim and request has a holder")
    }

    /// Starts a holder without claims, in place of any earlier one with this id.
    pub fn add_holder(&mut self, id: HolderId, session: SessionId, stamp: u64, now: Instant) {
        self.remove_holder(id);
        self.holders.insert(id, Holder::new(session, stamp, now));
    }

    /// Enters a holder of a former primary, which has been silent since `seen_at` at the latest.
    pub fn add_absent(
        &mut self,
        id: HolderId,
        session: SessionId,
        seen_at: Instant,
    ) -> &mut Holder {
        self.add_holder(id, session, 0, seen_at);
        self.admit_writer(id);
        self.absent.insert(id);
        self.holder(id)
    }

    /// Starts a holder that has a shared claim on the whole file.
    pub fn add_reader(&mut self, id: HolderId, session: SessionId, stamp: u64, now: Instant) {
        self.add_holder(id, session, stamp, now);
        self.readers.entry(id).or_default().insert(WHOLE_FILE);
    }

    /// Allows a holder to get exclusive claims.
    pub fn admit_writer(&mut self, id: HolderId) {
        let was_writer = std::mem::replace(&mut self.holder(id).may_write, true);
        self.writer_count += usize::from(!was_writer);
    }

    /// True if any holder may write.
    pub const fn has_writer(&self) -> bool {
        self.writer_count > 0
    }

    /// Ends the holders that have only read, and have missed their term.
    pub fn remove_expired_readers(&mut self, now: Instant) {
        let expired =
            self.holders.iter().filter(|(_, held)| !held.may_write && held.has_expired(now));
        let expired: Vec<_> = expired.map(|(id, _)| *id).collect();
        expired.into_iter().for_each(|id| self.remove_holder(id));
    }

    /// Asks all holders for all their claims.
    pub fn recall_holders(&mut self) {
        self.holders.values_mut().for_each(|holder| holder.recall(&WHOLE_FILE));
    }

    /// Asks the holders that have shared claims for all their claims.
    pub fn recall_shared(&mut self) {
        for id in self.readers.keys() {
            self.holders.get_mut(id).expect("every claim has a holder").recall(&WHOLE_FILE);
        }
    }

    /// Stops the holders from buffering and caching, beside a writer that does not claim.
    pub fn make_strict(&mut self) {
        if !std::mem::replace(&mut self.is_strict, true) {
            self.recall_holders();
        }
    }

    /// The holders that may write, and are known to exist.
    pub fn known_writers(&self) -> impl Iterator<Item = &Holder> {
        let known = self.holders.iter().filter(|(id, _)| **id != HolderId::UNKNOWN);
        known.map(|(_, holder)| holder).filter(|holder| holder.may_write)
    }

    pub fn remove_holder(&mut self, id: HolderId) {
        if !self.holders.contains_key(&id) {
            return;
        }
        self.absent.remove(&id);
        self.exclusive.release_all(id);
        self.readers.remove(&id);
        self.appenders.remove(&id);
        self.turns.retain(|turn| turn.holder != id);
        self.wake_waiters_of(id);
        self.holder(id).wake();
        self.writer_count -= usize::from(self.holder(id).may_write);
        self.holders.remove(&id);
    }

    /// Ends a holder for a client that may write the file or, without `may_write`, only read it.
    pub fn end_holder(&mut self, id: HolderId, may_write: bool) {
        if may_write {
            self.note_returning_writer(id);
        }
        if may_write || self.holders.get(&id).is_some_and(|holder| !holder.may_write) {
            self.remove_holder(id);
        }
    }

    /// Readers may have gone ahead without the data of a writer that was absent or unknown.
    pub fn note_returning_writer(&mut self, id: HolderId) {
        if self.holders.get(&id).is_none_or(Holder::is_absent) {
            self.recall_shared();
        }
    }

    fn wake_waiters_of(&mut self, id: HolderId) {
        for waiter in std::mem::take(&mut self.holder(id).waiters) {
            if let Some(waiter) = self.holders.get_mut(&waiter) {
                waiter.wake();
            }
        }
    }

    /// Makes all holders with a refused want ask again.
    pub fn wake_waiting(&mut self) {
        self.holders.values_mut().filter(|holder| holder.is_waiting).for_each(Holder::wake);
    }

    /// Gives the whole file to its only holder.
    pub fn grant_whole(&mut self, id: HolderId) {
        assert_eq!(self.holders.len(), 1, "only a file's single holder gets all of it");
        self.admit_writer(id);
        self.exclusive.release_all(id);
        self.grant(id, &WHOLE_FILE);
    }

    /// Makes the holder of the whole file release all that protects no data, for a second writer.
    /// The first would otherwise be in that writer's way everywhere if it were stopped.
    pub fn recall_unused(&mut self, writer: SessionId) {
        let last_byte = u64::MAX - 1..u64::MAX;
        let holder = self.exclusive.overlapping(&last_byte).next().map(|claim| claim.holder);
        if let Some(id) = holder.filter(|id| self.holders[id].session != writer) {
            self.holder(id).recall(&last_byte);
        }
    }

    fn grant(&mut self, id: HolderId, range: &Range<u64>) {
        assert!(self.holders[&id].may_write, "a reader gets no exclusive claim");
        self.serial += 1;
        self.exclusive.grant(id, range, self.serial);
    }

    /// Ends a holder's claims on `ranges`.
    pub fn release(&mut self, id: HolderId, ranges: &[ClaimRange]) {
        let mut has_released = false;
        for range in ranges.iter().map(ClaimRange::bytes) {
            has_released |= self.exclusive.release(id, &range);
            if let Some(read) = self.readers.get_mut(&id).filter(|read| read.overlaps(&range)) {
                read.remove(&range);
                if read.is_empty() {
                    self.readers.remove(&id);
                }
                has_released = true;
            }
            if self.appenders.get(&id).is_some_and(|appender| appender.from < range.end) {
                self.appenders.remove(&id);
                has_released = true;
            }
            self.holder(id).recalled.remove(&range);
        }
        if self.holder(id).recalled.is_empty() {
            self.holder(id).awaited_since = None;
        }
        if has_released {
            self.wake_waiters_of(id);
        }
    }

    /// Gives a holder the claims that it had at a former primary, as far as they are free.
    pub fn reclaim(&mut self, id: HolderId, ranges: &[ClaimRange]) -> Vec<ClaimRange> {
        // Readers may have gone ahead without this holder's data. They must wait for it now.
        let read = self.read_by_others(id);
        let displaces_readers = ranges.iter().any(|range| read.overlaps(&range.bytes()));
        let granted = self.free_parts(id, ranges, RangeSet::default());
        for range in &granted {
            self.exclusive.grant(id, &range.bytes(), RECLAIMED);
        }
        // Appenders reclaim the same bytes. Data that is left without a claim must not wait.
        if self.is_strict || granted != ranges || displaces_readers {
            self.holder(id).recall(&WHOLE_FILE);
        }
        granted
    }

    /// The bytes of the other holders' shared claims.
    fn read_by_others(&self, id: HolderId) -> RangeSet {
        let others = self.readers.iter().filter(|(holder, _)| **holder != id);
        others.flat_map(|(_, read)| read.iter()).collect()
    }

    /// The starts of `ranges` that avoid `taken`, and that a holder can get without displacing or
    /// overtaking another writer.
    fn free_parts(
        &self,
        id: HolderId,
        ranges: &[ClaimRange],
        mut taken: RangeSet,
    ) -> Vec<ClaimRange> {
        taken.extend(self.holders[&id].recalled.iter());
        let appenders = self.appenders.iter().filter(|(holder, _)| **holder != id);
        taken.extend(appenders.map(|(_, appender)| appender.from..u64::MAX));
        taken.extend(self.turns.iter().map(|turn| turn.range.clone()));
        let prefixes = ranges.iter().map(|range| self.exclusive.free_prefix(id, &range.bytes()));
        prefixes.filter(|free| !free.is_empty() && !taken.overlaps(free)).map(Into::into).collect()
    }
}
