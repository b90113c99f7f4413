//! Chooses the I/O driver, and explains why a machine has no `io_uring`.

use std::io;
use std::path::Path;

use bb_bfs::posix::has_openat2;
use bb_runtime::Executor;
use bb_runtime::uring::{self, FILE_THREADS_MAX, IoDriver, Uring, UringError, UringOptions};
use procfs_core::FromRead;
use procfs_core::process::Status;
use rustix::process::{getegid, getgroups};
use rustix::thread::{CapabilitySet, capabilities};
use serde::Serialize;

use super::DaemonError;
use crate::config::Config;

/// The first release with `IORING_SETUP_DEFER_TASKRUN`. Older kernels with a backport also work, so
/// the version only explains a failure.
const RELEASE_MIN: (u32, u32) = (6, 1);

/// The configuration requires `io_uring`, and this process cannot use it.
#[derive(Debug, thiserror::Error)]
#[error(
    "io_driver = \"io_uring\" needs io_uring from Linux 6.1 or later, and the server cannot use it \
     on this kernel, Linux {release}: {error}\nlikely cause: {}\nwith io_driver = \"auto\", the \
     server uses epoll instead",
    cause.explanation()
)]
pub struct KernelError {
    release: String,
    /// The error of the system call.
    pub error: io::Error,
    cause: Cause,
}

/// Why the server does not use `io_uring`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Cause {
    Configured,
    Absent,
    TooOld,
    Sysctl,
    SysctlGroup,
    Seccomp,
    Selinux,
    SecurityModule,
}

impl Cause {
    const fn explanation(self) -> &'static str {
        match self {
            Self::Configured => "io_driver in [node] selects epoll",
            Self::Absent => "the kernel has no io_uring; Linux 6.1 with CONFIG_IO_URING has it",
            Self::TooOld => "the kernel's io_uring is too old; that of Linux 6.1 suffices",
            Self::Sysctl => {
                "kernel.io_uring_disabled is 2; run `sysctl kernel.io_uring_disabled=1`, which \
                 allows io_uring for root only, and keep the setting in /etc/sysctl.d"
            }
            Self::SysctlGroup => {
                "kernel.io_uring_disabled is 1; run the server with CAP_SYS_ADMIN or in the group \
                 kernel.io_uring_group"
            }
            Self::Seccomp => {
                "a seccomp filter blocks io_uring; allow io_uring_setup, io_uring_enter and \
                 io_uring_register in the container's seccomp profile or in the systemd unit's \
                 SystemCallFilter"
            }
            Self::Selinux => "SELinux denies io_uring; `ausearch -m avc -c bbd` shows the denial",
            Self::SecurityModule => {
                "a security module such as AppArmor denies io_uring; see the audit log"
            }
        }
    }
}

/// The settings that decide whether a process may use `io_uring`.
#[derive(Default)]
struct Host {
    release: String,
    /// The sysctl `kernel.io_uring_disabled`, which exists since Linux 6.6 and RHEL 9.3.
    disabled: Option<u8>,
    /// The value 1 of that sysctl does not apply to this process.
    is_exempt: bool,
    /// The kernel has the slab cache of `io_uring`, if it lists its caches.
    has_request_cache: Option<bool>,
    has_seccomp_filter: bool,
    enforces_selinux: bool,
}

impl Host {
    fn read() -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let group = read("/proc/sys/kernel/io_uring_group").parse::<u32>().ok();
        let mut groups = getgroups().unwrap_or_default().into_iter().chain([getegid()]);
        let is_admin =
            capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_ADMIN));
        let caches = Path::new("/sys/kernel/slab");
        Self {
            release: read("/proc/sys/kernel/osrelease"),
            disabled: read("/proc/sys/kernel/io_uring_disabled").parse().ok(),
            is_exempt: is_admin || groups.any(|gid| Some(gid.as_raw()) == group),
            has_request_cache: caches.exists().then(|| caches.join("io_kiocb").exists()),
            has_seccomp_filter: Status::from_file("/proc/self/status")
                .is_ok_and(|status| status.seccomp == Some(libc::SECCOMP_MODE_FILTER)),
            enforces_selinux: read("/sys/fs/selinux/enforce") == "1",
        }
    }

    fn is_old(&self) -> bool {
        let mut numbers = self.release.split(['.', '-']).map(|number| number.parse::<u32>().ok());
        numbers.next().flatten().zip(numbers.next().flatten()).is_some_and(|at| at < RELEASE_MIN)
    }

    /// The cause of an errno from `io_uring`. The server's unit always has a seccomp filter, so a
    /// filter is blamed only if the kernel's own settings explain nothing.
    fn explain(&self, errno: i32) -> Cause {
        let is_present =
            self.disabled.is_some() || self.has_request_cache.unwrap_or(!self.is_old());
        match errno {
            libc::EINVAL => Cause::TooOld,
            libc::EACCES if self.enforces_selinux => Cause::Selinux,
            libc::EACCES => Cause::SecurityModule,
            libc::EPERM if self.disabled == Some(2) => Cause::Sysctl,
            libc::EPERM if self.disabled == Some(1) && !self.is_exempt => Cause::SysctlGroup,
            _ if !is_present => Cause::Absent,
            _ if self.has_seccomp_filter => Cause::Seccomp,
            libc::ENOSYS => Cause::Absent,
            _ => Cause::SecurityModule,
        }
    }
}

