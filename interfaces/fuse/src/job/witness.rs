//! Keeps a visible mount from serving requests after its job has ended.
//!
//! The keeper removes the mount only a moment after the job's exit. A script that then deletes its
//! temporary mount point would delete the files of the buffer. Before each request on a name, the
//! mount therefore checks that a process of the job, the *witness*, is still running.

use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Mutex;
use std::time::Duration;

use bb_hosted::job_mount::message::{Message, tag};
use fuser::Errno;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::processes::{exit_of, is_running};
use crate::mount::lock;

/// The keeper's search for processes can wait for one that waits for the mount.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

enum Job {
    /// The keeper must be asked.
    Unknown,
    /// The descriptor reports the exit of the process, from Linux 5.3 on.
    Running {
        pid: i32,
        exit: Option<OwnedFd>,
    },
    Ended,
    /// The keeper was killed, so the mount stays like any other.
    Unwatched,
}

pub struct Witness {
    keeper: UnixStream,
    job: Mutex<Job>,
}

fn has_exited(pid: i32, exit: Option<&OwnedFd>) -> bool {
    let Some(exit) = exit else { return !is_running(pid) };
    poll(&mut [PollFd::new(exit, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
}

impl Witness {
    pub fn new(keeper: UnixStream) -> Self {
        let _ = keeper.set_read_timeout(Some(ANSWER_TIMEOUT));
        Self { keeper, job: Mutex::new(Job::Unknown) }
    }

    /// Fails with `ESTALE` once the job has ended. The mount is gone by then, so the kernel repeats
    /// the call in the directory beneath it. This can block, so it runs on a FUSE thread.
    pub fn check(&self) -> Result<(), Errno> {
        let mut job = lock(&self.job);
        loop {
            match &*job {
                Job::Running { pid, exit } if !has_exited(*pid, exit.as_ref()) => return Ok(()),
                Job::Unwatched => return Ok(()),
                Job::Ended => return Err(Errno::ESTALE),
                Job::Running { .. } | Job::Unknown => {}
            }
            // The keeper's last message can precede the question.
            let _ = Message::new(tag::WITNESS, "").send(&self.keeper);
            let Some(answer) = self.receive_answer()? else { return Ok(()) };
            *job = answer;
        }
    }

    /// Returns `None` if the mount is in use, but the keeper knows no process that will keep using it.
    fn receive_answer(&self) -> Result<Option<Job>, Errno> {
        Ok(match Message::receive(&self.keeper) {
            Ok(Message { tag: tag::WITNESS, text, .. }) => {
                text.parse().ok().map(|pid| Job::Running { pid, exit: exit_of(pid) })
            }
            Ok(_) => Some(Job::Ended),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(Errno::EIO),
            // The keeper has exited without reading the question. Its last message is still there.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Some(Job::Unknown),
            Err(_) => Some(Job::Unwatched),
        })
    }
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    #[test]
    fn end_counts_although_the_keeper_has_left_a_question_unread() {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
                .unwrap();
        let witness = Witness::new(ours.into());
        let keeper = UnixStream::from(theirs);
        Message::new(tag::WITNESS, "").send(&witness.keeper).unwrap();
        Message::new(tag::ENDED, "").send(&keeper).unwrap();
        drop(keeper);
        assert_eq!(witness.receive_answer().map(|job| matches!(job, Some(Job::Unknown))), Ok(true));
        assert_eq!(witness.check(), Err(Errno::ESTALE));
    }
}
