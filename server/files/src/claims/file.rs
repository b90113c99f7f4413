//! The claims on one file, and the rules that grant, recall and break them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::meta::{
    CLAIM_RANGES_MAX, CLAIM_TERM, ClaimMode, ClaimRange, ClaimReply, ClaimRequest, ClaimWant,
    WHOLE_FILE, Witness,
};
use bb_proto::{RangeSet, SessionId};
use bb_runtime::Instant;

use super::HolderId;
use super::exclusive::ExclusiveClaims;
use super::holder::Holder;
use super::readers::{Obstacle, Pacing};

/// When a holder's term has ended for certain, although its clock may be slower.
pub(super) const TERM_END: Duration = CLAIM_TERM.saturating_add(Duration::from_millis(500));
/// A new primary grants only reclaims for this long. The terms that its predecessor has granted
/// end within that time, and a running holder finds the new primary.
pub(super) const GRACE: Duration = CLAIM_TERM.saturating_add(Duration::from_secs(1));
/// A want loses its turn unless it is repeated within this time. Its sender may have been stopped.
const TURN_LIFETIME: Duration = Duration::from_millis(1_500);
/// Without room for claims, a holder that has more than this must first release them all.
const RANGES_WITHOUT_ROOM_MAX: usize = 16;
/// A holder that has more shared claims must first release them all. They count as part of its weight.
const SHARED_RANGES_MAX: usize = 64;
/// A reader that still renews its claims loses them if it keeps a writer waiting for this long. That
/// leaves it time to drop many gigabytes of pages.
const READER_RELEASE_TIME: Duration = Duration::from_secs(20);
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

