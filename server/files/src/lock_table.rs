//! The advisory locks that applications hold. See invariant 18 (advisory locks).
//!
//! Locks are kept in memory only. Clients renew them, which also reclaims them after a failover.
//!
//! A lock *lapses* when its session ends, or when it is not renewed. It then stays only until another
//! owner needs it, so that a suspended job can take it up again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bb_proto::meta::{LockOutcome, LockOwnerId, LockRange, LockReply, SetLocks};
use bb_proto::{Fid, SessionId};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;
use bb_transport::Presence;

/// How long a lapsed lock is kept, and the number of locked files and sessions beyond which none is.
const LAPSED_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
const LAPSED_ENTRIES_MAX: usize = 1 << 18;

/// The owner of locks.
pub(super) type Owner = (SessionId, LockOwnerId);

/// The locks of one owner in one file. It outlives them, to recognize delayed requests.
struct Holder {
    pid: u32,
    version: u64,
    ranges: Vec<LockRange>,
    lapses: Instant,
    /// The connection of its latest request.
    presence: Presence,
    /// When another owner first needed its lapsed locks.
    needed_at: Option<Instant>,
}

impl Holder {
    /// True if it has locks, and may be a suspended process.
    fn may_return(&self, now: Instant) -> bool {
        !self.ranges.is_empty() && self.presence.absence(now).is_none()
    }

    /// For how long it has been missed by another owner, or `None` if it counts as present.
    fn absence(&mut self, now: Instant) -> Option<Duration> {
        if now < self.lapses {
            return self.presence.absence(now);
        }
        // The ranks of a suspended job are resumed one after another.
        let needed_at = *self.needed_at.get_or_insert(now);
        Some(if self.may_return(now) { now.since(needed_at) } else { Duration::MAX })
    }

    /// The first of its locks that conflicts with `wanted`.
    fn conflict(&self, wanted: &LockRange) -> Option<LockRange> {
        let first = self.ranges.partition_point(|held| held.end <= wanted.start);
        let mut overlapping =
            self.ranges[first..].iter().take_while(|held| held.start < wanted.end);
        overlapping.find(|held| held.exclusive || wanted.exclusive).copied()
    }
}

#[derive(Default)]
struct LockedFile {
    holders: BTreeMap<Owner, Holder>,
    changed: Notify,
}

/// What a recent failover means for a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Recovery {
    /// The table has all of the file's locks.
    Complete,
    /// Clients may still reclaim locks in the file.
    Grace,
}

/// The locks in the files whose records this node has.
pub(super) struct LockTable {
    files: BTreeMap<Fid, LockedFile>,
    /// An index by session, because every node is notified of every session's end.
    sessions: BTreeSet<(SessionId, Fid)>,
    /// How long locks last without a renewal. Normally the end of their session releases them first.
    lifetime: Duration,
    /// How long locks that are in the way outlast their connection. A running client renews them
    /// on a new one within that time.
    absence_max: Duration,
    next_sweep: Instant,
}

pub(super) fn reply(outcome: LockOutcome) -> LockReply {
    LockReply { outcome: outcome.into(), ..LockReply::default() }
}

impl LockTable {
    pub fn new(lifetime: Duration, absence_max: Duration) -> Self {
        let (files, sessions) = (BTreeMap::new(), BTreeSet::new());
        Self { files, sessions, lifetime, absence_max, next_sweep: Instant::ZERO }
    }

