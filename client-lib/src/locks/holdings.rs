//! The locks that this client holds, and the requests that keep the servers up to date.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use bb_proto::meta::{self, LockOutcome, LockOwnerId, LockRange, LockReply, SetLocks};
use bb_proto::{Capability, Code, Fid, Kind, SessionId};
use bb_runtime::sync::Semaphore;

use crate::connection::rpc::{Request, Rpc};
use crate::connection::session::Session;
use crate::error::{Error, Result};
use crate::file::inode::Inode;
use crate::open_files::OpenFiles;

/// Renewals per session lease. A server's grace period is a third of the lease.
const RENEWALS_PER_LEASE: u32 = 12;

/// The locks of one owner in one file.
#[derive(Clone, Default)]
pub(super) struct Holding {
    pub pid: u32,
    pub ranges: Vec<LockRange>,
    /// The session in which they were granted.
    pub session: SessionId,
    /// The number of sessions that had expired by then.
    pub expiries: u32,
}

/// The locks in one file.
pub(crate) struct FileLocks {
    /// Replaced if the file is opened again while its locks are still being released.
    inode: RefCell<Rc<Inode>>,
    /// From the latest request. It releases the locks after the last close.
    capability: Cell<Capability>,
    /// An owner is entered before its first request, and stays until the server has confirmed that
    /// it holds nothing. A renewal thus undoes a request whose caller has given up.
    pub(super) owners: RefCell<BTreeMap<LockOwnerId, Holding>>,
    /// Held during each request, because a request replaces all locks of its owner.
    pub(super) turn: Semaphore,
}

impl FileLocks {
    fn inode(&self) -> Rc<Inode> {
        self.inode.borrow().clone()
    }

    fn clear(&self) {
        self.owners.borrow_mut().values_mut().for_each(|holding| holding.ranges.clear());
    }

    fn capability(&self) -> Capability {
        if let Some(open) = self.inode().opens.borrow().first() {
            self.capability.set(open.capability.get());
        }
        self.capability.get()
    }

    /// The ranges that `owner` holds.
    pub(super) fn ranges(&self, owner: LockOwnerId) -> Vec<LockRange> {
        self.owners.borrow().get(&owner).map(|holding| holding.ranges.clone()).unwrap_or_default()
    }
}

/// The locks of a client.
pub(crate) struct Locks {
    rpc: Rpc,
    session: Rc<Session>,
    files: Rc<OpenFiles>,
    by_file: RefCell<BTreeMap<Fid, Rc<FileLocks>>>,
    version: Cell<u64>,
}

impl Locks {
    pub fn new(rpc: &Rpc, session: &Rc<Session>, files: &Rc<OpenFiles>) -> Self {
        Self {
            rpc: rpc.clone(),
            session: session.clone(),
            files: files.clone(),
            by_file: RefCell::default(),
            version: Cell::new(0),
        }
    }

    /// The locks in a file, if `owner` holds one there or may hold one.
    pub(super) fn held_by(&self, fid: Fid, owner: LockOwnerId) -> Option<Rc<FileLocks>> {
        self.by_file
            .borrow()
            .get(&fid)
            .filter(|locks| locks.owners.borrow().contains_key(&owner))
            .cloned()
    }

    /// Returns a file's locks, and starts their renewal if the file had none.
    pub(super) fn locks_of(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        capability: Capability,
    ) -> Rc<FileLocks> {
        let mut files = self.by_file.borrow_mut();
        if let Some(locks) = files.get(&inode.fid) {
            if !Rc::ptr_eq(&locks.inode.replace(inode.clone()), inode) {
                locks.clear();
            }
            return locks.clone();
        }
        let locks = Rc::new(FileLocks {
            inode: RefCell::new(inode.clone()),
            capability: Cell::new(capability),
            owners: RefCell::default(),
            turn: Semaphore::new(1),
        });
        files.insert(inode.fid, locks.clone());
        self.rpc.rt().spawn(renew(Rc::downgrade(self), locks.clone()));
        locks
    }

