//! Runs BFS calls with the caller's credentials.
//!
//! On Linux, credentials are per thread. The glibc wrappers change all threads, so this module uses
//! rustix's per-thread calls. Changing the effective uid from 0 drops the thread's capabilities,
//! and changing it back restores them.
//!
//! Threads share the umask until they call `unshare(CLONE_FS)`. Every thread that acts for a caller
//! does so. The kernel then applies the caller's umask as POSIX requires, which excludes
//! directories with a default ACL.

use std::cell::Cell;

use bb_proto::meta::Credentials;
use rustix::process::{Gid, Uid, getegid, geteuid, getgroups};
use rustix::thread::{
    CapabilitiesSecureBits, UnshareFlags, capabilities_secure_bits, set_thread_groups,
    set_thread_res_gid, set_thread_res_uid, unshare_unsafe,
};

use super::sys;
use crate::bfs::BfsError;

/// The server's own credentials.
#[derive(Clone, Debug)]
pub(super) struct ServerCredentials {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl ServerCredentials {
    /// Reads the credentials of the calling thread.
    pub(super) fn of_this_thread() -> Result<Self, BfsError> {
        let groups = getgroups()?.into_iter().map(Gid::as_raw).collect();
        Ok(Self { uid: geteuid().as_raw(), gid: getegid().as_raw(), groups })
    }

    /// True if a thread loses its capabilities when it switches to another user and regains them
    /// when it switches back. Otherwise a caller would get more than its own permissions.
    pub(super) fn can_impersonate(&self) -> bool {
        self.uid == 0
            && capabilities_secure_bits()
                .is_ok_and(|bits| !bits.contains(CapabilitiesSecureBits::NO_SETUID_FIXUP))
    }
}

thread_local! {
    /// This thread's umask, once it is unshared.
    static UMASK: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Runs `call` as the caller.
pub(super) fn as_caller<T>(
    own: &ServerCredentials,
    caller: &Credentials,
    call: impl FnOnce() -> Result<T, BfsError>,
) -> Result<T, BfsError> {
    // The kernel reads these ids as "unchanged", so the call would run as the server.
    if caller.uid == u32::MAX || caller.gid == u32::MAX {
        return Err(BfsError::Errno(libc::EINVAL));
    }
    let umask = caller.umask & 0o777;
    if UMASK.get() != Some(umask) {
        if UMASK.get().is_none() {
            // SAFETY: only unsharing the descriptor table is unsafe, and `FS` does not do that.
            unsafe { unshare_unsafe(UnshareFlags::FS) }?;
        }
        rustix::process::umask(sys::permissions(umask));
        UMASK.set(Some(umask));
    }
    if (caller.uid, caller.gid) == (own.uid, own.gid) && caller.groups == own.groups {
        // Skip six system calls that would change nothing.
        return call();
    }
    // Create the guard before the first change, so that it also undoes a partial failure or a
    // panic.
    let restore = Restore { own };
    set_groups(&caller.groups)?;
    set_effective_gid(caller.gid)?;
    set_effective_uid(caller.uid)?;
    let result = call();
    drop(restore);
    result
}

struct Restore<'a> {
    own: &'a ServerCredentials,
}

impl Drop for Restore<'_> {
    fn drop(&mut self) {
        // Restore the uid first. That brings back the capabilities needed to restore the groups.
        let restored = set_effective_uid(self.own.uid)
            .and_then(|()| set_effective_gid(self.own.gid))
            .and_then(|()| set_groups(&self.own.groups));
        if let Err(error) = restored {
            // The next call on this thread would run with another user's permissions.
            tracing::error!(
                %error,
                "cannot restore the server's credentials on a BFS thread; aborting"
            );
            std::process::abort();
        }
    }
}

fn set_effective_uid(uid: u32) -> Result<(), BfsError> {
    Ok(set_thread_res_uid(None, Uid::from_raw(uid), None)?)
}

fn set_effective_gid(gid: u32) -> Result<(), BfsError> {
    Ok(set_thread_res_gid(None, Gid::from_raw(gid), None)?)
}

fn set_groups(groups: &[u32]) -> Result<(), BfsError> {
    // The ids come from a client. The kernel rejects `u32::MAX`, whereas `Gid::from_raw` may panic.
    let groups: Vec<Gid> = groups.iter().copied().map(Gid::from_raw_unchecked).collect();
    Ok(set_thread_groups(&groups)?)
}
