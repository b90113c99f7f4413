//! A private mount. A child process makes the namespaces and passes them back, so the keeper stays
//! outside. The kernel then removes the mount with the job's last process.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use bb_client::config::Config;
use bb_hosted::job_mount::message::{Message, tag};
use bb_hosted::job_mount::temporary::is_temporary;
use bb_runtime::mount_table::BUFFER_TYPE;
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, mount, mount_bind, mount_bind_recursive, mount_change,
    mount_move, mount_remount,
};
use rustix::process::{Pid, WaitOptions, getegid, geteuid, waitpid};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::backing::{self, Nested};
use super::{Kind, Prepared, open_fuse};
use crate::mount_point::device_of;
use crate::one_path::is_backing_root;

/// The copy of a directory is assembled on this one, which every host has and no job needs meanwhile.
const WORKSHOP: &str = "/proc/fs";
/// A larger directory is not copied.
const ENTRIES_MAX: usize = 1_000;

/// A private mount, and the child that completes it.
pub struct Private {
    /// The descriptors that members need in order to enter it.
    pub namespaces: Vec<OwnedFd>,
    child: Option<Child>,
}

/// The process that makes the namespaces. It is collected when this is dropped.
struct Child {
    pid: Option<Pid>,
    socket: UnixStream,
}

impl Drop for Child {
    fn drop(&mut self) {
        let _ = self.pid.map(|pid| waitpid(Some(pid), WaitOptions::empty()));
    }
}

impl Private {
    pub const fn has_user_namespace(&self) -> bool {
        self.namespaces.len() > 2
    }

    /// Waits until the mount covers the backing file system too. The mount must answer requests.
    pub fn await_backing(&mut self) -> Result<(), String> {
        self.child.take().map_or(Ok(()), |child| receive(&child).map(drop))
    }
}

fn failed(error: &io::Error) -> String {
    format!("cannot make a private mount: {error}")
}

fn receive(child: &Child) -> Result<Message, String> {
    let reply = Message::receive(&child.socket).map_err(|error| failed(&error))?;
    if reply.tag == tag::MOUNTED { Ok(reply) } else { Err(reply.text) }
}

/// Call this while the process has one thread.
pub fn prepare(
    point: &Path,
    source: &str,
    bind: Option<&Path>,
    config: &Config,
) -> Result<Prepared, String> {
    let (socket, keeper) = UnixStream::pair().map_err(|error| failed(&error))?;
    // SAFETY: the process has one thread.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        let reply = match make(point, source, bind, config, &keeper) {
            Ok(()) => Message::new(tag::MOUNTED, ""),
            Err(error) => Message::new(tag::FAILED, failed(&error)),
        };
        let _ = reply.send(&keeper);
        // SAFETY: the call has no preconditions.
        unsafe { libc::_exit(0) };
    }
    drop(keeper);
    let child = Child { pid: Pid::from_raw(pid.max(0)), socket };
    let Message { text: device, mut descriptors, .. } = receive(&child)?;
    let fuse = descriptors.pop_if(|_| bind.is_none());
    let private = Private { namespaces: descriptors, child: Some(child) };
    Ok(Prepared { fuse, device, kind: Kind::Private(private) })
}

