//! access(2) for a thread's effective ids without `faccessat2`, which Linux has only since 5.8.
//!
//! The older call checks the real ids. A thread of the server must not take a caller's real uid,
//! because that user could then send signals to the server. The mode bits are no substitute either,
//! because they miss access control lists and the decision of a file server. A short-lived process
//! that shares the server's memory therefore makes the call.

use std::ffi::{CStr, c_int, c_void};
use std::mem::MaybeUninit;

use rustix::fs::Access;
use rustix::process::{getegid, geteuid, getgid, getuid};
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};

use super::root::io_error;
use crate::BfsError;

/// The child's stack of 64 KiB, in units that have a stack's alignment.
const STACK_UNITS: usize = 4096;

struct Question<'a> {
    path: &'a CStr,
    mode: Access,
}

/// Checks the thread's effective credentials against `path`.
pub(super) fn effective_access(path: &CStr, mode: u32) -> Result<(), BfsError> {
    let mut question = Question { path, mode: Access::from_bits_retain(mode) };
    if (getuid(), getgid()) == (geteuid(), getegid()) {
        return Ok(rustix::fs::access(path, question.mode)?);
    }
    let mut stack = [MaybeUninit::<u128>::uninit(); STACK_UNITS];
    let top = stack.as_mut_ptr_range().end;
    // Without an exit signal, no other wait in this process can reap the child.
    let flags = libc::CLONE_VM | libc::CLONE_FILES;
    // SAFETY: the stack and the question stay untouched until the child has ended.
    let child = unsafe { libc::clone(answer, top.cast(), flags, (&raw mut question).cast()) };
    if child < 0 {
        return Err(io_error(&std::io::Error::last_os_error()));
    }
    match wait(child) {
        0 => Ok(()),
        errno => Err(BfsError::Errno(errno)),
    }
}

/// The child. It shares its parent's thread-local storage, so it only makes system calls. Its saved
/// uid stays the server's, which keeps the user from tracing it.
extern "C" fn answer(question: *mut c_void) -> c_int {
    // SAFETY: the parent keeps the question alive, and `sigfillset` initialises the set.
    let question = unsafe {
        // The user must not be able to run the server's signal handlers.
        let mut all = MaybeUninit::<libc::sigset_t>::zeroed();
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), std::ptr::null_mut());
        &*question.cast::<Question<'_>>()
    };
    set_thread_res_gid(getegid(), None, None)
        .and_then(|()| set_thread_res_uid(geteuid(), None, None))
        .and_then(|()| rustix::fs::access(question.path, question.mode))
        .map_or_else(|errno| errno.raw_os_error(), |()| 0)
}

/// Reaps the child and returns its errno, which is `EIO` if the user has killed or stopped it.
fn wait(child: libc::pid_t) -> i32 {
    loop {
        let mut status = 0;
        // SAFETY: `status` is writable.
        if unsafe { libc::waitpid(child, &raw mut status, libc::__WCLONE | libc::WUNTRACED) } < 0 {
            let error = std::io::Error::last_os_error();
            assert_eq!(error.kind(), std::io::ErrorKind::Interrupted, "cannot wait for a child");
        } else if libc::WIFSTOPPED(status) {
            // SAFETY: takes no pointers. The child is not reaped, so the id is still its own.
            unsafe { libc::kill(child, libc::SIGKILL) };
        } else {
            return if libc::WIFEXITED(status) { libc::WEXITSTATUS(status) } else { libc::EIO };
        }
    }
}
