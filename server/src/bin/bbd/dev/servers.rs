//! The server processes of a trial cluster. None outlives the thread that started it.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::ops::Range;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{
    Pid, Signal, getpid, getppid, kill_process, set_parent_process_death_signal,
};
use serde_json::Value;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};

use super::directory::Directory;
use super::{Stop, at};

/// The time between two looks at the servers and the signals.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A start takes seconds. This limit allows for a busy machine.
const START_SECONDS: u128 = 180;
/// A server that has not stopped by then is killed, which loses no acknowledged data.
const STOP_SECONDS: u128 = 20;

/// Sleeps for [`POLL_INTERVAL`].
#[expect(clippy::disallowed_methods, reason = "the supervisor has no runtime")]
pub fn pause() {
    std::thread::sleep(POLL_INTERVAL);
}

const fn polls(seconds: u128) -> Range<u128> {
    0..seconds * 1000 / POLL_INTERVAL.as_millis()
}

/// The signals that have arrived.
#[derive(Default)]
pub struct Signals {
    stop: Arc<AtomicBool>,
    restart: Arc<AtomicBool>,
}

impl Signals {
    /// Installs the handlers.
    pub fn watch() -> Result<Self, String> {
        let signals = Self::default();
        let Self { stop, restart } = &signals;
        for (signal, flag) in [(SIGINT, stop), (SIGTERM, stop), (SIGHUP, stop), (SIGUSR1, restart)]
        {
            signal_hook::flag::register(signal, flag.clone())
                .map_err(|error| format!("cannot handle signals: {error}"))?;
        }
        Ok(signals)
    }

    /// Sleeps for a moment, unless a signal has asked to stop.
    fn pause(&self) -> Result<(), Stop> {
        pause();
        if self.stop.load(Ordering::Relaxed) { Err(Stop::Requested) } else { Ok(()) }
    }
}

/// A change that the user must hear of, or has asked for. A number is a server's index.
pub enum Event {
    Serving(usize),
    /// With a message that says how.
    Exited(usize, String),
    RestartRequested,
}

/// A process that is killed on drop.
struct Process {
    child: Child,
    /// Standard output that has been read and not yet parsed.
    output: Vec<u8>,
}

impl Process {
    /// True if `bbd run --json` has reported the state `serving` since the last call.
    fn has_begun_serving(&mut self) -> bool {
        let Some(stdout) = &mut self.child.stdout else { return false };
        if stdout.read_to_end(&mut self.output).is_err_and(|e| e.kind() != ErrorKind::WouldBlock) {
            return false;
        }
        let complete = self.output.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let lines: Vec<u8> = self.output.drain(..complete).collect();
        let mut objects = serde_json::Deserializer::from_slice(&lines).into_iter::<Value>();
        objects.any(|object| object.is_ok_and(|object| object["state"] == "serving"))
    }

    fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The servers. Dropping this stops them.
pub struct Servers<'a> {
    directory: &'a Directory,
    signals: &'a Signals,
    program: PathBuf,
    running: Vec<Option<Process>>,
}

impl<'a> Servers<'a> {
    pub fn new(directory: &'a Directory, signals: &'a Signals) -> Result<Self, String> {
        let program = std::env::current_exe()
            .map_err(|error| format!("cannot find the path of this executable: {error}"))?;
        let running = (0..directory.count()).map(|_| None).collect();
        Ok(Self { directory, signals, program, running })
    }

    pub fn count(&self) -> usize {
        self.running.len()
    }

    pub fn pid(&self, index: usize) -> Option<u32> {
        self.running[index].as_ref().map(|process| process.child.id())
    }

    /// The indices of the servers that do not run.
    pub fn stopped(&self) -> Vec<usize> {
        (0..self.count()).filter(|index| self.running[*index].is_none()).collect()
    }

