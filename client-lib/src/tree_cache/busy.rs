//! Chooses the directories outside trees that are worth a lease. See decision 53.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_proto::Fid;
use bb_proto::lease::directories::LEASE;
use bb_runtime::Instant;

/// A directory is *busy* after this many lookups within the time of one lease. A lease costs the
/// servers about three lookups, and a walk through a tree should take few.
const BUSY_LOOKUPS: usize = 4;
/// After a refusal, a directory's ancestors and their subdirectories ask for no lease for this long.
/// Another host's `rm -r` or `chmod -R` would otherwise wait at each of them in turn.
const PAUSE: Duration = LEASE.saturating_mul(3);
/// Further directories get no lease.
const DIRECTORIES_MAX: usize = 4_096;

#[derive(Default)]
struct Use {
    parent: Option<Fid>,
    /// The times of the last lookups, with the latest first.
    lookups: [Option<Instant>; BUSY_LOOKUPS],
    /// The last request for a lease that has not brought one.
    asked_at: Option<Instant>,
    /// Until then, neither it nor its subdirectories ask for a lease.
    paused_until: Instant,
    was_granted: bool,
}

/// The directories that were looked up within about one lease.
#[derive(Default)]
pub struct Busy {
    directories: BTreeMap<Fid, Use>,
    next_sweep: Instant,
}

impl Busy {
    pub fn note_lookup(&mut self, fid: Fid, parent: Fid, now: Instant) {
        if now >= self.next_sweep {
            self.next_sweep = now + LEASE;
            self.directories.retain(|_, known| known.lookups[0].is_some_and(|at| now < at + LEASE));
        }
        if self.directories.len() < DIRECTORIES_MAX {
            let known = self.directories.entry(fid).or_default();
            known.parent = Some(parent);
            known.lookups.rotate_right(1);
            known.lookups[0] = Some(now);
        }
    }

    /// Resets a directory's count of lookups, because a series of own changes would end each lease.
    pub fn note_change(&mut self, fid: Fid) {
        if let Some(known) = self.directories.get_mut(&fid) {
            known.lookups = Default::default();
        }
    }

    /// After a refusal, a directory does not count as busy for the time of one lease.
    pub fn has(&self, fid: Fid, now: Instant) -> bool {
        let is_recent = |time: Option<Instant>| time.is_some_and(|at| now < at + LEASE);
        self.directories.get(&fid).is_some_and(|known| {
            let parent = known.parent.and_then(|parent| self.directories.get(&parent));
            let is_paused = parent.into_iter().chain([known]).any(|one| now < one.paused_until);
            is_recent(known.lookups[BUSY_LOOKUPS - 1]) && !is_recent(known.asked_at) && !is_paused
        })
    }

    pub fn note_request(&mut self, fid: Fid, now: Instant) {
        self.directories.entry(fid).or_default().asked_at = Some(now);
    }

    pub fn note_reply(&mut self, fid: Fid, is_granted: bool, sent_at: Instant) {
        let Some(known) = self.directories.get_mut(&fid) else { return };
        known.was_granted = is_granted;
        if is_granted {
            known.asked_at = None;
            return;
        }
        // The condition also ends a cycle of outdated names.
        let mut next = known.parent;
        while let Some(above) = next.and_then(|fid| self.directories.get_mut(&fid))
            && above.paused_until < sent_at + PAUSE
        {
            above.paused_until = sent_at + PAUSE;
            next = above.parent;
        }
    }

    /// True if the servers have granted the last request, even if its result was of no use.
    pub fn was_granted(&self, fid: Fid) -> bool {
        self.directories.get(&fid).is_some_and(|known| known.was_granted)
    }
}
