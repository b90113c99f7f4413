//! fork(2) handlers. They ensure that the child finds the locks free and does not use the parent's
//! connection.
//!
//! The library's two locks are taken before a fork, so that no other thread holds them when the
//! child is created. Both are only ever held briefly, so this adds no noticeable delay.

use std::cell::UnsafeCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{MutexGuard, Once, RwLockWriteGuard};

use crate::fd_table::{self, FdTable};
use crate::library::{self, State};

type HeldLocks = (RwLockWriteGuard<'static, FdTable>, MutexGuard<'static, State>);

/// Holds the lock guards between the handlers of one fork. Only the thread that holds the locks
/// accesses it.
struct ForkGuards(UnsafeCell<Option<HeldLocks>>);

// SAFETY: only the thread that holds the table lock accesses the cell, after taking the lock and
// before releasing it.
unsafe impl Sync for ForkGuards {}

static FORK_GUARDS: ForkGuards = ForkGuards(UnsafeCell::new(None));

static FORKS: AtomicU64 = AtomicU64::new(0);

/// The number of forks so far.
pub fn count() -> u64 {
    FORKS.load(Ordering::Acquire)
}

/// Registers the fork handlers, once.
pub fn register_handlers() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: the three functions have the right signature and live as long as the library.
        unsafe { libc::pthread_atfork(Some(before), Some(in_parent), Some(in_child)) };
    });
}

unsafe extern "C" fn before() {
    FORKS.fetch_add(1, Ordering::AcqRel);
    // This is the lock order everywhere.
    let held = (fd_table::lock(), library::state());
    // SAFETY: this thread holds the lock on the table.
    unsafe { *FORK_GUARDS.0.get() = Some(held) };
}

unsafe extern "C" fn in_parent() {
    // SAFETY: this thread still holds the lock.
    drop(unsafe { (*FORK_GUARDS.0.get()).take() });
}

unsafe extern "C" fn in_child() {
    // SAFETY: this is the only thread, and it inherited the lock from the forking thread.
    let held = unsafe { (*FORK_GUARDS.0.get()).take() };
    if let Some((mut table, mut state)) = held {
        library::reset_after_fork(&mut state);
        table.reset_after_fork();
    }
}
