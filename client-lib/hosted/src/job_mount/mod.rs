//! Gives a job a mount, once for each host. See decision 76.
//!
//! The first process of the job starts a `bbfs`, the *keeper*. Each process that asks the keeper for
//! the mount is a *member*, and the mount ends after the last of them and their descendants.

pub mod existing;
pub mod job;
pub mod message;
pub mod temporary;
pub mod view;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bb_client::GROUPS_VARIABLE;
use bb_client::config::Config;
use bb_interpose::detached::Inherited;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, move_into_link_name_space, set_capabilities,
};

use self::existing::{
    admits_user, cluster_of, host_mount, is_left_behind, mount_on, shows_cluster,
};
use self::message::{Message, address, check_peer, cluster_key, tag};
use self::view::View;
use crate::syscalls;

/// Has the [`cluster_key`] of the job's mount. A process that a launcher starts on another host
/// inherits it, and then enters the mount there.
pub const VARIABLE: &str = "BB_JOB_MOUNT";
/// The variable of the setting `auto_mount`.
pub const AUTO_MOUNT_VARIABLE: &str = "BB_AUTO_MOUNT";
/// An attempt fails if it meets a keeper that is just starting or ending.
const ATTEMPTS: u32 = 50;
const PAUSE: Duration = Duration::from_millis(20);
/// A longer wait for the keeper is reported.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// The mount that a process wants.
pub struct Request<'a> {
    /// The settings of the process, which its environment gives the keeper too.
    pub config: &'a Config,
    /// A mount of the whole buffer to show on the mount point, instead of a new one.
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
    /// The host has none, and the setting `auto_mount` is off.
    Declined,
    /// The program must not run, because the mount point is a file or shows another cluster, or the
    /// cluster does not admit the mount.
    Refused(String),
}

