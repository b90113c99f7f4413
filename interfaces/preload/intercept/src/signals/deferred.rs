//! Holds a signal back until the interrupted call of this library returns, as the kernel does
//! during I/O on a regular file. A timer sends a *reminder* in case the call hangs.

use std::cell::Cell;
use std::sync::atomic::{Ordering, compiler_fence};
use std::time::Duration;

use libc::{c_int, siginfo_t};

use crate::sys::{self, call};

/// The signals whose handlers typically write a last message and exit. Those of profilers and
/// garbage collectors must interrupt at once.
pub const SIGNALS: [c_int; 9] = [
    libc::SIGHUP,
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGTERM,
    libc::SIGALRM,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGXCPU,
    libc::SIGPIPE,
];
/// The longest delay of a handler. It outlasts a failover.
const HANDLER_DELAY_MAX: Duration = Duration::from_secs(8);
/// The interval at which a thread with a fatal signal checks whether the write-back is over.
const DEATH_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Its address marks a reminder.
static REMINDER: u8 = 0;

#[derive(Clone, Copy)]
struct Deferred {
    info: siginfo_t,
    timer: c_int,
}

type Place = Cell<Option<Deferred>>;

thread_local! {
    static HAS_ANY: Cell<bool> = const { Cell::new(false) };
    static HANDLED: [Place; SIGNALS.len()] = const { [const { Cell::new(None) }; _] };
    static FATAL: Place = const { Cell::new(None) };
    static IS_OVERDUE: Cell<bool> = const { Cell::new(false) };
}

fn reminder_value() -> *mut libc::c_void {
    (&raw const REMINDER).cast_mut().cast()
}

pub fn is_reminder(info: &siginfo_t) -> bool {
    // SAFETY: a timer's signal has a value.
    info.si_code == libc::SI_TIMER && unsafe { info.si_value() }.sival_ptr == reminder_value()
}

/// Returns false if the kernel has no timer left.
fn defer(place: &Place, info: &siginfo_t, interval: Duration) -> bool {
    // SAFETY: zeros are a valid event.
    let (mut event, mut timer): (libc::sigevent, c_int) = unsafe { std::mem::zeroed() };
    (event.sigev_notify, event.sigev_signo) = (libc::SIGEV_THREAD_ID, info.si_signo);
    event.sigev_notify_thread_id = call!(SYS_gettid).map_or(0, sys::int);
    event.sigev_value.sival_ptr = reminder_value();
    if call!(SYS_timer_create, libc::CLOCK_MONOTONIC, &raw const event, &raw mut timer).is_err() {
        return false;
    }
    place.set(Some(Deferred { info: *info, timer }));
    HAS_ANY.set(true);
    let times = [sys::timespec(interval); 2];
    let _ = call!(SYS_timer_settime, timer, 0, times.as_ptr(), 0);
    true
}

fn take(place: &Place) -> Option<siginfo_t> {
    let Deferred { info, timer } = place.take()?;
    let _ = call!(SYS_timer_delete, timer);
    Some(info)
}

fn with_place<T>(signal: c_int, call: impl FnOnce(&Place) -> T) -> Option<T> {
    let index = SIGNALS.iter().position(|other| *other == signal)?;
    Some(HANDLED.with(|places| call(&places[index])))
}

/// Defers a signal for which the program has a handler. Returns false if the handler must run now.
pub fn defer_handler(info: &siginfo_t) -> bool {
    // As in the kernel, a signal is pending only once.
    let merge = |place: &Place| place.get().is_some() || defer(place, info, HANDLER_DELAY_MAX);
    !is_overdue() && with_place(info.si_signo, merge) == Some(true)
}

/// Defers the signal that ends the process. Returns false if that is not possible.
pub fn defer_death(info: &siginfo_t) -> bool {
    FATAL.with(|place| defer(place, info, DEATH_CHECK_INTERVAL))
}

/// The deferred signal that ends the process.
pub fn fatal() -> Option<siginfo_t> {
    FATAL.get().map(|deferred| deferred.info)
}

/// The signal for which a reminder has arrived, unless it was delivered meanwhile.
pub fn take_overdue(signal: c_int) -> Option<siginfo_t> {
    with_place(signal, take)?.inspect(|_| IS_OVERDUE.set(true))
}

/// True if the current call has already delayed a signal for as long as it may.
pub fn is_overdue() -> bool {
    IS_OVERDUE.get()
}

/// Drops this thread's deferred signals. The caller has blocked all signals.
pub fn cancel_all() {
    HANDLED.with(|places| places.iter().for_each(|place| _ = take(place)));
    if let Some(info) = FATAL.with(take) {
        // A pending reminder would take the place of the real signal.
        let (mask, now) = (super::bit(info.si_signo), sys::timespec(Duration::ZERO));
        let _ = call!(SYS_rt_sigtimedwait, &raw const mask, 0, &raw const now, size_of::<u64>());
    }
}

/// Ends the process if this thread has deferred a fatal signal.
pub fn deliver_fatal() {
    if let Some(info) = fatal() {
        super::prepare_death(&info);
        super::change_mask(libc::SIG_UNBLOCK, super::bit(info.si_signo));
    }
}

/// Delivers the deferred signals. The thread has left this library.
#[inline]
pub fn deliver() {
    compiler_fence(Ordering::SeqCst);
    if HAS_ANY.get() {
        deliver_all();
    }
}

#[cold]
fn deliver_all() {
    deliver_fatal();
    // All become pending before the first handler runs, which may not return.
    let mask = super::block_all();
    HAS_ANY.set(false);
    IS_OVERDUE.set(false);
    HANDLED.with(|places| places.iter().filter_map(take).for_each(|info| super::resend(&info)));
    super::change_mask(libc::SIG_SETMASK, mask);
}
