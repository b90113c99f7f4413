//! `bbctl adhoc` and the programs of Hercules, which call [`bb_instances`].

pub mod arguments;
pub mod hercules;
mod show;

use std::cell::RefCell;
use std::process::ExitCode;

use bb_instances::directory::Instance;
use bb_instances::options::HostArgs;
use bb_instances::{agent, end, process, start};
use bb_staging::error::{Result, invalid};
use bb_transfer::instance_end::finish_transfers;

use self::arguments::AdhocCommand;
use crate::admin::rebuild_wait::Display;
use crate::connection::{CommonArgs, ConnectionArgs};
use crate::report::{self, status_of};
use crate::run::NOT_PREPARED;

/// Runs a subcommand.
pub fn run(arguments: &CommonArgs, command: &AdhocCommand) -> ExitCode {
    let options = &arguments.connection;
    if !options.servers.is_empty() {
        let mistake = invalid("--server does not apply to instances, which are found by name");
        return ExitCode::from(report::usage_error(mistake));
    }
    process::leave_preload_library();
    let plain = &options.options(arguments.net_if.clone());
    let find = |which: &arguments::Which| Instance::find(which.name());
    status_of(match command {
        AdhocCommand::Run(what) => {
            report::reserve_stdout();
            let access = what.access.words();
            let status = bb_instances::run::run(
                &what.start,
                &access,
                &what.command,
                plain,
                finish_transfers,
            );
            return ExitCode::from(status.map_err(report::error).unwrap_or(NOT_PREPARED));
        }
        AdhocCommand::Start(what) => {
            start::detached(what, plain).and_then(|instance| show::started(&instance, options))
        }
        AdhocCommand::List => show::list(options),
        AdhocCommand::Status(which) => {
            match find(which).and_then(|instance| show::status(&instance, options)) {
                Ok(status) => return ExitCode::from(status),
                Err(error) => Err(error),
            }
        }
        AdhocCommand::Env { which, preload } => {
            find(which).and_then(|instance| show::environment(&instance, *preload, options))
        }
        AdhocCommand::Resize { which, hosts } => {
            find(which).and_then(|instance| resize(&instance, hosts, options))
        }
        AdhocCommand::Stop { which, force } => find(which).and_then(|instance| {
            end::warn_of_clients(&instance, plain);
            show::stopped(
                &instance,
                end::stop(&instance, *force, plain, finish_transfers)?,
                options,
            )
        }),
        AdhocCommand::Agent(what) => agent::run(what, finish_transfers),
        AdhocCommand::Hercules(what) => hercules::helper::run(what),
    })
}

fn resize(instance: &Instance, hosts: &HostArgs, options: &ConnectionArgs) -> Result<()> {
    let shown = RefCell::new(None);
    bb_instances::resize::run(
        instance,
        hosts,
        &options.options(None),
        &|goal, now, work, is_done| {
            let mut display = shown.take().unwrap_or_else(|| Display::new(goal, options.json));
            display.show(now, work, is_done);
            shown.replace((!is_done).then_some(display));
        },
    )?;
    show::resized(instance, options)
}
