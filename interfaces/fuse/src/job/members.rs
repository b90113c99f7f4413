//! Answers the processes of a job, and waits until all of them have exited.

use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::time::Duration;

use bb_hosted::job_mount::job;
use bb_hosted::job_mount::message::{Message, check_peer, tag};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::processes::{exit_of, is_running};
use super::service::Service;
use super::visible::Visible;

/// A member sends its request directly after it has connected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of the checks without a descriptor for a process's exit, as before Linux 5.3.
const CHECK_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };
/// The list is cleared of exited processes whenever it has grown by this many.
const SWEEP_STEP: usize = 1_024;

pub struct Members {
    listeners: Vec<UnixListener>,
    /// The cluster and the mount point.
    cluster: String,
    job: String,
    processes: Vec<i32>,
}

impl Members {
    pub fn new(listener: UnixListener, cluster: String) -> Result<Self, String> {
        let mut members =
            Self { listeners: Vec::new(), cluster, job: job::key(), processes: Vec::new() };
        members.listen(listener)?;
        Ok(members)
    }

    pub fn listen(&mut self, listener: UnixListener) -> Result<(), String> {
        listener.set_nonblocking(true).map_err(|error| format!("cannot listen: {error}"))?;
        self.listeners.push(listener);
        Ok(())
    }

    /// Sends `reply` to each process that asks. Returns when the job has no process left. The kernel
    /// itself keeps a private mount for its last process, but not a `visible` one.
    pub fn serve(
        &mut self,
        mut reply: Message,
        service: &mut Option<Service>,
        visible: Option<&Visible>,
    ) {
        loop {
            let is_asked = service.as_ref().map(Service::has_question);
            if matches!(is_asked, Some(Err(_))) {
                *service = None;
                reply = Message::new(tag::FAILED, "the bbfs of this job has been killed");
            }
            self.admit(&mut reply);
            while self.processes.pop_if(|pid| !is_running(*pid)).is_some() {}
            if self.processes.is_empty() {
                self.processes = visible.map(Visible::heirs).unwrap_or_default();
            }
            let witness = self.processes.last().copied();
            if witness.is_none() && !visible.is_some_and(Visible::is_in_use) {
                return;
            }
            if let (Some(service), Some(Ok(true))) = (&service, is_asked) {
                service.name_witness(witness);
            }
            self.await_news(witness, service.as_ref());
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

    /// Waits for a request, a question of the service, or the exit of a process.
    fn await_news(&self, pid: Option<i32>, service: Option<&Service>) {
        let exit = pid.and_then(exit_of);
        let requests = self.listeners.iter().map(AsFd::as_fd);
        let all = requests.chain(service.map(AsFd::as_fd)).chain(exit.as_ref().map(AsFd::as_fd));
        let mut all: Vec<_> = all.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        // The caller checks again after any outcome.
        let _ = poll(&mut all, exit.is_none().then_some(&CHECK_INTERVAL));
    }
}
