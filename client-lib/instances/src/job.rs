//! Supervises the processes of an attached program. The instance must outlive all of them: a shell
//! exits before the `tee` that writes its log, and a signal ends a wrapper before its program.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus};

use bb_hosted::job_mount::view::POINT;
use bb_staging::error::Result;
use bb_staging::{events, text};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};
use signal_hook::iterator::Signals;

use crate::duty::GRACE_SECONDS;
use crate::process::{self, Progress};

const FORWARDED: [i32; 6] =
    [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM, libc::SIGUSR1, libc::SIGUSR2];
/// The other processes get at least this long after the program's exit.
const AFTER_EXIT_SECONDS: u64 = 2;

/// How a job has ended.
pub struct Ended {
    /// The program's status, as a shell would report it.
    pub status: u8,
    /// The processes that were still running at the end of the grace.
    pub cut_off: Vec<String>,
}

/// The parent of a job. Its signal handlers stay until it is dropped.
pub struct Supervisor {
    signals: Signals,
    /// The launchers of the instance's own agents.
    launchers: BTreeSet<i32>,
    /// The end of the grace, once a signal has asked the job to end.
    deadline: Option<u64>,
    /// The same after a signal from the keyboard, which a program may handle and survive.
    keyboard_deadline: u64,
    has_timed_out: bool,
}

impl Supervisor {
    /// A signal that is ignored, as under nohup(1), stays ignored for the program too.
    pub fn new() -> Result<Self> {
        let handled = FORWARDED.into_iter().filter(|signal| !process::is_ignored(*signal));
        let signals = Signals::new(handled.chain([libc::SIGCHLD, libc::SIGALRM]))?;
        set_child_subreaper(Some(getpid())).map_err(std::io::Error::from)?;
        let launchers = process::children(getpid()).into_iter().map(Pid::as_raw_pid).collect();
        Ok(Self { signals, launchers, deadline: None, keyboard_deadline: 0, has_timed_out: false })
    }

    /// Runs the program, passes signals on to it, and waits for the processes that it leaves.
    pub fn run(&mut self, mut program: Command, time_limit: Option<u64>) -> Result<Ended> {
        let child = Pid::from_child(&process::tie(&mut program, Signal::KILL).spawn()?);
        // SAFETY: the call takes no pointers.
        unsafe { libc::alarm(time_limit.and_then(|seconds| seconds.try_into().ok()).unwrap_or(0)) };
        let status = loop {
            if let Some(status) = reap(child) {
                break status;
            }
            for signal in self.signals.wait() {
                self.forward(signal, &[child]);
            }
        };
        let code = status.code().or(status.signal().map(|signal| 128 + signal));
        let cut_off = self.await_others(child);
        Ok(Ended { status: code.and_then(|code| code.try_into().ok()).unwrap_or(1), cut_off })
    }

    fn await_others(&mut self, child: Pid) -> Vec<String> {
        if process::now() <= self.keyboard_deadline {
            self.deadline.get_or_insert(self.keyboard_deadline);
        }
        self.keyboard_deadline = 0;
        if self.has_timed_out {
            // A shell dies of SIGTERM without passing it on.
            self.forward(libc::SIGTERM, &self.others(true));
        }
        let mut progress = Progress::new();
        loop {
            // A process that forks and exits during one listing has its child adopted before the next.
            let with_daemons = progress.seconds() < GRACE_SECONDS;
            let mut others = self.others(with_daemons);
            if others.is_empty() {
                others = self.others(with_daemons);
            }
            reap(child);
            for signal in self.signals.pending() {
                self.forward(signal, &others);
            }
            if self.keyboard_deadline > 0 {
                self.deadline.get_or_insert(self.keyboard_deadline);
            }
            let is_late = self.deadline.is_some_and(|deadline| process::now() > deadline)
                && progress.seconds() >= AFTER_EXIT_SECONDS;
            match others.first().filter(|_| !is_late) {
                Some(first) => progress.pause(&format!(
                    "the program has exited; waiting for its process {}",
                    describe(*first)
                )),
                None => return others.into_iter().map(describe).collect(),
            }
        }
    }

    fn forward(&mut self, mut signal: i32, receivers: &[Pid]) {
        let deadline = process::now() + GRACE_SECONDS;
        match signal {
            libc::SIGCHLD => return,
            libc::SIGINT | libc::SIGQUIT => {
                self.keyboard_deadline = deadline;
                // The terminal has sent these to the program too.
                if std::io::stdin().is_terminal() {
                    return;
                }
            }
            libc::SIGALRM => {
                events::warning("the time limit is reached; sending SIGTERM to the program");
                self.has_timed_out = true;
                signal = libc::SIGTERM;
            }
            _ => {}
        }
        if matches!(signal, libc::SIGTERM | libc::SIGHUP) {
            self.deadline.get_or_insert(deadline);
        }
        for pid in receivers {
            // The process may have exited.
            let _ = Signal::from_named_raw(signal).map(|signal| kill_process(*pid, signal));
        }
    }

    /// The job's processes. A daemon, such as ssh-agent, may never exit. Without `with_daemons`, it
    /// therefore counts only while it has a file of a buffer open.
    fn others(&self, with_daemons: bool) -> Vec<Pid> {
        let mut ahead = process::children(getpid());
        ahead.retain(|pid| !self.launchers.contains(&pid.as_raw_pid()));
        let mut found = Vec::new();
        while let Some(pid) = ahead.pop() {
            ahead.extend(process::children(pid));
            if is_in_own_session(pid) || has_open_files(pid) || with_daemons && may_use_buffer(pid)
            {
                found.push(pid);
            }
        }
        found
    }
}

fn is_in_own_session(pid: Pid) -> bool {
    // SAFETY: the calls take no pointers.
    unsafe { libc::getsid(pid.as_raw_pid()) == libc::getsid(0) }
}

/// Collects all children that have exited, and returns the status of `child` if it is one.
fn reap(child: Pid) -> Option<ExitStatus> {
    let mut found = None;
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if pid == child {
            found = Some(ExitStatus::from_raw(status.as_raw()));
        }
    }
    found
}

/// The preload library keeps a file in memory for each open file. Other jobs have them on a mount.
fn has_open_files(pid: Pid) -> bool {
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let mut variables = environment.split(|byte| *byte == 0);
    let point =
        variables.find_map(|entry| entry.strip_prefix(POINT.as_bytes())?.strip_prefix(b"="));
    let point = point.map(|bytes| Path::new(OsStr::from_bytes(bytes)));
    // The kernel shows paths without symbolic links.
    let point = point.map(|path| path.canonicalize().unwrap_or_else(|_| path.to_owned()));
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.path().read_link().ok()).any(|target| {
        target.to_string_lossy().starts_with("/memfd:placeholder")
            || point.as_ref().is_some_and(|point| target.starts_with(point))
    })
}

/// Movers and agents run without a preloaded library. The environment is empty during an exec.
fn may_use_buffer(pid: Pid) -> bool {
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    // The job's mount ends its sessions just after the job.
    words.starts_with(b"bbfs\0--for-job\0")
        || words.starts_with(b"bbfs\0--keeper\0")
        || environment.is_empty()
        || environment.split(|byte| *byte == 0).any(|entry| entry.starts_with(b"LD_PRELOAD="))
}

fn describe(pid: Pid) -> String {
    let name = fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
    format!("{pid} ({})", text::path(name.trim_ascii()))
}
