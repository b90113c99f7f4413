//! `bbadm`: the administrator's commands. The `cluster` commands observe the cluster without a
//! session, so they also work while it is unavailable.

pub mod arguments;
pub mod auto_prestage;
pub mod availability;
pub mod bug_report;
pub mod data;
pub mod device;
pub mod dispatch;
pub mod domain;
pub mod drain;
pub mod eject;
pub mod events;
pub(crate) mod flush;
pub(crate) mod health;
pub mod ime_monitor;
mod join;
mod json;
pub mod lost;
mod moment;
mod node_name;
pub mod qos;
pub mod quota;
pub mod rebalance;
mod rebuild_space;
pub(crate) mod rebuild_wait;
pub mod restore_quorum;
pub mod scrub;
mod scrub_output;
mod setting_value;
pub mod settings;
mod status;
pub mod stop;
mod table;
pub mod top;
pub mod trees;
pub mod unmap;
pub mod usage;

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use bb_client::{ClusterView, Observer};
use bb_instances::admin::POLL_TIMEOUT;
use bb_runtime::Rt;

use crate::FAILED;
use crate::connection::{Connection, ConnectionArgs};
use crate::output::{client_error, connect_hint};

/// Upper limit on `--timeout`: a status query must report an unreachable cluster promptly.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// Parses the seconds between two polls.
fn parse_interval(text: &str) -> Result<f64, String> {
    let seconds: f64 =
        text.parse().map_err(|_| "expected a number of seconds, such as 2 or 0.5")?;
    if (0.1..=86_400.0).contains(&seconds) {
        Ok(seconds)
    } else {
        Err("the interval must be between 0.1 and 86400 seconds".to_owned())
    }
}

/// Calls `run` with an observer, which connects on first use. `run` returns the exit status.
fn observe(
    connection: &ConnectionArgs,
    run: impl AsyncFnOnce(&Rt, &Observer, &Connection) -> u8,
) -> ExitCode {
    observe_as("bbadm", connection, run)
}

/// Like [`observe`], for another name of the program.
pub(crate) fn observe_as(
    program: &'static str,
    connection: &ConnectionArgs,
    run: impl AsyncFnOnce(&Rt, &Observer, &Connection) -> u8,
) -> ExitCode {
    let Some(connection) = &Connection::configure(program, connection) else {
        return ExitCode::from(FAILED);
    };
    match connection.observer() {
        Ok((executor, observer)) => {
            let rt = executor.rt();
            ExitCode::from(executor.block_on(async { run(&rt, &observer, connection).await }))
        }
        Err(error) => {
            crate::report::error(error);
            ExitCode::from(FAILED)
        }
    }
}

/// Polls a cluster that may still be starting. Reports the failure if no server replies.
async fn first_view(rt: &Rt, observer: &Observer, connection: &Connection) -> Option<ClusterView> {
    first_reply(rt, observer, connection, async || observer.poll(POLL_TIMEOUT).await).await
}

/// Like [`first_view`], for any query of `observer`.
pub(crate) async fn first_reply<T>(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    query: impl AsyncFn() -> bb_client::Result<T>,
) -> Option<T> {
    let deadline = rt.now() + connection.connect_timeout().min(CONNECT_TIMEOUT_MAX);
    loop {
        match query().await {
            Ok(reply) => return Some(reply),
            Err(error) if rt.now() >= deadline || observer.spans_clusters() => {
                report_unreachable(connection, &error);
                return None;
            }
            Err(_) => rt.sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Prints a command's result, and returns its exit status.
fn print_result(text: impl std::fmt::Display) -> u8 {
    if writeln!(std::io::stdout(), "{text}").is_ok() { 0 } else { FAILED }
}

/// Reports that no server replied.
fn report_unreachable(connection: &Connection, error: &bb_client::Error) {
    let servers = connection.servers.join(", ");
    let text =
        format!("cannot connect to {servers}: {}{}", client_error(error), connect_hint(error));
    crate::report::error(crate::error::CommandError::connection(error.errno(), text));
}

/// Reports that a forced command has made data unreadable, and returns the exit status for that.
fn report_loss(loss: &str) -> u8 {
    let text = format!(
        "{loss}; `bbadm cluster lost` lists the damage, and `bbd salvage` can copy blocks from \
         devices that are still readable"
    );
    crate::report::error(crate::error::CommandError::new(libc::EIO, text));
    health::HealthState::Degraded.exit_code()
}
