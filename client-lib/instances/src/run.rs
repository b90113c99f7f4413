//! An instance that is attached to a program.

use std::ffi::OsString;
use std::process::Command;

use bb_client::config::instance::MOUNT_VARIABLE;
use bb_hosted::host_file::{comparable, own_name};
use bb_staging::connection::ConnectOptions;
use bb_staging::error::{Error, Result, invalid};
use bb_staging::events;

use crate::directory::Instance;
use crate::duty::GRACE_SECONDS;
use crate::end::{self, FinishTransfers};
use crate::job::{Ended, Supervisor};
use crate::options::{Shape, Start};
use crate::start::Plan;
use crate::state::Phase;
use crate::status;

/// `EX_IOERR`, which the preload library also uses for lost writes.
const NOT_SAVED: u8 = 74;

/// Runs a program on a new instance, and returns the status for its caller. To join a running
/// instance, this process becomes the program. `access` has further options for `bbctl run`.
pub fn run(
    start: &Start,
    access: &[&str],
    command: &[OsString],
    options: &ConnectOptions,
    transfers: FinishTransfers,
) -> Result<u8> {
    if let Some(name) = start.name.as_ref().filter(|_| start.shape == Shape::default()) {
        let instance = Instance::find(Some(name))
            .map_err(|error| format!("{error}. To start it, add --backing or --scratch"))?;
        if instance.state()?.phase != Phase::Running {
            return Err(invalid(format!("instance {name} is starting or stopping")));
        }
        let mut program = program(&instance, start.mount_point.as_deref(), access, command)?;
        return Err(std::os::unix::process::CommandExt::exec(&mut program).into());
    }
    crate::programs::library()?;
    if start.shape.backing.is_some() && start.mount_point.is_none() {
        events::warning("without --mount-point, a path may need the prefix ime:// to be buffered");
    }
    let unique = || format!("run-{}-{}", comparable(&own_name()), std::process::id());
    let name = start.name.clone().unwrap_or_else(unique);
    let mut plan = Plan::new(&name, start, options.interfaces.as_ref())?;
    plan.state.is_attached = true;
    let instance = plan.instance.clone();
    let _owner = plan.start(options)?;
    let id = instance.state()?.id;
    // The handlers stay during the final sync, which a batch system's SIGTERM must not interrupt.
    let mut supervisor = Supervisor::new()?;
    let Ended { mut status, cut_off } =
        supervisor.run(program(&instance, None, access, command)?, start.shape.time_limit)?;
    if !cut_off.is_empty() {
        let why = format!(
            "the instance ends although {GRACE_SECONDS} s have not sufficed for these processes, \
             whose unsent writes are lost: {}",
            cut_off.join(", ")
        );
        events::listener().failure(Error::new(libc::ETIMEDOUT, why));
        if status == 0 {
            status = NOT_SAVED;
        }
    }
    if instance.state().is_ok_and(|state| state.id != id) {
        return Ok(status);
    }
    if status != 0 && start.shape.scratch {
        status::warn_of_full_metadata(&instance, options);
    }
    let is_saved = end::stop(&instance, false, options, transfers)
        .map_err(|why| events::listener().failure(why))
        .is_ok();
    Ok(if status == 0 && !is_saved { NOT_SAVED } else { status })
}

/// `bbctl run`, which becomes the program.
fn program(
    instance: &Instance,
    mount_point: Option<&std::path::Path>,
    access: &[&str],
    words: &[OsString],
) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("run").env("BB_INSTANCE", &instance.path).env_remove(MOUNT_VARIABLE);
    if instance.state()?.spec.encrypts {
        // The variable would override the instance's own setting.
        command.env_remove("BB_ENCRYPTION");
    }
    if let Some(path) = mount_point {
        command.arg("--mount-point").arg(std::path::absolute(path)?);
    }
    command.args(access).arg("--").args(words);
    Ok(command)
}