    /// Sends an owner's locks. With `wanted`, asks for those ranges instead, and records them if
    /// they are granted. The caller has the file's turn.
    ///
    /// Fails with `EIO` if the owner's earlier locks were lost. So do fsync and close from then on.
    pub(super) async fn send_locks(
        &self,
        locks: &FileLocks,
        owner: LockOwnerId,
        wanted: Option<(u32, Vec<LockRange>)>,
    ) -> Result<LockReply> {
        debug_assert_eq!(locks.turn.free(), 0, "a file has one lock request at a time");
        let held = locks.owners.borrow_mut().entry(owner).or_default().clone();
        let inode = locks.inode();
        let (holds, acquires) = (!held.ranges.is_empty(), wanted.is_some());
        let (pid, ranges) = wanted.unwrap_or((held.pid, held.ranges));
        let mut request = SetLocks { owner, pid, ranges, holds, acquires, ..SetLocks::default() };
        let mut expiries;
        let (reply, session) = loop {
            expiries = self.session.expiries();
            let capability = locks.capability();
            if capability.session != held.session {
                request.former_session = held.session.0;
                request.was_revoked = held.expiries == expiries;
            }
            request.capability = (&capability).into();
            let build = |_| {
                request.version = self.version.get() + 1;
                self.version.set(request.version);
                Request::new(Kind::SetLocks, meta::encode(&request))
            };
            match self.rpc.call_with(self.rpc.record_partition(inode.fid), build).await {
                Ok(reply) => break (meta::decode::<LockReply>(&reply.body)?, capability.session),
                Err(error) if error.is(Code::NoSession) && !acquires => {
                    if !holds {
                        break (LockReply::default(), capability.session);
                    }
                    if !self.files.renew_capability(&error, &inode, capability.session).await {
                        return Err(lose(locks, owner));
                    }
                }
                Err(error)
                    if self.files.renew_capability(&error, &inode, capability.session).await => {}
                Err(error) => return Err(error),
            }
        };
        match reply.outcome() {
            LockOutcome::Granted if !request.ranges.is_empty() => {
                let holding = Holding { pid, ranges: request.ranges, session, expiries };
                locks.owners.borrow_mut().insert(owner, holding);
            }
            LockOutcome::Lost => return Err(lose(locks, owner)),
            LockOutcome::Conflict if !acquires => return Err(lose(locks, owner)),
            _ if holds => {}
            _ => drop(locks.owners.borrow_mut().remove(&owner)),
        }
        Ok(reply)
    }

    /// Sends the locks of all owners. After the last close, that releases them.
    async fn send_all_locks(&self, locks: &FileLocks) {
        let _turn = locks.turn.acquire(1).await;
        if locks.inode().opens.borrow().is_empty() {
            locks.clear();
        }
        let owners: Vec<LockOwnerId> = locks.owners.borrow().keys().copied().collect();
        for owner in owners {
            if let Err(error) = self.send_locks(locks, owner, None).await {
                tracing::debug!(fid = %locks.inode().fid, %error, "cannot renew a lock");
            }
        }
    }

    /// Releases the locks that are left in a file, if that was its last close.
    pub(crate) async fn release_locks_after_close(&self, inode: &Inode) {
        let locks = self.by_file.borrow().get(&inode.fid).cloned();
        if let Some(locks) = locks.filter(|locks| locks.inode().opens.borrow().is_empty()) {
            Box::pin(self.send_all_locks(&locks)).await;
        }
    }
}

fn lose(locks: &FileLocks, owner: LockOwnerId) -> Error {
    if let Some(holding) = locks.owners.borrow_mut().get_mut(&owner) {
        holding.ranges.clear();
    }
    let detail = "a lock on the file was lost while this process was stopped or cut off";
    let error = Error::errno_of(libc::EIO, detail);
    locks.inode().fail(error.clone());
    error
}

/// Renews a file's locks until it has none.
async fn renew(table: Weak<Locks>, locks: Rc<FileLocks>) {
    while let Some(pause) = table
        .upgrade()
        .map(|table| table.rpc.rt().sleep(table.session.lease() / RENEWALS_PER_LEASE))
    {
        pause.await;
        let Some(table) = table.upgrade() else { return };
        table.send_all_locks(&locks).await;
        // Any reference beyond the table's and this task's belongs to a call that may add an owner.
        if locks.owners.borrow().is_empty() && Rc::strong_count(&locks) == 2 {
            let removed = table.by_file.borrow_mut().remove(&locks.inode().fid);
            debug_assert!(
                removed.is_some_and(|removed| Rc::ptr_eq(&removed, &locks)),
                "only its own task removes the entry of a file"
            );
            return;
        }
    }
}