/// Mounts, and sends the keeper the descriptors for members, followed by the open /dev/fuse. The text
/// of that message is the device number. Then completes the job's view, once the mount is served.
fn make(
    point: &Path,
    source: &str,
    bind: Option<&Path>,
    config: &Config,
    keeper: &UnixStream,
) -> io::Result<()> {
    let temporary = point.parent().filter(|_| is_temporary(point));
    let exists =
        device_of(point).is_some() || temporary.is_none() && fs::create_dir_all(point).is_ok();
    let has_user_namespace = unshare()?;
    // The host's later mounts still appear here, but no server sees those of the job.
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    if let Some(parent) = temporary {
        // A directory on the disk would outlive a killed job.
        mount("tmpfs", parent, "tmpfs", MountFlags::empty(), c"mode=755")?;
        fs::create_dir(point)?;
    } else if !exists {
        add_directory(point)?;
    }
    let nested = is_backing_root(point).then(|| Nested::below(point)).transpose()?;
    let fuse = match bind {
        Some(host_mount) => mount_bind(host_mount, point).map(|()| None)?,
        None => Some(mount_fuse(point, source)?),
    };
    let mut paths = vec!["/proc/self/ns/mnt", "/"];
    paths.extend(has_user_namespace.then_some("/proc/self/ns/user"));
    let open = |path| File::open(path).map(OwnedFd::from);
    let mut descriptors = paths.into_iter().map(open).collect::<io::Result<Vec<_>>>()?;
    descriptors.extend(fuse);
    let text = device_of(point).unwrap_or_default();
    Message { tag: tag::MOUNTED, text, descriptors }.send(keeper)?;
    nested.map(Nested::restore).transpose()?;
    backing::cover(point, config)
}

/// Returns true if the mount namespace has needed a user namespace. The ids stay the same in it.
fn unshare() -> io::Result<bool> {
    let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
    // SAFETY: these flags do not affect the table of descriptors.
    match unsafe { unshare_unsafe(UnshareFlags::NEWNS) } {
        // Root would lose its rights to the files of other users.
        Err(Errno::PERM) if uid != 0 => {}
        result => return Ok(result.map(|()| false)?),
    }
    // SAFETY: as above.
    unsafe { unshare_unsafe(UnshareFlags::NEWUSER | UnshareFlags::NEWNS) }
        .map_err(|_| io::Error::other("this host allows no user namespace"))?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
    fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))?;
    Ok(true)
}

fn mount_fuse(point: &Path, source: &str) -> io::Result<OwnedFd> {
    // The kernel accepts only a descriptor that was opened in the same user namespace.
    let fuse = open_fuse().map_err(io::Error::other)?;
    let data = CString::new(format!(
        "fd={},rootmode=40000,user_id={},group_id={},default_permissions,allow_other",
        fuse.as_raw_fd(),
        geteuid().as_raw(),
        getegid().as_raw()
    ))?;
    mount(source, point, BUFFER_TYPE, MountFlags::NOSUID | MountFlags::NODEV, data.as_c_str())?;
    Ok(fuse)
}

/// Makes a directory appear that the user cannot create. Its nearest ancestor is replaced with a
/// read-only copy, in which each entry is a bind mount of the original.
fn add_directory(path: &Path) -> io::Result<()> {
    let ancestor = path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new("/"));
    let entries = fs::read_dir(ancestor)?.take(ENTRIES_MAX + 1).collect::<io::Result<Vec<_>>>()?;
    if entries.len() > ENTRIES_MAX {
        return Err(io::Error::other("the mount point does not exist"));
    }
    let copy = Path::new(WORKSHOP);
    mount("tmpfs", copy, "tmpfs", MountFlags::empty(), c"mode=755")?;
    // The copy of /proc must not contain this mount.
    mount_change(copy, MountPropagationFlags::UNBINDABLE)?;
    for entry in entries {
        copy_entry(&entry, &copy.join(entry.file_name()))?;
    }
    fs::create_dir_all(copy.join(path.strip_prefix(ancestor).unwrap_or(path)))?;
    mount_change(copy, MountPropagationFlags::PRIVATE)?;
    mount_remount(copy, MountFlags::RDONLY, "")?;
    std::env::set_current_dir(copy)?;
    mount_move(".", ancestor)?;
    if ancestor.canonicalize()? == Path::new("/") {
        rustix::process::chroot(".")?;
    }
    Ok(())
}

fn copy_entry(entry: &fs::DirEntry, copy: &Path) -> io::Result<()> {
    match entry.file_type()? {
        kind if kind.is_symlink() => {
            return std::os::unix::fs::symlink(fs::read_link(entry.path())?, copy);
        }
        kind if kind.is_dir() => fs::create_dir(copy)?,
        _ => drop(File::create(copy)?),
    }
    Ok(mount_bind_recursive(entry.path(), copy)?)
}
