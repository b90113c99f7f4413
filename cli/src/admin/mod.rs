//! `bbadm`: the administrator's commands. The `cluster` commands observe the cluster without a
//! session, so they also work while it is unavailable.

pub mod data;
pub mod device;
mod health;
mod join;
mod json;
mod problem;
mod smart;
mod space;
mod status;
mod table;

use std::process::ExitCode;
use std::time::Duration;

use bb_client::Observer;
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
        AdminCommand::Data { command } => data::run(command, connection),
        AdminCommand::Device { command } => device::run(command, connection.json),
        AdminCommand::Cluster { command: ClusterCommand::Status(what) } => {
            observe(connection, async |rt, observer, connection| {
                status::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Join(what) } => {
            observe(connection, async |rt, observer, connection| {
                join::run(rt, observer, connection, what).await
            })
        }
    }
}

/// Calls `run` with an observer, which connects on first use. `run` returns the exit status.
fn observe(
    connection: &ConnectionArgs,
    run: impl AsyncFnOnce(&Rt, &Observer, &Connection) -> u8,
) -> ExitCode {
    let Some(connection) = &Connection::configure("bbadm", connection) else {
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

/// Reports that no server replied.
fn report_unreachable(connection: &Connection, error: &bb_client::Error) {
    let servers = connection.servers.join(", ");
    let text =
        format!("cannot connect to {servers}: {}{}", client_error(error), connect_hint(error));
    crate::report::error(crate::error::CommandError::new(error.errno(), text));
}
