//! Builds a holder's requests, and applies their replies.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::meta::{
    CLAIM_RANGES_MAX, CLAIM_WANTS_MAX, ClaimMode, ClaimRange, ClaimReply, ClaimRequest, ClaimWant,
    FileState, Reclaim, WHOLE_FILE,
};
use bb_proto::{RangeSet, TruncateEpoch};
use bb_runtime::Instant;

use super::holder::{Claims, Holder, Need, Phase, Want, broken_claim};
use crate::error::Error;
use crate::file::inode::Inode;

/// A refused want is repeated at this interval, even without news. That keeps its turn.
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A read-only call fails if a writer is stopped, and its client has been waiting for this long. The
/// ranks of a suspended job do not all continue at once.
const READER_PATIENCE: Duration = Duration::from_secs(3);
/// The used claims are released after this many grants.
const BATCH_GRANTS: usize = 512;

/// A request, and the calls that wait for it.
pub(super) struct Exchange {
    pub request: ClaimRequest,
    /// Those with a mode are in the order of the request's wants.
    wants: Vec<Rc<Want>>,
}

fn to_wire(ranges: impl Iterator<Item = Range<u64>>) -> Vec<ClaimRange> {
    ranges.take(CLAIM_RANGES_MAX).map(ClaimRange::from).collect()
}

impl Claims {
    /// Returns the ranges to release now, and stops using them.
    fn take_releases(&mut self, inode: &Inode) -> Vec<ClaimRange> {
        let is_batch_due = self.grant_count >= BATCH_GRANTS;
        if self.stamp == 0 || self.recalled.is_empty() && !self.releases_all && !is_batch_due {
            return Vec::new();
        }
        let mut releases = self.recalled.clone();
        if std::mem::take(&mut self.releases_all) {
            releases.insert(WHOLE_FILE);
        } else if is_batch_due {
            self.grant_count = 0;
            releases.extend(self.used.iter());
        }
        releases.subtract(&self.protected(inode));
        let releases = to_wire(releases.iter());
        for range in releases.iter().map(ClaimRange::bytes) {
            self.withdraw(&range);
            self.recalled.remove(&range);
            self.append_from.take_if(|from| *from < range.end);
        }
        releases
    }

    fn reclaim(&mut self, inode: &Inode, now: Instant) -> Reclaim {
        let mut ranges: RangeSet = self.protected(inode);
        ranges.extend(self.usable.iter());
        Reclaim {
            epoch: self.confirmed_epoch.0,
            ranges: to_wire(ranges.iter()),
            silent_ms: u64::try_from(now.since(self.renewed_at).as_millis()).unwrap_or(u64::MAX),
            is_whole: self.is_whole,
            had_data: inode.size_acknowledged.get() > 0,
        }
    }

    /// The next request, if one is due.
    pub fn next_exchange(&mut self, inode: &Inode, now: Instant) -> Option<Exchange> {
        // The new primary keeps writers from the pages only until it has heard from this holder.
        if self.must_reclaim && self.pages.has_shared() {
            return None;
        }
        let releases = self.take_releases(inode);
        self.is_due |= self.paused_until.take_if(|until| *until <= now).is_some();
        // A reclaim goes alone, because its reply may show that earlier data must be discarded.
        let is_active = self.phase == Phase::Active && !self.must_reclaim;
        let is_paused = |need: &Need| need.is_read_only && self.paused_until.is_some();
        let may_send = |need: &Need| need.mode.is_none() || is_active && !is_paused(need);
        let wants = self.wants.iter().filter(|want| may_send(&want.need));
        let wants: Vec<_> = wants.take(CLAIM_WANTS_MAX).cloned().collect();
        let ahead = if is_active { std::mem::take(&mut self.ahead) } else { Vec::new() };
        let is_due = std::mem::take(&mut self.is_due)
            || self.asked_at.is_none_or(|at| now.since(at) >= REPEAT_INTERVAL);
        let asks = is_due && (self.must_reclaim || !wants.is_empty());
        if !asks && releases.is_empty() && ahead.is_empty() {
            return None;
        }
        self.asked_at = Some(now);
        let to_want = |want: &Rc<Want>| {
            Some(ClaimWant {
                mode: want.need.mode?.into(),
                range: want.need.range.clone().into(),
                ticket: want.ticket.get(),
                is_read_only: want.need.is_read_only,
                is_for_pages: want.need.is_for_pages,
            })
        };
        let request = ClaimRequest {
            stamp: self.stamp,
            releases,
            wants: wants.iter().filter_map(to_want).collect(),
            ahead: to_wire(ahead.into_iter()),
            reclaim: self.must_reclaim.then(|| self.reclaim(inode, now)),
            ..ClaimRequest::default()
        };
        Some(Exchange { request, wants })
    }

