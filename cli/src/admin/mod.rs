//! `bbadm`: the administrator's commands. The `cluster` commands observe the cluster without a
//! session, so they also work while it is unavailable.

pub mod auto_prestage;
pub mod availability;
pub mod data;
pub mod device;
pub mod drain;
pub mod eject;
mod flush;
mod health;
pub mod ime_monitor;
mod join;
mod json;
pub mod lost;
mod node_name;
mod rebuild_wait;
pub mod restore_quorum;
pub mod scrub;
mod scrub_output;
mod setting_value;
pub mod settings;
mod status;
mod table;
pub mod top;
pub mod unmap;

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use bb_client::{ClusterView, Observer};
use bb_runtime::Rt;

use crate::arguments::{AdminCommand, Bbadm, ClusterCommand, ConnectionArgs};
use crate::connection::Connection;
use crate::output::{client_error, connect_hint};
use crate::{FAILED, documents};

/// How long to wait for one server's status. The server replies from memory, so this can be short.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a `bbadm` command.
pub fn bbadm(arguments: &Bbadm) -> ExitCode {
    crate::warnings::print_as("bbadm");
    let connection = &arguments.connection;
    match &arguments.command {
        AdminCommand::Man => documents::man::<Bbadm>(),
        AdminCommand::Completions { shell } => documents::completions::<Bbadm>(*shell, "bbadm"),
        AdminCommand::Top(what) => observe(connection, async |rt, observer, connection| {
            top::run(rt, observer, connection, what).await
        }),
        AdminCommand::Health(what) => observe(connection, async |rt, observer, connection| {
            availability::run(rt, observer, connection, what).await
        }),
        AdminCommand::Data { command } => data::run(command, connection),
        AdminCommand::Device { command } => device::run(command, connection),
        AdminCommand::Cluster { command: ClusterCommand::Status(what) } => {
            observe(connection, async |rt, observer, connection| {
                status::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Eject(what) } => {
            observe(connection, async |rt, observer, connection| {
                eject::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Drain(what) } => {
            observe(connection, async |rt, observer, connection| {
                drain::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::RestoreQuorum(what) } => {
            observe(connection, async |rt, observer, connection| {
                restore_quorum::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Scrub(what) } => {
            observe(connection, async |rt, observer, connection| {
                scrub::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Lost(what) } => {
            observe(connection, async |_, observer, connection| {
                lost::run(observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Join(what) } => {
            observe(connection, async |rt, observer, connection| {
                join::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Get(what) } => {
            observe(connection, async |rt, observer, connection| {
                settings::get(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Set(what) } => {
            observe(connection, async |rt, observer, connection| {
                settings::set(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Flush } => observe(connection, flush::run),
        AdminCommand::Cluster { command: ClusterCommand::AutoPrestage(what) } => {
            auto_prestage::run(what, connection)
        }
        AdminCommand::Cluster { command: ClusterCommand::Unmap(what) } => {
            observe(connection, async |rt, observer, connection| {
                unmap::run(rt, observer, connection, what).await
            })
        }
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
    let prepared = bb_client::executor().and_then(|(executor, ring)| {
        let (servers, options) = (&connection.servers, &connection.options);
        let observer =
            Observer::with_authentication(&executor, &ring, servers, &options.host, &options.auth)?;
        Ok((executor, observer))
    });
    match prepared {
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
    let deadline = rt.now() + connection.connect_timeout().min(status::CONNECT_TIMEOUT_MAX);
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
    crate::report::error(crate::error::CommandError::new(error.errno(), text));
}
