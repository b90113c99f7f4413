//! An ordinary user's FUSE mount, which `fusermount3` makes. It changes nothing about the job's
//! processes, but needs an empty directory that the user can write.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use bb_hosted::job_mount::existing::{is_left_behind, mount_on};
use bb_hosted::job_mount::message::{Message, address};
use bb_hosted::job_mount::temporary::is_temporary;
use bb_hosted::job_mount::view::{STAMP, stamp};
use bb_runtime::mount_table;

use super::{Kind, Prepared, processes};
use crate::mount_point::{MountPoint, device_of};

const HELPER: &str = "fusermount3";
/// The previous job's mount ends just after that job. These limit the wait for it.
const ATTEMPTS: u32 = 20;
const PAUSE: Duration = Duration::from_millis(50);

/// The keeper removes the mount itself. The helper's option `auto_unmount` would uncover the directory
/// while the job still writes, and some versions leave the mount behind.
pub struct Visible {
    /// The mount point, without symbolic links.
    path: PathBuf,
    device: String,
    /// The entry that the job's processes have in their environment.
    variable: String,
    /// Processes that find the mount ask here whether it belongs to their job.
    listener: Option<UnixListener>,
}

impl Visible {
    pub const fn take_listener(&mut self) -> Option<UnixListener> {
        self.listener.take()
    }

    /// The processes that have inherited the mount from a member.
    pub fn heirs(&self) -> Vec<i32> {
        let scan = || -> Vec<i32> {
            processes::all().filter(|pid| processes::has_variable(*pid, &self.variable)).collect()
        };
        // A scan can miss a process that is calling exec, or whose parent exits during the scan.
        Some(scan()).filter(|found| !found.is_empty()).unwrap_or_else(scan)
    }

    /// Whether any process uses the mount. It may have dropped the job's variables.
    pub fn is_in_use(&self) -> bool {
        processes::all().any(|pid| processes::uses_mount(pid, &self.path, &self.device))
    }
}

impl Drop for Visible {
    fn drop(&mut self) {
        MountPoint::of_job(&self.path, self.device.clone()).unmount();
        remove_if_temporary(&self.path);
    }
}

/// Removing any other mount point would detach the private mount of another job.
fn remove_if_temporary(path: &Path) {
    if is_temporary(path) {
        let _ = std::fs::remove_dir(path);
    }
}

pub fn prepare(point: &Path, source: &str) -> Result<Prepared, String> {
    let unusable = |error| format!("cannot create the mount point: {error}");
    std::fs::create_dir_all(point).map_err(unusable)?;
    let path = point.canonicalize().map_err(unusable)?;
    let prepared = mount(&path, source);
    if prepared.is_err() {
        remove_if_temporary(&path);
    }
    prepared
}

/// Removes the mounts that killed jobs have left on `point`, and on temporary mount points.
pub fn remove_dead_mounts(point: &Path) -> Result<(), String> {
    let real = point.canonicalize().unwrap_or_else(|_| point.to_owned());
    for mount in mount_table::read().unwrap_or_default() {
        let is_candidate =
            mount.is_of_buffer() && (mount.path == real || is_temporary(&mount.path));
        // The address stays bound meanwhile, so that no other keeper mounts there.
        let bind = || UnixListener::bind_addr(&address(&mount.path)?);
        if is_candidate
            && let Ok(_claim) = bind()
            && is_left_behind(&mount)
        {
            MountPoint::clean_up(&mount.path)?;
            remove_if_temporary(&mount.path);
        }
    }
    Ok(())
}

fn mount(path: &Path, source: &str) -> Result<Prepared, String> {
    let listener = claim(path).map_err(|_| "another job is using the mount point")?;
    // A server or another program may be using the files that the mount would hide.
    let is_empty = || std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
    if mount_on(path).is_some() || !is_empty() {
        return Err("the mount point is not empty".to_owned());
    }
    let fuse = run_helper(path, source).map_err(|error| format!("{HELPER}: {error}"))?;
    let device = device_of(path).unwrap_or_default();
    let visible = Visible {
        path: path.to_owned(),
        device: device.clone(),
        variable: format!("{STAMP}={}", stamp(path).unwrap_or_default()),
        listener: Some(listener),
    };
    Ok(Prepared { fuse: Some(fuse), device, kind: Kind::Visible(visible) })
}

#[expect(clippy::disallowed_methods, reason = "the keeper has no runtime yet")]
fn claim(point: &Path) -> io::Result<UnixListener> {
    let address = address(point)?;
    for _ in 1..ATTEMPTS {
        if let Ok(listener) = UnixListener::bind_addr(&address) {
            return Ok(listener);
        }
        std::thread::sleep(PAUSE);
    }
    UnixListener::bind_addr(&address)
}

/// Returns the open /dev/fuse.
fn run_helper(point: &Path, source: &str) -> io::Result<OwnedFd> {
    let (ours, theirs) = UnixStream::pair()?;
    let helper = Command::new(HELPER)
        .args(["-o", &format!("fsname={source},subtype=bbfs,default_permissions"), "--"])
        .arg(point)
        .env("_FUSE_COMMFD", "0")
        .stdin(OwnedFd::from(theirs))
        .stderr(Stdio::piped())
        .spawn()?;
    let fuse = Message::receive(&ours).ok().and_then(|mut reply| reply.descriptors.pop());
    let errors = helper.wait_with_output()?.stderr;
    let said = String::from_utf8_lossy(&errors);
    let why = || said.trim().trim_start_matches("fusermount3: ").replace('\n', " ");
    fuse.ok_or_else(|| io::Error::other(why()))
}
