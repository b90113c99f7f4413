//! The advisory locks that applications hold. See invariant 18 (advisory locks).
//!
//! Locks are kept in memory only. Clients renew them, which also reclaims them after a failover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bb_proto::meta::{LockOutcome, LockOwnerId, LockRange, LockReply, SetLocks};
use bb_proto::{Fid, SessionId};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;

/// The owner of locks.
pub(super) type Owner = (SessionId, LockOwnerId);

/// The locks of one owner in one file. It outlives them, to recognize delayed requests.
struct Holder {
    pid: u32,
    version: u64,
    ranges: Vec<LockRange>,
    expires: Instant,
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
    next_sweep: Instant,
}

pub(super) fn reply(outcome: LockOutcome) -> LockReply {
    LockReply { outcome: outcome.into(), ..LockReply::default() }
}

impl LockTable {
    pub fn new(lifetime: Duration) -> Self {
        let (files, sessions) = (BTreeMap::new(), BTreeSet::new());
        Self { files, sessions, lifetime, next_sweep: Instant::ZERO }
    }

    /// Replaces an owner's locks. Returns `None` for a request that a later one has overtaken.
    pub fn set(
        &mut self,
        fid: Fid,
        owner: Owner,
        request: &SetLocks,
        recovery: Recovery,
        now: Instant,
    ) -> Option<LockReply> {
        self.sweep(now);
        let conflict =
            request.ranges.iter().find_map(|range| self.conflict(fid, owner, range, now));
        self.sessions.insert((owner.0, fid));
        let file = self.files.entry(fid).or_default();
        let new = || Holder { pid: 0, version: 0, ranges: Vec::new(), expires: now };
        let holder = file.holders.entry(owner).or_insert_with(new);
        if request.version <= holder.version {
            return None;
        }
        if holder.expires <= now {
            holder.ranges.clear();
        }
        // A refused request counts too. Its delayed duplicate must not be granted later.
        (holder.version, holder.pid, holder.expires) =
            (request.version, request.pid, now + self.lifetime);
        let reclaims = request.holds && holder.ranges.is_empty() && !request.ranges.is_empty();
        Some(match (recovery, conflict) {
            (Recovery::Complete, _) if reclaims => reply(LockOutcome::Lost),
            (Recovery::Grace, _) if request.acquires => reply(LockOutcome::Grace),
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

    /// Finds a lock of another owner that conflicts with `wanted`.
    pub fn conflict(
        &self,
        fid: Fid,
        owner: Owner,
        wanted: &LockRange,
        now: Instant,
    ) -> Option<LockReply> {
        let holders = self.files.get(&fid)?.holders.iter();
        let mut others = holders.filter(|(other, holder)| {
            **other != owner && other.1.is_flock == owner.1.is_flock && now < holder.expires
        });
        others.find_map(|((session, _), holder)| {
            let first = holder.ranges.partition_point(|held| held.end <= wanted.start);
            let mut overlapping =
                holder.ranges[first..].iter().take_while(|held| held.start < wanted.end);
            let held = overlapping.find(|held| held.exclusive || wanted.exclusive)?;
            Some(LockReply {
                conflict: Some(*held),
                pid: holder.pid,
                is_local: *session == owner.0,
                ..reply(LockOutcome::Conflict)
            })
        })
    }

    /// Completes at the next change of a file's locks. `None` if the file has none.
    pub fn changed(&self, fid: Fid) -> Option<impl Future<Output = ()> + use<>> {
        self.files.get(&fid).map(|file| file.changed.notified())
    }

    /// Releases a session's locks in the files that `here` selects.
    pub fn end_session(&mut self, session: SessionId, here: impl Fn(Fid) -> bool) {
        let of_session = (session, Fid(0))..=(session, Fid(u128::MAX));
        for (_, fid) in self.sessions.extract_if(of_session, |(_, fid)| here(*fid)) {
            let file = self.files.get_mut(&fid).expect("an indexed file has holders");
            let holders_before = file.holders.len();
            file.holders.retain(|(other, _), _| *other != session);
            assert!(file.holders.len() < holders_before, "an indexed session has a holder");
            file.changed.notify_all();
            if file.holders.is_empty() {
                self.files.remove(&fid);
            }
        }
    }

    /// Removes all locks in the files that `which` selects.
    pub fn remove_files(&mut self, which: impl Fn(Fid) -> bool) {
        for (_, file) in self.files.extract_if(.., |fid, _| which(*fid)) {
            file.changed.notify_all();
        }
        self.sessions.retain(|(_, fid)| !which(*fid));
        assert!(self.files.len() <= self.sessions.len(), "each locked file is indexed");
    }

    /// Frees the memory of expired owners, at most once per lifetime.
    fn sweep(&mut self, now: Instant) {
        if now < self.next_sweep {
            return;
        }
        self.next_sweep = now + self.lifetime;
        self.files.retain(|_, file| {
            file.holders.retain(|_, holder| now < holder.expires);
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

    struct Fixture {
        table: LockTable,
        recovery: Recovery,
        now: Instant,
        version: u64,
    }

    fn owner(session: u64) -> Owner {
        (SessionId(session), LockOwnerId { id: 1, is_flock: false })
    }

    impl Fixture {
        fn new() -> Self {
            let table = LockTable::new(LIFETIME);
            Self { table, recovery: Recovery::Complete, now: Instant::ZERO, version: 0 }
        }

        fn send(&mut self, owner: Owner, request: &SetLocks) -> Option<LockOutcome> {
            self.table.set(FID, owner, request, self.recovery, self.now).map(|r| r.outcome())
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
        locks.table.end_session(SessionId(1), |_| true);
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
    fn locks_expire_without_renewal_and_leave_no_memory() {
        let mut locks = Fixture::new();
        assert_eq!(locks.acquire(owner(1), &[(0, 1, true)]), Granted);
        locks.now = locks.now + LIFETIME / 2;
        assert_eq!(locks.keep(owner(1), &[(0, 1, true)]), Granted);
        locks.now = locks.now + LIFETIME / 2;
        assert_eq!(locks.acquire(owner(2), &[(0, 1, true)]), Conflict);
        locks.now = locks.now + LIFETIME / 2;
        assert_eq!(locks.keep(owner(1), &[(0, 1, true)]), Lost);
        assert_eq!(locks.acquire(owner(2), &[(0, 1, true)]), Granted);
        locks.table.sweep(locks.now + 2 * LIFETIME);
        assert!(locks.table.files.is_empty() && locks.table.sessions.is_empty());
    }
}