    fn launch(&self, index: usize, arguments: &[&str], stdout: Stdio) -> Result<Process, String> {
        let path = self.directory.log(index);
        let log = File::options().append(true).create(true).open(&path).map_err(at(&path))?;
        let mut command = Command::new(&self.program);
        command.arg0("bbd").arg("--config").arg(self.directory.config(index)).args(arguments);
        // The lock on the directory lasts until the last server has exited.
        command.stdin(self.directory.share_lock()?).stdout(stdout).stderr(log);
        // Ctrl-C must reach only this process, and so must a service manager's protocol.
        command.process_group(0).env_remove("NOTIFY_SOCKET");
        let parent = getpid();
        let tie_to_parent = move || {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            if getppid() == Some(parent) { Ok(()) } else { Err(ErrorKind::BrokenPipe.into()) }
        };
        // SAFETY: the closure makes two system calls and does not allocate, as required after fork.
        let child =
            unsafe { command.pre_exec(tie_to_parent) }.spawn().map_err(at(&self.program))?;
        Ok(Process { child, output: Vec::new() })
    }

    /// The end of a message about a server's exit.
    fn explain(&self, index: usize, status: ExitStatus) -> String {
        let path = self.directory.log(index);
        let log = std::fs::read(&path).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        // A server that reports an error does so last.
        let last = log.lines().next_back().filter(|_| status.code().is_some());
        let error = last.and_then(|line| line.strip_prefix("bbd: "));
        let error = error.map(|text| format!(": {text}")).unwrap_or_default();
        format!("({status}){error}; see {}", path.display())
    }

    /// Formats a server's files.
    pub fn format(&self, index: usize) -> Result<(), Stop> {
        let mut process = self.launch(index, &["format", "--sparse"], Stdio::null())?;
        loop {
            match process.exit_status() {
                Some(status) if status.success() => return Ok(()),
                Some(status) => {
                    let why = self.explain(index, status);
                    return Err(format!("cannot format server {} {why}", index + 1).into());
                }
                None => self.signals.pause()?,
            }
        }
    }

    /// Starts a server without waiting for it.
    pub fn spawn(&mut self, index: usize) -> Result<(), String> {
        let process = self.launch(index, &["run", "--json"], Stdio::piped())?;
        if let Some(stdout) = &process.child.stdout {
            rustix::io::ioctl_fionbio(stdout, true)
                .map_err(|error| format!("cannot watch server {}: {error}", index + 1))?;
        }
        self.running[index] = Some(process);
        Ok(())
    }

    /// Starts servers together, and waits until they serve. Fails if any server exits.
    pub fn start(&mut self, indices: Range<usize>) -> Result<(), Stop> {
        let mut waiting: Vec<usize> = indices.collect();
        waiting.iter().try_for_each(|index| self.spawn(*index))?;
        for _ in polls(START_SECONDS) {
            match self.poll() {
                Some(Event::Serving(index)) => waiting.retain(|other| *other != index),
                Some(Event::Exited(_, message)) => return Err(message.into()),
                _ => self.signals.pause()?,
            }
            if waiting.is_empty() {
                return Ok(());
            }
        }
        let (number, log) = (waiting[0] + 1, self.directory.log(waiting[0]));
        let log = log.display();
        Err(format!("server {number} did not start within {START_SECONDS} s; see {log}").into())
    }

    fn poll(&mut self) -> Option<Event> {
        for index in 0..self.count() {
            let Some(process) = &mut self.running[index] else { continue };
            if let Some(status) = process.exit_status() {
                self.running[index] = None;
                let message =
                    format!("server {} exited {}", index + 1, self.explain(index, status));
                return Some(Event::Exited(index, message));
            } else if process.has_begun_serving() {
                return Some(Event::Serving(index));
            }
        }
        None
    }

    /// Waits for the next event, or for the signal to stop.
    pub fn next_event(&mut self) -> Result<Event, Stop> {
        loop {
            self.signals.pause()?;
            if let Some(event) = self.poll() {
                return Ok(event);
            } else if self.signals.restart.swap(false, Ordering::Relaxed) {
                return Ok(Event::RestartRequested);
            }
        }
    }

    /// Stops servers together, because one that stops alone first waits for the others to take over.
    pub fn stop(&mut self, indices: Range<usize>) {
        let mut stopping: Vec<Process> =
            self.running[indices].iter_mut().filter_map(Option::take).collect();
        for process in &stopping {
            let _ = kill_process(Pid::from_child(&process.child), Signal::TERM);
        }
        for _ in polls(STOP_SECONDS) {
            stopping.retain_mut(|process| process.exit_status().is_none());
            if stopping.is_empty() {
                break;
            }
            pause();
        }
    }
}

impl Drop for Servers<'_> {
    fn drop(&mut self) {
        self.stop(0..self.count());
    }
}