    /// Replaces an owner's locks. Returns `None` for a request that a later one has overtaken.
    pub fn set(
        &mut self,
        fid: Fid,
        owner: Owner,
        request: &SetLocks,
        presence: &Presence,
        recovery: Recovery,
        now: Instant,
    ) -> Option<LockReply> {
        self.sweep(now);
        let inherited = self.take_former_locks(fid, owner, request);
        let conflict =
            request.ranges.iter().find_map(|range| self.conflict(fid, owner, range, now));
        self.sessions.insert((owner.0, fid));
        let file = self.files.entry(fid).or_default();
        let new = || Holder {
            pid: 0,
            version: 0,
            ranges: Vec::new(),
            lapses: now,
            presence: presence.clone(),
            needed_at: None,
        };
        let holder = file.holders.entry(owner).or_insert_with(new);
        if request.version <= holder.version {
            return None;
        }
        if !inherited.is_empty() {
            holder.ranges = inherited;
        }
        // A refused request counts too. Its delayed duplicate must not be granted later.
        (holder.version, holder.pid, holder.lapses) =
            (request.version, request.pid, now + self.lifetime);
        holder.presence = presence.clone();
        holder.needed_at = None;
        let reclaims = request.holds && holder.ranges.is_empty() && !request.ranges.is_empty();
        Some(match (recovery, conflict) {
            (Recovery::Complete, _) if reclaims => reply(LockOutcome::Lost),
            // The former primary may have given them to another owner.
            (Recovery::Grace, _)
                if reclaims && request.former_session != 0 && !request.was_revoked =>
            {
                reply(LockOutcome::Lost)
            }
            (Recovery::Grace, _) if request.acquires => reply(LockOutcome::Grace),
            // A reclaim has come too late, even if the other owner has left since.
            (_, Some(_)) if !request.acquires => reply(LockOutcome::Conflict),
            (_, Some(conflict)) => conflict,
            (_, None) => {
                if holder.ranges != request.ranges {
                    holder.ranges.clone_from(&request.ranges);
                    file.changed.notify_all();
                }
                reply(LockOutcome::Granted)
            }
        })
    }

    fn take_former_locks(&mut self, fid: Fid, owner: Owner, request: &SetLocks) -> Vec<LockRange> {
        let former = (SessionId(request.former_session), owner.1);
        let file = self.files.get_mut(&fid).filter(|_| request.former_session != 0);
        let holder = file.and_then(|file| file.holders.get_mut(&former));
        holder.map(|holder| std::mem::take(&mut holder.ranges)).unwrap_or_default()
    }

    /// Finds a lock of another owner that conflicts with `wanted`, and ends the locks of owners that
    /// have left. Until their time is up, even a caller that does not wait must try again.
    pub fn conflict(
        &mut self,
        fid: Fid,
        owner: Owner,
        wanted: &LockRange,
        now: Instant,
    ) -> Option<LockReply> {
        let holders = self.files.get_mut(&fid)?.holders.iter_mut();
        let others =
            holders.filter(|(other, _)| **other != owner && other.1.is_flock == owner.1.is_flock);
        let mut in_doubt = None;
        for ((session, _), holder) in others {
            let Some(held) = holder.conflict(wanted) else { continue };
            // A session that asks is alive.
            match holder.absence(now).filter(|_| *session != owner.0) {
                Some(absence) if absence >= self.absence_max => holder.ranges.clear(),
                Some(_) => in_doubt = Some(reply(LockOutcome::Grace)),
                None => {
                    return Some(LockReply {
                        conflict: Some(held),
                        pid: holder.pid,
                        is_local: *session == owner.0,
                        ..reply(LockOutcome::Conflict)
                    });
                }
            }
        }
        in_doubt
    }

    /// Completes at the next change of a file's locks. `None` if the file has none.
    pub fn changed(&self, fid: Fid) -> Option<impl Future<Output = ()> + use<>> {
        self.files.get(&fid).map(|file| file.changed.notified())
    }

    /// Releases a session's locks in the files that `here` selects, or lets them lapse.
    pub fn end_session(&mut self, session: SessionId, now: Instant, here: impl Fn(Fid) -> bool) {
        let of_session = (session, Fid(0))..=(session, Fid(u128::MAX));
        let release = |(_, fid): &(SessionId, Fid)| {
            if !here(*fid) {
                return false;
            }
            let file = self.files.get_mut(fid).expect("an indexed file has holders");
            let mut has_lapsed = false;
            file.holders.retain(|(other, _), holder| {
                let lapses = *other == session && holder.may_return(now);
                if lapses {
                    holder.lapses = holder.lapses.min(now);
                    has_lapsed = true;
                }
                lapses || *other != session
            });
            file.changed.notify_all();
            if file.holders.is_empty() {
                self.files.remove(fid);
            }
            !has_lapsed
        };
        self.sessions.extract_if(of_session, release).for_each(drop);
        assert!(self.files.len() <= self.sessions.len(), "each locked file is indexed");
    }

    /// Removes all locks in the files that `which` selects.
    pub fn remove_files(&mut self, which: impl Fn(Fid) -> bool) {
        for (_, file) in self.files.extract_if(.., |fid, _| which(*fid)) {
            file.changed.notify_all();
        }
        self.sessions.retain(|(_, fid)| !which(*fid));
        assert!(self.files.len() <= self.sessions.len(), "each locked file is indexed");
    }

