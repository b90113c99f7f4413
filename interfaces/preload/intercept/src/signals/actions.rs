//! The program's signal actions. The kernel has this library's handler in place of some of them,
//! which the program never sees.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize};

use libc::{SA_ONSTACK, SA_RESETHAND, SA_RESTART, SA_SIGINFO, SIG_DFL, SIG_IGN, c_int, sigaction};

use super::{Handler, block_all, change_mask, deferred};
use crate::boundary::{Errno, Result, errno};
use crate::sys::call;

const SIGNAL_MAX: c_int = 64;
/// The flags in which the kernel's action may differ from the program's.
const REPLACED_FLAGS: c_int = SA_SIGINFO | SA_ONSTACK | SA_RESTART | SA_RESETHAND;

/// The part of the program's action that the kernel lacks.
struct Replaced {
    handler: AtomicUsize,
    flags: AtomicI32,
}

static REPLACED: [Replaced; SIGNAL_MAX as usize + 1] =
    [const { Replaced { handler: AtomicUsize::new(SIG_DFL), flags: AtomicI32::new(0) } }; _];
static IS_CATCHING: AtomicBool = AtomicBool::new(false);
static IS_LOCKED: AtomicBool = AtomicBool::new(false);

fn replaced(signal: c_int) -> &'static Replaced {
    &REPLACED[signal.cast_unsigned() as usize]
}

fn own_handler() -> usize {
    (super::handle as *const ()).expose_provenance()
}

/// True for a signal that can be caught, and whose default action ends the process.
pub const fn is_fatal(signal: c_int) -> bool {
    let is_other =
        matches!(signal, libc::SIGKILL | libc::SIGCHLD..=libc::SIGURG | libc::SIGWINCH | 32 | 33);
    matches!(signal, 1..=SIGNAL_MAX) && !is_other
}

/// Serializes changes. Handlers change actions too, so none may run on this thread meanwhile.
fn locked<T>(call: impl FnOnce() -> T) -> T {
    let mask = block_all();
    while IS_LOCKED.swap(true, Acquire) {
        std::thread::yield_now();
    }
    let result = call();
    IS_LOCKED.store(false, Release);
    change_mask(libc::SIG_SETMASK, mask);
    result
}

pub fn reset_after_fork() {
    IS_LOCKED.store(false, Release);
}

pub const fn default_action() -> sigaction {
    // SAFETY: zeros are the default action, without flags or a mask.
    unsafe { std::mem::zeroed() }
}

fn next_sigaction(signal: c_int, new: Option<&sigaction>) -> Result<sigaction> {
    let mut old = default_action();
    // SAFETY: these are the function's types.
    let status: c_int = unsafe { next!(sigaction(signal, new, &raw mut old)) };
    if status == 0 { Ok(old) } else { Err(Errno(errno())) }
}

pub fn find_next_sigaction() {
    let _ = next_sigaction(libc::SIGTERM, None);
}

/// True for a handler that reports a crash, but has no stack to run on after a stack overflow. A
/// handler that resumes the program, as in a virtual machine, may depend on the thread's stack.
const fn needs_stack(signal: c_int, flags: c_int) -> bool {
    let reports = flags & SA_SIGINFO == 0 || flags & SA_RESETHAND != 0;
    signal == libc::SIGSEGV && flags & SA_ONSTACK == 0 && reports
}

/// The action that the kernel gets in place of the program's, if they differ.
fn replacement(signal: c_int, action: &sigaction) -> Option<sigaction> {
    let flags = action.sa_flags;
    let added = match action.sa_sigaction {
        handler if handler == SIG_IGN || handler == own_handler() => return None,
        SIG_DFL => SA_ONSTACK | SA_RESTART,
        _ if needs_stack(signal, flags) => SA_ONSTACK,
        // The default action would come back without a call of this library.
        _ if flags & SA_RESETHAND != 0 || signal == libc::SIGABRT => 0,
        _ if deferred::SIGNALS.contains(&signal) => 0,
        _ => return None,
    };
    let sa_flags = flags & !SA_RESETHAND | SA_SIGINFO | added;
    Some(sigaction { sa_sigaction: own_handler(), sa_flags, ..*action })
}

