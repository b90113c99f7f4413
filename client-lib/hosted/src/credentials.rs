//! The calling thread's credentials, which the server uses for permission checks.

use bb_proto::meta::Credentials;

use crate::ffi_boundary::{Errno, Result, fail};
use crate::syscalls;

/// The calling thread's credentials, for a call that creates nothing.
pub fn current() -> Credentials {
    let (uid, gid) = syscalls::file_ids();
    Credentials { uid, gid, groups: syscalls::groups(), umask: 0 }
}

/// The calling thread's credentials, including the umask.
///
/// # Errors
/// The kernel's error, typically `EMFILE`. A guessed umask could make a private file readable for
/// others.
pub fn for_create() -> Result<Credentials> {
    Ok(Credentials { umask: umask()?, ..current() })
}

/// Reads the umask from /proc. umask(2) can read it only by changing it, which other threads would
/// see.
fn umask() -> Result<u32> {
    let mut start = [0; 256];
    let len = match syscalls::read_start(c"/proc/thread-self/status", &mut start) {
        Err(Errno(libc::ENOENT)) => 0,
        len => len?,
    };
    from_status(&start[..len]).map_or_else(umask_without_proc, Ok)
}

/// Reads the umask on a thread that has its own copy of it.
fn umask_without_proc() -> Result<u32> {
    let start = || std::thread::Builder::new().spawn(syscalls::unshare_and_clear_umask);
    match bb_client::without_signals(start).map(std::thread::JoinHandle::join) {
        Ok(Ok(Ok(umask))) => Ok(umask),
        Err(error) => fail(error.raw_os_error().unwrap_or(libc::EAGAIN), "cannot start a thread"),
        Ok(_) => fail(libc::EOPNOTSUPP, "cannot read the umask without /proc or unshare(2)"),
    }
}

fn from_status(status: &[u8]) -> Option<u32> {
    let line = status.split(|b| *b == b'\n').find_map(|line| line.strip_prefix(b"Umask:"))?;
    u32::from_str_radix(std::str::from_utf8(line).ok()?.trim(), 8).ok()
}

/// Corrects the result `count` of getgroups(2). The user namespace of a job's mount hides the groups.
///
/// # Safety
/// The other arguments are those of that call.
pub unsafe fn restore_groups(count: libc::c_int, capacity: libc::c_int, groups: *mut libc::gid_t) {
    if let (1.., Ok(len @ 1..)) = (capacity, usize::try_from(count)) {
        // SAFETY: the call has stored that many groups.
        bb_client::restore_groups(unsafe { std::slice::from_raw_parts_mut(groups, len) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn umask_is_read_from_proc() {
        assert_eq!(from_status(b"Name:\tx\nUmask:\t0027\nState:"), Some(0o027));
        // SAFETY: no preconditions. The mask is restored immediately, and nextest runs each test in
        // its own process.
        let mask = unsafe { libc::umask(0o031) };
        assert_eq!(for_create().expect("credentials").umask, 0o031);
        // SAFETY: as above.
        unsafe { libc::umask(mask) };
    }

    #[test]
    fn ids_are_those_of_the_thread() {
        let current = current();
        // SAFETY: no preconditions.
        assert_eq!((current.uid, current.gid), unsafe { (libc::geteuid(), libc::getegid()) });
    }
}
