//! The table of open files, and per-file locks.
//!
//! Opens are kept in memory only. After a restart or failover, each client reclaims its opens with
//! its next request for the file. Until the grace period for that ends, every file counts as open,
//! unless it was created since. See invariant 8 (namespace operations).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_context::expiry_queue::{ExpiryQueue, Retention};
use bb_proto::{Code, Failure, Fid, Rights, SessionId};
use bb_runtime::sync::{Permit, Semaphore};
use bb_runtime::{Instant, Rt};
use futures_util::future::{FutureExt, LocalBoxFuture};

use super::claims::writes_unclaimed;

/// How long an ended session is remembered, at about 40 bytes each. This is much longer than a
/// request can be in flight between servers or wait for a file lock.
const ENDED_SESSION_RETENTION: Retention =
    Retention { time: Duration::from_secs(3_600), min: 0, max: usize::MAX };
/// Most readers close their file long before their hold on writers ends.
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// One open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Open {
    /// The session that holds it.
    pub session: SessionId,
    /// The access rights.
    pub rights: Rights,
    /// `None` if the open was reclaimed.
    pub opener: Option<Opener>,
}

/// The facts of an open that a reclaim does not repeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opener {
    /// The user.
    pub uid: u32,
    /// See [`bb_proto::qos::Payer::path`].
    pub path_rule: u32,
    /// New writers wait until then. See [`bb_proto::meta::WRITER_HOLD`].
    pub holds_writers_until: Instant,
}

/// The opens of the files whose records this node has.
pub struct Opens {
    /// Opens by file and open id.
    files: RefCell<BTreeMap<(Fid, u64), Open>>,
    /// An index by session. Every node is notified of every session's end, so ending one must not
    /// scan all opens.
    sessions: RefCell<BTreeSet<(SessionId, Fid, u64)>>,
    /// An index of the opens that [write without claims](writes_unclaimed).
    unclaimed_writers: RefCell<BTreeSet<(Fid, u64)>>,
    grace_until: std::cell::Cell<Instant>,
    /// Files that were created during the grace period, so that this node has seen all their opens.
    new_files: RefCell<BTreeSet<Fid>>,
    /// Ended sessions. A delayed open for one of them is rejected, because it would never be
    /// closed.
    ended: RefCell<BTreeSet<SessionId>>,
    ends: RefCell<ExpiryQueue<SessionId>>,
}

impl Opens {
    /// Creates an empty table. Until `grace_until`, every file counts as open.
    pub fn new(grace_until: Instant) -> Self {
        Self {
            files: RefCell::default(),
            sessions: RefCell::default(),
            unclaimed_writers: RefCell::default(),
            grace_until: std::cell::Cell::new(grace_until),
            new_files: RefCell::default(),
            ended: RefCell::default(),
            ends: RefCell::default(),
        }
    }

    /// Extends the grace period, so that the clients of a newly served partition can reclaim their
    /// opens. Until then every file counts as open.
    pub fn begin_grace(&self, until: Instant) {
        self.grace_until.set(self.grace_until.get().max(until));
    }

    /// Removes all opens of the files that `which` selects.
    pub fn remove_files(&self, which: impl Fn(Fid) -> bool) {
        self.files.borrow_mut().retain(|(fid, _), _| !which(*fid));
        self.sessions.borrow_mut().retain(|(_, fid, _)| !which(*fid));
        self.new_files.borrow_mut().retain(|fid| !which(*fid));
        self.unclaimed_writers.borrow_mut().retain(|(fid, _)| !which(*fid));
        self.assert_indexed();
    }

    fn assert_indexed(&self) {
        assert_eq!(
            self.files.borrow().len(),
            self.sessions.borrow().len(),
            "each open is indexed once"
        );
    }

    /// Exempts a file that has just been created from the grace period.
    pub fn note_created(&self, fid: Fid, now: Instant) {
        let mut new_files = self.new_files.borrow_mut();
        if now < self.grace_until.get() {
            new_files.insert(fid);
        } else if !new_files.is_empty() {
            new_files.clear();
        }
    }

    /// True if a client may still reclaim an open of the file.
    pub fn is_in_grace(&self, fid: Fid, now: Instant) -> bool {
        now < self.grace_until.get() && !self.new_files.borrow().contains(&fid)
    }

    /// The end of the grace period.
    pub const fn grace_until(&self) -> Instant {
        self.grace_until.get()
    }

    /// Adds or reclaims an open. Returns false if its session has ended.
    #[must_use]
    pub fn add(&self, fid: Fid, open_id: u64, open: Open) -> bool {
        if self.ended.borrow().contains(&open.session) {
            return false;
        }
        let mut before = None;
        let renew = |known: &mut Open| {
            before = Some(*known);
            *known = Open { opener: open.opener.or(known.opener), ..open };
        };
        self.files.borrow_mut().entry((fid, open_id)).and_modify(renew).or_insert(open);
        if writes_unclaimed(open.rights) {
            self.unclaimed_writers.borrow_mut().insert((fid, open_id));
        }
        let before = before.map(|before| before.session);
        if before != Some(open.session) {
            let mut sessions = self.sessions.borrow_mut();
            if let Some(before) = before {
                sessions.remove(&(before, fid, open_id));
            }
            sessions.insert((open.session, fid, open_id));
        }
        self.assert_indexed();
        true
    }

