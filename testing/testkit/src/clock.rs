//! Real time, and waits that end on Ctrl-C.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::Result;

static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Makes SIGINT, SIGTERM and SIGHUP fail every later [`check`] instead of ending the process, so
/// that destructors run.
pub fn watch_signals() {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&INTERRUPTED))
            .expect("these signals can be caught");
    }
}

/// Returns true once a watched signal has arrived.
pub fn interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Fails once a watched signal has arrived.
pub fn check() -> Result<()> {
    if interrupted() { Err("interrupted by a signal".to_owned()) } else { Ok(()) }
}

/// The current time.
#[expect(clippy::disallowed_methods, reason = "real processes take real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// Sleeps.
#[expect(clippy::disallowed_methods, reason = "real processes take real time")]
pub fn pause(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}

/// Polls until `condition` holds. Fails if `condition` fails, on a watched signal, and after
/// `seconds`.
pub fn wait(what: &str, seconds: u64, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let start = now();
    while !condition()? {
        check()?;
        let elapsed = start.elapsed();
        if elapsed.as_secs() >= seconds {
            return Err(format!("timed out after {seconds} s waiting for: {what}"));
        }
        // Short waits end promptly, and long ones leave the CPU to the processes under test.
        pause(if elapsed.as_millis() < 500 { 5 } else { 20 });
    }
    Ok(())
}
