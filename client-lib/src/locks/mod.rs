//! Advisory locks between clients, as flock(2) and fcntl(2) provide. See invariant 18 (advisory
//! locks).
//!
//! A lock also orders data: a client writes back a file before it releases a lock, and discards its
//! cached fragment maps and size when it gets one.

mod holdings;
mod ranges;

use std::ops::Range;
use std::time::Duration;

use bb_proto::meta::{self, LockOutcome, LockOwnerId, LockRange, LockReply, TestLock};
use bb_proto::{Kind, Rights};

use crate::connection::rpc::Request;
use crate::error::{Error, Result};
use crate::file::File;

pub(crate) use self::holdings::Locks;

/// How long one request waits at the server for a conflicting lock to be released.
const POLL_TIME: Duration = Duration::from_secs(2);
/// The interval between attempts during a server's grace period.
const GRACE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The owner of a lock. Its number must be unique among the users of one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockOwner {
    /// Owns locks of fcntl(2): a process, or an open file description.
    Fcntl(u64),
    /// Owns a lock of flock(2), which never conflicts with those of fcntl(2).
    Flock(u64),
}

impl LockOwner {
    const fn id(self) -> LockOwnerId {
        match self {
            Self::Fcntl(id) => LockOwnerId { id, is_flock: false },
            Self::Flock(id) => LockOwnerId { id, is_flock: true },
        }
    }
}

/// A lock to take or test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The owner. The lock replaces whatever it holds in the range.
    pub owner: LockOwner,
    /// The bytes. `0..u64::MAX` is the whole file.
    pub range: Range<u64>,
    /// True for a write lock.
    pub exclusive: bool,
    /// The process id that [`File::test_lock`] reports to others.
    pub pid: u32,
}

/// Another owner's lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockConflict {
    /// The bytes.
    pub range: Range<u64>,
    /// True for a write lock.
    pub exclusive: bool,
    /// The holder's process id, on its own host.
    pub pid: u32,
    /// True if the holder uses this client.
    pub is_local: bool,
}

impl Lock {
    fn wanted(&self) -> Result<LockRange> {
        if self.range.is_empty() {
            return Err(Error::errno_of(libc::EINVAL, "the range to lock is empty"));
        }
        Ok(LockRange { start: self.range.start, end: self.range.end, exclusive: self.exclusive })
    }
}

impl File {
    /// Takes a lock. Waits for conflicting locks for at most `patience`, or without a limit if that
    /// is `None`. Deadlocks are not detected. The future may be dropped.
    ///
    /// After a failover, the call also waits until other clients have reclaimed their locks. It waits
    /// as well until the conflicting locks of a killed process have ended.
    ///
    /// # Errors
    /// [`Error`], with `EAGAIN` if a conflict remains, and `EBADF` if the access mode of the open
    /// does not permit the lock.
    pub async fn lock(&self, lock: &Lock, patience: Option<Duration>) -> Result<()> {
        let file = self.on_server().await?;
        let (rt, wanted) = (file.client.inner.rt(), lock.wanted()?);
        if let LockOwner::Fcntl(_) = lock.owner {
            file.check_access(if lock.exclusive { Rights::WRITE } else { Rights::READ })?;
        }
        let deadline = patience.map(|patience| rt.now() + patience);
        loop {
            let reply = file.try_lock(lock, &wanted).await?;
            match reply.outcome() {
                LockOutcome::Granted => break,
                LockOutcome::Grace => {
                    // A dead owner may have claims too, for which this wait then counts.
                    file.client.inner.holders.note_refusal(rt.now());
                    rt.sleep(GRACE_RETRY_INTERVAL).await;
                }
                _ => {
                    if let LockOwner::Flock(_) = lock.owner {
                        // As in Linux. Two owners that convert their locks would otherwise deadlock.
                        file.unlock(lock.owner, 0..u64::MAX).await?;
                    }
                    let wait = deadline.map_or(POLL_TIME, |at| at.since(rt.now()).min(POLL_TIME));
                    if wait.is_zero() {
                        return Err(Error::errno_of(libc::EAGAIN, "the file is locked"));
                    }
                    file.send_test(lock, wait).await?;
                }
            }
        }
        file.discard_cached_state();
        Ok(())
    }

