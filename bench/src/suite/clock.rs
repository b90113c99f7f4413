//! Wall-clock time, polling and interrupt handling.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Catches SIGINT, SIGTERM and SIGHUP. After one of them, [`check`] and [`wait`] fail.
pub fn watch_signals() {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&INTERRUPTED))
            .expect("SIGINT, SIGTERM and SIGHUP can be caught");
    }
}

/// Checks for an interrupt.
///
/// # Errors
/// Fails if a signal has been caught.
pub fn check() -> Result<(), String> {
    if INTERRUPTED.load(Ordering::Relaxed) { Err("interrupted".to_owned()) } else { Ok(()) }
}

/// Returns the current time.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// Sleeps between two polls of a process.
#[expect(clippy::disallowed_methods, reason = "a benchmark waits for processes")]
pub fn pause(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}

/// Polls until `condition` returns true.
///
/// # Errors
/// Fails if `condition` fails, a signal is caught, or `seconds` have passed.
pub fn wait(
    what: &str,
    seconds: u64,
    mut good: impl FnMut() -> Result<bool, String>,
) -> Result<(), String> {
    let start = now();
    while !good()? {
        check()?;
        if start.elapsed().as_secs() >= seconds {
            return Err(format!("{what}: timed out after {seconds} s"));
        }
        pause(20);
    }
    Ok(())
}
