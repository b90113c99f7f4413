//! Prints results and errors, as text or as JSON.

use std::ffi::OsString;
use std::io::{self, Write};
use std::sync::OnceLock;

use bb_runtime::journal;
use bb_server::daemon::{DaemonError, ErrorReport};
use serde_json::json;
use tracing::Level;

/// The errno of the first failed call of [`print`].
static FAILURE: OnceLock<i32> = OnceLock::new();

/// Like `println!`, which would panic at a closed pipe.
macro_rules! outln {
    ($($argument:tt)*) => {
        $crate::output::print((format!($($argument)*) + "\n").as_bytes())
    };
}
pub(crate) use outln;

/// Writes to standard output. [`finish`] reports a failure, so that no command ends halfway.
pub fn print(text: &[u8]) {
    if let Err(error) = io::stdout().write_all(text) {
        FAILURE.get_or_init(|| error.raw_os_error().unwrap_or(libc::EIO));
    }
}

/// Fails if output was lost, unless its reader had closed the pipe.
pub fn finish() -> Result<(), DaemonError> {
    let Some(&errno) = FAILURE.get().filter(|errno| **errno != libc::EPIPE) else { return Ok(()) };
    let error = io::Error::from_raw_os_error(errno);
    Err(DaemonError::Os { context: "cannot write to standard output", error })
}

/// Prints one line of JSON.
pub fn print_json(value: &impl serde::Serialize) {
    // A closed output must not end a format halfway, or stop a server.
    let _ = serde_json::to_string(value).map(|line| writeln!(std::io::stdout(), "{line}"));
}

pub fn print_json_error(error: &ErrorReport) {
    print_json(&json!({ "error": error }));
}

pub fn print_error(text: &str) {
    text.lines().for_each(|line| print_line(Level::ERROR, line));
}

pub fn print_warning(text: &str) {
    print_line(Level::WARN, &format!("warning: {text}"));
}

fn print_line(level: Level, text: &str) {
    if journal::is_stderr() {
        let _ = journal::Writer(level).write_all(format!("{text}\n").as_bytes());
    } else {
        let _ = writeln!(std::io::stderr(), "bbd: {text}");
    }
}

/// Reports a command line that clap rejected, and exits. `--help` and `--version` print text.
pub fn exit_with_usage(error: &clap::Error) -> ! {
    let is_json = |argument: OsString| argument == "--json";
    if error.use_stderr() && std::env::args_os().take_while(|one| one != "--").any(is_json) {
        let text = error.to_string();
        let summary = text.split("\n\n").next().unwrap_or_default();
        let message = summary.trim_start_matches("error: ").trim_end().to_owned();
        print_json_error(&ErrorReport { message, errno: None, path: None });
    }
    error.exit()
}
