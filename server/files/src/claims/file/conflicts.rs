//! Recalls the claims that are in the way of a need, and ends those of silent holders.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::meta::ClaimMode;
use bb_runtime::Instant;
use bb_transport::Peer;

use super::{Effects, FileClaims, GRACE, Need, TERM_END, overlap};
use crate::claims::HolderId;
use crate::claims::holder::Holder;
use crate::claims::readers::Obstacle;

/// A reader that still renews its claims loses them if it keeps a writer waiting for this long. That
/// leaves it time to drop many gigabytes of pages.
const READER_RELEASE_TIME: Duration = Duration::from_secs(20);

fn intersection(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}

impl FileClaims {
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
                if id != HolderId::UNKNOWN {
                    effects.broken.push(id);
                    let peer = holder.peer.as_ref().map(Peer::describe);
                    effects.broken_clients.push((holder.session, peer));
                }
                self.remove_holder(id);
                blockers.remove(&id);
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
}
