//! Mounts, remounts and unmounts.
//!
//! This module calls mount(2) itself, so that it alone decides when the mount is detached. fuser
//! runs fusermount3 for a user who may not call it.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_runtime::mount_table::BUFFER_TYPE;
use fuser::{MountOption, Session, SessionACL};
use rustix::fs::{AtFlags, CWD, StatxFlags, statfs, statx};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};
use rustix::process::{geteuid, getgid, getuid};

use crate::filesystem::Bbfs;
use crate::mount::REQUEST_BYTES_MAX;
use crate::options::Options;

pub const DEVICE: &str = "/dev/fuse";

/// A directory to mount on.
#[derive(Clone)]
pub struct MountPoint {
    path: PathBuf,
    /// The device number of this process's mount, once it exists.
    device: Option<String>,
}

/// The device number of the file system at `path`. This sends no request to a FUSE server.
pub fn device_of(path: &Path) -> Option<String> {
    let status = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
    Some(format!("{}:{}", status.stx_dev_major, status.stx_dev_minor))
}

fn flags_of(options: &Options) -> MountFlags {
    let mut flags = MountFlags::empty();
    for (flag, option, if_given) in [
        (MountFlags::RDONLY, MountOption::RO, true),
        (MountFlags::NOEXEC, MountOption::NoExec, true),
        (MountFlags::SYNCHRONOUS, MountOption::Sync, true),
        (MountFlags::NOSUID, MountOption::Suid, false),
        (MountFlags::NODEV, MountOption::Dev, false),
    ] {
        flags.set(flag, options.kernel.contains(&option) == if_given);
    }
    flags
}

/// A kernel without SELinux refuses labels. mount(8) drops them there too, so that one fstab suits
/// all hosts.
fn labels_of(options: &Options) -> Vec<String> {
    let labels = options.label_options();
    if labels.is_empty() || Path::new("/sys/fs/selinux/enforce").exists() {
        return labels;
    }
    tracing::warn!("SELinux is off, so the mount does not get {}", labels.join(" and "));
    Vec::new()
}

impl std::fmt::Display for MountPoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.path.to_string_lossy().escape_debug().fmt(f)
    }
}

