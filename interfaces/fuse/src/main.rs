//! `bbfs` mounts the buffer as a POSIX file system.

mod address_space;
mod arguments;
mod attributes;
mod caches;
mod caller;
mod consistency;
mod copiers;
mod daemon;
mod early_writes;
mod filesystem;
mod fuse_conf;
mod helpers;
mod id_map;
mod interrupt;
mod invalidate;
mod job;
mod jobs;
mod log;
mod mount;
mod mount_point;
mod nodes;
mod one_path;
mod operations;
mod options;
mod replies;
mod service;
mod workers;

use std::path::PathBuf;
use std::process::ExitCode;

use bb_client::config::Config;

use crate::arguments::{Invocation, JobRole};
use crate::daemon::Daemon;
use crate::filesystem::Bbfs;
use crate::mount::Mount;
use crate::mount_point::MountPoint;
use crate::options::Options;
use crate::service::Service;

fn main() -> ExitCode {
    let invocation = Invocation::parse();
    let fail = |message: String, status: u8| {
        log::print_error(&invocation.name, &message);
        ExitCode::from(status)
    };
    if let Some(path) = invocation.to_clean_up() {
        return MountPoint::clean_up(path).map_or_else(|why| fail(why, 1), |()| ExitCode::SUCCESS);
    }
    if let Some(role) = invocation.job_role() {
        let result = match role {
            JobRole::Keeper { point, bind } => job::keep(point, bind),
            JobRole::Service(served) => job::serve(&served),
        };
        return result.map_or_else(|why| fail(why, 1), |()| ExitCode::SUCCESS);
    }
    let options = match invocation.options() {
        Ok(options) => options,
        Err(message) => return fail(message, invocation.usage_status()),
    };
    match run(&invocation, &options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure::Mount(message)) => fail(message, invocation.failure_status()),
        Err(Failure::Refused(message)) => fail(message, invocation.usage_status()),
    }
}

enum Failure {
    Mount(String),
    /// The mount point must not be used, so systemd must not try again.
    Refused(String),
}

impl<T: Into<String>> From<T> for Failure {
    fn from(message: T) -> Self {
        Self::Mount(message.into())
    }
}

fn run(invocation: &Invocation, options: &Options) -> Result<(), Failure> {
    let config = Config::load(&options.settings);
    // These precede the log, because they may explain one of the errors below.
    let of_mount = options.warnings.iter().filter(|text| !config.warnings().contains(text));
    for warning in config.warnings().iter().chain(config.unused_lines()).chain(of_mount) {
        log::print_warning(&invocation.name, warning);
    }
    let mut settings = config.settings().map_err(|error| error.message)?.tracking_jobs_by_default();
    if !config.is_set("init_timeout") {
        settings.init_timeout = options::CONNECT_TIMEOUT;
    }
    let configured = Some(&settings.fuse_mount_point).filter(|path| !path.is_empty());
    let path = options.mount_point.clone().or_else(|| configured.map(PathBuf::from));
    let mut mount_point = MountPoint::new(&path.ok_or(
        "no mount point; give one, or set fuse_mount_point or MNTDIR in the configuration",
    )?)?;
    match (invocation.is_dry_run(), options.remount) {
        (true, _) => return Ok(()),
        (_, true) => return Ok(mount_point.remount(options)?),
        _ if mount_point.is_in_use() => {
            return Err(format!("{mount_point} is already in a Burstbay mount").into());
        }
        _ => {}
    }
    one_path::check_no_server_sees(mount_point.path()).map_err(Failure::Refused)?;
    address_space::prepare()?;
    let daemon = Daemon::start(options.foreground)?;
    log::start(&settings.log, &invocation.name)?;
    // The record of each calling thread has descriptors.
    bb_runtime::allow_many_open_files();
    let service = Service::new(options.foreground);
    if service.is_managed() && one_path::is_backing_root(mount_point.path()) {
        one_path::add_guard(mount_point.path())?;
    }
    let mount =
        service.while_connecting(&settings.servers, || Mount::connect(&settings, options))?;
    let source = settings.servers.first().map_or("none", String::as_str);
    let session = mount_point.mount(Bbfs(mount.clone()), source, options);
    let result = session.and_then(|session| {
        mount.device.get_or_init(|| mount_point.device());
        invalidate::start(&mount, &session)?;
        daemon::handle_signals(mount.clone(), mount_point.clone(), options.stop_timeout_seconds)?;
        tracing::info!("mounted on {mount_point}");
        service.report_ready(&mount, &mount_point)?;
        daemon.detach();
        session.run().map_err(|error| format!("cannot serve the mount: {error}"))
    });
    if result.is_err() {
        mount_point.unmount();
    } else if !daemon::was_signalled() {
        // An administrator has unmounted the buffer, so no restart follows.
        one_path::remove_guard(mount_point.path());
    }
    Ok(result.and(mount.workers.shut_down())?)
}
