//! Writes the files back before a signal ends the process. See decision 40.
//!
//! Everything that [`handle`] calls is async-signal-safe.

pub mod actions;
pub mod deferred;
pub mod rescue;
pub mod stack;

use std::cell::Cell;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};
use std::time::Duration;

use libc::{c_int, siginfo_t, ucontext_t};

use crate::boundary::{errno, is_inside, set_errno};
use crate::sys::call;

type Handler = unsafe extern "C-unwind" fn(c_int, *mut siginfo_t, *mut ucontext_t);

/// The signals that an instruction can cause.
const FAULTS: [c_int; 6] =
    [libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE, libc::SIGTRAP, libc::SIGSYS];
/// How long a thread leaves the end of the process to the thread that got the first signal.
const PRECEDENCE: Duration = Duration::from_secs(1);

/// The address of glibc's `__abort_msg`, which it sets before it aborts the program itself.
static ABORT_MESSAGE: AtomicPtr<AtomicUsize> = AtomicPtr::new(std::ptr::null_mut());

thread_local! {
    /// The signal whose handler runs on this thread, unless that has left with a jump. Otherwise 0.
    static HANDLING: Cell<c_int> = const { Cell::new(0) };
    static HAS_CALLED_ABORT: Cell<bool> = const { Cell::new(false) };
}

/// Looks up the symbols that a signal handler needs.
pub fn prepare() {
    actions::find_next_sigaction();
    let message = std::ptr::with_exposed_provenance_mut(next_address!(__abort_msg));
    ABORT_MESSAGE.store(message, Ordering::Relaxed);
    stack::provide();
}

/// Starts to catch signals. A process that does not open, write or lock a file is left alone.
pub fn arm() -> crate::Result<()> {
    if !rescue::is_ready() {
        actions::catch_all();
        rescue::start_thread()?;
    }
    Ok(())
}

pub fn reset_after_fork() {
    actions::reset_after_fork();
    rescue::reset_after_fork();
}

/// Notes that this thread is about to call abort(3), which overrides an ignored signal.
pub fn note_abort() {
    HAS_CALLED_ABORT.set(true);
    actions::stop_ignoring(libc::SIGABRT);
}

/// True if the `SIGABRT` that has just arrived comes from abort(3).
fn take_abort() -> bool {
    static SEEN: AtomicUsize = AtomicUsize::new(0);
    // SAFETY: the pointer is null or the address of a word in the C library.
    let message = unsafe { ABORT_MESSAGE.load(Ordering::Relaxed).as_ref() };
    let message = message.map_or(0, |message| message.load(Ordering::Relaxed));
    HAS_CALLED_ABORT.take() | (SEEN.swap(message, Ordering::Relaxed) != message)
}

/// True if this thread runs a signal handler of the program.
pub fn is_in_handler() -> bool {
    let signal = HANDLING.get();
    stack::is_in_use() || signal != 0 && change_mask(libc::SIG_BLOCK, 0) & bit(signal) != 0
}

const fn bit(signal: c_int) -> u64 {
    1 << (signal - 1)
}

/// Changes this thread's signal mask, and returns the old one.
fn change_mask(how: c_int, mask: u64) -> u64 {
    let mut old = 0_u64;
    let _ = call!(SYS_rt_sigprocmask, how, &raw const mask, &raw mut old, size_of::<u64>());
    old
}

/// Blocks all signals but the two that glibc sends between its threads. Returns the old mask.
fn block_all() -> u64 {
    change_mask(libc::SIG_BLOCK, !(bit(32) | bit(33)))
}

/// Sends a signal to this thread again, with its original details.
fn resend(info: &siginfo_t) {
    let (process, thread) = (std::process::id(), call!(SYS_gettid).unwrap_or(0));
    let details = std::ptr::from_ref(info);
    let _ = call!(SYS_rt_tgsigqueueinfo, process, thread, info.si_signo, details)
        .or_else(|_| call!(SYS_tgkill, process, thread, info.si_signo));
}

/// Waits for the write-back, and leaves the signal pending with its default action.
fn prepare_death(info: &siginfo_t) {
    block_all();
    deferred::cancel_all();
    rescue::wait();
    if rescue::belongs_to_another_thread() {
        rescue::sleep(PRECEDENCE);
    }
    actions::restore_default(info.si_signo);
    resend(info);
}

/// Ends the process when the handler returns. A core dump then shows the interrupted code.
///
/// # Safety
/// `context` is the argument of the running handler.
unsafe fn die_on_return(info: &siginfo_t, context: *mut ucontext_t) {
    prepare_death(info);
    // SAFETY: the kernel's mask is the first word of the field.
    unsafe { (&raw mut (*context).uc_sigmask).cast::<u64>().write(!bit(info.si_signo)) };
}

/// False if the interrupted code cannot continue after the signal.
fn is_resumable(info: &siginfo_t) -> bool {
    match info.si_signo {
        libc::SIGABRT => info.si_code != libc::SI_TKILL,
        signal => !(FAULTS.contains(&signal) && info.si_code > 0),
    }
}

/// The handler that the kernel has in place of the program's action.
unsafe extern "C-unwind" fn handle(signal: c_int, info: *mut siginfo_t, context: *mut ucontext_t) {
    let before = errno();
    // SAFETY: the kernel passes valid pointers, and the handler is one that the program has set. A
    // handler with one parameter ignores the other two arguments.
    unsafe {
        let handler = choose_handler(&mut *info, context);
        set_errno(before);
        let Some(handler) = handler else { return };
        let (aborts, outer) = (signal == libc::SIGABRT && take_abort(), HANDLING.replace(signal));
        handler(signal, info, context);
        HANDLING.set(outer);
        if aborts {
            // abort(3) now sets the default action with a call that cannot be intercepted.
            rescue::run();
        }
    }
}

/// Returns the program's handler if it has to run now. Otherwise defers the signal, or has the
/// effect of its default action.
///
/// # Safety
/// `context` is the argument of the running handler.
unsafe fn choose_handler(info: &mut siginfo_t, context: *mut ucontext_t) -> Option<Handler> {
    // SAFETY: the caller's guarantee.
    let die = |info: &siginfo_t| unsafe { die_on_return(info, context) };
    if let Some(first) = deferred::fatal() {
        if !is_resumable(info) || rescue::is_over() {
            die(&first);
        }
        return None;
    }
    let (signal, is_overdue) = (info.si_signo, deferred::is_reminder(info));
    if is_overdue {
        *info = deferred::take_overdue(signal)?;
    }
    // An interrupted call of this library may hold locks that the write-back needs.
    let must_resume = is_inside() && is_resumable(info);
    if actions::has_handler(signal) {
        if must_resume && !is_overdue && deferred::defer_handler(info) {
            return None;
        }
        // Without this library's stack, the kernel could not have started the handler.
        // SAFETY: the caller's guarantee.
        let is_lost = actions::borrows_stack(signal) && unsafe { stack::has_overflowed(context) };
        if let Some(handler) = actions::take_handler(signal).filter(|_| !is_lost) {
            return Some(handler);
        }
    }
    // The first process of a pid namespace ignores such a signal.
    if std::process::id() == 1 && is_resumable(info) {
        return None;
    }
    block_all();
    let is_first = rescue::request(must_resume);
    let waits = must_resume
        && if is_first { deferred::defer_death(info) } else { rescue::belongs_to_another_thread() };
    if !waits {
        die(info);
    }
    None
}
