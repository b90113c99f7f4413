//! Puts a mount under the preload library, once for each job and host. See decision 76.
//!
//! The first process of the job starts a `bbfs`, the *keeper*. Each process that asks the keeper for
//! the mount is a *member*, and the mount ends after the last of them.

pub mod message;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use bb_client::GROUPS_VARIABLE;
use bb_client::config::Config;
use bb_interpose::detached::Inherited;
use bb_runtime::mount_table::{self, MountEntry};
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, move_into_link_name_space, set_capabilities,
};

use self::message::{Message, address, check_peer, cluster_key, point_key, tag};
use crate::syscalls;

/// Has the [`cluster_key`] of the job's mount. A process that a launcher starts on another host
/// inherits it, and then enters the mount there.
pub const VARIABLE: &str = "BB_JOB_MOUNT";
/// The variable of the setting `auto_mount`.
pub const AUTO_MOUNT_VARIABLE: &str = "BB_AUTO_MOUNT";
/// Slurm kills all processes of a step at its end, so each step needs its own keeper.
pub const SLURM_VARIABLES: [&str; 2] = ["SLURM_JOB_ID", "SLURM_STEP_ID"];
/// An attempt fails if it meets a keeper that is just starting or ending.
const ATTEMPTS: u32 = 50;
const PAUSE: Duration = Duration::from_millis(20);
/// A longer wait for the keeper is reported.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// The mount that a process wants.
pub struct Request<'a> {
    /// The settings of the process, which its environment gives the keeper too.
    pub config: &'a Config,
    /// The absolute mount point.
    pub point: &'a Path,
    /// A mount of the whole buffer to show there, instead of a new one.
    pub host_mount: Option<&'a Path>,
    /// Prints a warning.
    pub warn: &'a dyn Fn(&str),
}

/// Why a process has no mount of its cluster.
pub enum Failure {
    /// The host does not allow one.
    Unavailable {
        /// The reasons of each method.
        why: String,
        /// True for one process of the job on this host.
        is_first: bool,
    },
    /// The mount point shows another cluster, so the program must not run.
    Foreign(String),
}

impl Request<'_> {
    /// Enters the mount if the host allows one, and otherwise warns once.
    ///
    /// # Safety
    /// The process has one thread.
    ///
    /// # Errors
    /// A message if the program must not run.
    pub unsafe fn enter_or_warn(&self) -> Result<(), String> {
        // SAFETY: the caller's guarantee.
        match unsafe { self.enter() } {
            Ok(()) | Err(Failure::Unavailable { is_first: false, .. }) => Ok(()),
            Err(Failure::Foreign(message)) => Err(message),
            Err(Failure::Unavailable { why, .. }) => {
                (self.warn)(&format!(
                    "cannot mount the buffer on {} ({why}). Tools that bypass the C library, such as \
                     safetensors, uv and Go programs, will not find its files. Shared mappings and \
                     running a program from it will fail too. Set BB_AUTO_MOUNT=0 to accept that",
                    self.point.display()
                ));
                Ok(())
            }
        }
    }

    /// Makes this process and its children see the mount, and starts it if necessary.
    ///
    /// # Safety
    /// The process has one thread, because this changes its environment and namespaces.
    ///
    /// # Errors
    /// [`Failure`].
    pub unsafe fn enter(&self) -> Result<(), Failure> {
        let key = cluster_key(self.config, self.point);
        let mut is_foreign = false;
        let mut reply = self.ask(&key, &mut is_foreign);
        for _ in 1..ATTEMPTS {
            if !reply.as_ref().is_err_and(is_race) {
                break;
            }
            #[expect(clippy::disallowed_methods, reason = "the program has not started yet")]
            std::thread::sleep(PAUSE);
            reply = self.ask(&key, &mut is_foreign);
        }
        let reply =
            reply.unwrap_or_else(|error| Message::new(tag::FAILED, format!("bbfs: {error}")));
        let failure = match reply.tag {
            // SAFETY: the caller's guarantee.
            tag::MOUNTED => unsafe { join(self.point, &reply.descriptors) }.err().map(|error| {
                Message::new(tag::FAILED, format!("cannot enter its namespace: {error}"))
            }),
            _ => Some(reply),
        };
        // SAFETY: as above.
        unsafe {
            match failure {
                None => std::env::set_var(VARIABLE, key),
                Some(_) => std::env::remove_var(VARIABLE),
            }
        }
        match failure {
            None => Ok(()),
            Some(Message { text, .. }) if is_foreign && self.mount().is_some() => {
                Err(Failure::Foreign(format!(
                    "another job has mounted its buffer on {}; choose another mount point ({text})",
                    self.point.display()
                )))
            }
            Some(Message { tag, text, .. }) => {
                Err(Failure::Unavailable { why: text, is_first: tag == tag::FAILED })
            }
        }
    }

    /// The mount of a buffer that this process sees on the mount point.
    fn mount(&self) -> Option<MountEntry> {
        let table = mount_table::read().unwrap_or_default();
        let at = |path: &Path| table.iter().rfind(|mount| mount.path == path).cloned();
        // A call on a mount would wait while its cluster is down, so the plain path comes first.
        let resolved = || at(&self.point.canonicalize().ok()?);
        at(self.point).or_else(resolved).filter(MountEntry::is_of_buffer)
    }

    fn ask(&self, key: &str, is_foreign: &mut bool) -> io::Result<Message> {
        if let Some(mount) = self.mount() {
            let outer = std::env::var(VARIABLE).unwrap_or_default();
            let reply = match UnixStream::connect_addr(&address(self.point)?) {
                _ if outer != key && outer.starts_with(&point_key(self.point)) => None,
                Ok(keeper) => Some(self.exchange(&keeper, key)?),
                Err(_) if is_left_behind(&mount) => None,
                // A keeper has just ended, and its mount with it.
                Err(error) if self.mount().is_none() => return Err(error),
                Err(_) => Some(Message::new(tag::MOUNTED, "")),
            };
            match reply {
                Some(reply) if reply.tag != tag::FOREIGN => return Ok(reply),
                _ => *is_foreign = true,
            }
        }
        let address = address((key, SLURM_VARIABLES.map(std::env::var_os)))?;
        let keeper = UnixStream::connect_addr(&address).or_else(|_| self.start_keeper(&address))?;
        self.exchange(&keeper, key)
    }

    /// Only one of the processes that try this at once can bind the address.
    fn start_keeper(&self, address: &SocketAddr) -> io::Result<UnixStream> {
        let Ok(listener) = UnixListener::bind_addr(address) else {
            return UnixStream::connect_addr(address);
        };
        let keeper = UnixStream::connect_addr(address)?;
        // The copies lie above 2, even if the program has closed a standard stream.
        let listener = listener.try_clone()?;
        let null = File::options().write(true).open("/dev/null")?.try_clone()?;
        let streams = [listener.as_raw_fd(), null.as_raw_fd(), null.as_raw_fd()];
        let bind = self.host_mount.map(|path| [b"--bind=", path.as_os_str().as_bytes()].concat());
        let words = [b"--for-job".into(), self.point.as_os_str().as_bytes().into()];
        let variables = [(VARIABLE, None)];
        crate::bbctl::start(
            "bbfs",
            words.into_iter().chain(bind),
            &variables,
            Inherited::Streams(streams),
        )?;
        Ok(keeper)
    }

    fn exchange(&self, keeper: &UnixStream, key: &str) -> io::Result<Message> {
        check_peer(keeper)?;
        Message::new(tag::JOIN, key).send(keeper)?;
        keeper.set_read_timeout(Some(QUIET_TIME))?;
        match Message::receive(keeper) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                (self.warn)("waiting for the cluster, in order to mount the buffer");
                keeper.set_read_timeout(None)?;
                Message::receive(keeper)
            }
            reply => reply,
        }
    }
}

