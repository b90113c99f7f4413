//! Defers termination signals, so that an interrupted format can remove what it has made.

use std::sync::atomic::{AtomicI32, Ordering};

/// The deferred signal, or 0.
static RECEIVED: AtomicI32 = AtomicI32::new(0);

extern "C" fn note(signal: i32) {
    RECEIVED.store(signal, Ordering::Relaxed);
}

/// Defers SIGHUP, SIGINT and SIGTERM until it is dropped.
pub(super) struct Interrupt {
    previous: Vec<(i32, libc::sighandler_t)>,
}

impl Interrupt {
    pub fn defer() -> Self {
        RECEIVED.store(0, Ordering::Relaxed);
        let handler = note as extern "C" fn(i32) as libc::sighandler_t;
        let previous = [libc::SIGHUP, libc::SIGINT, libc::SIGTERM].map(|signal| {
            let previous = set_handler(signal, handler);
            // As under nohup(1).
            if previous == libc::SIG_IGN {
                set_handler(signal, previous);
            }
            (signal, previous)
        });
        Self { previous: previous.to_vec() }
    }

    pub fn is_pending(&self) -> bool {
        RECEIVED.load(Ordering::Relaxed) != 0
    }

    /// Ends the process if a signal is pending, as that signal would have.
    pub fn deliver(&self) {
        let signal = RECEIVED.load(Ordering::Relaxed);
        if signal != 0 {
            set_handler(signal, libc::SIG_DFL);
            // SAFETY: raise takes no pointers.
            unsafe { libc::raise(signal) };
            // The first process of a container is immune to the default action.
            std::process::exit(128 + signal);
        }
    }
}

impl Drop for Interrupt {
    fn drop(&mut self) {
        for (signal, handler) in &self.previous {
            set_handler(*signal, *handler);
        }
    }
}

fn set_handler(signal: i32, handler: libc::sighandler_t) -> libc::sighandler_t {
    // SAFETY: the handler is a constant of libc, an earlier handler, or `note`, which only stores
    // to an atomic.
    unsafe { libc::signal(signal, handler) }
}