    /// Applies the recalls of a reply. Those of an earlier reply apply to its grants too.
    pub fn apply_recalls(&mut self, recalls: &[ClaimRange]) {
        let earlier: Vec<_> = self.recalled.iter().collect();
        earlier.iter().for_each(|range| self.withdraw(range));
        for range in recalls.iter().map(ClaimRange::bytes).filter(|range| !range.is_empty()) {
            self.recall(range);
        }
    }

    /// Forgets the claims that a former primary has granted.
    fn start_afresh(&mut self) {
        self.is_due |= std::mem::take(&mut self.must_reclaim);
        self.withdraw(&WHOLE_FILE);
        // The end of the file was shared. It is reclaimed only until its data is committed.
        self.recalled = self.append_from.take().map(|from| from..u64::MAX).into_iter().collect();
    }
}

impl Exchange {
    /// Applies the reply to the attempt that was sent at `sent_at`. Returns true if a want was
    /// refused.
    pub fn apply(
        &self,
        reply: &ClaimReply,
        holder: &Rc<Holder>,
        inode: &Inode,
        sent_at: Instant,
    ) -> bool {
        let mut claims = holder.claims.borrow_mut();
        // A watch may have found meanwhile that the stamp is no longer known.
        if claims.phase == Phase::Ended || claims.stamp != self.request.stamp {
            return false;
        }
        if reply.stamp == 0 {
            claims.lose_stamp();
            return false;
        }
        if self.request.stamp == 0 {
            claims.start_afresh();
        }
        let has_write = claims.holds.iter().any(|hold| hold.end != u64::MAX) || claims.has_passes();
        if reply.is_broken && (has_write || !inode.is_flushed()) {
            claims.phase = Phase::Broken;
            inode.fail(broken_claim());
        } else if reply.is_broken && !claims.pages.is_empty() {
            // Data is lost only if a page turns out to be dirty.
            claims.phase = Phase::Broken;
        }
        if let Some(known) = reply.size {
            let state = FileState { epoch: known.epoch, size: known.size, ..FileState::default() };
            inode.apply_state(&state, sent_at, holder.rt.now());
            inode.size_requested_at.set(sent_at);
        }
        let has_gained = !reply.granted.is_empty() || reply.tickets.contains(&0);
        if has_gained && !Mutant::KeepMapAtGrant.is_active() {
            inode.maps.borrow_mut().invalidate();
        }
        // The grants are not usable before the reply's recalls have been applied.
        claims.close_gate();
        reply.granted.iter().for_each(|range| claims.add_exclusive(range.bytes()));
        claims.read.extend(reply.read.iter().map(ClaimRange::bytes));
        claims.append_from = reply.append_from.or(claims.append_from);
        claims.is_strict = reply.is_strict || !reply.keeps_all_reads;
        if reply.pause_us > 0 {
            claims.paused_until =
                Some(holder.rt.now() + Duration::from_micros(reply.pause_us.into()));
        }
        claims.stamp = reply.stamp;
        let is_refused = self.answer(reply, holder, &mut claims);
        claims.apply_recalls(&reply.recalled);
        claims.renew(sent_at, TruncateEpoch(reply.epoch));
        claims.used_at = claims.used_at.max(sent_at);
        is_refused
    }

