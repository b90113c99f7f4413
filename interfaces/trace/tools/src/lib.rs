//! The tools around the tracer: the trace format, the collector with its probes, the receiver, and
//! the reports. `bbctl trace` is their command line. See docs/users/trace.md.

pub mod collect;
pub mod extents;
pub mod format;
pub mod listen;
pub mod report;
pub mod sink;

mod clock;
mod handshake;

pub use bb_spool::{Event, Operation};

/// A result whose error is a message for the user.
pub type Result<T> = std::result::Result<T, String>;

/// Turns an I/O error into a message such as "cannot read 'x': ...".
fn cannot(doing: &str, path: &std::path::Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("cannot {doing} '{}': {error}", shown(path))
}

fn shown(path: impl AsRef<std::ffi::OsStr>) -> String {
    bb_health::text::path(path.as_ref().as_encoded_bytes())
}
