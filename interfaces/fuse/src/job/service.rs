//! `bbfs --for-job`: the keeper's child, which serves the mount.
//!
//! If this process dies, the keeper leaves the mount in place until the job has ended. The job's
//! calls then fail, instead of reaching the directory beneath the mount.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use bb_client::config::{Config, Settings};
use bb_hosted::job_mount::message::{Message, tag};
use fuser::Session;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, recv, socketpair};
use rustix::thread::{CpuSet, sched_setaffinity};

use super::{Witness, failure};
use crate::filesystem::Bbfs;
use crate::mount::Mount;
use crate::mount_point::MountPoint;
use crate::options::{CONNECT_TIMEOUT, Options};
use crate::{address_space, invalidate, log};

/// Each close has stored its data, so the end of the sessions need not wait longer for the cluster.
const SHUTDOWN_SECONDS: u32 = 10;

/// The keeper's handle of the process.
pub struct Service(UnixStream);

/// The mount that the process serves.
pub struct Served<'a> {
    pub point: &'a Path,
    /// The mount's device number.
    pub device: &'a str,
    /// True in a user namespace.
    pub shows_own_ids: bool,
    /// True if processes outside the job see the mount.
    pub is_visible: bool,
}

impl AsFd for Service {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Service {
    /// Starts the process, and waits until it serves the open /dev/fuse. `option` tells it the kind of
    /// the mount.
    pub fn start(
        point: &Path,
        fuse: OwnedFd,
        device: &str,
        option: Option<&str>,
    ) -> Result<Self, Message> {
        let failed = |error| failure(format!("cannot start bbfs: {error}"));
        let (ours, theirs) = Self::socket_pair().map_err(failed)?;
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.arg0("bbfs").args(["--for-job", "--device", device]).arg(point);
        command.args(option);
        let spawned = command.stdin(fuse).stdout(theirs).spawn();
        // The mount's calls must fail once the child has exited, so no copy of /dev/fuse may stay.
        drop(command);
        let mut child = spawned.map_err(failed)?;
        match Message::receive(&ours) {
            Ok(Message { tag: tag::MOUNTED, .. }) => Ok(Self(ours)),
            Ok(refusal) => Err(refusal),
            Err(_) => {
                Err(failure(format!("bbfs has ended with {}", child.wait().map_err(failed)?)))
            }
        }
    }

    /// Two messages can follow each other without a reply, so these sockets keep their boundaries.
    fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((ours.into(), theirs))
    }

    /// Whether the process has asked for a [witness](super::witness). Fails if it has exited.
    pub fn has_question(&self) -> io::Result<bool> {
        match recv(&self.0, &mut [0; 1], RecvFlags::DONTWAIT) {
            Ok((0, _)) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => Ok(true),
            Err(Errno::AGAIN | Errno::INTR) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Without a process id, the answer holds for one request.
    pub fn name_witness(&self, pid: Option<i32>) {
        let text = pid.map(|pid| pid.to_string()).unwrap_or_default();
        let _ = Message::new(tag::WITNESS, text).send(&self.0);
    }

    pub fn report_end(&self) {
        let _ = Message::new(tag::ENDED, "").send(&self.0);
    }
}

/// Serves the /dev/fuse on standard input until the mount ends. Standard output leads to the keeper.
pub fn serve(served: &Served<'_>) -> Result<(), String> {
    // SAFETY: no other code of this process uses its standard input.
    let fuse = unsafe { OwnedFd::from_raw_fd(0) };
    // SAFETY: the same holds for its standard output.
    let keeper = unsafe { UnixStream::from_raw_fd(1) };
    let mount_point = MountPoint::of_job(served.point, served.device.to_owned());
    let started = start(&mount_point, fuse, served.shows_own_ids);
    let ready = Message::new(tag::MOUNTED, "");
    let sent = started.as_ref().err().unwrap_or(&ready).send(&keeper);
    sent.map_err(|error| format!("cannot reach the keeper: {error}"))?;
    let (mount, session) = started.map_err(|refusal| refusal.text)?;
    if served.is_visible {
        mount.callers.witness.get_or_init(|| Witness::new(keeper));
    }
    let _ = std::env::set_current_dir("/");
    let result = session.run().map_err(|error| format!("cannot serve the mount: {error}"));
    // SAFETY: the call takes no pointers.
    unsafe { libc::alarm(SHUTDOWN_SECONDS) };
    result.and(mount.workers.shut_down())
}

fn start(
    mount_point: &MountPoint,
    fuse: OwnedFd,
    shows_own_ids: bool,
) -> Result<(Arc<Mount>, Session<Bbfs>), Message> {
    use_all_cores();
    let mut options = Options { allow_other: true, shows_own_ids, ..Options::new() };
    let settings = configure(&mut options).map_err(failure)?;
    let mount =
        Mount::connect(&settings, &options).map_err(|why| Message::new(tag::UNREACHABLE, why))?;
    let session = mount_point.serve(Bbfs(mount.clone()), fuse, &options).map_err(failure)?;
    mount.device.get_or_init(|| mount_point.device());
    invalidate::start(&mount, &session).map_err(failure)?;
    Ok((mount, session))
}

fn configure(options: &mut Options) -> Result<Settings, String> {
    address_space::prepare()?;
    // The mount serves all ranks of this host, so it does not take the share of one.
    options.settings.set("ranks_per_node", Some("1"))?;
    let config = Config::load(&options.settings);
    let mut settings = config.settings().map_err(|error| error.message)?.tracking_jobs_by_default();
    // A member that still waits then starts a new keeper.
    settings.init_timeout = settings.init_timeout.min(CONNECT_TIMEOUT);
    log::start(&settings.log, "bbfs")?;
    log::leave_terminal();
    // The record of each calling thread has descriptors.
    bb_runtime::allow_many_open_files();
    Ok(settings)
}

/// A launcher may have bound the first rank to one core. The job's cpuset still applies.
fn use_all_cores() {
    let mut all = CpuSet::new();
    (0..CpuSet::MAX_CPU).for_each(|core| all.set(core));
    let _ = sched_setaffinity(None, &all);
}
