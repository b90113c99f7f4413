//! Child processes that do not outlive their owner.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};

use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};

use crate::{Result, at, clock};

/// Makes the kernel kill the command's process when the thread that spawned it exits. The process
/// gets a process group of its own, so that Ctrl-C reaches only its owner, which then cleans up.
pub fn tie_to_parent(command: &mut Command) -> &mut Command {
    // SAFETY: the closure makes one system call and does not allocate, as required after fork.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) }
        .process_group(0)
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Process {
    child: Child,
    name: String,
    is_detached: bool,
}

impl Process {
    /// Starts `command`. Error messages call it `name`.
    pub fn spawn(command: &mut Command, name: &str) -> Result<Self> {
        let child = command.spawn().map_err(at(Path::new(command.get_program())))?;
        Ok(Self { child, name: name.to_owned(), is_detached: false })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The exit status, or `None` while the process runs.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().map_err(at(&self.name))
    }

    /// Waits at most `seconds` for the process to exit.
    pub fn wait(&mut self, seconds: u64) -> Result<ExitStatus> {
        let what = format!("the exit of {}", self.name);
        clock::wait(&what, seconds, || Ok(self.exit_status()?.is_some()))?;
        self.child.wait().map_err(at(&self.name))
    }

    /// Fails if the process has already exited, so that a crash is not mistaken for the signal's
    /// effect.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        if let Some(status) = self.exit_status()? {
            return Err(format!("{} exited unexpectedly ({status})", self.name));
        }
        kill_process(Pid::from_child(&self.child), signal)
            .map_err(|error| format!("cannot signal {}: {error}", self.name))
    }

    /// Leaves the process running, and returns its id.
    pub(crate) fn detach(mut self) -> u32 {
        self.is_detached = true;
        self.pid()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.is_detached {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_kills_and_reaps_the_process() {
        let process = Process::spawn(tie_to_parent(Command::new("sleep").arg("600")), "sleep");
        let entry = format!("/proc/{}", process.as_ref().unwrap().pid());
        assert!(Path::new(&entry).exists());
        drop(process);
        assert!(!Path::new(&entry).exists());
    }

    #[test]
    fn signal_fails_after_the_process_has_exited() {
        let mut process = Process::spawn(&mut Command::new("false"), "false").unwrap();
        assert_eq!(process.wait(60).unwrap().code(), Some(1));
        assert!(process.signal(Signal::KILL).is_err());
    }
}
