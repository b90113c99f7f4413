//! Prints the client library's notices, and its warnings about rails, on standard error.

use std::io::Write;
use std::sync::{Mutex, PoisonError};

use bb_runtime::log_limit;
use indicatif::{ProgressBar, WeakProgressBar};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

/// The progress bar that a warning must not be mixed into.
static BAR: Mutex<Option<WeakProgressBar>> = Mutex::new(None);

/// Makes warnings appear above `bar` for as long as it exists.
pub fn print_above(bar: &ProgressBar) {
    *BAR.lock().unwrap_or_else(PoisonError::into_inner) = Some(bar.downgrade());
}

/// Hides the progress bar while `print` runs. Calls may nest.
pub fn above_bar(print: impl FnOnce()) {
    let slot = || BAR.lock().unwrap_or_else(PoisonError::into_inner);
    let bar = slot().take().and_then(|bar| bar.upgrade());
    match bar.filter(|bar| !bar.is_finished()) {
        Some(bar) => {
            bar.suspend(print);
            print_above(&bar);
        }
        None => print(),
    }
}

struct Printer {
    program: &'static str,
}

impl<S: Subscriber> Layer<S> for Printer {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        log_limit::admit(event)
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let line = format!("{}: warning: {}\n", self.program, log_limit::line(event));
        // Standard error may be closed.
        let print = || drop(std::io::stderr().write_all(line.as_bytes()));
        above_bar(print);
    }
}

extern "C" fn report_suppressed() {
    log_limit::report_all();
}

/// Installs the printer, unless the process already has a tracing subscriber.
pub fn print_as(program: &'static str) {
    let mut targets = Targets::new().with_target(bb_client::RAILS_LOG_TARGET, Level::WARN);
    if bb_client::notices_enabled() {
        targets = targets.with_target(bb_client::NOTICE_TARGET, Level::WARN);
    }
    if tracing_subscriber::registry().with(Printer { program }).with(targets).try_init().is_ok() {
        // SAFETY: the function lives as long as the program.
        unsafe { libc::atexit(report_suppressed) };
    }
}