/// The kernel interfaces that a server uses on this machine.
#[derive(Clone, Debug, Serialize)]
pub struct KernelReport {
    io_driver: &'static str,
    cause: Option<Cause>,
    openat2: bool,
    /// One line for the driver and one for a missing `openat2`, with the reason and the cost.
    pub messages: Vec<String>,
}

impl KernelReport {
    /// Probes the kernel.
    ///
    /// # Errors
    /// [`KernelError`].
    pub fn of(config: &Config) -> Result<Self, KernelError> {
        let cause = match config.node.io_driver {
            IoDriver::Epoll => Some(Cause::Configured),
            IoDriver::IoUring => probe().map(|()| None)?,
            IoDriver::Auto => probe().err().map(|error| error.cause),
        };
        let mut messages = vec![match cause {
            None => "I/O driver: io_uring".to_owned(),
            Some(cause) => format!(
                "I/O driver: epoll, because {}. Each request takes more system calls, and I/O on \
                 a file or block device passes through up to {FILE_THREADS_MAX} threads per \
                 device. That adds latency and CPU time; durability is the same",
                cause.explanation()
            ),
        }];
        let openat2 = has_openat2();
        if !openat2 {
            let text = "openat2 is missing or blocked, so paths are resolved one name at a time. \
                        That takes three system calls per directory; paths still cannot leave the \
                        backing file system";
            messages.push(text.to_owned());
        }
        Ok(Self { io_driver: driver(cause).name(), cause, openat2, messages })
    }

    /// Logs the report. A driver that the site has not chosen is a warning.
    pub(super) fn log(&self) {
        let is_fallback = self.cause.is_some_and(|cause| cause != Cause::Configured);
        let (warnings, notes) = self.messages.split_at(usize::from(is_fallback));
        warnings.iter().for_each(|text| tracing::warn!("{text}"));
        notes.iter().for_each(|text| tracing::info!("{text}"));
    }

    /// The options of all reactors of the process.
    pub(super) fn options(&self) -> UringOptions {
        UringOptions { driver: driver(self.cause), ..UringOptions::for_reactor() }
    }
}

const fn driver(cause: Option<Cause>) -> IoDriver {
    if cause.is_some() { IoDriver::Epoll } else { IoDriver::IoUring }
}

/// Creates the executor of a command on the driver that the server would use.
pub(super) fn executor(config: &Config) -> Result<(Executor, Uring), DaemonError> {
    Ok(uring::executor(&KernelReport::of(config)?.options())?)
}

/// Checks that this process can use `io_uring` as a reactor does. A shortage of memory or
/// descriptors is left for the real ring to report.
fn probe() -> Result<(), KernelError> {
    let options =
        UringOptions { submission_entries: 8, registered_files: 1, ..UringOptions::for_reactor() };
    let error = match blocked_call().map_or_else(|| uring::executor(&options).err(), Some) {
        Some(UringError::Unavailable(error) | UringError::TooOld(error)) => error,
        _ => return Ok(()),
    };
    let host = Host::read();
    let cause = host.explain(error.raw_os_error().unwrap_or(0));
    Err(KernelError { release: host.release, error, cause })
}

/// A filter may allow the creation of a ring but not its use, which would hang the reactor.
fn blocked_call() -> Option<UringError> {
    [libc::SYS_io_uring_enter, libc::SYS_io_uring_register].into_iter().find_map(|call| {
        let (no_descriptor, zero) = (libc::c_long::from(i32::MAX), libc::c_long::default());
        // SAFETY: the descriptor cannot exist, and all pointers are null.
        unsafe { libc::syscall(call, no_descriptor, zero, zero, zero, zero, zero) };
        let error = io::Error::last_os_error();
        matches!(error.raw_os_error(), Some(libc::EPERM | libc::EACCES | libc::ENOSYS))
            .then_some(UringError::Unavailable(error))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failure_gets_its_likely_cause() {
        let in_unit = |release: &str| Host {
            release: release.to_owned(),
            is_exempt: true,
            has_seccomp_filter: true,
            ..Host::default()
        };
        let rhel9 = |disabled| Host {
            disabled: Some(disabled),
            enforces_selinux: true,
            ..in_unit("5.14.0-427.el9")
        };
        for (host, errno, cause) in [
            (in_unit("4.18.0-553.el8"), libc::ENOSYS, Cause::Absent),
            (in_unit("4.18.0-553.el8"), libc::EPERM, Cause::Absent),
            (in_unit("5.15.0"), libc::EINVAL, Cause::TooOld),
            (rhel9(2), libc::EPERM, Cause::Sysctl),
            (Host { is_exempt: false, ..rhel9(1) }, libc::EPERM, Cause::SysctlGroup),
            (rhel9(1), libc::EPERM, Cause::Seccomp),
            (rhel9(1), libc::EACCES, Cause::Selinux),
            (rhel9(0), libc::ENOSYS, Cause::Seccomp),
            (in_unit("6.1-rc1"), libc::EPERM, Cause::Seccomp),
            (
                Host { has_request_cache: Some(false), ..in_unit("6.12.0") },
                libc::ENOSYS,
                Cause::Absent,
            ),
            (Host { has_seccomp_filter: false, ..in_unit("10.0.0") }, libc::ENOSYS, Cause::Absent),
            (in_unit("6.12.0"), libc::EACCES, Cause::SecurityModule),
        ] {
            assert_eq!(host.explain(errno), cause, "{}, errno {errno}", host.release);
        }
    }
}