    fn answer(&self, reply: &ClaimReply, holder: &Rc<Holder>, claims: &mut Claims) -> bool {
        let mut tickets = reply.tickets.iter().copied();
        let mut is_refused = false;
        for want in &self.wants {
            let ticket = want.need.mode.map_or(0, |_| tickets.next().unwrap_or(u64::MAX));
            want.ticket.set(ticket);
            is_refused |= ticket != 0;
            // A close that has begun meanwhile ends the claims.
            let may_use = want.need.mode.is_none() || claims.phase == Phase::Active;
            let position = claims.wants.iter().position(|other| Rc::ptr_eq(other, want));
            let Some(position) = position.filter(|_| ticket == 0 && may_use) else { continue };
            claims.wants.remove(position);
            let range = match want.need.mode {
                Some(mode) if want.need.is_for_pages => {
                    claims.add_pages(&want.need.range, mode == ClaimMode::Write, holder.rt.now());
                    None
                }
                Some(ClaimMode::Write) => Some(want.need.range.clone()),
                Some(ClaimMode::Append) => claims.append_from.map(|from| from..u64::MAX),
                _ => None,
            };
            want.outcome.replace(Some(Ok(range.map(|range| holder.hold(claims, range)))));
        }
        holder.answered.notify_all();
        is_refused
    }

    /// Fails the refused read-only calls, if a stopped writer has kept the client waiting too long.
    pub fn give_up(&self, reply: &ClaimReply, holder: &Holder, inode: &Inode, waited: Duration) {
        let Some(writer) = reply.stopped_writer.as_ref().filter(|_| waited >= READER_PATIENCE)
        else {
            return;
        };
        let detail = format!(
            "cannot read '{}': {writer} has buffered data of it, and is stopped or \
             unreachable; continue or end it",
            inode.name()
        );
        // The writer may have continued just before the call.
        let has_asked_again = |want: &Want| holder.rt.now().since(want.began_at) >= REPEAT_INTERVAL;
        let is_failed =
            |want: &Rc<Want>| want.need.is_read_only && self.has(want) && has_asked_again(want);
        fail_wants(holder, is_failed, &Error::errno_of(libc::EIO, &detail));
    }

    /// Lets the calls go ahead without claims. A primary of protocol 21 refuses read-only holders.
    pub fn waive(&self, holder: &Rc<Holder>, inode: &Inode) {
        let now = holder.rt.now();
        inode.maps.borrow_mut().invalidate();
        inode.size_requested_at.set(Instant::ZERO);
        let mut claims = holder.claims.borrow_mut();
        claims.is_strict = true;
        claims.renew(now, TruncateEpoch(0));
        let reply = ClaimReply { tickets: vec![0; self.wants.len()], ..ClaimReply::default() };
        self.answer(&reply, holder, &mut claims);
        // The pages that the calls now read must be dropped again, and that task may be asleep.
        holder.changed.notify_all();
    }

    fn has(&self, want: &Rc<Want>) -> bool {
        self.wants.iter().any(|own| Rc::ptr_eq(own, want))
    }

    /// Keeps the releases of a request that got no reply for the next one.
    pub fn abandon(&self, holder: &Holder) {
        let mut claims = holder.claims.borrow_mut();
        claims.recalled.extend(self.request.releases.iter().map(ClaimRange::bytes));
        claims.is_due = true;
    }

    /// Fails the calls that wait for this request. All calls wait for a reclaim, although it goes
    /// without their wants.
    pub fn fail(&self, holder: &Holder, error: &Error) {
        fail_wants(holder, |want| self.request.reclaim.is_some() || self.has(want), error);
    }
}

fn fail_wants(holder: &Holder, is_failed: impl Fn(&Rc<Want>) -> bool, error: &Error) {
    for want in holder.claims.borrow_mut().wants.extract_if(.., |want| is_failed(want)) {
        want.outcome.replace(Some(Err(error.clone())));
    }
    holder.answered.notify_all();
}
