//! Runs a command in a session, and writes its standard output.

use std::cell::Cell;
use std::fmt::Display;
use std::io::{self, Write};
use std::pin::pin;
use std::rc::Rc;

use bb_runtime::sync::Notify;
use bb_staging::connection::Interfaces;
use bb_staging::session::{Session, executor};
use futures_util::future::{Either, select};

use crate::connection::{Connection, ConnectionArgs};
use crate::error::CommandError;
use crate::output::client_error;
use crate::report;

struct Stdout {
    has_failed: Cell<bool>,
    on_failure: Notify,
}

thread_local! {
    static STDOUT: Rc<Stdout> =
        Rc::new(Stdout { has_failed: Cell::new(false), on_failure: Notify::new() });
}

/// Connects, calls `run` and disconnects. Returns the number of failures, which have all been
/// reported.
pub fn run(
    program: &'static str,
    connection: &ConnectionArgs,
    interfaces: Option<Interfaces>,
    run: impl AsyncFnOnce(&Session) -> u64,
) -> u64 {
    let Some(mut connection) = Connection::configure(program, connection) else { return 1 };
    if let Some(interfaces) = interfaces {
        connection.settings.options.interfaces = interfaces;
    }
    if program == "bbadm" {
        connection.settings.network = connection.network.for_administration();
    }
    run_on(&connection, run)
}

/// Like [`run`], with settings that the caller has prepared.
pub fn run_on(connection: &Connection, run: impl AsyncFnOnce(&Session) -> u64) -> u64 {
    let Ok((executor, ring)) = executor().map_err(report::error) else { return 1 };
    executor.block_on(async {
        let session = Session::connect(&executor, &ring, connection).await;
        let Ok(session) = session.map_err(report::error) else { return 1 };
        // Stop as soon as standard output is closed, as in `bbctl ls | head`.
        let stdout = STDOUT.with(Rc::clone);
        let muted = pin!(stdout.on_failure.notified());
        let failures = match select(pin!(run(&session)), muted).await {
            Either::Left((failures, _)) => failures,
            Either::Right(_) => session.failures(),
        };
        if let Err(error) = session.client.clone().disconnect().await {
            let message = format!(
                "cannot flush buffered writes to the cluster: {}; recently written files may be \
                 incomplete",
                client_error(&error)
            );
            report::error(CommandError::new(error.errno(), message));
            return failures + 1;
        }
        failures + u64::from(has_failed())
    })
}

/// Whether a write to standard output has failed.
pub fn has_failed() -> bool {
    STDOUT.with(|stdout| stdout.has_failed.get())
}

/// Prints a line.
pub fn print(line: impl Display) {
    write(format!("{line}\n").as_bytes());
}

/// With `--json`, prints the object `summary` with the errors that are held.
pub fn print_summary(summary: serde_json::Value) {
    if report::is_json() {
        report::summarize(summary, print);
    }
}

/// Writes to standard output. A failure ends the command, silently for a broken pipe.
pub fn write(bytes: &[u8]) {
    if has_failed() {
        return;
    }
    let mut out = io::stdout().lock();
    let Err(error) = out.write_all(bytes).and_then(|()| out.flush()) else { return };
    STDOUT.with(|stdout| {
        stdout.has_failed.set(true);
        stdout.on_failure.notify_all();
    });
    if error.kind() != io::ErrorKind::BrokenPipe {
        report::error(CommandError::from(error).context("standard output"));
    }
}