    async fn try_lock(&self, lock: &Lock, wanted: &LockRange) -> Result<LockReply> {
        let (inner, owner) = (&self.client.inner, lock.owner.id());
        let locks = inner.locks.locks_of(&self.inode, self.opened.capability.get());
        if !lock.exclusive && locks.ranges(owner).iter().any(|held| held.exclusive) {
            self.write_back_for_unlock().await;
        }
        let _turn = locks.turn.acquire(1).await;
        let held = locks.ranges(owner);
        let ranges = ranges::replace(&held, &lock.range, Some(lock.exclusive));
        if !ranges::covers(&held, wanted) {
            return inner.locks.send_locks(&locks, owner, Some((lock.pid, ranges))).await;
        }
        locks.owners.borrow_mut().entry(owner).or_default().ranges = ranges;
        inner.locks.send_locks(&locks, owner, None).await
    }

    /// Releases the locks of `owner` in `range`. Sends no request if the owner has none. The last
    /// close of a file in this client releases all locks in it.
    ///
    /// # Errors
    /// [`Error`]. The client still releases the locks once it can reach the server.
    pub async fn unlock(&self, owner: LockOwner, range: Range<u64>) -> Result<()> {
        let (inner, owner) = (&self.client.inner, owner.id());
        let Some(locks) = inner.locks.held_by(self.fid(), owner) else { return Ok(()) };
        self.current().write_back_for_unlock().await;
        let _turn = locks.turn.acquire(1).await;
        let ranges = ranges::replace(&locks.ranges(owner), &range, None);
        locks.owners.borrow_mut().entry(owner).or_default().ranges = ranges;
        inner.locks.send_locks(&locks, owner, None).await.map(drop)
    }

    /// True if `owner` holds a lock in this file, or may hold one.
    pub fn has_locks(&self, owner: LockOwner) -> bool {
        self.client.inner.locks.held_by(self.fid(), owner.id()).is_some()
    }

    /// Returns a lock that conflicts with `lock`, as `F_GETLK` does.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn test_lock(&self, lock: &Lock) -> Result<Option<LockConflict>> {
        let file = self.on_server().await?;
        loop {
            let reply = file.send_test(lock, Duration::ZERO).await?;
            if reply.outcome() != LockOutcome::Grace {
                return Ok(reply.conflict.map(|LockRange { start, end, exclusive }| {
                    LockConflict {
                        range: start..end,
                        exclusive,
                        pid: reply.pid,
                        is_local: reply.is_local,
                    }
                }));
            }
            file.client.inner.rt().sleep(GRACE_RETRY_INTERVAL).await;
        }
    }

    async fn send_test(&self, lock: &Lock, wait: Duration) -> Result<LockReply> {
        let inner = &self.client.inner;
        loop {
            let capability = self.opened.capability.get();
            let body = meta::encode(&TestLock {
                capability: (&capability).into(),
                owner: lock.owner.id(),
                range: lock.wanted()?,
                wait_ms: u32::try_from(wait.as_micros().div_ceil(1000)).unwrap_or(u32::MAX),
            });
            let request = Request { server_wait: wait, ..Request::new(Kind::TestLock, body) };
            match inner.rpc.call(inner.rpc.record_partition(self.fid()), &request).await {
                Err(error)
                    if inner
                        .files
                        .renew_capability(&error, &self.inode, capability.session)
                        .await => {}
                reply => return Ok(meta::decode(&reply?.body)?),
            }
        }
    }

    /// A failed write must not keep the lock. Its error stays for fsync and close.
    async fn write_back_for_unlock(&self) {
        if self.inode.has_unsent_writes()
            && let Err(error) = self.client.inner.writer.write_back(&self.inode, false).await
        {
            self.inode.fail(error);
        }
    }
}
