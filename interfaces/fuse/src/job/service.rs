//! `bbfs --for-job`: the keeper's child, which serves the mount.
//!
//! If this process dies, the keeper leaves the mount in place until the job has ended. The job's
//! calls then fail, instead of reaching the directory beneath the mount.

use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;

use bb_client::config::{Config, Settings};
use bb_hosted::job_mount::message::{Message, tag};
use fuser::Session;
use rustix::thread::{CpuSet, sched_setaffinity};

use super::failure;
use crate::filesystem::Bbfs;
use crate::mount::Mount;
use crate::mount_point::MountPoint;
use crate::options::{CONNECT_TIMEOUT, Options};
use crate::{address_space, invalidate, log};

/// Each close has stored its data, so the end of the sessions need not wait longer for the cluster.
const SHUTDOWN_SECONDS: u32 = 10;

/// The keeper's handle of the process.
pub struct Service(Child);

impl Service {
    /// Starts the process, and waits until it serves the open /dev/fuse.
    pub fn start(
        point: &Path,
        fuse: OwnedFd,
        device: &str,
        shows_own_ids: bool,
    ) -> Result<Self, Message> {
        let failed = |error| failure(format!("cannot start bbfs: {error}"));
        let (ours, theirs) = UnixStream::pair().map_err(failed)?;
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.arg0("bbfs").args(["--for-job", "--device", device]).arg(point);
        command.args(shows_own_ids.then_some("--own-ids"));
        let spawned = command.stdin(fuse).stdout(OwnedFd::from(theirs)).spawn();
        // The mount's calls must fail once the child has exited, so no copy of /dev/fuse may stay.
        drop(command);
        let mut child = spawned.map_err(failed)?;
        match Message::receive(&ours) {
            Ok(Message { tag: tag::MOUNTED, .. }) => Ok(Self(child)),
            Ok(refusal) => Err(refusal),
            Err(_) => {
                Err(failure(format!("bbfs has ended with {}", child.wait().map_err(failed)?)))
            }
        }
    }

    pub fn has_exited(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }
}

/// Serves the /dev/fuse on standard input until the mount ends. Standard output leads to the keeper.
pub fn serve(point: &Path, device: &str, shows_own_ids: bool) -> Result<(), String> {
    // SAFETY: no other code of this process uses its standard input.
    let fuse = unsafe { OwnedFd::from_raw_fd(0) };
    // SAFETY: the same holds for its standard output.
    let keeper = unsafe { UnixStream::from_raw_fd(1) };
    let started = start(&MountPoint::of_job(point, device.to_owned()), fuse, shows_own_ids);
    let ready = Message::new(tag::MOUNTED, "");
    let sent = started.as_ref().err().unwrap_or(&ready).send(&keeper);
    sent.map_err(|error| format!("cannot reach the keeper: {error}"))?;
    let (mount, session) = started.map_err(|refusal| refusal.text)?;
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
