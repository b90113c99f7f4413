//! Applies the [rate limit for warnings](bb_runtime::log_limit) to the server's log, and counts
//! the warnings and errors.

use std::sync::atomic::{AtomicU64, Ordering};

use bb_runtime::Rt;
use bb_runtime::log_limit::{INTERVAL, admit, report_due};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

static ERRORS: AtomicU64 = AtomicU64::new(0);
static WARNINGS: AtomicU64 = AtomicU64::new(0);

/// The numbers of errors and of warnings so far, including the suppressed repeats.
pub(crate) fn counts() -> (u64, u64) {
    (ERRORS.load(Ordering::Relaxed), WARNINGS.load(Ordering::Relaxed))
}

/// The layer that suppresses repeated warnings.
pub struct RateLimit;

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        match *event.metadata().level() {
            Level::ERROR => ERRORS.fetch_add(1, Ordering::Relaxed),
            Level::WARN => WARNINGS.fetch_add(1, Ordering::Relaxed),
            _ => 0,
        };
        admit(event)
    }
}

/// Logs the counts of suppressed warnings soon after they are due, even if the log is quiet.
pub(crate) async fn report_periodically(rt: Rt) {
    loop {
        rt.sleep(INTERVAL / 3).await;
        report_due();
    }
}
