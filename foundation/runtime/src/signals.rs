//! Starts threads that do not receive the application's signals.

use std::mem::MaybeUninit;

/// Synchronous fault signals. They stay unblocked: if blocked, a fault would kill the process
/// without running the application's handler.
const FAULT_SIGNALS: [libc::c_int; 6] =
    [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGTRAP, libc::SIGSYS];

/// Restores the caller's signal mask when dropped.
struct MaskGuard(libc::sigset_t);

impl Drop for MaskGuard {
    fn drop(&mut self) {
        // SAFETY: the set was filled by `pthread_sigmask`.
        unsafe {
            libc::pthread_sigmask(libc::SIG_SETMASK, &raw const self.0, std::ptr::null_mut());
        }
    }
}

/// Runs `start` with asynchronous signals blocked, so that the threads it starts never receive a
/// signal sent to the process. A library must start all its threads this way. Otherwise a signal
/// that the application blocks in order to wait for it would go to one of them, and usually kill
/// the process.
pub fn without_signals<R>(start: impl FnOnce() -> R) -> R {
    let (mut all, mut before) = (MaybeUninit::uninit(), MaybeUninit::uninit());
    // SAFETY: both sets are writable. `all` is filled before use, and `before` is filled by the
    // call, which cannot fail with these arguments.
    let _before = unsafe {
        libc::sigfillset(all.as_mut_ptr());
        for signal in FAULT_SIGNALS {
            libc::sigdelset(all.as_mut_ptr(), signal);
        }
        libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), before.as_mut_ptr());
        MaskGuard(before.assume_init())
    };
    start()
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    fn blocked() -> Vec<libc::c_int> {
        let mut now = MaybeUninit::uninit();
        // SAFETY: `now` is writable, and filled by the call.
        let now: libc::sigset_t = unsafe {
            libc::pthread_sigmask(libc::SIG_SETMASK, std::ptr::null(), now.as_mut_ptr());
            now.assume_init()
        };
        // SAFETY: the set was filled by `pthread_sigmask`.
        let is_blocked =
            |signal: &libc::c_int| unsafe { libc::sigismember(&raw const now, *signal) } == 1;
        (1..=libc::SIGSYS).filter(is_blocked).collect()
    }

    #[test]
    fn new_thread_blocks_all_but_fault_signals() {
        let before = blocked();
        let inside = without_signals(|| {
            thread::scope(|scope| scope.spawn(blocked).join().expect("no panic"))
        });
        assert_eq!(blocked(), before);
        let never = [libc::SIGKILL, libc::SIGSTOP];
        let free = |s: &libc::c_int| !FAULT_SIGNALS.contains(s) && !never.contains(s);
        assert_eq!(inside, (1..=libc::SIGSYS).filter(free).collect::<Vec<_>>());
    }
}
