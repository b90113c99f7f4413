//! The directory of an instance. Only its owner can enter it.
//!
//! | path | contents |
//! |---|---|
//! | `state.json`, `control.lock` | the [`State`], and the lock of the process that may change it |
//! | `owners.lock` | shared by the processes to which the instance is attached |
//! | `key`, `client.conf` | the cluster key, and the clients' settings |
//! | `has-transfers` | exists once a transfer was queued in the instance |
//! | `names/` | in a scratch instance: the servers' lock files |
//! | `slots/N.{json,lock,conf,log}` | an agent's [`Member`] and lock; its server's settings and messages |

use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use bb_client::config::{excerpt, instance};
use bb_hosted::host_file::own_name;
use bb_staging::error::{Error, Result, cannot, invalid};
use bb_staging::events;
use bb_staging::paths::mounts::{PRIVATE, is_buffered};
use bb_staging::text::shown;
use serde::Serialize;

use crate::lock::Lock;
use crate::state::{Member, State, VERSION};
use crate::{hosts, process};

const STATE: &str = "state.json";
const CONTROL: &str = "control.lock";
const QUEUE: &str = "has-transfers";
const OWNERS: &str = "owners.lock";
/// The prefix of a directory that is being removed.
const REMOVED: &str = ".removed-";
/// An agent on another host counts as dead after this long without a sign of life.
const SILENCE_SECONDS_MAX: u64 = 120;

/// An instance, which may or may not exist.
#[derive(Clone)]
pub struct Instance {
    /// Its directory.
    pub path: PathBuf,
}

fn home() -> Result<PathBuf> {
    instance::home().map(PathBuf::from).map_err(invalid)
}

/// The name of a detached instance unless the user gives one.
pub fn default_name() -> String {
    hosts::job_id().map_or_else(|| "default".to_owned(), |job| format!("job-{job}"))
}

/// Random bytes that suit a key.
pub fn random<const N: usize>() -> Result<[u8; N]> {
    let (mut bytes, source) = ([0; N], Path::new("/dev/urandom"));
    File::open(source)
        .and_then(|mut it| it.read_exact(&mut bytes))
        .map_err(cannot("read", source))?;
    Ok(bytes)
}

/// Replaces a file atomically.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    let draft = path.with_added_extension("new");
    let write = || {
        let mut options = File::options();
        options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&draft)?
            .write_all(bytes)?;
        fs::rename(&draft, path)
    };
    write().map_err(cannot("write", path))
}

fn save(path: &Path, record: &impl Serialize) -> Result<()> {
    replace(path, &serde_json::to_vec(record).map_err(|error| invalid(error.to_string()))?)
}

/// Opening the parent first makes an NFS client drop the names that it has cached there.
fn read_fresh(path: &Path) -> std::io::Result<Vec<u8>> {
    path.parent().map(File::open).transpose()?;
    fs::read(path)
}

/// Removes a tree, also if the user has protected directories in it.
pub fn remove_tree(path: &Path) {
    if !fs::remove_dir_all(path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
        return;
    }
    let mut directories = vec![path.to_owned()];
    while let Some(directory) = directories.pop() {
        let _ = fs::set_permissions(&directory, fs::Permissions::from_mode(0o700));
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let inner = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        directories.extend(inner.map(|entry| entry.path()));
    }
    let _ = fs::remove_dir_all(path);
}

impl Instance {
    /// The instance with this name, or with this absolute directory.
    pub fn named(name: &str) -> Result<Self> {
        if name.starts_with('/') {
            return Ok(Self { path: name.into() });
        }
        instance::parse_name(name).map_err(|why| invalid(format!("'{}' {why}", excerpt(name))))?;
        Ok(Self { path: home()?.join(name) })
    }

    /// The existing instance that a command means.
    pub fn find(name: Option<&str>) -> Result<Self> {
        let selected = std::env::var("BB_INSTANCE").ok().filter(|name| !name.is_empty());
        let given = name.or(selected.as_deref());
        let instance = Self::named(given.unwrap_or(&default_name()))?;
        // A job must not stop another job's instance because its own has failed to start.
        if given.is_some() || hosts::job_id().is_some() || instance.path.exists() {
            return instance.state().map(|_| instance);
        }
        match &Self::all()?[..] {
            [] => Err(Error::new(libc::ENOENT, "no instance is running")),
            [only] => Ok(only.clone()),
            _ => Err(invalid("several instances are running; name one of `bbctl adhoc list`")),
        }
    }

