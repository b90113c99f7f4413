//! Captures the log events and panics of the code under test. An ERROR always needs an operator, so
//! one that no injected fault explains fails the run.

use std::cell::{Cell, RefCell};
use std::fmt::Write;

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    static ERRORS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    static CORRUPTION: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    static PANIC: RefCell<String> = const { RefCell::new(String::new()) };
    static VERBOSE: Cell<bool> = const { Cell::new(false) };
}

/// The maximum number of messages of each kind captured per run.
const ERRORS_MAX: usize = 100;

struct LogCapture;

fn is_reader_warning(metadata: &Metadata<'_>) -> bool {
    *metadata.level() == Level::WARN && metadata.target().starts_with("bb_pgio")
}

struct Text(String);

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        // Writing to a string does not fail.
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}

impl Subscriber for LogCapture {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= if VERBOSE.get() { Level::DEBUG } else { Level::ERROR }
            || is_reader_warning(metadata)
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, event: &Event<'_>) {
        let mut text = Text(format!("{} {}", event.metadata().level(), event.metadata().target()));
        event.record(&mut text);
        if VERBOSE.get() {
            println!("            {}", text.0);
        }
        if is_reader_warning(event.metadata()) && text.0.contains(bb_pgio::CORRUPT_BLOCK_WARNING) {
            CORRUPTION.with_borrow_mut(|damage| {
                if damage.len() < ERRORS_MAX {
                    damage.push(text.0.clone());
                }
            });
        }
        if *event.metadata().level() == Level::ERROR {
            ERRORS.with_borrow_mut(|errors| {
                if errors.len() < ERRORS_MAX {
                    errors.push(text.0);
                }
            });
        }
    }
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Installs the log subscriber and the panic hook for the rest of the process.
pub fn install(verbose: bool) {
    VERBOSE.set(verbose);
    // In tests, a subscriber may already be installed.
    let _ = tracing::subscriber::set_global_default(LogCapture);
    std::panic::set_hook(Box::new(move |info| {
        let backtrace = if verbose {
            format!("\n{}", std::backtrace::Backtrace::force_capture())
        } else {
            String::new()
        };
        PANIC.with_borrow_mut(|panic| *panic = format!("{info}{backtrace}").replace('\n', " | "));
    }));
}

/// Discards everything captured so far.
pub fn clear() {
    ERRORS.with_borrow_mut(Vec::clear);
    CORRUPTION.with_borrow_mut(Vec::clear);
    PANIC.with_borrow_mut(String::clear);
}

/// The captured ERROR messages.
pub fn errors() -> Vec<String> {
    ERRORS.with_borrow(Clone::clone)
}

/// Runs `test`, and discards the ERROR messages that contain `text` and were logged meanwhile.
pub async fn expecting<T>(text: &str, test: impl Future<Output = T>) -> T {
    let before = ERRORS.with_borrow(Vec::len);
    let result = test.await;
    ERRORS.with_borrow_mut(|errors| {
        let later = errors.split_off(before);
        errors.extend(later.into_iter().filter(|line| !line.contains(text)));
    });
    result
}

/// The captured checksum mismatch warnings. Parity hides corrupt blocks from the application, so
/// these warnings are the only sign that a server has mixed up its blocks.
pub fn corrupt_blocks() -> Vec<String> {
    CORRUPTION.with_borrow(Clone::clone)
}

/// Runs `test`, and discards the checksum mismatch warnings that were logged meanwhile.
pub async fn expecting_corruption<T>(test: impl Future<Output = T>) -> T {
    let before = CORRUPTION.with_borrow(Vec::len);
    let result = test.await;
    CORRUPTION.with_borrow_mut(|warnings| warnings.truncate(before));
    result
}

/// The message of the last panic.
pub fn last_panic() -> String {
    PANIC.with_borrow(Clone::clone)
}
