//! Restart by `exec`. The program, arguments and process ID stay the same, so a service manager
//! sees one process that was briefly unavailable.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use bb_runtime::Backoff;

use super::{DaemonError, service_manager};

/// Passes the number of consecutive quick restarts to the next process image.
const QUICK_RESTARTS_VAR: &str = "BB_QUICK_RESTARTS";
/// Tells the next process image that the node was ejected, and that it must stay idle.
const IDLE_VAR: &str = "BB_EJECTED";
/// The backoff is reset after a process has run for this long.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);
/// The initial backoff, which doubles with each quick restart.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The state needed for a restart. It is captured at start-up, because the executable may be
/// replaced later.
pub struct Restart {
    program: PathBuf,
    arguments: Vec<OsString>,
    started: Instant,
    quick_restarts: u32,
}

impl Restart {
    /// Captures the program path and arguments. Call it first at start-up.
    ///
    /// # Errors
    /// If the path of the executable cannot be determined.
    pub fn capture() -> Result<Self, DaemonError> {
        let failed =
            |error| DaemonError::Os { context: "cannot find the path of this executable", error };
        let quick_restarts =
            std::env::var(QUICK_RESTARTS_VAR).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
        Ok(Self {
            program: std::env::current_exe().map_err(failed)?,
            arguments: std::env::args_os().collect(),
            started: now(),
            quick_restarts,
        })
    }

    /// Sleeps for the backoff, then executes the program again. Returns `Ok` if a termination
    /// signal arrives first.
    ///
    /// Call it only after [`super::run`] has returned, which has ended all changes to the backing
    /// file system.
    ///
    /// # Errors
    /// If the wait or the `exec` fails.
    pub fn exec(&self) -> Result<(), DaemonError> {
        let quick_restarts =
            if self.started.elapsed() >= BACKOFF_RESET_AFTER { 0 } else { self.quick_restarts };
        let backoff = backoff(quick_restarts);
        tracing::info!(backoff_ms = u64::try_from(backoff.as_millis()).unwrap_or(0), "restarting");
        if signalled_within(backoff)
            .map_err(|error| DaemonError::Os { context: "cannot wait for signals", error })?
        {
            return Ok(());
        }
        Err(self.exec_with(QUICK_RESTARTS_VAR, &quick_restarts.saturating_add(1).to_string()))
    }

    /// Executes the program again, to stay idle. That releases the devices, the sockets and the
    /// lock on the backing file system, for which the node's successors wait (invariant 10).
    /// Returns only on failure.
    pub fn exec_idle(&self) -> DaemonError {
        self.exec_with(IDLE_VAR, "1")
    }

    /// Whether [`Self::exec_idle`] started this process image.
    pub fn is_idle() -> bool {
        std::env::var_os(IDLE_VAR).is_some()
    }

    /// Waits for SIGTERM or SIGINT, and keeps the watchdog from firing meanwhile.
    ///
    /// # Errors
    /// If the wait fails.
    pub fn idle() -> Result<(), DaemonError> {
        let failed = |error| DaemonError::Os { context: "cannot wait for signals", error };
        loop {
            service_manager::notify_idle();
            if signalled_within(service_manager::interval()).map_err(failed)? {
                return Ok(());
            }
        }
    }

    fn exec_with(&self, variable: &str, value: &str) -> DaemonError {
        let mut command = Command::new(&self.program);
        let (name, rest) = match self.arguments.split_first() {
            Some((name, rest)) => (name.clone(), rest),
            None => (self.program.clone().into_os_string(), [].as_slice()),
        };
        command.arg0(name).args(rest).env(variable, value);
        close_descriptors_on_exec();
        // `exec` returns only on failure.
        DaemonError::Os { context: "cannot restart", error: command.exec() }
    }
}

/// DPDK and SPDK open descriptors without `O_CLOEXEC`. The new image would keep their huge pages
/// allocated, and SPDK would take the old VFIO container for its own.
pub(super) fn close_descriptors_on_exec() {
    // SAFETY: the call only sets a flag on descriptors.
    if unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) } == 0
    {
        return;
    }
    // Linux has that flag only since 5.11.
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    for fd in open.filter(|fd| *fd > libc::STDERR_FILENO) {
        // SAFETY: as above.
        unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
}

fn backoff(quick_restarts: u32) -> Duration {
    Backoff::new(BACKOFF_MIN, BACKOFF_MAX).after(quick_restarts)
}

#[expect(clippy::disallowed_methods, reason = "between two process images there is no runtime")]
fn now() -> Instant {
    Instant::now()
}

/// Whether SIGTERM or SIGINT arrives within the given time. Both are blocked since start-up.
fn signalled_within(backoff: Duration) -> io::Result<bool> {
    // SAFETY: all-zero is a valid `timespec` on every supported platform.
    let mut limit: libc::timespec = unsafe { std::mem::zeroed() };
    limit.tv_sec = libc::time_t::try_from(backoff.as_secs()).unwrap_or(libc::time_t::MAX);
    limit.tv_nsec = backoff.subsec_nanos().into();
    loop {
        // SAFETY: `set` is initialised by sigemptyset before it is used; both live through the
        // call.
        let signal = unsafe {
            let mut set = std::mem::zeroed();
            libc::sigemptyset(&raw mut set);
            libc::sigaddset(&raw mut set, libc::SIGTERM);
            libc::sigaddset(&raw mut set, libc::SIGINT);
            libc::sigtimedwait(&raw const set, std::ptr::null_mut(), &raw const limit)
        };
        if signal >= 0 {
            return Ok(true);
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EAGAIN) => return Ok(false),
            Some(libc::EINTR) => {}
            _ => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_closes_on_exec() {
        // SAFETY: the descriptor is this test's own.
        unsafe {
            let fd = libc::open(c"/dev/null".as_ptr(), libc::O_RDONLY);
            assert_eq!(libc::fcntl(fd, libc::F_GETFD), 0);
            close_descriptors_on_exec();
            assert_eq!(libc::fcntl(fd, libc::F_GETFD), libc::FD_CLOEXEC);
            assert_eq!(libc::fcntl(libc::STDERR_FILENO, libc::F_GETFD), 0);
            libc::close(fd);
        }
    }

    #[test]
    fn descriptors_of_libraries_do_not_survive_a_restart() {
        assert_closes_on_exec();
        let restricted = || {
            bb_testkit::Kernel::Rhel8.filter().install().expect("installs");
            assert_closes_on_exec();
        };
        std::thread::scope(|scope| scope.spawn(restricted).join().expect("passes"));
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let all: Vec<u64> =
            (0..9).map(|quick_restarts| backoff(quick_restarts).as_secs()).collect();
        assert_eq!(backoff(0), Duration::from_millis(100));
        assert_eq!(backoff(1), Duration::from_millis(200));
        assert_eq!(all[6..], [6, 10, 10]);
        assert_eq!(backoff(u32::MAX), BACKOFF_MAX);
    }
}
