//! The server's kernel requirement, and the likely reason why a machine does not meet it.

use std::io;

use bb_runtime::uring::{self, UringError, UringOptions};

/// The first release with `IORING_SETUP_DEFER_TASKRUN`. Older kernels with a backport also work, so
/// the version only explains a failure.
const RELEASE_MIN: (u32, u32) = (6, 1);

/// This process cannot use `io_uring`.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server needs io_uring from Linux 6.1 or later, and cannot use it on this kernel, Linux \
     {release}: {error}\nlikely cause: {cause}"
)]
pub struct KernelError {
    release: String,
    /// The error of the system call.
    pub error: io::Error,
    cause: &'static str,
}

/// The settings that decide whether a process may use `io_uring`.
struct Host {
    release: String,
    /// The sysctl `kernel.io_uring_disabled`, which exists since Linux 6.6.
    disabled: u8,
    has_seccomp_filter: bool,
}

impl Host {
    fn read() -> Self {
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        let release = read("/proc/sys/kernel/osrelease");
        Self {
            release: release.lines().next().unwrap_or("of unknown version").to_owned(),
            disabled: read("/proc/sys/kernel/io_uring_disabled").trim().parse().unwrap_or(0),
            has_seccomp_filter: read("/proc/self/status").contains("Seccomp:\t2"),
        }
    }

    fn is_old(&self) -> bool {
        let mut numbers = self.release.split(['.', '-']).map(|number| number.parse::<u32>().ok());
        numbers.next().flatten().zip(numbers.next().flatten()).is_some_and(|at| at < RELEASE_MIN)
    }

    /// The cause and the remedy of an errno from `io_uring_setup`.
    fn explain(&self, errno: i32) -> &'static str {
        match errno {
            libc::EPERM if self.disabled == 2 => {
                "kernel.io_uring_disabled is 2; run `sysctl kernel.io_uring_disabled=1`, which \
                 allows io_uring for root only, and keep the setting in /etc/sysctl.d"
            }
            _ if errno == libc::EINVAL || self.is_old() => {
                "the kernel is too old; boot a newer one on the servers (clients do not need it)"
            }
            libc::EPERM if self.disabled == 1 => {
                "kernel.io_uring_disabled is 1; run the server with CAP_SYS_ADMIN or in the group \
                 kernel.io_uring_group, and check that no seccomp profile blocks io_uring"
            }
            _ if self.has_seccomp_filter => {
                "a seccomp filter blocks it; allow io_uring_setup, io_uring_enter and \
                 io_uring_register in the container's seccomp profile or in the systemd unit's \
                 SystemCallFilter"
            }
            libc::ENOSYS => "the kernel was built without CONFIG_IO_URING; boot one that has it",
            _ => "a security module such as SELinux or AppArmor denies it; see the audit log",
        }
    }
}

/// Checks that this process can use `io_uring` as a reactor does. A shortage of memory or
/// descriptors is left for the real ring to report.
pub(super) fn require() -> Result<(), KernelError> {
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
        for (release, disabled, has_seccomp_filter, errno, words) in [
            ("4.18.0-553.el8", 0, true, libc::ENOSYS, "too old"),
            ("5.15.0", 0, false, libc::EINVAL, "too old"),
            ("5.14.0-427.el9", 2, false, libc::EPERM, "io_uring_disabled is 2"),
            ("6.12.0", 1, false, libc::EPERM, "io_uring_disabled is 1"),
            ("6.1-rc1", 0, true, libc::EPERM, "seccomp filter"),
            ("10.0.0", 0, true, libc::ENOSYS, "seccomp filter"),
            ("6.12.0", 0, false, libc::ENOSYS, "CONFIG_IO_URING"),
            ("6.12.0", 0, false, libc::EACCES, "SELinux"),
        ] {
            let host = Host { release: release.to_owned(), disabled, has_seccomp_filter };
            assert!(host.explain(errno).contains(words), "{release}: {}", host.explain(errno));
        }
    }
}