fn session_config(options: &Options) -> fuser::Config {
    let mut config = fuser::Config::default();
    let is_for_all = options.allow_other || geteuid().is_root();
    config.acl = if is_for_all { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(options.threads);
    config
}

impl MountPoint {
    /// Checks that `path` is a directory.
    pub fn new(path: &Path) -> Result<Self, String> {
        let given = Self { path: path.to_owned(), device: None };
        if crate::one_path::has_guard(path) {
            return Ok(given);
        }
        let unusable = |error: io::Error| match error.raw_os_error() {
            Some(libc::ENOTCONN) => {
                format!("{given} has a mount whose program has exited; remove it with umount -l")
            }
            _ => format!("cannot use {given} as the mount point: {error}"),
        };
        if !path.metadata().map_err(unusable)?.is_dir() {
            return Err(unusable(Errno::NOTDIR.into()));
        }
        Ok(Self { path: path.canonicalize().map_err(unusable)?, device: None })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The mount point of a job's mount, which may be in another namespace.
    pub fn of_job(path: &Path, device: String) -> Self {
        Self { path: path.to_owned(), device: Some(device) }
    }

    /// Serves a mount that has been made with the open /dev/fuse.
    pub fn serve(
        &self,
        filesystem: Bbfs,
        fuse: OwnedFd,
        options: &Options,
    ) -> Result<Session<Bbfs>, String> {
        let config = session_config(options);
        let session = Session::from_fd(filesystem, fuse, config.acl, config);
        self.set_readahead();
        session.map_err(|error| format!("cannot serve the mount on {self}: {error}"))
    }

    /// Detaches a Burstbay mount on `path` whose program has exited. Leaves any other mount alone.
    pub fn clean_up(path: &Path) -> Result<(), String> {
        let found = Self { path: path.to_owned(), device: device_of(path) };
        // Unlike stat, statfs is never answered from the kernel's cache.
        let is_dead = || matches!(statfs(path), Err(Errno::NOTCONN | Errno::CONNABORTED));
        if found.is_in_use() && is_dead() { found.detach() } else { Ok(()) }
    }

    /// The device number of this process's mount, or empty before it exists.
    pub fn device(&self) -> String {
        self.device.clone().unwrap_or_default()
    }

    /// True if the directory is in a Burstbay mount.
    pub fn is_in_use(&self) -> bool {
        Self::covers(&self.path)
    }

    /// True if `path` is in a Burstbay mount.
    pub fn covers(path: &Path) -> bool {
        let device = device_of(path);
        let table = bb_runtime::mount_table::read().unwrap_or_default();
        table
            .iter()
            .any(|mount| mount.kind == BUFFER_TYPE && Some(&mount.device) == device.as_ref())
    }

    /// Changes the flags of an existing mount, such as `ro`.
    pub fn remount(&self, options: &Options) -> Result<(), String> {
        if !self.is_in_use() {
            return Err(format!("{self} is not a Burstbay mount"));
        }
        mount_remount(&self.path, flags_of(options), "")
            .map_err(|error| format!("cannot remount {self}: {error}"))
    }

    /// Mounts the file system. The mount table shows `source` as its origin.
    pub fn mount(
        &mut self,
        filesystem: Bbfs,
        source: &str,
        options: &Options,
    ) -> Result<Session<Bbfs>, String> {
        let mut config = session_config(options);
        let device = File::options().read(true).write(true).open(DEVICE).map_err(|error| {
            let remedy = match error.raw_os_error() {
                Some(libc::EACCES) => "an administrator must give it the usual mode 0666",
                Some(libc::EPERM) => "the container or the job's cgroup must allow the device",
                _ => "load the fuse module, or pass the device into the container",
            };
            format!("cannot open {DEVICE}: {error}; {remedy}")
        })?;
        let (fd, uid, gid) = (device.as_raw_fd(), getuid().as_raw(), getgid().as_raw());
        let users = if config.acl == SessionACL::All { ",allow_other" } else { "" };
        let labels = labels_of(options);
        let basic = format!(
            "fd={fd},rootmode=40000,user_id={uid},group_id={gid},default_permissions{users}"
        );
        let data = [&[basic], &labels[..]].concat().join(",");
        let session = match mount(
            source,
            &self.path,
            BUFFER_TYPE,
            flags_of(options),
            CString::new(data).ok().as_deref(),
        ) {
            Ok(()) => {
                self.device = device_of(&self.path);
                Session::from_fd(filesystem, device.into(), config.acl, config)
                    .inspect_err(|_| self.unmount())
            }
            Err(Errno::PERM) => {
                let names = [
                    MountOption::FSName(source.to_owned()),
                    MountOption::Subtype("bbfs".to_owned()),
                ];
                config.mount_options =
                    [&names[..], &[MountOption::DefaultPermissions], &options.kernel].concat();
                config.mount_options.extend(labels.into_iter().map(MountOption::CUSTOM));
                Session::new(filesystem, &self.path, &config)
                    .inspect(|_| self.device = device_of(&self.path))
            }
            Err(errno) => Err(errno.into()),
        };
        let session = session.map_err(|error| format!("cannot mount on {self}: {error}"))?;
        self.set_readahead();
        Ok(session)
    }

    /// The kernel reads ahead only 128 KiB by default, and FUSE can only lower that. The setting
    /// needs root and a writable /sys.
    fn set_readahead(&self) {
        let Some(device) = &self.device else { return };
        let path = format!("/sys/class/bdi/{device}/read_ahead_kb");
        if let Err(error) = std::fs::write(path, (REQUEST_BYTES_MAX >> 10).to_string()) {
            tracing::debug!(%error, "cannot raise the kernel's readahead");
        }
    }

    /// Detaches the mount, unless that has been done. It ends when its last user leaves it.
    pub fn unmount(&self) {
        if self.device.is_none() || device_of(&self.path) != self.device {
            return;
        }
        if let Err(message) = self.detach() {
            tracing::warn!("{message}");
        }
    }

    fn detach(&self) -> Result<(), String> {
        let result = match unmount(&self.path, UnmountFlags::DETACH) {
            Err(Errno::PERM) => {
                let status =
                    Command::new("fusermount3").args(["-uz", "--"]).arg(&self.path).status();
                status.and_then(
                    |status| if status.success() { Ok(()) } else { Err(Errno::PERM.into()) },
                )
            }
            result => result.map_err(io::Error::from),
        };
        result.map_err(|error| format!("cannot unmount {self}: {error}"))
    }
}
