//! Decides which wants and predictions of a request are granted, and in which order.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::RangeSet;
use bb_proto::meta::{
    CLAIM_RANGES_MAX, ClaimMode, ClaimReply, ClaimRequest, ClaimWant, WHOLE_FILE,
};
use bb_runtime::Instant;

use super::{Appender, Conditions, Effects, FileClaims, Need, Turn, overlap};
use crate::claims::HolderId;
use crate::claims::holder::Holder;

/// A want loses its turn unless it is repeated within this time. Its sender may have been stopped.
const TURN_LIFETIME: Duration = Duration::from_millis(1_500);
/// Without room for claims, a holder that has more than this must first release them all.
const RANGES_WITHOUT_ROOM_MAX: usize = 16;
/// A holder that has more shared claims must first release them all. They count as part of its weight.
const SHARED_RANGES_MAX: usize = 64;

impl FileClaims {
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