    /// Lists this user's instances, and removes the remains of those that were killed.
    pub fn all() -> Result<Vec<Self>> {
        let home = home()?;
        let entries = match fs::read_dir(&home) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(cannot("list", &home))?,
        };
        let mut all = Vec::new();
        for instance in entries.flatten().map(|entry| Self { path: entry.path() }) {
            let name = instance.name();
            if name.starts_with(REMOVED) && instance.check_owner().is_ok() {
                remove_tree(&instance.path);
            } else if !name.starts_with('.') && instance.state().is_ok() && !instance.sweep() {
                all.push(instance);
            }
        }
        all.sort_by_key(Self::name);
        Ok(all)
    }

    /// Removes the instance if its agents are dead, unless the user must hear of lost data.
    fn sweep(&self) -> bool {
        let Ok(Some(_control)) = self.try_control() else { return false };
        let Ok(state) = self.state() else { return false };
        let is_dead = |slot: &u32| {
            let signs = [self.slot_file(*slot, "lock"), self.path.join(STATE)];
            let last = signs.iter().filter_map(|path| fs::metadata(path).ok()).map(|it| it.mtime());
            let silence = process::now().saturating_sub(last.max().unwrap_or(0).unsigned_abs());
            let is_here = self.member(*slot).is_some_and(|member| member.machine == own_name());
            !self.is_alive(*slot) && (is_here || silence > SILENCE_SECONDS_MAX)
        };
        !state.needs_sync() && state.slots.keys().all(is_dead) && self.remove(&state).is_ok()
    }

    /// The name that users give to the commands.
    pub fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Creates the directory with its state and key, and returns the control lock. Fails with
    /// `EEXIST` if the name is taken.
    pub fn create(&self, state: &mut State) -> Result<Lock> {
        Self::all()?;
        (state.version, state.id) = (VERSION, u64::from_le_bytes(random()?));
        let draft = Self { path: self.path.with_file_name(format!(".new-{:x}", state.id)) };
        let fill = || {
            for path in ["slots", "names"].map(|name| draft.path.join(name)) {
                let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
                created.map_err(cannot("create", &self.path))?;
            }
            let control = draft.control()?;
            replace(&draft.key(), &random::<32>()?)?;
            replace(&draft.path.join(OWNERS), &[])?;
            draft.save(state, &control)?;
            fs::rename(&draft.path, &self.path).map_err(|error| match error.kind() {
                ErrorKind::DirectoryNotEmpty | ErrorKind::AlreadyExists => Error::new(
                    libc::EEXIST,
                    format!("instance {} exists; stop it, or choose another --name", self.name()),
                ),
                _ => cannot("create", &self.path)(error),
            })?;
            Ok(control)
        };
        fill().inspect_err(|_| remove_tree(&draft.path))
    }

    /// The user's running instance that has this backing directory.
    pub fn buffering(backing: &Path) -> Option<Self> {
        let instance = Self { path: fs::read_link(backing.join(PRIVATE).join("instance")).ok()? };
        instance.state().is_ok().then_some(instance)
    }

    /// Reserves the backing directory. Two clusters must not buffer one directory.
    pub fn claim(&self, backing: &Path) -> Result<()> {
        let private = backing.join(PRIVATE);
        match DirBuilder::new().mode(0o700).create(&private) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                let user = match fs::read_link(private.join("instance")) {
                    Ok(path) => format!("the instance {}", shown(&path)),
                    Err(_) => "a cluster".to_owned(),
                };
                let (backing, private) = (shown(backing), shown(&private));
                let text = format!(
                    "{backing} is already buffered by {user}; stop that, or remove {private} if it \
                     no longer exists"
                );
                return Err(Error::new(libc::EBUSY, text));
            }
            created => created.map_err(cannot("create", &private))?,
        }
        if let Some(outer) = backing.ancestors().skip(1).find(|above| is_buffered(above)) {
            events::warning(format_args!(
                "another cluster buffers {}; the instance sees only the data that it has synced",
                shown(outer)
            ));
        }
        std::os::unix::fs::symlink(&self.path, private.join("instance"))
            .map_err(cannot("write", &private))
    }

    /// Fails unless this host sees the directory that [`Self::claim`] has reserved. On a disk of
    /// its own, a server would save files where the user does not look for them.
    pub(crate) fn check_claim(&self, backing: &Path) -> Result<()> {
        let private = backing.join(PRIVATE);
        // As in `read_fresh`.
        let _ = File::open(backing).and_then(|_| File::open(&private));
        if fs::read_link(private.join("instance")).is_ok_and(|path| path == self.path) {
            return Ok(());
        }
        Err(invalid(format!(
            "this host does not share the backing directory {}; choose one on a shared file \
             system with --backing, or start with --scratch",
            shown(backing)
        )))
    }

    /// Removes all files of the instance. The renames free the names at once, although a network
    /// file system may keep files that another host still has open.
    pub fn remove(&self, state: &State) -> Result<()> {
        let private = state.spec.backing.as_ref().map(|backing| backing.join(PRIVATE));
        let identity = |path: &Path| fs::metadata(path).map(|it| (it.dev(), it.ino())).ok();
        let claimed = private.filter(|it| identity(&it.join("instance")) == identity(&self.path));
        for path in claimed.iter().chain([&self.path]) {
            let removed = path.with_file_name(format!("{REMOVED}{:x}", state.id));
            fs::rename(path, &removed).map_err(cannot("remove", path))?;
            remove_tree(&removed);
        }
        Ok(())
    }

    fn check_owner(&self) -> Result<()> {
        self.path.parent().map(File::open);
        match fs::metadata(&self.path) {
            Ok(found) if found.uid() == rustix::process::geteuid().as_raw() => Ok(()),
            Ok(_) => {
                let text = format!("{} belongs to another user", shown(&self.path));
                Err(Error::new(libc::EACCES, text))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let text =
                    format!("instance {} is not running; see `bbctl adhoc list`", self.name());
                Err(Error::new(libc::ENOENT, text))
            }
            Err(error) => Err(cannot("access", &self.path)(error)),
        }
    }

    /// Fails with `ENOENT` if the instance does not exist.
    pub fn state(&self) -> Result<State> {
        self.check_owner()?;
        let path = self.path.join(STATE);
        match serde_json::from_slice::<State>(&read_fresh(&path).map_err(cannot("read", &path))?) {
            Ok(state) if state.version <= VERSION => Ok(state),
            _ => Err(invalid(format!("{} is damaged, or is of a newer release", shown(&path)))),
        }
    }

    pub(crate) fn save(&self, state: &State, _control: &Lock) -> Result<()> {
        save(&self.path.join(STATE), state)
    }

    /// The control lock, unless another process has it.
    pub fn try_control(&self) -> Result<Option<Lock>> {
        Lock::exclusive(&self.path.join(CONTROL))
    }

    /// Waits until no other process starts, resizes or stops the instance.
    pub fn control(&self) -> Result<Lock> {
        let mut progress = process::Progress::new();
        loop {
            self.check_owner()?;
            if let Some(lock) = self.try_control()? {
                return Ok(lock);
            }
            progress.pause("waiting for a start, resize or stop of the instance");
        }
    }

    /// Whether a process has the control lock.
    pub fn is_controlled(&self) -> bool {
        Lock::is_held(&self.path.join(CONTROL))
    }

    /// Keeps an attached instance alive until the result is dropped.
    pub fn attach(&self) -> Result<Lock> {
        Lock::shared(&self.path.join(OWNERS))?.ok_or_else(|| invalid("the owners' lock is taken"))
    }

    /// Whether a process keeps an attached instance alive.
    pub fn has_owner(&self) -> bool {
        Lock::is_shared(&self.path.join(OWNERS))
    }

    /// Records that a transfer was queued in the instance. Without one, its end needs no connection.
    pub fn note_queue(&self) -> Result<()> {
        let path = self.path.join(QUEUE);
        File::create(&path).map(drop).map_err(cannot("create", &path))
    }

    /// See [`Self::note_queue`].
    pub fn has_queue(&self) -> bool {
        read_fresh(&self.path.join(QUEUE)).is_ok()
    }

    pub(crate) fn key(&self) -> PathBuf {
        self.path.join("key")
    }

    pub(crate) fn slot_file(&self, slot: u32, extension: &str) -> PathBuf {
        self.path.join(format!("slots/{slot}.{extension}"))
    }

    /// Opens a slot's log for appending.
    pub fn log(&self, slot: u32, extension: &str) -> Result<File> {
        let path = self.slot_file(slot, extension);
        File::options().create(true).append(true).open(&path).map_err(cannot("open", &path))
    }

    /// The last lines of that log, as one line.
    pub fn log_tail(&self, slot: u32, extension: &str, lines: usize) -> String {
        let text = read_fresh(&self.slot_file(slot, extension)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let all: Vec<&str> =
            text.lines().filter(|line| line.contains(char::is_alphabetic)).collect();
        bb_staging::text::line(&all[all.len().saturating_sub(lines)..].join("; "))
    }

    /// Whether the agent of a slot holds its lock.
    pub fn is_alive(&self, slot: u32) -> bool {
        Lock::is_held(&self.slot_file(slot, "lock"))
    }

    /// The last report of a slot's agent.
    pub fn member(&self, slot: u32) -> Option<Member> {
        serde_json::from_slice(&read_fresh(&self.slot_file(slot, "json")).ok()?).ok()
    }

    pub(crate) fn save_member(&self, slot: u32, member: &Member) -> Result<()> {
        save(&self.slot_file(slot, "json"), member)
    }

    /// The addresses of a few servers, through which the others are found.
    pub fn seeds(&self, state: &State) -> Vec<String> {
        let members = state.slots.keys().filter_map(|slot| self.member(*slot));
        members.filter(|it| it.has_served).map(|it| it.address).take(8).collect()
    }
}
