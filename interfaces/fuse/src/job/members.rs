//! Answers the processes of a job, and waits until all of them have exited.

use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use bb_hosted::job_mount::job;
use bb_hosted::job_mount::message::{Message, check_peer, tag};
use bb_hosted::job_mount::view::{STAMP, stamp};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::service::Service;

/// A member sends its request directly after it has connected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of the checks for a member's exit, before Linux 5.3.
const CHECK_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };
/// The interval of the attempts to remove a mount that is still in use. Each starts a program.
const UNMOUNT_INTERVAL: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
/// The list is cleared of exited processes whenever it has grown by this many.
const SWEEP_STEP: usize = 1_024;

pub struct Members {
    listeners: Vec<UnixListener>,
    /// The cluster and the mount point.
    cluster: String,
    job: String,
    /// For a visible mount, the entry that its processes have in their environment.
    heir_variable: Option<String>,
    processes: Vec<i32>,
}

/// The directories in /proc of a process's threads. The main thread may have exited before the others.
fn threads(pid: i32) -> impl Iterator<Item = std::path::PathBuf> {
    let entries = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// A zombie has exited, but its parent may never collect it.
fn is_running(pid: i32) -> bool {
    threads(pid).any(|thread| {
        let stat = std::fs::read(thread.join("stat")).unwrap_or_default();
        memchr::memrchr(b')', &stat).is_some_and(|end| !stat[end..].starts_with(b") Z"))
    })
}

fn has_variable(pid: i32, wanted: &str) -> bool {
    let environments = threads(pid).filter_map(|thread| std::fs::read(thread.join("environ")).ok());
    // The first thread has none if it has exited.
    environments.take(2).any(|environment| {
        environment.split(|byte| *byte == 0).any(|entry| entry == wanted.as_bytes())
    })
}

impl Members {
    pub fn new(listener: UnixListener, cluster: String) -> Result<Self, String> {
        let mut members = Self {
            listeners: Vec::new(),
            cluster,
            job: job::key(),
            heir_variable: None,
            processes: Vec::new(),
        };
        members.listen(listener)?;
        Ok(members)
    }

    fn listen(&mut self, listener: UnixListener) -> Result<(), String> {
        listener.set_nonblocking(true).map_err(|error| format!("cannot listen: {error}"))?;
        self.listeners.push(listener);
        Ok(())
    }

    /// Also answers the processes that find the mount on `point`, and waits for those that inherit it.
    pub fn add_visible(
        &mut self,
        listener: Option<UnixListener>,
        point: &Path,
    ) -> Result<(), String> {
        self.heir_variable = stamp(point).map(|stamp| format!("{STAMP}={stamp}"));
        listener.map_or(Ok(()), |listener| self.listen(listener))
    }

    /// Sends `reply` to each process that asks. Returns when the job has no process left.
    pub fn serve(&mut self, reply: &mut Message, mut service: Option<&mut Service>) {
        loop {
            if reply.tag == tag::MOUNTED && service.as_deref_mut().is_some_and(Service::has_exited)
            {
                *reply = Message::new(tag::FAILED, "the bbfs of this job has been killed");
            }
            self.admit(reply);
            while self.processes.pop_if(|pid| !is_running(*pid)).is_some() {}
            // A scan can miss a process that is calling exec, or whose parent exits during the scan.
            for _ in 0..2 {
                if self.processes.is_empty() {
                    self.processes = self.heirs();
                }
            }
            match self.processes.last() {
                Some(pid) => self.await_request_or_exit(*pid),
                None => return,
            }
        }
    }

    fn admit(&mut self, reply: &mut Message) {
        while let Some((member, _)) = self.listeners.iter().find_map(|socket| socket.accept().ok())
        {
            let Ok(pid) = check_peer(&member) else { continue };
            let request = member
                .set_read_timeout(Some(REQUEST_TIMEOUT))
                .and_then(|()| Message::receive(&member));
            let Ok(request) = request else { continue };
            if let Some(refusal) = self.refusal(&request.text) {
                let _ = Message::new(refusal, "").send(&member);
                continue;
            }
            if reply.send(&member).is_ok() && reply.tag == tag::FAILED {
                reply.tag = tag::FAILED_BEFORE;
            }
            if reply.tag != tag::UNREACHABLE {
                self.processes.push(pid);
            }
            if self.processes.len().is_multiple_of(SWEEP_STEP) {
                self.processes.retain(|pid| is_running(*pid));
            }
        }
    }

    fn refusal(&self, request: &str) -> Option<u8> {
        let (cluster, job) = request.split_once(' ').unwrap_or_default();
        if cluster != self.cluster {
            return Some(tag::FOREIGN);
        }
        (job != self.job).then_some(tag::OTHER_JOB)
    }

    /// The processes that have inherited a visible mount from a member.
    fn heirs(&self) -> Vec<i32> {
        let Some(variable) = &self.heir_variable else { return Vec::new() };
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter(|pid| has_variable(*pid, variable))
            .collect()
    }

    fn requests(&self) -> impl Iterator<Item = PollFd<'_>> {
        self.listeners.iter().map(|socket| PollFd::new(socket, PollFlags::IN))
    }

    /// Waits for a request, or until the next attempt to unmount.
    pub fn await_request(&self) {
        let _ = poll(&mut self.requests().collect::<Vec<_>>(), Some(&UNMOUNT_INTERVAL));
    }

    fn await_request_or_exit(&self, pid: i32) {
        let process = Pid::from_raw(pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let exit = process.iter().map(|process| PollFd::new(process, PollFlags::IN));
        let mut all: Vec<PollFd<'_>> = self.requests().chain(exit).collect();
        // The caller checks again after any outcome.
        let _ = poll(&mut all, process.is_none().then_some(&CHECK_INTERVAL));
    }
}
