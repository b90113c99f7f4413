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
mod nodes;
mod operations;
mod options;
mod replies;
mod stat_ahead;
mod workers;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use bb_client::config::{Config, Settings};
use fuser::{MountOption, Session, SessionACL};

use crate::arguments::Invocation;
use crate::daemon::Daemon;
use crate::filesystem::Bbfs;
use crate::mount::{Mount, REQUEST_BYTES_MAX};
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
    let mount_point = mount_point(options, &settings)?;
    if invocation.is_dry_run() {
        return Ok(());
    }
    let daemon = Daemon::start(options.foreground)?;
    log::start(&settings.log, &invocation.name)?;
    config.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
    let mount = Mount::connect(&settings, options)?;
    let result = serve(&mount, &mount_point, &settings, options, daemon);
    result.and(mount.workers.shut_down())
}

/// The mount point from the command line or the configuration, as a canonical path.
fn mount_point(options: &Options, settings: &Settings) -> Result<PathBuf, String> {
    let configured = Some(&settings.fuse_mount_point).filter(|path| !path.is_empty());
    let path = options.mount_point.clone().or_else(|| configured.map(PathBuf::from)).ok_or(
        "no mount point; give one, or set fuse_mount_point or MNTDIR in the configuration",
    )?;
    let shown = path.display().to_string().escape_debug().to_string();
    let status = path.metadata().map_err(|error| match error.raw_os_error() {
        Some(libc::ENOTCONN) => {
            format!("{shown} has a mount whose program has exited; remove it with umount -l")
        }
        _ => format!("cannot use {shown} as the mount point: {error}"),
    })?;
    if !status.is_dir() {
        return Err(format!("cannot use {shown} as the mount point: it is not a directory"));
    }
    if is_mounted(status.dev()) {
        return Err(format!("{shown} is already in a Burstbay mount"));
    }
    path.canonicalize().map_err(|error| format!("cannot resolve {shown}: {error}"))
}

fn device_name(device: u64) -> String {
    format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device))
}

/// True if `device` is that of a Burstbay mount.
fn is_mounted(device: u64) -> bool {
    let (table, device) = (std::fs::read("/proc/self/mountinfo"), device_name(device));
    String::from_utf8_lossy(&table.unwrap_or_default())
        .lines()
        .any(|line| line.split(' ').nth(2) == Some(&device) && line.contains(" - fuse.bbfs "))
}

/// Mounts the file system, and serves it until it is unmounted.
fn serve(
    mount: &Arc<Mount>,
    mount_point: &Path,
    settings: &Settings,
    options: &Options,
    daemon: Daemon,
) -> Result<(), String> {
    let mut config = fuser::Config::default();
    config.mount_options = vec![
        // A comma would end the option.
        MountOption::FSName(settings.servers.first().cloned().unwrap_or_default()),
        MountOption::Subtype("bbfs".to_owned()),
        MountOption::DefaultPermissions,
    ];
    config.mount_options.extend(options.kernel.iter().cloned());
    let for_all = options.allow_other || rustix::process::geteuid().is_root();
    config.acl = if for_all { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(options.threads);
    let mut session = Session::new(Bbfs(mount.clone()), mount_point, &config).map_err(|error| {
        let hint = match Path::new("/dev/fuse").exists() {
            true => "",
            false => "; /dev/fuse is missing: load the fuse module, or pass the device into the container",
        };
        format!("cannot mount on {}: {error}{hint}", mount_point.display())
    })?;
    invalidate::start(mount, session.notifier())?;
    daemon::handle_signals(mount.clone(), session.unmount_callable())?;
    let path = mount_point.to_owned();
    daemon::spawn("ready", move || {
        // This request completes once the session below is running.
        if let Ok(status) = path.metadata() {
            set_readahead(status.dev());
        }
        tracing::info!("mounted on {}", path.display());
        daemon.detach();
    })?;
    session.run().map_err(|error| format!("cannot serve the mount: {error}"))
}

/// The kernel reads ahead only 128 KiB by default, and FUSE can only lower that. The setting needs
/// root and a writable /sys.
fn set_readahead(device: u64) {
    let path = format!("/sys/class/bdi/{}/read_ahead_kb", device_name(device));
    if let Err(error) = std::fs::write(path, (REQUEST_BYTES_MAX >> 10).to_string()) {
        tracing::debug!(%error, "cannot raise the kernel's readahead");
    }
}
