//! Child processes, and the kernel's counters for processes and disks.

use std::fs;
use std::process::{Child, Command};

use procfs_core::FromRead;
use procfs_core::process::{Io, Status};
use rustix::process::{Pid, Signal, kill_process};

/// [`bb_testkit::tie_to_parent`] for a command that is passed by value.
pub fn tie_to_parent(mut command: Command) -> Command {
    bb_testkit::tie_to_parent(&mut command);
    command
}

/// Runs the command and returns its standard output.
///
/// # Errors
/// Fails if the command cannot start or exits with an error. The message includes its output.
pub fn output(mut command: Command) -> Result<String, String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|error| format!("{name}: {error}"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let out = String::from_utf8_lossy(&output.stdout);
        return Err(format!("{name} failed ({}): {} {}", output.status, stderr.trim(), out.trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A child that is killed when dropped.
#[derive(Debug)]
pub struct ChildGuard(pub Child);

impl ChildGuard {
    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Sends a signal to the child.
    pub fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.0), signal);
    }

    /// Sends SIGKILL and waits for the child.
    pub fn kill(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The kernel's counters for one process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Counters {
    /// User and system time of all its threads.
    pub cpu_seconds: f64,
    /// Peak resident memory since [`reset_peak`] or exec. `ru_maxrss` would include the parent's.
    pub peak_kib: u64,
    /// Peak resident memory at the start of the interval. Set only by [`Counters::since`].
    pub initial_kib: u64,
    /// Bytes it caused to be written to devices.
    pub write_bytes: u64,
    /// Bytes it caused to be read from devices.
    pub read_bytes: u64,
}

impl Counters {
    /// Reads the counters of a process. They are zero if it is not running.
    pub fn of(pid: u32) -> Self {
        let io = Io::from_file(format!("/proc/{pid}/io")).ok();
        let status = Status::from_file(format!("/proc/{pid}/status")).ok();
        Self {
            cpu_seconds: cpu_seconds(pid),
            peak_kib: status.and_then(|status| status.vmhwm).unwrap_or(0),
            initial_kib: 0,
            write_bytes: io.map_or(0, |io| io.write_bytes),
            read_bytes: io.map_or(0, |io| io.read_bytes),
        }
    }

    /// Returns the change since `before`. The peak is kept as it is.
    pub fn since(&self, before: &Self) -> Self {
        Self {
            cpu_seconds: self.cpu_seconds - before.cpu_seconds,
            peak_kib: self.peak_kib,
            initial_kib: before.peak_kib,
            write_bytes: self.write_bytes.saturating_sub(before.write_bytes),
            read_bytes: self.read_bytes.saturating_sub(before.read_bytes),
        }
    }
}

/// Resets a process's peak memory to its current usage.
pub fn reset_peak(pid: u32) {
    // This fails if the process has exited or belongs to another user. The peak then covers its
    // whole life.
    let _ = fs::write(format!("/proc/{pid}/clear_refs"), "5");
}

/// Reads the CPU clock of another process, which rustix does not wrap. It counts nanoseconds,
/// whereas /proc/PID/stat counts hundredths of a second.
fn cpu_seconds(pid: u32) -> f64 {
    let Ok(pid) = libc::pid_t::try_from(pid) else { return 0.0 };
    let mut clock = 0;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: both pointers refer to locals that outlive the calls.
    let failed = unsafe {
        libc::clock_getcpuclockid(pid, &raw mut clock) != 0
            || libc::clock_gettime(clock, &raw mut time) != 0
    };
    if failed { 0.0 } else { time.tv_sec as f64 + time.tv_nsec as f64 / 1e9 }
}

/// The kernel's counters for a disk, summed over all its users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub write_bytes: u64,
    /// Completed flushes.
    pub flushes: u64,
}

impl DiskCounters {
    /// Parses the contents of /sys/dev/block/MAJOR:MINOR/stat.
    pub fn parse(text: &str) -> Self {
        let fields: Vec<u64> =
            text.split_whitespace().map(|word| word.parse().unwrap_or(0)).collect();
        let at = |index: usize| fields.get(index).copied().unwrap_or(0);
        Self { read_bytes: at(2) * 512, write_bytes: at(6) * 512, flushes: at(15) }
    }

    /// Reads the counters of the disk with this device number.
    pub fn of(device: u64) -> Self {
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        let text = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat"));
        Self::parse(&text.unwrap_or_default())
    }

    /// Returns the change since `before`.
    pub fn since(&self, before: &Self) -> Self {
        Self {
            read_bytes: self.read_bytes.saturating_sub(before.read_bytes),
            write_bytes: self.write_bytes.saturating_sub(before.write_bytes),
            flushes: self.flushes.saturating_sub(before.flushes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_stat_sectors_are_converted_to_bytes() {
        let text = "  10 1 16 5 20 2 48 7 0 9 12 0 0 0 0 33 4\n";
        let disk = DiskCounters::parse(text);
        assert_eq!(disk, DiskCounters { read_bytes: 8192, write_bytes: 24576, flushes: 33 });
        assert_eq!(DiskCounters::parse(""), DiskCounters::default());
    }

    #[test]
    fn own_process_counters_are_nonzero() {
        let counters = Counters::of(std::process::id());
        assert!(counters.cpu_seconds > 0.0 && counters.peak_kib > 0, "{counters:?}");
    }
}
