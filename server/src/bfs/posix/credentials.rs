//! Runs BFS calls with the caller's credentials.
//!
//! On Linux, credentials are per thread. The glibc wrappers change all threads, so this module uses
//! raw system calls. Changing the effective uid from 0 drops the thread's capabilities, and
//! changing it back restores them.
//!
//! Threads share the umask until they call `unshare(CLONE_FS)`. Every thread that acts for a caller
//! does so. The kernel then applies the caller's umask as POSIX requires, which excludes
//! directories with a default ACL.

use std::cell::Cell;

use bb_proto::meta::Credentials;

use super::sys::check;
use crate::bfs::BfsError;

/// Tells setresuid and setresgid to leave an id unchanged.
const UNCHANGED: libc::c_long = -1;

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
        // SAFETY: these two cannot fail.
        let (uid, gid) = unsafe { (libc::geteuid(), libc::getegid()) };
        // SAFETY: a size of 0 only queries the number of groups.
        let count = check(unsafe { libc::getgroups(0, std::ptr::null_mut()) })?;
        let mut groups = vec![0; usize::try_from(count).unwrap_or(0)];
        // SAFETY: the buffer holds `count` groups.
        let count = check(unsafe { libc::getgroups(count, groups.as_mut_ptr()) })?;
        groups.truncate(usize::try_from(count).unwrap_or(0));
        Ok(Self { uid, gid, groups })
    }

    /// True if a thread loses its capabilities when it switches to another user and regains them
    /// when it switches back. Otherwise a caller would get more than its own permissions.
    pub(super) fn can_impersonate(&self) -> bool {
        const NO_SETUID_FIXUP: libc::c_int = 1 << 2;
        // SAFETY: takes no pointers.
        let bits = unsafe { libc::prctl(libc::PR_GET_SECUREBITS) };
        self.uid == 0 && bits >= 0 && bits & NO_SETUID_FIXUP == 0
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
            // SAFETY: takes no pointers; affects this thread only.
            check(unsafe { libc::unshare(libc::CLONE_FS) })?;
        }
        // SAFETY: cannot fail; affects this thread only.
        unsafe { libc::umask(umask) };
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
    set_id(libc::SYS_setresgid, caller.gid)?;
    set_id(libc::SYS_setresuid, caller.uid)?;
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
        let restored = set_id(libc::SYS_setresuid, self.own.uid)
            .and_then(|()| set_id(libc::SYS_setresgid, self.own.gid))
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

fn set_id(call: libc::c_long, id: u32) -> Result<(), BfsError> {
    // SAFETY: takes no pointers; changes the effective id of this thread only.
    let result = unsafe { libc::syscall(call, UNCHANGED, libc::c_long::from(id), UNCHANGED) };
    if result < 0 { Err(super::sys::last_error()) } else { Ok(()) }
}

fn set_groups(groups: &[u32]) -> Result<(), BfsError> {
    // SAFETY: the pointer is valid for `groups.len()` ids. The call affects this thread only.
    let result = unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) };
    if result < 0 { Err(super::sys::last_error()) } else { Ok(()) }
}
