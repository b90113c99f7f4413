//! The claims on one file, and the rules that grant, recall and break them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::SessionId;
use bb_proto::meta::{
    CLAIM_RANGES_MAX, CLAIM_TERM, ClaimMode, ClaimRange, ClaimReply, ClaimRequest, ClaimWant,
    WHOLE_FILE, Witness,
};
use bb_runtime::Instant;

use super::HolderId;
use super::exclusive::ExclusiveClaims;
use super::holder::Holder;

/// When a holder's term has ended for certain, although its clock may be slower.
const TERM_END: Duration = CLAIM_TERM.saturating_add(Duration::from_millis(500));
/// A new primary grants only reclaims for this long. The terms that its predecessor has granted
/// end within that time, and a running holder finds the new primary.
pub(super) const GRACE: Duration = CLAIM_TERM.saturating_add(Duration::from_secs(1));
/// A want loses its turn unless it is repeated within this time. Its sender may have been stopped.
const TURN_LIFETIME: Duration = Duration::from_millis(1_500);
/// Without room for claims, a holder that has more than this must first release them all.
const RANGES_WITHOUT_ROOM_MAX: usize = 16;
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

/// A refused write or append. Later ones on the same bytes wait behind it.
struct Turn {
    holder: HolderId,
    want: ClaimWant,
    /// The bytes that the want needed when it was last sent.
    range: Range<u64>,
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
}

/// The work that a decision leaves to the caller.
#[derive(Default)]
pub(super) struct Effects {
    /// A silent holder is in the way, and can be broken only after a fence.
    pub needs_fence: bool,
    /// The holders whose claims were broken.
    pub broken: Vec<HolderId>,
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
    exclusive: ExclusiveClaims,
    readers: BTreeMap<HolderId, Range<u64>>,
    appenders: BTreeMap<HolderId, Appender>,
    /// The refused writes and appends, oldest first.
    turns: Vec<Turn>,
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
    pub fn add_absent(&mut self, id: HolderId, seen_at: Instant) -> &mut Holder {
        self.add_holder(id, SessionId(0), 0, seen_at);
        self.absent.insert(id);
        self.holder(id)
    }

    /// True if this primary has heard from a holder.
    pub fn has_present_holder(&self) -> bool {
        self.holders.len() > self.absent.len()
    }

    /// The holders that are known to exist.
    pub fn known_holders(&self) -> impl Iterator<Item = &Holder> {
        self.holders.iter().filter(|(id, _)| **id != HolderId::UNKNOWN).map(|(_, holder)| holder)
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
        self.holders.remove(&id);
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
        self.serial += 1;
        self.exclusive.grant(id, range, self.serial);
    }

    /// Ends a holder's claims on `ranges`.
    pub fn release(&mut self, id: HolderId, ranges: &[ClaimRange]) {
        let mut has_released = false;
        for range in ranges.iter().map(ClaimRange::bytes) {
            has_released |= self.exclusive.release(id, &range);
            if self.readers.get(&id).is_some_and(|read| overlap(read, &range)) {
                self.readers.remove(&id);
                has_released = true;
            }
            if self.appenders.get(&id).is_some_and(|appender| appender.from < range.end) {
                self.appenders.remove(&id);
                has_released = true;
            }
            self.holder(id).recalled.remove(&range);
        }
        if has_released {
            self.wake_waiters_of(id);
        }
    }

    /// Gives a holder the claims that it had at a former primary, as far as they are free.
    pub fn reclaim(&mut self, id: HolderId, ranges: &[ClaimRange]) -> Vec<ClaimRange> {
        let granted = self.free_parts(id, ranges);
        for range in &granted {
            self.exclusive.grant(id, &range.bytes(), RECLAIMED);
        }
        // Appenders reclaim the same bytes. Data that is left without a claim must not wait.
        if self.is_strict || granted != ranges {
            self.holder(id).recall(&WHOLE_FILE);
        }
        granted
    }