fn is_race(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionRefused | ConnectionReset | UnexpectedEof)
}

/// Whether a mount is one of this user alone, and its program has been killed.
pub fn is_left_behind(mount: &MountEntry) -> bool {
    let owner = format!("user_id={}", rustix::process::geteuid().as_raw());
    mount.options.contains(&owner)
        && mount.options.iter().all(|option| option != "allow_other")
        && rustix::fs::statfs(&mount.path).is_err_and(|errno| errno == rustix::io::Errno::NOTCONN)
}

/// Moves this process into the namespaces of a private mount, and its working directory onto the
/// mount if that has covered it.
///
/// # Safety
/// The process has one thread.
unsafe fn join(point: &Path, descriptors: &[OwnedFd]) -> io::Result<()> {
    let directory = std::env::current_dir();
    let [mounts, root, users @ ..] = descriptors else {
        // A visible mount covers only an empty directory. The process may lack the right to search it.
        let covered = directory.ok().filter(|it| it.file_name() == point.file_name());
        let _ = covered.map(std::env::set_current_dir);
        return Ok(());
    };
    let flags = rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC;
    let old_directory = rustix::fs::open(".", flags, rustix::fs::Mode::empty());
    if let [users] = users {
        let groups: Vec<String> = syscalls::groups().iter().map(u32::to_string).collect();
        move_into_link_name_space(users.as_fd(), Some(LinkNameSpaceType::User))?;
        // SAFETY: the caller's guarantee.
        unsafe { std::env::set_var(GROUPS_VARIABLE, groups.join(",")) };
        // A chown to an id that the namespace lacks fails with `EINVAL`, and fakeroot expects `EPERM`.
        // SAFETY: as above.
        unsafe { std::env::set_var("FAKEROOTDONTTRYCHOWN", "1") };
    }
    move_into_link_name_space(mounts.as_fd(), Some(LinkNameSpaceType::Mount))?;
    // That call would otherwise take a process out of its chroot.
    rustix::process::fchdir(root)?;
    rustix::process::chroot(".")?;
    if !users.is_empty() {
        let none = CapabilitySet::empty();
        set_capabilities(
            None,
            CapabilitySets { effective: none, permitted: none, inheritable: none },
        )?;
    }
    if directory.and_then(std::env::set_current_dir).is_err() {
        rustix::process::fchdir(old_directory?)?;
    }
    Ok(())
}