    /// True if this node has been notified of the end of the session.
    pub fn has_ended(&self, session: SessionId) -> bool {
        self.ended.borrow().contains(&session)
    }

    /// Removes an open.
    pub fn remove(&self, fid: Fid, open_id: u64) {
        if let Some(open) = self.files.borrow_mut().remove(&(fid, open_id)) {
            let was_indexed = self.sessions.borrow_mut().remove(&(open.session, fid, open_id));
            assert!(was_indexed, "an open is indexed under its session");
            self.unclaimed_writers.borrow_mut().remove(&(fid, open_id));
        }
    }

    /// True if the file is open, or if its grace period has not ended.
    pub fn is_open(&self, fid: Fid, now: Instant) -> bool {
        self.is_in_grace(fid, now) || self.is_known(fid)
    }

    /// The files of which an open is known.
    pub fn files(&self) -> Vec<Fid> {
        let mut files: Vec<Fid> = self.files.borrow().keys().map(|(fid, _)| *fid).collect();
        files.dedup();
        files
    }

    /// True if an open of the file is known.
    pub fn is_known(&self, fid: Fid) -> bool {
        self.files.borrow().range((fid, 0)..).next().is_some_and(|((next, _), _)| *next == fid)
    }

    /// True if the file is known to be open for writing.
    pub fn has_writer(&self, fid: Fid) -> bool {
        self.any(fid, |open| open.rights.allows(Rights::WRITE))
    }

    /// True if a known open of the file writes without claims.
    pub fn has_unclaimed_writer(&self, fid: Fid) -> bool {
        self.unclaimed_writers.borrow().range((fid, 0)..=(fid, u64::MAX)).next().is_some()
    }

    /// The opener of any of a session's opens of the file.
    pub fn opener(&self, fid: Fid, session: SessionId) -> Option<Opener> {
        let (files, sessions) = (self.files.borrow(), self.sessions.borrow());
        let mut opens = sessions.range((session, fid, 0)..=(session, fid, u64::MAX));
        opens.find_map(|(_, _, open_id)| files.get(&(fid, *open_id))?.opener)
    }

    /// True if a known open of the file satisfies `condition`.
    pub fn any(&self, fid: Fid, condition: impl Fn(&Open) -> bool) -> bool {
        self.files.borrow().range((fid, 0)..=(fid, u64::MAX)).any(|(_, open)| condition(open))
    }

    /// Removes a session's opens of the files that `here` selects. Returns each file and whether it
    /// was open for writing.
    pub fn end_session(
        &self,
        session: SessionId,
        now: Instant,
        here: impl Fn(Fid) -> bool,
    ) -> Vec<(Fid, bool)> {
        let mut ended = self.ended.borrow_mut();
        if ended.insert(session) {
            self.ends
                .borrow_mut()
                .push(now, session, ENDED_SESSION_RETENTION, |old| _ = ended.remove(&old));
        }
        let (mut files, mut sessions) = (self.files.borrow_mut(), self.sessions.borrow_mut());
        let session_range = (session, Fid(0), 0)..=(session, Fid(u128::MAX), u64::MAX);
        let mut wrote = BTreeMap::<Fid, bool>::new();
        for (_, fid, open_id) in sessions.extract_if(session_range, |(_, fid, _)| here(*fid)) {
            let open = files.remove(&(fid, open_id)).expect("both tables have each open");
            self.unclaimed_writers.borrow_mut().remove(&(fid, open_id));
            *wrote.entry(fid).or_default() |= open.rights.allows(Rights::WRITE);
        }
        wrote.into_iter().collect()
    }

    /// Waits until no open holds off writers. The caller has registered its open, so no new hold
    /// begins. A hold keeps a file unchanged between a lookup that opens it and the open(2) that
    /// follows. See decision 53.
    pub(crate) async fn await_holds(&self, rt: &Rt, fid: Fid) {
        let holds = |open: &Open| {
            open.opener.is_some_and(|opener| rt.cached_now() < opener.holds_writers_until)
        };
        while self.any(fid, holds) {
            rt.sleep(HOLD_POLL_INTERVAL).await;
        }
    }
}

/// Per-file locks, for operations whose order matters.
#[derive(Default)]
pub struct FileLocks {
    locks: RefCell<BTreeMap<Fid, Weak<Semaphore>>>,
    /// The size of the table after released locks were last removed. They are removed again when it
    /// has doubled, so that the cost per lock is constant.
    swept_len: std::cell::Cell<usize>,
}

/// Held while an operation works on a file.
pub struct FileLock {
    _permit: Permit,
    _semaphore: Rc<Semaphore>,
}