    /// The starts of `ranges` that a holder can get without displacing or overtaking another.
    fn free_parts(&self, id: HolderId, ranges: &[ClaimRange]) -> Vec<ClaimRange> {
        if ranges.is_empty() {
            return Vec::new();
        }
        let mut taken = self.holders[&id].recalled.clone();
        let readers = self.readers.iter().filter(|(holder, _)| **holder != id);
        taken.extend(readers.map(|(_, range)| range.clone()));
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
        if self.exclusive.count_of(id) > ranges_max {
            self.holder(id).recall(&WHOLE_FILE);
        }
        let break_after = request.break_after_ms.map(Duration::from_millis);
        let mut effects = Effects::default();
        for want in &request.wants {
            // A ticket counts only with the stamp under which it was issued.
            let is_valid = request.stamp != 0 && (1..self.ticket()).contains(&want.ticket);
            let ticket = if is_valid { want.ticket } else { self.ticket() };
            let need = need_of(want, conditions.size, ticket, break_after);
            let is_granted = conditions.may_grant
                && self.clear_the_way(id, want, &need, conditions.now, &mut effects);
            if is_granted {
                self.satisfy(id, &need, reply);
            }
            // A reclaim can still add older claims, which the ticket covers too.
            reply.tickets.push(if is_granted { 0 } else { ticket });
        }
        self.holder(id).is_waiting = reply.tickets.iter().any(|ticket| *ticket != 0);
        if conditions.may_grant && !self.is_strict && self.absent.is_empty() {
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
        } else if terms.has_room {
            for range in self.free_parts(id, &request.ahead) {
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

    /// Returns true if nothing is in the way of a want. Otherwise the holder is woken when it
    /// should ask again.
    fn clear_the_way(
        &mut self,
        id: HolderId,
        want: &ClaimWant,
        need: &Need,
        now: Instant,
        effects: &mut Effects,
    ) -> bool {
        let blockers = self.recall(need, |holder, _| holder == id, now, effects);
        let mut awaited = blockers.first().copied();
        let mut is_clear = blockers.is_empty();
        if matches!(need.mode, ClaimMode::Write | ClaimMode::Append) {
            let is_own = |turn: &Turn| turn.holder == id && is_same(&turn.want, want);
            let is_in_the_way = |turn: &&Turn| {
                let are_appends = turn.want.mode == want.mode && need.mode == ClaimMode::Append;
                turn.holder != id && overlap(&turn.range, &need.range) && !are_appends
            };
            let earlier = self.turns.iter().take_while(|turn| !is_own(turn));
            let predecessor = earlier.filter(is_in_the_way).last().map(|turn| turn.holder);
            let predecessor = predecessor.filter(|_| !Mutant::OvertakeWaitingWriter.is_active());
            awaited = predecessor.or(awaited);
            // Its own recalled bytes go to the other holder first.
            is_clear &= predecessor.is_none() && !self.holders[&id].recalled.overlaps(&need.range);
            // Behind a stopped holder, a turn would delay calls on bytes that it does not hold.
            let is_stopped = |id: &HolderId| now.since(self.holders[id].seen_at) >= TERM_END;
            let keeps_turn = !is_clear && !blockers.iter().any(is_stopped);
            let turn = Turn { holder: id, want: *want, range: need.range.clone(), asked_at: now };
            match (self.turns.iter().position(is_own), keeps_turn) {
                (Some(at), true) => self.turns[at] = turn,
                (None, true) => self.turns.push(turn),
                (Some(at), false) => {
                    self.turns.remove(at);
                    self.wake_waiters_of(id);
                }
                (None, false) => {}
            }
        }
        if let Some(awaited) = awaited {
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
            let seen_at = self.holders[&id].seen_at;
            // Most files have no unknown holder, so their writers must not wait for a witness.
            let is_dead = match id {
                HolderId::UNKNOWN => now.since(seen_at) >= GRACE,
                _ => self.holders[&id].counts_as_dead(need.break_after, now),
            };
            if !is_dead {
                continue;
            }
            // Within its term, the holder would have adopted the fence's epoch without asking.
            if seen_at + TERM_END <= self.fenced_at || Mutant::BreakWithoutFence.is_active() {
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

    /// A claim for reads protects no data, so it simply ends with its holder's term.
    fn recall_readers(
        &mut self,
        need: &Need,
        is_exempt: impl Fn(HolderId, &Holder) -> bool,
        now: Instant,
    ) -> Vec<HolderId> {
        let mut blockers = Vec::new();
        self.readers.retain(|id, range| {
            let holder = self.holders.get_mut(id).expect("every claim has a holder");
            if !overlap(range, &need.range) || is_exempt(*id, holder) {
                return true;
            }
            holder.recall(&intersection(range, &need.range));
            let is_in_use = now.since(holder.seen_at) < TERM_END;
            blockers.extend(is_in_use.then_some(*id));
            is_in_use
        });
        blockers
    }

    fn satisfy(&mut self, id: HolderId, need: &Need, reply: &mut ClaimReply) {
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
                if let Some(range) = self.readable_around(id, &need.range) {
                    self.readers.insert(id, range.clone());
                    reply.read = Some(range.into());
                }
            }
            ClaimMode::Read | ClaimMode::Check => {}
        }
    }

    /// The widest range that includes `range`, and that no other holder writes or waits for.
    fn readable_around(&self, id: HolderId, range: &Range<u64>) -> Option<Range<u64>> {
        if self.exclusive.free_prefix(id, range) != *range {
            return None;
        }
        let mut gap = self.exclusive.gap_around(id, range);
        let appenders = self.appenders.iter().filter(|(holder, _)| **holder != id);
        gap.end = appenders.map(|(_, appender)| appender.from).fold(gap.end, u64::min);
        let is_awaited = self.turns.iter().any(|turn| overlap(&turn.range, &gap));
        // A new claim replaces the old one, which the holder uses until it has the reply.
        let keeps_old = self.readers.get(&id).is_none_or(|old| intersection(old, &gap) == *old);
        (range.end <= gap.end && !is_awaited && keeps_old).then_some(gap)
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
        ClaimMode::Append => (size..u64::MAX, u64::MAX),
        // Any write beyond the size decides whether these bytes exist.
        _ if bytes.end > size && !Mutant::IgnoreClaimsBeyondSize.is_active() => {
            (bytes.start.min(size)..u64::MAX, ticket)
        }
        _ => (bytes, ticket),
    };
    Need { mode, range, before, break_after }
}