impl Request<'_> {
    /// For the preload library: enters the mount if the host allows one, and otherwise warns once.
    ///
    /// # Safety
    /// The process has one thread.
    ///
    /// # Errors
    /// A message if the program must not run.
    pub unsafe fn enter_or_warn(&self) -> Result<Option<View>, String> {
        // SAFETY: the caller's guarantee.
        match unsafe { self.enter() } {
            Ok(view) => Ok(Some(view)),
            Err(Failure::Declined | Failure::Unavailable { is_first: false, .. }) => Ok(None),
            Err(Failure::Refused(message)) => Err(message),
            Err(Failure::Unavailable { why, .. }) => {
                (self.warn)(&format!(
                    "cannot mount the buffer under the preload library ({why}). Tools that bypass \
                     the C library, such as safetensors, uv and Go programs, will not find its \
                     files. Shared mappings and running a program from it will fail too. Give \
                     --no-mount to accept that"
                ));
                Ok(None)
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
    pub unsafe fn enter(&self) -> Result<View, Failure> {
        if let Some(view) = self.inherited() {
            return Ok(view);
        }
        // SAFETY: the caller's guarantee.
        unsafe {
            std::env::remove_var(VARIABLE);
            std::env::remove_var(view::STAMP);
        }
        let point = self.point()?;
        if is_other_than_directory(&point) {
            let why = format!("the mount point {} is not a directory", point.display());
            return Err(Failure::Refused(why));
        }
        let key = cluster_key(self.config, &point);
        let descriptors = self.obtain(&point, &key)?;
        // SAFETY: as above.
        unsafe { join(&point, &descriptors) }.map_err(|error| Failure::Unavailable {
            why: format!("cannot enter its namespace: {error}"),
            is_first: true,
        })?;
        let configured = self.config.valid_settings().mount_point;
        let is_backing_configured = !configured.is_empty();
        let learned = || cluster_of(&point).unwrap_or_default().bfs_mount_point;
        let backing = if is_backing_configured { configured } else { learned() };
        let view = View { point, backing, is_backing_configured };
        for (name, value) in view.variables().into_iter().chain([(VARIABLE, key.into())]) {
            // SAFETY: as above.
            unsafe { std::env::set_var(name, value) };
        }
        Ok(view)
    }

    fn configured_point(&self) -> Option<PathBuf> {
        let point = PathBuf::from(self.config.valid_settings().fuse_mount_point);
        point.parent().is_some().then_some(point)
    }

    /// The mount of an outer command of the same job, if it is the wanted one.
    fn inherited(&self) -> Option<View> {
        let view = View::current()?;
        let point = self.configured_point().unwrap_or_else(|| view.point.clone());
        (std::env::var(VARIABLE).ok()? == cluster_key(self.config, &point)).then_some(view)
    }

    /// Without a configured mount point, a job needs a mount only for its `ime:` paths.
    fn point(&self) -> Result<PathBuf, Failure> {
        let of_host = || Some(host_mount(self.config)?.path);
        if let Some(point) = self.configured_point().or_else(of_host) {
            return Ok(point);
        }
        if !self.config.valid_settings().auto_mount {
            return Err(Failure::Declined);
        }
        temporary::point(self.config).ok_or_else(|| Failure::Unavailable {
            why: "cannot create a mount point in /tmp; give --mount-point".to_owned(),
            is_first: true,
        })
    }

    /// Returns the descriptors that the process needs in order to enter the mount.
    fn obtain(&self, point: &Path, key: &str) -> Result<Vec<OwnedFd>, Failure> {
        let patience = self.config.valid_settings().init_timeout;
        let began = seconds_since_boot();
        let mut is_foreign = false;
        let reply = loop {
            let asked = seconds_since_boot();
            let reply = self.ask_despite_races(point, key, &mut is_foreign);
            // A keeper gives up after a minute, so that it does not outlast a cancelled job.
            let has_timed_out = matches!(reply, Ok(Some(Message { tag: tag::UNREACHABLE, .. })))
                && seconds_since_boot() - asked > QUIET_TIME.as_secs();
            if !has_timed_out || seconds_since_boot() - began >= patience.as_secs() {
                break reply;
            }
        };
        let failed = |error| Some(Message::new(tag::FAILED, format!("bbfs: {error}")));
        match reply.unwrap_or_else(failed) {
            Some(Message { tag: tag::MOUNTED, descriptors, .. }) => Ok(descriptors),
            Some(Message { tag: tag::UNREACHABLE, text, .. }) => Err(Failure::Refused(text)),
            reply if is_foreign && mount_on(point).is_some() => Err(Failure::Refused(format!(
                "another buffer is mounted on {}; choose another mount point{}",
                point.display(),
                reply.map(|reply| format!(" ({})", reply.text)).unwrap_or_default()
            ))),
            Some(Message { tag, text, .. }) => {
                Err(Failure::Unavailable { why: text, is_first: tag == tag::FAILED })
            }
            None => Err(Failure::Declined),
        }
    }

    fn ask_despite_races(
        &self,
        point: &Path,
        key: &str,
        is_foreign: &mut bool,
    ) -> io::Result<Option<Message>> {
        for _ in 1..ATTEMPTS {
            let reply = self.ask(point, key, is_foreign);
            if !reply.as_ref().is_err_and(is_race) {
                return reply;
            }
            #[expect(clippy::disallowed_methods, reason = "the program has not started yet")]
            std::thread::sleep(PAUSE);
        }
        self.ask(point, key, is_foreign)
    }

    /// Returns `None` if the process needs a new mount, but must not start one.
    fn ask(&self, point: &Path, key: &str, is_foreign: &mut bool) -> io::Result<Option<Message>> {
        if let Some(mount) = mount_on(point) {
            let found = match UnixStream::connect_addr(&address(&mount.path)?) {
                Ok(keeper) => self.exchange(&keeper, key)?,
                Err(_) if !admits_user(&mount) || is_left_behind(&mount) => {
                    Message::new(tag::OTHER_JOB, "")
                }
                // A keeper has just ended, and its mount with it.
                Err(error) if mount_on(point).is_none() => return Err(error),
                Err(_) if shows_cluster(&mount, self.config) => Message::new(tag::MOUNTED, ""),
                Err(_) => Message::new(tag::FOREIGN, ""),
            };
            *is_foreign = found.tag == tag::FOREIGN;
            if !*is_foreign && found.tag != tag::OTHER_JOB {
                return Ok(Some(found));
            }
        }
        if !self.config.valid_settings().auto_mount {
            return Ok(None);
        }
        let address = address((key, job::key()))?;
        let keeper =
            UnixStream::connect_addr(&address).or_else(|_| self.start_keeper(point, &address))?;
        self.exchange(&keeper, key).map(Some)
    }

    /// Only one of the processes that try this at once can bind the address.
    fn start_keeper(&self, point: &Path, address: &SocketAddr) -> io::Result<UnixStream> {
        let Ok(listener) = UnixListener::bind_addr(address) else {
            return UnixStream::connect_addr(address);
        };
        let keeper = UnixStream::connect_addr(address)?;
        // The copies lie above 2, even if the program has closed a standard stream.
        let listener = listener.try_clone()?;
        let null = File::options().write(true).open("/dev/null")?.try_clone()?;
        let streams = [listener.as_raw_fd(), null.as_raw_fd(), null.as_raw_fd()];
        let bind = self.host_mount.map(|path| [b"--bind=", path.as_os_str().as_bytes()].concat());
        let words = [b"--keeper".into(), point.as_os_str().as_bytes().into()];
        crate::bbctl::start(
            "bbfs",
            words.into_iter().chain(bind),
            &[],
            Inherited::Streams(streams),
        )?;
        Ok(keeper)
    }

    fn exchange(&self, keeper: &UnixStream, key: &str) -> io::Result<Message> {
        check_peer(keeper)?;
        Message::new(tag::JOIN, format!("{key} {}", job::key())).send(keeper)?;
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

/// This sends no request to a mount, which would wait while its cluster is down.
fn is_other_than_directory(path: &Path) -> bool {
    let status = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE);
    status.is_ok_and(|status| !FileType::from_raw_mode(status.stx_mode.into()).is_dir())
}

fn seconds_since_boot() -> u64 {
    rustix::time::clock_gettime(rustix::time::ClockId::Boottime).tv_sec.cast_unsigned()
}

fn is_race(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionRefused | ConnectionReset | UnexpectedEof)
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
