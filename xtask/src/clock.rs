//! Wall-clock time and interrupt handling.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Catches SIGINT, SIGTERM and SIGHUP. After one of them, `check` fails.
pub fn watch_signals() {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&INTERRUPTED))
            .expect("SIGINT, SIGTERM and SIGHUP can be caught");
    }
}

/// Returns true if a signal has been caught.
pub fn interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Fails if a signal has been caught.
pub fn check() -> Result<(), String> {
    if interrupted() { Err("by a signal".to_owned()) } else { Ok(()) }
}

/// Returns the current time.
#[expect(clippy::disallowed_methods, reason = "a developer's tool measures real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// Sleeps between two polls of a process.
#[expect(clippy::disallowed_methods, reason = "a developer's tool waits for processes")]
pub fn pause(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}
