//! Applies the [rate limit for warnings](bb_runtime::log_limit) to the server's log.

use bb_runtime::Rt;
use bb_runtime::log_limit::{INTERVAL, admit, report_due};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The layer that suppresses repeated warnings.
pub struct RateLimit;

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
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
