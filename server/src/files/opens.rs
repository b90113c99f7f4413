//! Who has which file open. In memory only: after a restart clients show it again with their next
//! request about the file, and until the grace is over each file counts as open (rule 8).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::{Fid, Rights, SessionId};
use bb_runtime::Instant;
use bb_runtime::sync::{Permit, Semaphore};

use crate::expiry_queue::{Recent, Retention};

/// How long the end of a session is remembered: much longer than a request of it can be under way
/// between servers, or wait for a file's turn. Some 40 bytes each.
const ENDED_KEPT: Retention =
    Retention { time: Duration::from_secs(3_600), min: 0, max: usize::MAX };

/// One open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Open {
    /// Whose.
    pub session: SessionId,
    /// What for.
    pub rights: Rights,
}

/// The opens of the files whose records this node has.
#[derive(Default)]
pub struct Opens {
    /// By file and id of the open.
    files: RefCell<BTreeMap<(Fid, u64), Open>>,
    /// The same by session: each node hears of the end of each one, and must not look at those of all.
    sessions: RefCell<BTreeSet<(SessionId, Fid, u64)>>,
    grace_until: std::cell::Cell<Instant>,
    /// Sessions that have ended: an open of theirs that comes late would never end.
    ended: RefCell<BTreeSet<SessionId>>,
    ends: RefCell<Recent<SessionId>>,
}

impl Opens {
    /// None is known yet; until `grace_until` each file counts as open.
    pub fn new(grace_until: Instant) -> Self {
        Self { grace_until: std::cell::Cell::new(grace_until), ..Self::default() }
    }

    /// Clients of a partition that is served from now on need time to show their opens: until then each
    /// file counts as open again.
    pub fn begin_grace(&self, until: Instant) {
        self.grace_until.set(self.grace_until.get().max(until));
    }

    /// Forgets the opens of files.
    pub fn forget(&self, which: impl Fn(Fid) -> bool) {
        self.files.borrow_mut().retain(|(fid, _), _| !which(*fid));
        self.sessions.borrow_mut().retain(|(_, fid, _)| !which(*fid));
    }

    /// When the grace ends.
    pub const fn grace_until(&self) -> Instant {
        self.grace_until.get()
    }

    /// Adds one, or shows it again. False if its session has ended.
    #[must_use]
    pub fn add(&self, fid: Fid, open_id: u64, open: Open) -> bool {
        if self.ended.borrow().contains(&open.session) {
            return false;
        }
        let before = self.files.borrow_mut().insert((fid, open_id), open).map(|open| open.session);
        if before != Some(open.session) {
            let mut sessions = self.sessions.borrow_mut();
            if let Some(before) = before {
                sessions.remove(&(before, fid, open_id));
            }
            sessions.insert((open.session, fid, open_id));
        }
        true
    }

    /// Ends one.
    pub fn remove(&self, fid: Fid, open_id: u64) {
        if let Some(open) = self.files.borrow_mut().remove(&(fid, open_id)) {
            self.sessions.borrow_mut().remove(&(open.session, fid, open_id));
        }
    }

    /// True if somebody has the file open, or may have.
    pub fn is_open(&self, fid: Fid, now: Instant) -> bool {
        now < self.grace_until.get() || self.is_known(fid)
    }

    /// True if an open of the file is known.
    pub fn is_known(&self, fid: Fid) -> bool {
        self.files.borrow().range((fid, 0)..).next().is_some_and(|((next, _), _)| *next == fid)
    }

    /// Ends a session's opens of the files that are `here`; gives the files, and whether any was
    /// for writing.
    pub fn end_session(
        &self,
        session: SessionId,
        now: Instant,
        here: impl Fn(Fid) -> bool,
    ) -> Vec<(Fid, bool)> {
        let mut ended = self.ended.borrow_mut();
        if ended.insert(session) {
            self.ends.borrow_mut().push(now, session, ENDED_KEPT, |old| _ = ended.remove(&old));
        }
        let (mut files, mut sessions) = (self.files.borrow_mut(), self.sessions.borrow_mut());
        let its = (session, Fid(0), 0)..=(session, Fid(u128::MAX), u64::MAX);
        let mut wrote = BTreeMap::<Fid, bool>::new();
        for (_, fid, open_id) in sessions.extract_if(its, |(_, fid, _)| here(*fid)) {
            let open = files.remove(&(fid, open_id)).expect("both tables have each open");
            *wrote.entry(fid).or_default() |= open.rights.allows(Rights::WRITE);
        }
        wrote.into_iter().collect()
    }
}

/// One operation at a time for each file, where the order matters.
#[derive(Default)]
pub struct FileLocks {
    locks: RefCell<BTreeMap<Fid, Weak<Semaphore>>>,
}

/// Held while an operation works on a file.
pub struct FileLock {
    _permit: Permit,
    _semaphore: Rc<Semaphore>,
}

impl FileLocks {
    /// Waits for a file's turn.
    pub async fn lock(&self, fid: Fid) -> FileLock {
        let semaphore = {
            let mut locks = self.locks.borrow_mut();
            if let Some(semaphore) = locks.get(&fid).and_then(Weak::upgrade) {
                semaphore
            } else {
                locks.retain(|_, lock| lock.strong_count() > 0);
                let semaphore = Rc::new(Semaphore::new(1));
                locks.insert(fid, Rc::downgrade(&semaphore));
                semaphore
            }
        };
        FileLock { _permit: semaphore.acquire(1).await, _semaphore: semaphore }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FID: Fid = Fid(7);

    fn open(session: u64) -> Open {
        Open { session: SessionId(session), rights: Rights::READ }
    }

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    #[test]
    fn rule_8_an_open_that_comes_after_the_end_of_its_session_keeps_no_file() {
        let opens = Opens::new(at(0));
        assert!(opens.add(FID, 1, open(1)));
        assert!(opens.add(FID, 2, open(2)));
        assert_eq!(opens.end_session(SessionId(1), at(10), |_| true), [(FID, false)]);
        assert!(!opens.add(FID, 1, open(1)), "shown again");
        assert!(!opens.add(FID, 3, open(1)), "a new one");
        assert!(opens.is_open(FID, at(10)), "the other session's");
        opens.remove(FID, 2);
        assert!(!opens.is_open(FID, at(10)));
    }

    #[test]
    fn the_end_of_a_session_ends_the_opens_that_are_still_its_own() {
        let opens = Opens::new(at(0));
        assert!((1..=5).all(|fid| opens.add(Fid(fid), 2, open(1))));
        assert!(opens.add(Fid(1), 1, Open { rights: Rights::WRITE, ..open(1) }));
        assert!(opens.add(Fid(2), 2, open(2)), "shown by the client's next session");
        opens.remove(Fid(3), 2);
        opens.forget(|fid| fid == Fid(4));
        assert_eq!(opens.end_session(SessionId(1), at(1), |fid| fid != Fid(5)), [(Fid(1), true)]);
        let known: Vec<_> = (0..=6).filter(|fid| opens.is_known(Fid(*fid))).collect();
        assert_eq!(known, [2, 5]);
        assert_eq!(opens.end_session(SessionId(1), at(2), |_| true), [(Fid(5), false)]);
        assert_eq!(opens.end_session(SessionId(2), at(4_000), |_| true), [(Fid(2), false)]);
        assert!(opens.files.borrow().is_empty() && opens.sessions.borrow().is_empty());
        assert_eq!(*opens.ended.borrow(), BTreeSet::from([SessionId(2)]));
    }
}
