//! Reports errors as text on standard error and, with `--json`, as JSON. The state is global
//! because errors occur before a session exists, and even before the command line is parsed.

use std::ffi::OsString;
use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bb_hosted::json::error::{ErrorLine, ErrorReport};
use bb_staging::events::{self, Listener, Meter};
use clap::Parser;
use clap::error::ErrorKind;
use serde_json::{Value, json};

use crate::error::CommandError;
use crate::progress::ProgressMeter;
use crate::warnings::above_bar;
use crate::{FAILED, USAGE};

struct Reporter {
    program: &'static str,
    json: bool,
    /// Standard output carries file contents, so JSON goes to standard error.
    stdout_reserved: bool,
    /// The errors for the summary, if the command will print one.
    held: Option<Vec<CommandError>>,
}

static REPORTER: Mutex<Reporter> =
    Mutex::new(Reporter { program: "", json: false, stdout_reserved: false, held: None });

fn reporter() -> MutexGuard<'static, Reporter> {
    REPORTER.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Reporter {
    /// A write error is ignored, because the exit status already reports a failure.
    fn print_json(&self, error: &CommandError) {
        let line = format!("{}\n", json!(ErrorLine { error: error.to_report() }));
        let _ = if self.stdout_reserved {
            io::stderr().write_all(line.as_bytes())
        } else {
            io::stdout().write_all(line.as_bytes())
        };
    }
}

/// Prints the events of the libraries.
struct Terminal;

impl Listener for Terminal {
    fn failure(&self, failure: CommandError) {
        above_bar(|| error(failure));
    }

    fn warning(&self, text: &str) {
        above_bar(|| warning(text));
    }

    fn waiting(&self, text: &str) {
        let program = reporter().program;
        above_bar(|| to_stderr(format_args!("{program}: {text}\n")));
    }

    fn shows_progress(&self) -> bool {
        ProgressMeter::is_wanted()
    }

    fn meter(&self, label: &'static str) -> Box<dyn Meter> {
        Box::new(ProgressMeter::new(label))
    }
}

/// Whether `--json` was given.
pub(crate) fn is_json() -> bool {
    reporter().json
}

/// Parses the command line and calls `run` with it.
pub fn main<C: Parser>(program: &'static str, run: impl FnOnce(&C) -> ExitCode) -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    // The parser returns no options after a usage error.
    let json = words.iter().skip(1).take_while(|word| *word != "--").any(|word| word == "--json");
    *reporter() = Reporter { program, json, stdout_reserved: false, held: None };
    events::set_listener(&Terminal);
    let status = match C::try_parse_from(words) {
        Ok(arguments) => run(&arguments),
        Err(error) if json && error.use_stderr() => {
            let _ = error.print();
            reporter().print_json(&CommandError::from(usage_message(&error)).into_usage());
            ExitCode::from(USAGE)
        }
        Err(error) => error.exit(),
    };
    // Errors are still held if the command ended before its summary.
    let mut reporter = reporter();
    for error in reporter.held.take().unwrap_or_default() {
        reporter.print_json(&error);
    }
    status
}

/// Sets the name that prefixes errors, for a program that does not use [`main`].
pub(crate) fn set_program(program: &'static str) {
    reporter().program = program;
    events::set_listener(&Terminal);
}

/// The parser's message on one line, without the usage text.
pub(crate) fn usage_message(error: &clap::Error) -> String {
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return "a subcommand is required; see --help".to_owned();
    }
    let text = error.render().to_string();
    let first = text.trim_start_matches("error: ").lines().take_while(|line| !line.is_empty());
    first.map(str::trim).collect::<Vec<_>>().join(" ")
}

/// Reports an error. The caller decides on the exit status.
pub(crate) fn error(error: impl Into<CommandError>) {
    let (error, mut reporter) = (error.into(), reporter());
    if !(reporter.json && reporter.stdout_reserved) {
        // Standard error may be closed.
        let _ = writeln!(io::stderr(), "{}: {error}", reporter.program);
    }
    if let Some(held) = &mut reporter.held {
        held.push(error);
    } else if reporter.json {
        reporter.print_json(&error);
    }
}

/// Reports a usage error, and returns the exit status.
pub(crate) fn usage_error(mistake: impl Into<CommandError>) -> u8 {
    error(mistake.into().into_usage());
    USAGE
}

/// Prints a warning on standard error. It does not affect the exit status.
pub(crate) fn warning(text: impl Display) {
    let program = reporter().program;
    let _ = writeln!(io::stderr(), "{program}: warning: {text}");
}

/// Writes to standard error. Unlike `eprint!`, it does not panic at a closed pipe.
pub(crate) fn to_stderr(text: impl Display) {
    let _ = write!(io::stderr(), "{text}");
}

/// Sends all JSON to standard error, so that it cannot mix with file contents.
pub(crate) fn reserve_stdout() {
    reporter().stdout_reserved = true;
}

/// Holds the JSON form of later errors for [`summarize`]. Scripts parse the output of a command
/// with a summary as one document, even after a failure.
pub(crate) fn hold_errors() {
    let mut reporter = reporter();
    reporter.held = reporter.json.then(Vec::new);
}

/// The messages of the errors that are held.
pub(crate) fn held_messages() -> Vec<String> {
    reporter().held.iter().flatten().map(ToString::to_string).collect()
}

/// If there are `failures`, adds the keys `error` for the first one and `failures` for all.
pub(crate) fn add_failures(summary: &mut Value, failures: &[CommandError]) {
    let reports: Vec<ErrorReport> = failures.iter().map(CommandError::to_report).collect();
    if let Some(first) = reports.first() {
        summary["error"] = json!(first);
        summary["failures"] = json!(reports);
    }
}

/// Passes the object `summary` to `print`, unless standard output is reserved. It gains the errors
/// that are held.
pub(crate) fn summarize(mut summary: Value, print: impl FnOnce(Value)) {
    let (held, stdout_reserved) = {
        let mut reporter = reporter();
        (reporter.held.take().unwrap_or_default(), reporter.stdout_reserved)
    };
    add_failures(&mut summary, &held);
    if stdout_reserved {
        let _ = io::stderr().write_all(format!("{summary}\n").as_bytes());
    } else {
        print(summary);
    }
}

/// Reports an error, and returns the exit status.
pub(crate) fn status_of(result: Result<(), CommandError>) -> ExitCode {
    result.map_err(error).map_or(ExitCode::from(FAILED), |()| ExitCode::SUCCESS)
}
