//! `bbfs` mounts the buffer as a POSIX file system.

mod arguments;
mod attributes;
mod caller;
mod daemon;
mod filesystem;
mod fuse_conf;
mod id_map;
mod interrupt;
mod invalidate;
mod log;
mod mount;
mod mount_point;
mod nodes;
mod operations;
mod options;
mod replies;
mod stat_ahead;
mod workers;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use bb_client::config::Config;
use fuser::Session;

use crate::arguments::Invocation;
use crate::daemon::Daemon;
use crate::filesystem::Bbfs;
use crate::mount::Mount;
use crate::mount_point::MountPoint;
use crate::options::Options;

fn main() -> ExitCode {
    let invocation = Invocation::parse();
    let fail = |message: String, status: u8| {
        eprintln!("{}: {message}", invocation.name);
        ExitCode::from(status)
    };
    let options = match invocation.options() {
        Ok(options) => options,
        Err(message) => return fail(message, invocation.usage_status()),
    };
    match run(&invocation, &options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => fail(message, invocation.failure_status()),
    }
}

fn run(invocation: &Invocation, options: &Options) -> Result<(), String> {
    let config = Config::load(&options.settings);
    let mut settings = config.settings().map_err(|error| error.message)?;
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
        (_, true) => return mount_point.remount(options),
        _ if mount_point.is_in_use() => {
            return Err(format!("{mount_point} is already in a Burstbay mount"));
        }
        _ => {}
    }
    let daemon = Daemon::start(options.foreground)?;
    log::start(&settings.log, &invocation.name)?;
    config.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
    let mount = Mount::connect(&settings, options)?;
    let source = settings.servers.first().map_or("none", String::as_str);
    let session = mount_point.mount(Bbfs(mount.clone()), source, options);
    let result = session.and_then(|session| serve(session, &mount, &mount_point, daemon));
    if result.is_err() {
        mount_point.unmount();
    }
    result.and(mount.workers.shut_down())
}

/// Serves the file system until it is unmounted.
fn serve(
    session: Session<Bbfs>,
    mount: &Arc<Mount>,
    mount_point: &MountPoint,
    daemon: Daemon,
) -> Result<(), String> {
    invalidate::start(mount, session.notifier())?;
    daemon::handle_signals(mount.clone(), mount_point.clone())?;
    tracing::info!("mounted on {mount_point}");
    daemon.detach();
    session.run().map_err(|error| format!("cannot serve the mount: {error}"))
}