fn intersection(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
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

    /// Decides the wants and predictions of a request, and enters the results in `reply`.
    pub fn decide(
        &mut self,
        request: &ClaimRequest,
        conditions: Conditions,
        reply: &mut ClaimReply,
    ) -> Effects {
        let id = HolderId(request.holder);
        self.drop_obsolete_turns(id, &request.wants, conditions.now);
        let ranges_max = match conditions.has_room {
            true => CLAIM_RANGES_MAX,
            false => RANGES_WITHOUT_ROOM_MAX,
        };
        let shared_count = self.readers.get(&id).map_or(0, RangeSet::len);
        if self.exclusive.count_of(id) > ranges_max || shared_count > SHARED_RANGES_MAX {
            self.holder(id).recall(&WHOLE_FILE);
        }
        let break_after = request.break_after_ms.map(Duration::from_millis);
        let mut effects = Effects::default();
        for want in &request.wants {
            // A ticket counts only with the stamp under which it was issued.
            let is_valid = request.stamp != 0 && (1..self.ticket()).contains(&want.ticket);
            let ticket = if is_valid { want.ticket } else { self.ticket() };
            let need = need_of(want, conditions.size, ticket, break_after);
            let pause = (want.is_read_only && !is_valid).then(|| self.pacing.pause(conditions.now));
            let pause = pause.unwrap_or_default();
            reply.pause_us = reply.pause_us.max(u32::try_from(pause.as_micros()).unwrap_or(0));
            let want = ClaimWant { ticket, ..*want };
            let is_granted = conditions.may_grant
                && pause.is_zero()
                && self.clear_the_way(id, &want, &need, conditions, &mut effects);
            if is_granted {
                self.satisfy(id, &want, &need, conditions.size, reply);
            }
            // A reclaim can still add older claims, which the ticket covers too.
            reply.tickets.push(if is_granted { 0 } else { ticket });
        }
        self.holder(id).is_waiting = reply.tickets.iter().any(|ticket| *ticket != 0);
        let may_write = self.holders[&id].may_write;
        if may_write && conditions.may_grant && !self.is_strict && self.absent.is_empty() {
            self.grant_ahead(request, conditions, reply);
        }
        effects
    }

    fn grant_ahead(&mut self, request: &ClaimRequest, terms: Conditions, reply: &mut ClaimReply) {
        let id = HolderId(request.holder);
        let is_alone = terms.is_only_writer && self.holders.len() == 1;
        if is_alone && !request.wants.is_empty() && self.holders[&id].recalled.is_empty() {
            self.grant_whole(id);
            reply.granted.push(WHOLE_FILE.into());
        } else if terms.has_room && !request.ahead.is_empty() {
            for range in self.free_parts(id, &request.ahead, self.read_by_others(id)) {
                self.grant(id, &range.bytes());
                reply.granted.push(range);
            }
        }
    }

    /// Drops the turns that have expired, and those that their holder no longer asks for.
    fn drop_obsolete_turns(&mut self, id: HolderId, wants: &[ClaimWant], now: Instant) {
        let count = self.turns.len();
        self.turns.retain(|turn| match turn.holder == id {
            true => wants.iter().any(|want| is_same(want, &turn.want)),
            false => now.since(turn.asked_at) < TURN_LIFETIME,
        });
        if self.turns.len() < count {
            self.wake_waiters_of(id);
        }
    }

    /// Returns true if nothing is in the way of a want, which has its ticket. Otherwise the holder is
    /// woken when it should ask again.
    fn clear_the_way(
        &mut self,
        id: HolderId,
        want: &ClaimWant,
        need: &Need,
        conditions: Conditions,
        effects: &mut Effects,
    ) -> bool {
        let now = conditions.now;
        let is_own = |holder, _: &Holder| holder == id;
        let mut blockers = self.recall(need, is_own, now, effects);
        let mut range = need.range.clone();
        if want.is_for_pages {
            // The last page keeps zeros beyond the size, so that must count even the newest write.
            let has_last_page = range.end > conditions.size;
            let before = if has_last_page { u64::MAX } else { want.ticket };
            let end = conditions.size..u64::MAX;
            let size = Need { mode: ClaimMode::Check, range: end, before, ..*need };
            blockers.extend(self.recall(&size, is_own, now, effects));
            if has_last_page {
                range = range.start.min(conditions.size)..u64::MAX;
            }
        }
        if want.is_read_only {
            self.pacing.note_reader();
        }
        let needs_claim =
            want.is_for_pages || matches!(need.mode, ClaimMode::Write | ClaimMode::Append);
        if needs_claim {
            let turn = Turn { holder: id, want: *want, range, first_asked_at: now, asked_at: now };
            return self.take_turn(turn, &blockers);
        }
        if let Some(awaited) = blockers.first() {
            self.holder(*awaited).waiters.insert(id);
        }
        blockers.is_empty()
    }

    /// Returns true if a want has no blockers and no predecessor. Otherwise it keeps its turn.
    fn take_turn(&mut self, mut turn: Turn, blockers: &BTreeSet<HolderId>) -> bool {
        let id = turn.holder;
        let now = turn.asked_at;
        let is_own = |other: &Turn| other.holder == id && is_same(&other.want, &turn.want);
        let position = self.turns.iter().position(is_own);
        let is_in_the_way = |other: &&Turn| {
            let may_share =
                other.want.mode == turn.want.mode && turn.want.mode() != ClaimMode::Write;
            other.holder != id && overlap(&other.range, &turn.range) && !may_share
        };
        let earlier = &self.turns[..position.unwrap_or(self.turns.len())];
        let predecessor = earlier.iter().rfind(is_in_the_way).map(|other| other.holder);
        let predecessor = predecessor.filter(|_| !Mutant::OvertakeWaitingWriter.is_active());
        // Its own recalled bytes go to the other holder first.
        let is_clear = blockers.is_empty()
            && predecessor.is_none()
            && !self.holders[&id].recalled.overlaps(&turn.range);
        // Behind a stopped holder, a turn would delay calls on bytes that it does not hold.
        let keeps_turn = !is_clear && !blockers.iter().any(|id| self.holders[id].has_expired(now));
        match (position, keeps_turn) {
            (Some(at), true) => {
                turn.first_asked_at = self.turns[at].first_asked_at;
                self.turns[at] = turn;
            }
            (None, true) => self.turns.push(turn),
            (Some(at), false) => {
                let ended = self.turns.remove(at);
                if !ended.want.is_read_only {
                    self.pacing.note_writer_delay(now.since(ended.first_asked_at), now);
                }
                self.wake_waiters_of(id);
            }
            (None, false) => {}
        }
        if let Some(awaited) = predecessor.or_else(|| blockers.first().copied()) {
            self.holder(awaited).waiters.insert(id);
        }
        is_clear
    }

    /// Recalls the claims that are in the way, and takes those that their holders can no longer
    /// use. Returns the holders of the rest.
    pub fn recall(
        &mut self,
        need: &Need,
        is_exempt: impl Fn(HolderId, &Holder) -> bool,
        now: Instant,
        effects: &mut Effects,
    ) -> BTreeSet<HolderId> {
        let mut blockers = self.recall_writers(need, &is_exempt);
        for id in blockers.clone() {
            let holder = &self.holders[&id];
            let seen_at = holder.seen_at;
            // Most files have no unknown holder, so their writers must not wait for a witness.
            let is_dead = match id {
                HolderId::UNKNOWN => !need.is_read_only && now.since(seen_at) >= GRACE,
                _ => holder.counts_as_dead(need.break_after, now),
            };
            if !is_dead {
                match need.is_read_only.then(|| Obstacle::of(id, holder, now)) {
                    Some(Obstacle::Untraceable) => {
                        self.make_absent(id);
                        blockers.remove(&id);
                    }
                    Some(Obstacle::Silent) => _ = effects.silent.insert(id),
                    Some(Obstacle::Running) | None => {}
                }
            } else if seen_at + TERM_END <= self.fenced_at || Mutant::BreakWithoutFence.is_active()
            {
                // Within its term, the holder would have adopted the fence's epoch without asking.
                self.remove_holder(id);
                blockers.remove(&id);
                effects.broken.extend((id != HolderId::UNKNOWN).then_some(id));
            } else {
                effects.needs_fence = true;
            }
        }
        if matches!(need.mode, ClaimMode::Write | ClaimMode::Append)
            && !Mutant::KeepReadClaims.is_active()
        {
            blockers.extend(self.recall_readers(need, &is_exempt, now));
        }
        blockers
    }

    /// Makes a holder reclaim if it continues. Its claims stay in the way of all writers.
    fn make_absent(&mut self, id: HolderId) {
        self.exclusive.release_all(id);
        self.holder(id).stamp = 0;
        self.absent.insert(id);
    }

    fn recall_writers(
        &mut self,
        need: &Need,
        is_exempt: impl Fn(HolderId, &Holder) -> bool,
    ) -> BTreeSet<HolderId> {
        let exclusive = self.exclusive.overlapping(&need.range);
        let exclusive = exclusive.map(|claim| (claim.holder, claim.range.clone(), claim.serial));
        // Appenders share their claims.
        let appenders = (need.mode != ClaimMode::Append).then_some(&self.appenders);
        let appenders = appenders.into_iter().flatten();
        let appenders = appenders.map(|(id, claim)| (*id, claim.from..u64::MAX, claim.serial));
        let mut blockers = self.absent.clone();
        blockers.retain(|id| !is_exempt(*id, &self.holders[id]));
        for (id, range, serial) in exclusive.chain(appenders) {
            let holder = self.holders.get_mut(&id).expect("every claim has a holder");
            if serial >= need.before || !overlap(&range, &need.range) || is_exempt(id, holder) {
                continue;
            }
            // A holder that has released the rest of the range need not be asked for it again.
            if !holder.recalled.contains(&intersection(&range, &need.range)) {
                holder.recall(&need.range);
            }
            blockers.insert(id);
        }
        blockers
    }

    /// A shared claim protects no data, so it simply ends with its holder's term.
    fn recall_readers(
        &mut self,
        need: &Need,
        is_exempt: impl Fn(HolderId, &Holder) -> bool,
        now: Instant,
    ) -> Vec<HolderId> {
        let mut blockers = Vec::new();
        let mut ended = Vec::new();
        self.readers.retain(|id, read| {
            let holder = self.holders.get_mut(id).expect("every claim has a holder");
            if !read.overlaps(&need.range) || is_exempt(*id, holder) {
                return true;
            }
            if holder.may_write {
                read.within(&need.range).for_each(|range| holder.recall(&range));
            } else {
                // The writer would otherwise recall the pages of a cached file one by one.
                holder.recall(&(need.range.start..u64::MAX));
            }
            let waited = now.since(*holder.awaited_since.get_or_insert(now));
            let is_in_use =
                !holder.has_expired(now) && (holder.may_write || waited < READER_RELEASE_TIME);
            if is_in_use {
                blockers.push(*id);
            } else if holder.may_write {
                // It loses all its shared claims, and learns of that with its next reply.
                read.iter().for_each(|range| holder.recall(&range));
            } else {
                ended.push(*id);
            }
            is_in_use
        });
        ended.into_iter().for_each(|id| self.remove_holder(id));
        blockers
    }

    fn satisfy(
        &mut self,
        id: HolderId,
        want: &ClaimWant,
        need: &Need,
        size: u64,
        reply: &mut ClaimReply,
    ) {
        match need.mode {
            ClaimMode::Write => {
                self.grant(id, &need.range);
                reply.granted.push(need.range.clone().into());
            }
            ClaimMode::Append => {
                self.serial += 1;
                let new = Appender { from: need.range.start, serial: self.serial };
                let appender = self.appenders.entry(id).or_insert(new);
                appender.from = appender.from.min(need.range.start);
                reply.append_from = Some(appender.from);
            }
            ClaimMode::Read if !self.is_strict => {
                let mut around = self.readable_around(id, &need.range).unwrap_or_default();
                if !self.holders[&id].may_write && self.has_present_writer() {
                    // The writer's next append would have to recall the rest.
                    around.end = around.end.min(size);
                }
                let pages = want.is_for_pages.then(|| need.range.clone());
                for range in pages.into_iter().chain([around]).filter(|range| !range.is_empty()) {
                    self.readers.entry(id).or_default().insert(range.clone());
                    reply.read.push(range.into());
                }
            }
            ClaimMode::Read | ClaimMode::Check => {}
        }
    }

    fn has_present_writer(&self) -> bool {
        self.writer_count > self.absent.len()
    }

    /// The widest range that includes `range`, and that no other holder writes or waits to write.
    fn readable_around(&self, id: HolderId, range: &Range<u64>) -> Option<Range<u64>> {
        if self.exclusive.free_prefix(id, range) != *range {
            return None;
        }
        let mut gap = self.exclusive.gap_around(id, range);
        let appenders = self.appenders.iter().filter(|(holder, _)| **holder != id);
        gap.end = appenders.map(|(_, appender)| appender.from).fold(gap.end, u64::min);
        let mut writes = self.turns.iter().filter(|turn| turn.want.mode() != ClaimMode::Read);
        let is_awaited = writes.any(|turn| overlap(&turn.range, &gap));
        (range.end <= gap.end && !is_awaited).then_some(gap)
    }
}

const fn is_same(one: &ClaimWant, other: &ClaimWant) -> bool {
    one.mode == other.mode
        && one.range.start == other.range.start
        && one.range.end == other.range.end
}

/// The claims that are in the way of a want, in a file of this size.
fn need_of(want: &ClaimWant, size: u64, ticket: u64, break_after: Option<Duration>) -> Need {
    let mode = want.mode();
    let bytes = want.range.bytes();
    let (range, before) = match mode {
        ClaimMode::Write => (bytes, u64::MAX),
        ClaimMode::Read if want.is_for_pages => (bytes, u64::MAX),
        ClaimMode::Append => (size..u64::MAX, u64::MAX),
        // Any write beyond the size decides whether these bytes exist.
        _ if bytes.end > size && !Mutant::IgnoreClaimsBeyondSize.is_active() => {
            (bytes.start.min(size)..u64::MAX, ticket)
        }
        _ => (bytes, ticket),
    };
    let is_read_only = want.is_read_only && !Mutant::BreakForReader.is_active();
    Need { mode, range, before, break_after: break_after.filter(|_| !is_read_only), is_read_only }
}
