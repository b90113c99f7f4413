//! Replaces a lost session, and reopens the files that a server no longer knows.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::{Code, SessionId};
use bb_runtime::Instant;
use bb_runtime::sync::Permit;

use super::OpenFiles;
use super::reopen::Opens;
use crate::connection::session::SessionEnd;
use crate::error::{Error, Result};
use crate::file::inode::Inode;

/// Maximum number of sessions to try while reopening files after a session was lost.
const RECOVERY_ATTEMPTS: u32 = 4;
/// For this long after a reopen, a `StaleFile` reply may belong to a request that preceded it.
const REOPEN_GRACE: Duration = Duration::from_secs(1);

impl OpenFiles {
    /// Replaces the session `lost`, which a server no longer accepts, and reopens all files. If
    /// another task has started the recovery, waits for it to finish.
    async fn recover(self: &Rc<Self>, lost: SessionId, end: SessionEnd) -> Result<()> {
        let _one = self.recovering.acquire(1).await;
        let mut lost = lost;
        let mut end = end;
        for _ in 0..RECOVERY_ATTEMPTS {
            if !self.session.replace(lost, end).await? {
                return Ok(());
            }
            lost = self.session.id();
            if self.reopen_all().await {
                return Ok(());
            }
            end = SessionEnd::Expired;
        }
        Err(Error::errno_of(
            libc::EIO,
            "session recovery failed: every new session was lost immediately",
        ))
    }

    /// Reopens a file, and retries while the backing file system is unavailable. A transient outage
    /// must not lose buffered writes.
    async fn reopen_with_retry(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        which: Opens,
        deadline: Instant,
    ) -> Result<()> {
        debug_assert_eq!(self.recovering.free(), 0, "one task at a time reopens files");
        let mut attempt = 0;
        loop {
            match self.reopen(inode, which).await {
                Err(error) if error.is(Code::BfsUnavailable) && !self.rpc.is_overdue(deadline) => {
                    let cause = crate::waiting::Cause::Failed(&error);
                    self.rpc.waiting(self.rpc.wait_until(deadline), cause);
                    self.rpc.back_off(attempt).await;
                    attempt += 1;
                }
                result => return result,
            }
        }
    }

    /// Reopens all files. Returns false if the new session was lost meanwhile.
    async fn reopen_all(self: &Rc<Self>) -> bool {
        let nodes: Vec<Rc<Inode>> = self.inodes.borrow().values().cloned().collect();
        let deadline = self.rpc.deadline();
        for inode in nodes {
            match self.reopen_with_retry(&inode, Opens::Outdated, deadline).await {
                Ok(()) => {}
                Err(error) if error.is(Code::NoSession) => return false,
                Err(error) => inode.fail(error),
            }
        }
        true
    }

    /// Recovers if `error` reports that the session `used` is lost. Returns true if a new session
    /// is open.
    pub async fn recover_session(self: &Rc<Self>, error: &Error, used: SessionId) -> bool {
        let end = if error.is_revoked() { SessionEnd::Revoked } else { SessionEnd::Expired };
        error.is(Code::NoSession) && Box::pin(self.recover(used, end)).await.is_ok()
    }

    /// Repeats the opens that a recovery has missed: those that were refused then, and those that
    /// were in flight in the former session.
    pub async fn reopen_outdated(self: &Rc<Self>, inode: &Rc<Inode>) -> Result<()> {
        let one = self.recovering.acquire(1).await;
        let session = self.session.id();
        let reopened = self.reopen_with_retry(inode, Opens::Outdated, self.rpc.deadline()).await;
        drop(one);
        match reopened {
            Err(error) if !self.recover_session(&error, session).await => Err(error),
            _ => Ok(()),
        }
    }

    /// Like [`Self::recover_session`], for a request that carried a capability of `used`. Returns
    /// true if the file now has a new capability.
    pub async fn renew_capability(
        self: &Rc<Self>,
        error: &Error,
        inode: &Rc<Inode>,
        used: SessionId,
    ) -> bool {
        if error.is(Code::StaleFile) {
            return Box::pin(self.reopen_after_restart(inode)).await;
        }
        if !self.recover_session(error, used).await {
            return false;
        }
        if inode.uses_session(used) && Box::pin(self.reopen_outdated(inode)).await.is_err() {
            return false;
        }
        !inode.uses_session(used)
    }

    /// Handles a `StaleFile` reply. A file record that holds nothing but an open is not durable
    /// immediately, so it can be lost when the server crashes. Reopening the file registers it with
    /// the new server process. Returns true if the file is open there now.
    pub async fn reopen_after_restart(self: &Rc<Self>, inode: &Rc<Inode>) -> bool {
        let one = self.recovering.acquire(1).await;
        let process = || self.rpc.process_of(self.rpc.record_partition(inode.fid));
        if let Some((server, when)) = inode.reopened_at.get()
            && Some(server) == process()
        {
            // Requests sent before the reopen may still fail this way. Later replies are
            // authoritative.
            return self.rpc.rt().now().since(when) < REOPEN_GRACE;
        }
        let session = self.session.id();
        match self.reopen_with_retry(inode, Opens::All, self.rpc.deadline()).await {
            Ok(()) => {
                inode.reopened_at.set(process().map(|process| (process, self.rpc.rt().now())));
                !inode.opens.borrow().is_empty()
            }
            Err(error) => {
                drop(one);
                self.recover_session(&error, session).await
            }
        }
    }

    /// Waits until the file is writable in the current session, and returns that session.
    pub async fn writable(&self, inode: &Inode) -> Result<SessionId> {
        let session = inode.write_capability.get().session;
        if session != self.session.id() {
            // The recovery that has replaced the session may still be reopening files.
            drop(Box::pin(self.recovering.acquire(1)).await);
        }
        let session = inode.write_capability.get().session;
        if session == self.session.id() {
            return Ok(session);
        }
        Err(Error::errno_of(libc::ESTALE, "cannot reopen the file after the session was lost"))
    }

    /// Waits for the reopens in flight. No other starts while the permit lives.
    pub fn pause_recovery(&self) -> impl Future<Output = Permit> {
        self.recovering.acquire(1)
    }
}