impl FileLocks {
    /// Acquires the lock of a file.
    pub async fn lock(&self, fid: Fid) -> FileLock {
        self.acquire(fid).await
    }

    /// True if any task holds the lock of a file.
    pub(super) fn is_locked(&self, fid: Fid) -> bool {
        let semaphore = self.locks.borrow().get(&fid).and_then(Weak::upgrade);
        semaphore.is_some_and(|semaphore| semaphore.free() == 0)
    }

    /// Takes a place in the line for a file's lock now, instead of when the result is awaited.
    pub fn line_up(&self, fid: Fid) -> LocalBoxFuture<'static, FileLock> {
        let mut lock = self.acquire(fid).boxed_local();
        match (&mut lock).now_or_never() {
            Some(held) => std::future::ready(held).boxed_local(),
            None => lock,
        }
    }

    fn acquire(&self, fid: Fid) -> impl Future<Output = FileLock> + use<> {
        let semaphore = {
            let mut locks = self.locks.borrow_mut();
            if let Some(semaphore) = locks.get(&fid).and_then(Weak::upgrade) {
                semaphore
            } else {
                if locks.len() > 2 * self.swept_len.get() {
                    locks.retain(|_, lock| lock.strong_count() > 0);
                    self.swept_len.set(locks.len());
                }
                let semaphore = Rc::new(Semaphore::new(1));
                locks.insert(fid, Rc::downgrade(&semaphore));
                semaphore
            }
        };
        async move { FileLock { _permit: semaphore.acquire(1).await, _semaphore: semaphore } }
    }
}

/// The error for an open whose session has ended. The client then opens a new session.
pub(super) fn session_ended() -> Failure {
    Failure::new(Code::NoSession, "the session has ended")
}

#[cfg(test)]
mod tests {
    use super::*;

    const FID: Fid = Fid(7);

    fn open(session: u64) -> Open {
        Open { session: SessionId(session), rights: Rights::READ, opener: None }
    }

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    #[test]
    fn invariant_8_open_after_session_end_is_rejected() {
        let opens = Opens::new(at(0));
        assert!(opens.add(FID, 1, open(1)));
        assert!(opens.add(FID, 2, open(2)));
        assert_eq!(opens.end_session(SessionId(1), at(10), |_| true), [(FID, false)]);
        assert!(!opens.add(FID, 1, open(1)), "a reclaimed open");
        assert!(!opens.add(FID, 3, open(1)), "a new open");
        assert!(opens.is_open(FID, at(10)), "the other session's");
        opens.remove(FID, 2);
        assert!(!opens.is_open(FID, at(10)));
    }

    #[test]
    fn lock_is_granted_in_the_order_of_lining_up() {
        let locks = FileLocks::default();
        let [mut first, mut second, mut third] = [(); 3].map(|()| locks.line_up(FID));
        assert!((&mut third).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        drop((&mut first).now_or_never().expect("it was free"));
        assert!((&mut third).now_or_never().is_none());
        drop(second);
        assert!(third.now_or_never().is_some());
    }

    #[test]
    fn file_is_locked_until_its_lock_is_dropped() {
        let locks = FileLocks::default();
        let lock = locks.lock(FID).now_or_never().expect("it was free");
        assert!(locks.is_locked(FID));
        assert!(!locks.is_locked(Fid(8)));
        drop(lock);
        assert!(!locks.is_locked(FID));
    }

    #[test]
    fn new_file_is_exempt_from_the_grace_period_until_its_partition_moves() {
        let opens = Opens::new(at(10));
        opens.note_created(Fid(1), at(1));
        assert!(!opens.is_open(Fid(1), at(2)) && opens.is_open(Fid(2), at(2)));
        opens.remove_files(|_| true);
        assert!(opens.is_open(Fid(1), at(2)));
    }

    #[test]
    fn end_session_removes_only_that_sessions_opens() {
        let opens = Opens::new(at(0));
        assert!((1..=5).all(|fid| opens.add(Fid(fid), 2, open(1))));
        assert!(opens.add(Fid(1), 1, Open { rights: Rights::WRITE, ..open(1) }));
        assert!(opens.add(Fid(2), 2, open(2)), "reclaimed by the client's next session");
        opens.remove(Fid(3), 2);
        opens.remove_files(|fid| fid == Fid(4));
        assert_eq!(opens.end_session(SessionId(1), at(1), |fid| fid != Fid(5)), [(Fid(1), true)]);
        let known: Vec<_> = (0..=6).filter(|fid| opens.is_known(Fid(*fid))).collect();
        assert_eq!(known, [2, 5]);
        assert_eq!(opens.end_session(SessionId(1), at(2), |_| true), [(Fid(5), false)]);
        assert_eq!(opens.end_session(SessionId(2), at(4_000), |_| true), [(Fid(2), false)]);
        assert!(opens.files.borrow().is_empty() && opens.sessions.borrow().is_empty());
        assert_eq!(*opens.ended.borrow(), BTreeSet::from([SessionId(2)]));
    }
}