    /// Frees the memory of owners that will not return, at most once per lifetime.
    fn sweep(&mut self, now: Instant) {
        if now < self.next_sweep {
            return;
        }
        self.next_sweep = now + self.lifetime;
        let has_room = self.sessions.len() < LAPSED_ENTRIES_MAX;
        self.files.retain(|_, file| {
            file.holders.retain(|_, holder| {
                let is_awaited = holder.may_return(now) && now < holder.lapses + LAPSED_LIFETIME;
                now < holder.lapses || is_awaited && has_room
            });
            !file.holders.is_empty()
        });
        let files = self.files.iter();
        self.sessions = files
            .flat_map(|(fid, file)| file.holders.keys().map(|(session, _)| (*session, *fid)))
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LockOutcome::{Conflict, Grace, Granted, Lost};

    const FID: Fid = Fid(7);
    const LIFETIME: Duration = Duration::from_secs(100);
    const ABSENCE_MAX: Duration = Duration::from_secs(8);

    struct Fixture {
        table: LockTable,
        recovery: Recovery,
        now: Instant,
        version: u64,
        presence: Presence,
    }

    fn owner(session: u64) -> Owner {
        (SessionId(session), LockOwnerId { id: 1, is_flock: false })
    }

    impl Fixture {
        fn new() -> Self {
            let table = LockTable::new(LIFETIME, ABSENCE_MAX);
            let presence = Presence::default();
            Self { table, recovery: Recovery::Complete, now: Instant::ZERO, version: 0, presence }
        }

        fn send(&mut self, owner: Owner, request: &SetLocks) -> Option<LockOutcome> {
            let reply =
                self.table.set(FID, owner, request, &self.presence, self.recovery, self.now);
            reply.map(|reply| reply.outcome())
        }

        fn request(&mut self, ranges: &[(u64, u64, bool)], holds: bool) -> SetLocks {
            self.version += 1;
            let range = |&(start, end, exclusive)| LockRange { start, end, exclusive };
            let ranges = ranges.iter().map(range).collect();
            SetLocks {
                version: self.version,
                ranges,
                holds,
                acquires: !holds,
                ..Default::default()
            }
        }

        fn acquire(&mut self, owner: Owner, ranges: &[(u64, u64, bool)]) -> LockOutcome {
            let request = self.request(ranges, false);
            self.send(owner, &request).expect("the latest request")
        }

        fn keep(&mut self, owner: Owner, ranges: &[(u64, u64, bool)]) -> LockOutcome {
            let request = self.request(ranges, true);
            self.send(owner, &request).expect("the latest request")
        }
    }

    #[test]
    fn only_overlapping_locks_with_a_writer_conflict() {
        let mut locks = Fixture::new();
        assert_eq!(locks.acquire(owner(1), &[(0, 10, false), (20, 30, true)]), Granted);
        assert_eq!(locks.acquire(owner(2), &[(0, 10, false), (10, 20, true)]), Granted);
        assert_eq!(locks.acquire(owner(3), &[(9, 10, true)]), Conflict);
        assert_eq!(locks.acquire(owner(3), &[(29, u64::MAX, false)]), Conflict);
        let flock = (SessionId(3), LockOwnerId { id: 1, is_flock: true });
        assert_eq!(locks.acquire(flock, &[(0, u64::MAX, true)]), Granted);
        std::mem::take(&mut locks.presence).end(locks.now);
        locks.table.end_session(SessionId(1), locks.now, |_| true);
        assert_eq!(locks.acquire(owner(3), &[(29, u64::MAX, false)]), Granted);
    }

    #[test]
    fn invariant_18_delayed_requests_change_nothing() {
        let mut locks = Fixture::new();
        let granted = locks.request(&[(0, 1, true)], false);
        let refused = locks.request(&[(0, 1, true)], false);
        assert_eq!(locks.send(owner(1), &granted), Some(Granted));
        assert_eq!(locks.send(owner(2), &refused), Some(Conflict));
        assert_eq!(locks.keep(owner(1), &[]), Granted);
        assert_eq!(locks.send(owner(1), &granted), None);
        assert_eq!(locks.send(owner(2), &refused), None);
        assert_eq!(locks.acquire(owner(3), &[(0, 1, true)]), Granted);
    }

    #[test]
    fn invariant_18_locks_are_reclaimed_only_during_the_grace_period() {
        let mut locks = Fixture::new();
        locks.recovery = Recovery::Grace;
        assert_eq!(locks.acquire(owner(3), &[(0, 1, true)]), Grace);
        assert_eq!(locks.keep(owner(1), &[(0, 1, true)]), Granted);
        locks.recovery = Recovery::Complete;
        assert_eq!(locks.acquire(owner(3), &[(0, 1, true)]), Conflict);
        assert_eq!(locks.keep(owner(2), &[(5, 6, true)]), Lost);
    }

    #[test]
    fn invariant_18_locks_outlast_their_connection_only_briefly() {
        let mut locks = Fixture::new();
        assert_eq!(locks.acquire(owner(1), &[(0, 1, true)]), Granted);
        assert_eq!(locks.acquire(owner(2), &[(1, 2, true)]), Granted);
        assert_eq!(locks.acquire(owner(3), &[(2, 3, true)]), Granted);
        std::mem::take(&mut locks.presence).end(locks.now);
        assert_eq!(locks.acquire(owner(4), &[(0, 2, true)]), Grace);
        assert_eq!(locks.keep(owner(2), &[(1, 2, true)]), Granted);
        locks.now = locks.now + ABSENCE_MAX;
        assert_eq!(locks.acquire(owner(4), &[(1, 2, true)]), Conflict);
        assert_eq!(locks.acquire(owner(4), &[(0, 1, true)]), Granted);
        assert_eq!(locks.keep(owner(1), &[(0, 1, true)]), Lost);
        assert_eq!(locks.keep(owner(3), &[(2, 3, true)]), Granted, "it was not in the way");
    }

    #[test]
    fn locks_expire_without_renewal_and_leave_no_memory() {
        let mut locks = Fixture::new();
        assert_eq!(locks.acquire(owner(1), &[(0, 1, true)]), Granted);
        locks.now = locks.now + LIFETIME / 2;
        assert_eq!(locks.keep(owner(1), &[(0, 1, true)]), Granted);
        locks.now = locks.now + LIFETIME / 2;
        assert_eq!(locks.acquire(owner(2), &[(0, 1, true)]), Conflict);
        locks.now = locks.now + LIFETIME / 2;
        assert_eq!(locks.acquire(owner(2), &[(0, 1, true)]), Grace);
        locks.now = locks.now + ABSENCE_MAX;
        assert_eq!(locks.acquire(owner(2), &[(0, 1, true)]), Granted);
        assert_eq!(locks.keep(owner(1), &[(0, 1, true)]), Lost);
        locks.table.sweep(locks.now + LIFETIME + LAPSED_LIFETIME);
        assert!(locks.table.files.is_empty() && locks.table.sessions.is_empty());
    }

    #[test]
    fn invariant_18_lapsed_lock_passes_to_the_next_session_only_if_no_other_owner_had_it() {
        let mut locks = Fixture::new();
        let resume = |locks: &mut Fixture, former_session: u64, range| {
            let request = SetLocks { former_session, ..locks.request(&[range], true) };
            locks.send(owner(former_session + 10), &request)
        };
        for session in 1..=2 {
            assert_eq!(locks.acquire(owner(session), &[(session, session + 1, true)]), Granted);
            locks.table.end_session(SessionId(session), locks.now, |_| true);
        }
        locks.now = locks.now + 3 * LIFETIME;
        assert_eq!(locks.acquire(owner(3), &[(2, 3, true)]), Grace);
        locks.now = locks.now + ABSENCE_MAX;
        assert_eq!(locks.acquire(owner(3), &[(2, 3, true)]), Granted);
        assert_eq!(locks.keep(owner(3), &[]), Granted);
        assert_eq!(resume(&mut locks, 1, (1, 2, true)), Some(Granted));
        assert_eq!(locks.acquire(owner(3), &[(1, 2, true)]), Conflict);
        assert_eq!(resume(&mut locks, 2, (2, 3, true)), Some(Lost));
        locks.recovery = Recovery::Grace;
        assert_eq!(resume(&mut locks, 4, (4, 5, true)), Some(Lost));
    }
}