fn exchange_locked(signal: c_int, new: Option<&sigaction>) -> Result<sigaction> {
    let Replaced { handler, flags } = replaced(signal);
    let before = (handler.load(Relaxed), flags.load(Relaxed));
    let own = new.filter(|_| IS_CATCHING.load(Relaxed)).and_then(|new| replacement(signal, new));
    if let Some(new) = new.filter(|_| own.is_some()) {
        flags.store(new.sa_flags & REPLACED_FLAGS, Relaxed);
        handler.store(new.sa_sigaction, Release);
    }
    let mut old = next_sigaction(signal, own.as_ref().or(new))?;
    if old.sa_sigaction == own_handler() {
        (old.sa_sigaction, old.sa_flags) = (before.0, old.sa_flags & !REPLACED_FLAGS | before.1);
    }
    Ok(old)
}

/// sigaction(2), as the program sees it.
pub fn exchange(signal: c_int, new: Option<&sigaction>) -> Result<sigaction> {
    if !is_fatal(signal) {
        return next_sigaction(signal, new);
    }
    locked(|| exchange_locked(signal, new))
}

/// Replaces an action that was set without this library.
fn catch(signal: c_int) {
    if let Ok(action) = next_sigaction(signal, None)
        && replacement(signal, &action).is_some()
    {
        let _ = exchange_locked(signal, Some(&action));
    }
}

pub fn catch_all() {
    locked(|| {
        if !IS_CATCHING.swap(true, Relaxed) {
            (1..=SIGNAL_MAX).filter(|signal| is_fatal(*signal)).for_each(catch);
        }
    });
}

/// Runs a function of the C library that sets a handler by itself, and returns the old one.
pub fn set_through(signal: c_int, set: impl FnOnce() -> usize) -> usize {
    if !is_fatal(signal) {
        return set();
    }
    let (before, old) = (replaced(signal).handler.load(Relaxed), set());
    if IS_CATCHING.load(Relaxed) {
        locked(|| catch(signal));
    }
    if old == own_handler() { before } else { old }
}

/// Follows a call of siginterrupt(3).
pub fn note_restart(signal: c_int, restarts: bool) {
    if is_fatal(signal) {
        let (flags, restart) = (&replaced(signal).flags, if restarts { SA_RESTART } else { 0 });
        locked(|| flags.store(flags.load(Relaxed) & !SA_RESTART | restart, Relaxed));
    }
}

pub fn stop_ignoring(signal: c_int) {
    if next_sigaction(signal, None).is_ok_and(|action| action.sa_sigaction == SIG_IGN) {
        let _ = exchange(signal, Some(&default_action()));
    }
}

/// Gives the kernel the default action, also if a sanitizer intercepts `sigaction`.
pub fn restore_default(signal: c_int) {
    let action = [0_u64; 4];
    let _ = call!(SYS_rt_sigaction, signal, action.as_ptr(), 0, size_of::<u64>());
}

pub fn has_handler(signal: c_int) -> bool {
    replaced(signal).handler.load(Acquire) != SIG_DFL
}

/// True if the program's handler runs on an alternate stack that it has not asked for.
pub fn borrows_stack(signal: c_int) -> bool {
    needs_stack(signal, replaced(signal).flags.load(Relaxed))
}

/// The handler for one delivery, which has the effect of `SA_RESETHAND`.
pub fn take_handler(signal: c_int) -> Option<Handler> {
    let Replaced { handler, flags } = replaced(signal);
    let is_once = flags.load(Relaxed) & SA_RESETHAND != 0;
    let address = if is_once { handler.swap(SIG_DFL, Acquire) } else { handler.load(Acquire) };
    // SAFETY: the program has passed the address as a handler, and `SIG_DFL` is null.
    unsafe { std::mem::transmute::<usize, Option<Handler>>(address) }
}
