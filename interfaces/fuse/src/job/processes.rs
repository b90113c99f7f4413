//! Finds the processes of a job in /proc.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::{Pid, PidfdFlags, pidfd_open};

fn entries(directory: &str) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The ids of all processes.
pub fn all() -> impl Iterator<Item = i32> {
    entries("/proc").filter_map(|path| path.file_name()?.to_str()?.parse().ok())
}

/// The directories of a process's threads. The main thread may have exited before the others.
fn threads(pid: i32) -> impl Iterator<Item = PathBuf> {
    entries(&format!("/proc/{pid}/task"))
}

/// A zombie has exited, but its parent may never collect it.
pub fn is_running(pid: i32) -> bool {
    threads(pid)
        .any(|thread| Stat::from_file(thread.join("stat")).is_ok_and(|stat| stat.state != 'Z'))
}

/// A descriptor that becomes readable when the last thread of a process has exited.
pub fn exit_of(pid: i32) -> Option<OwnedFd> {
    pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()
}

/// Whether a process has started with this entry in its environment.
pub fn has_variable(pid: i32, wanted: &str) -> bool {
    let environments = threads(pid).filter_map(|thread| fs::read(thread.join("environ")).ok());
    // The first thread has none if it has exited.
    environments.take(2).any(|environment| {
        environment.split(|byte| *byte == 0).any(|entry| entry == wanted.as_bytes())
    })
}

/// Whether a process has its working directory, its program or an open file on a mount, which has
/// this path and device number. This sends no request to the mount.
pub fn uses_mount(pid: i32, point: &Path, device: &str) -> bool {
    let own = ["cwd", "exe"].map(|name| PathBuf::from(format!("/proc/{pid}/{name}")));
    own.into_iter().chain(entries(&format!("/proc/{pid}/fd"))).any(|link| {
        link.read_link().is_ok_and(|target| target.starts_with(point))
            && crate::mount_point::device_of(&link).as_deref() == Some(device)
    })
}
