//! Starts the command that the command line of `bbadm` selects.

use std::process::ExitCode;

use super::arguments::{AdminCommand, Bbadm, ClusterCommand};
use super::{
    auto_prestage, availability, bug_report, data, device, domain, drain, eject, events, flush,
    join, lost, observe, qos, quota, rebalance, restore_quorum, scrub, settings, status, stop, top,
    trees, unmap, usage,
};
use crate::documents;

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
        AdminCommand::Events(what) => observe(connection, async |rt, observer, connection| {
            events::run(rt, observer, connection, what).await
        }),
        AdminCommand::Report(what) => bug_report::run(what, connection),
        AdminCommand::Qos { command } => qos::as_admin(command, connection),
        AdminCommand::Quota { command } => quota::run(command, connection),
        AdminCommand::Usage(what) => observe(connection, async |rt, observer, connection| {
            usage::run(rt, observer, connection, what).await
        }),
        AdminCommand::Data { command } => data::run("bbadm", command, connection, None),
        AdminCommand::Device { command } => device::run(command, connection),
        AdminCommand::Status(what)
        | AdminCommand::Cluster { command: ClusterCommand::Status(what) } => {
            observe(connection, async |rt, observer, connection| {
                status::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Eject(what) } => {
            observe(connection, async |rt, observer, connection| {
                eject::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Domain { command } } => {
            observe(connection, async |rt, observer, connection| {
                domain::run(rt, observer, connection, command).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Stop(what) } => {
            observe(connection, async |rt, observer, connection| {
                stop::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Drain(what) } => {
            observe(connection, async |rt, observer, connection| {
                drain::run(rt, observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Rebalance(what) } => {
            observe(connection, async |rt, observer, connection| {
                rebalance::run(rt, observer, connection, what).await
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
        AdminCommand::Cluster { command: ClusterCommand::Trees(what) } => {
            observe(connection, async |_, observer, connection| {
                trees::run(observer, connection, what).await
            })
        }
        AdminCommand::Cluster { command: ClusterCommand::Unmap(what) } => {
            observe(connection, async |rt, observer, connection| {
                unmap::run(rt, observer, connection, what).await
            })
        }
    }
}
