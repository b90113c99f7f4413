//! `bbctl adhoc run`: an instance that is attached to a program.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitCode};

use bb_client::config::instance::MOUNT_VARIABLE;
use bb_hosted::host_file::{comparable, own_name};
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::iterator::Signals;

use super::arguments::{Run, Shape};
use super::directory::Instance;
use super::start::Plan;
use super::state::Phase;
use super::{Result, end, invalid, process, show};
use crate::arguments::Bbctl;
use crate::report;
use crate::run::NOT_PREPARED;

/// `EX_IOERR`, which the preload library also uses for lost writes.
const NOT_SAVED: u8 = 74;
const FORWARDED: [i32; 6] =
    [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM, libc::SIGUSR1, libc::SIGUSR2];

pub fn run(arguments: &Bbctl, what: &Run) -> ExitCode {
    report::reserve_stdout();
    ExitCode::from(try_run(arguments, what).map_err(report::error).unwrap_or(NOT_PREPARED))
}

fn try_run(arguments: &Bbctl, Run { start, command }: &Run) -> Result<u8> {
    if let Some(name) = start.name.as_ref().filter(|_| start.shape == Shape::default()) {
        let instance = Instance::find(Some(name))
            .map_err(|error| format!("{error}. To start it, add an option such as --memory"))?;
        if instance.state()?.phase != Phase::Running {
            return Err(invalid(format!("instance {name} is starting or stopping")));
        }
        let mut program = program(&instance, start.mount_point.as_deref(), command)?;
        return Err(std::os::unix::process::CommandExt::exec(&mut program).into());
    }
    crate::run::library()?;
    if start.shape.backing.is_some() && start.mount_point.is_none() {
        report::warning("without --mount-point, only paths that begin with ime:// are buffered");
    }
    let unique = || format!("run-{}-{}", comparable(&own_name()), std::process::id());
    let name = start.name.clone().unwrap_or_else(unique);
    let mut plan = Plan::new(&name, start, arguments.net_if.as_ref())?;
    plan.state.is_attached = true;
    let instance = plan.instance.clone();
    let _owner = plan.start(&arguments.connection)?;
    let id = instance.state()?.id;
    // The handlers stay during the final sync, which a batch system's SIGTERM must not interrupt.
    let mut signals = Signals::new(FORWARDED.iter().chain(&[libc::SIGCHLD, libc::SIGALRM]))?;
    let status =
        supervise(program(&instance, None, command)?, &mut signals, start.shape.time_limit)?;
    if instance.state().is_ok_and(|state| state.id != id) {
        return Ok(status);
    }
    if status != 0 && start.shape.backing.is_none() {
        show::warn_of_full_metadata(&instance, &arguments.connection);
    }
    let is_saved =
        end::stop(&instance, false, &arguments.connection).map_err(report::error).is_ok();
    Ok(if status == 0 && !is_saved { NOT_SAVED } else { status })
}

/// `bbctl run`, which becomes the program.
fn program(
    instance: &Instance,
    mount_point: Option<&std::path::Path>,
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
    command.arg("--").args(words);
    Ok(command)
}

/// Runs the program, passes signals on to it, and returns its status as a shell would.
fn supervise(mut program: Command, signals: &mut Signals, time_limit: Option<u64>) -> Result<u8> {
    let mut child = process::tie(&mut program, Signal::KILL).spawn()?;
    // SAFETY: the call takes no pointers.
    unsafe { libc::alarm(time_limit.and_then(|seconds| seconds.try_into().ok()).unwrap_or(0)) };
    loop {
        if let Some(status) = child.try_wait()? {
            let code = status.code().or(status.signal().map(|signal| 128 + signal));
            return Ok(code.and_then(|code| code.try_into().ok()).unwrap_or(crate::FAILED));
        }
        for signal in signals.wait() {
            let signal = match signal {
                libc::SIGCHLD => None,
                // The terminal has sent these to the program too.
                libc::SIGINT | libc::SIGQUIT if std::io::stdin().is_terminal() => None,
                libc::SIGALRM => {
                    report::warning("the time limit is reached; sending SIGTERM to the program");
                    Some(Signal::TERM)
                }
                other => Signal::from_named_raw(other),
            };
            // The program may have exited.
            let _ = signal.map(|signal| kill_process(Pid::from_child(&child), signal));
        }
    }
}
