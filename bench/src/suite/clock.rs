//! Time, and Ctrl-C.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// From here on SIGINT, SIGTERM and SIGHUP are noted, and every wait ends.
pub fn watch_signals() {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&INTERRUPTED))
            .expect("SIGINT, SIGTERM and SIGHUP can be caught");
    }
}

/// Fails once somebody wants us to end.
///
/// # Errors
/// After a signal.
pub fn check() -> Result<(), String> {
    if INTERRUPTED.load(Ordering::Relaxed) { Err("interrupted".to_owned()) } else { Ok(()) }
}

/// Now.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// Between two looks at a process.
#[expect(clippy::disallowed_methods, reason = "a benchmark waits for processes")]
pub fn pause(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}

/// Looks until `good` holds, an error comes, or the time is over.
///
/// # Errors
/// Of `good`, of a signal, and after so many seconds.
pub fn wait(
    what: &str,
    seconds: u64,
    mut good: impl FnMut() -> Result<bool, String>,
) -> Result<(), String> {
    let start = now();
    while !good()? {
        check()?;
        if start.elapsed().as_secs() >= seconds {
            return Err(format!("{what}: not within {seconds} s"));
        }
        pause(20);
    }
    Ok(())
}
