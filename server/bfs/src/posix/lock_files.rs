//! The servers' lock files. See invariant 10 (fencing).
//!
//! A process holds an exclusive open file description lock on `lock.NODE.INCARNATION` in the
//! private directory. The file contains one line that says where the lock was taken:
//!
//! ```text
//! 1 BOOT_ID DEVICE_MAJOR:DEVICE_MINOR HOST_NAME/MACHINE_ID
//! ```
//!
//! The first field is the version. An empty or unknown line is never an error, but it proves
//! nothing. A missing lock file counts as fenced, so one is removed only after a power-off.
//!
//! The empty file `down.NODE.INCARNATION` is that process's down notice.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::root::{Root, private_name};
use super::{Inner, sys};
use crate::process_id::ProcessId;
use crate::{BfsError, LockOrigin, LockStatus};

const VERSION: &str = "1";
/// An upper bound on the length of a lock file's line.
const LINE_BYTES_MAX: usize = 512;

/// This process's lock files, and the numbering of its mounts.
#[derive(Default)]
pub(super) struct LockFiles {
    /// They stay open until the process exits, because a call on an earlier mount may still hang.
    held: Mutex<Vec<HeldLock>>,
    /// The latest root, and its number.
    mount: Mutex<(Weak<Root>, u64)>,
}

struct HeldLock {
    process: ProcessId,
    mount: u64,
    file: File,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LockFiles {
    /// Releases all locks, as the exit of the process does.
    #[cfg(test)]
    pub(super) fn release(&self) {
        lock(&self.held).clear();
    }
}

impl Inner {
    /// Returns the current root and its number.
    fn numbered_root(&self) -> (Arc<Root>, u64) {
        let mut latest = lock(&self.locks.mount);
        let root = self.root();
        if !std::ptr::eq(latest.0.as_ptr(), Arc::as_ptr(&root)) {
            *latest = (Arc::downgrade(&root), latest.1 + 1);
        }
        (root, latest.1)
    }

    /// See `Bfs::hold_lock`.
    pub(super) fn hold_lock(&self, process: ProcessId) -> Result<(), BfsError> {
        self.check()?;
        let (root, mount) = self.numbered_root();
        let name = lock_name(process);
        let exists = match sys::status(root.private.as_fd(), &private_name(&name)?) {
            Ok(_) => true,
            Err(BfsError::Errno(libc::ENOENT)) => false,
            Err(error) => return Err(error),
        };
        let mut held = lock(&self.locks.held);
        let previous = held.iter().rfind(|held| held.process == process);
        let is_renewal = previous.is_some();
        if let Some(previous) = previous.filter(|held| exists && held.mount == mount) {
            // After an eviction, this request restores the lock on the file system's server. A
            // conflict is with this process's lock on an earlier mount, or with a brief inspection.
            match sys::try_lock(previous.file.as_fd()) {
                // The eviction has invalidated the descriptor.
                Err(BfsError::Errno(libc::ESTALE | libc::EBADF)) => {}
                result => return result.map(drop),
            }
        }
        let file = File::from(root.open_private(&name, libc::O_RDWR | libc::O_CREAT)?);
        if !sys::try_lock(file.as_fd())? && !is_renewal {
            return Err(BfsError::Errno(libc::EWOULDBLOCK));
        }
        if !is_renewal {
            // An earlier cluster had the same process numbers.
            remove_private(&root, &notice_name(process))?;
        }
        // An earlier cluster may have left a line here. A full file system must not prevent a
        // start, so the new line is optional.
        rustix::fs::ftruncate(&file, 0)?;
        if let Some(place) = Place::of(&root)
            && let Err(error) =
                file.write_all_at(place.encode().as_bytes(), 0).and_then(|()| file.sync_all())
        {
            tracing::warn!(%error, name, "cannot record this host in its lock file");
        }
        held.push(HeldLock { process, mount, file });
        Ok(())
    }

    /// See `Bfs::inspect_lock`.
    pub(super) fn inspect_lock(&self, process: ProcessId) -> Result<LockStatus, BfsError> {
        // Another file system would lack the lock file too, which would prove nothing.
        self.check()?;
        let (root, mount) = self.numbered_root();
        let file = match root.open_private(&lock_name(process), libc::O_RDONLY) {
            Ok(fd) => File::from(fd),
            Err(BfsError::Errno(libc::ENOENT)) => {
                self.check()?;
                return Ok(LockStatus { is_held: false, origin: LockOrigin::Missing, mount });
            }
            Err(error) => return Err(error),
        };
        let is_held = !try_shared_lock(&file)?;
        let mut line = [0; LINE_BYTES_MAX];
        let len = sys::read_all(file.as_fd(), 0, &mut line)?;
        let origin = match (Place::decode(&line[..len]), Place::of(&root)) {
            (Some(there), Some(here)) => there.relative_to(&here),
            _ => LockOrigin::Unknown,
        };
        Ok(LockStatus { is_held, origin, mount })
    }

    /// See `Bfs::remove_lock`.
    pub(super) fn remove_lock(&self, process: ProcessId) -> Result<(), BfsError> {
        self.check()?;
        remove_private(&self.root(), &lock_name(process))
    }

    /// See `Bfs::post_down_notice`.
    pub(super) fn post_down_notice(&self, process: ProcessId) -> Result<(), BfsError> {
        self.check()?;
        self.root().open_private(&notice_name(process), libc::O_WRONLY | libc::O_CREAT).map(drop)
    }

    /// See `Bfs::has_down_notice`.
    pub(super) fn has_down_notice(&self, process: ProcessId) -> Result<bool, BfsError> {
        self.refresh_hidden_names();
        match self.root().open_private(&notice_name(process), libc::O_RDONLY) {
            Err(BfsError::Errno(libc::ENOENT)) => Ok(false),
            opened => opened.map(|_| true),
        }
    }
}

fn remove_private(root: &Root, name: &str) -> Result<(), BfsError> {
    match rustix::fs::unlinkat(&root.private, name, rustix::fs::AtFlags::empty()) {
        Err(rustix::io::Errno::NOENT) => Ok(()),
        removed => Ok(removed?),
    }
}

fn notice_name(process: ProcessId) -> String {
    format!("down.{}.{}", process.node, process.incarnation)
}

fn lock_name(process: ProcessId) -> String {
    format!("lock.{}.{}", process.node, process.incarnation)
}

/// Takes a shared lock, which lasts until `file` is closed. With an exclusive one, two servers that
/// inspect a free lock together would each see it as held. `F_OFD_GETLK` is not used, because a
/// file system may answer it from the local node's locks alone.
pub(super) fn try_shared_lock(file: &File) -> Result<bool, BfsError> {
    // SAFETY: all zeros is a valid flock. It covers the whole file.
    let mut request: libc::flock = unsafe { std::mem::zeroed() };
    request.l_type = libc::c_short::try_from(libc::F_RDLCK).expect("small");
    // SAFETY: fcntl reads the flock.
    if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const request) } == 0 {
        return Ok(true);
    }
    match std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) {
        libc::EAGAIN | libc::EACCES => Ok(false),
        errno => Err(BfsError::Errno(errno)),
    }
}

/// Where a lock was taken.
#[derive(Debug, PartialEq, Eq)]
struct Place {
    /// Identifies the running kernel.
    boot: String,
    /// The mount's device number. The kernel keeps node-local locks per device.
    device: String,
    /// Identifies the host across boots. Hosts that boot one image can share a machine id, so the
    /// host name is part of it.
    host: String,
}

impl Place {
    fn of(root: &Root) -> Option<Self> {
        let read = |path| std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned());
        let (major, minor) = sys::status(root.fd.as_fd(), c"").ok()?.dev;
        let machine = read("/etc/machine-id").unwrap_or_default();
        Some(Self {
            boot: read("/proc/sys/kernel/random/boot_id")?,
            device: format!("{major}:{minor}"),
            host: format!("{}/{machine}", read("/proc/sys/kernel/hostname")?),
        })
    }

    fn encode(&self) -> String {
        format!("{VERSION} {} {} {}\n", self.boot, self.device, self.host)
    }

    fn decode(line: &[u8]) -> Option<Self> {
        let mut fields = str::from_utf8(line).ok()?.strip_suffix('\n')?.splitn(4, ' ');
        fields.next().filter(|version| *version == VERSION)?;
        let mut field = || fields.next().map(str::to_owned);
        Some(Self { boot: field()?, device: field()?, host: field()? })
    }

    fn relative_to(&self, here: &Self) -> LockOrigin {
        // An unconfigured name does not tell hosts apart.
        let is_named = !["localhost", "(none)", "/"].iter().any(|name| here.host.starts_with(name));
        match (self.boot == here.boot, self.host == here.host) {
            (true, _) if self.device == here.device => LockOrigin::Local,
            (true, _) => LockOrigin::Unknown,
            (false, true) if is_named => LockOrigin::Local,
            (false, true) => LockOrigin::Unknown,
            (false, false) => LockOrigin::OtherHost,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(boot: &str, device: &str, host: &str) -> Place {
        Place { boot: boot.into(), device: device.into(), host: host.into() }
    }

    #[test]
    fn line_round_trips_and_partial_or_newer_lines_are_ignored() {
        let here = place("b1", "0:52", "node 1/m");
        let line = here.encode();
        assert_eq!(Place::decode(line.as_bytes()), Some(here));
        assert!((0..line.len()).all(|len| Place::decode(&line.as_bytes()[..len]).is_none()));
        assert_eq!(Place::decode(b"2 b1 0:52 n1/m\n"), None);
    }

    #[test]
    fn only_the_same_mount_or_an_earlier_boot_is_local() {
        let here = place("b1", "0:52", "n1/m");
        for (there, origin) in [
            (place("b1", "0:52", "container/x"), LockOrigin::Local),
            (place("b0", "0:40", "n1/m"), LockOrigin::Local),
            (place("b1", "0:53", "n1/m"), LockOrigin::Unknown),
            (place("b2", "0:52", "n2/m"), LockOrigin::OtherHost),
        ] {
            assert_eq!(there.relative_to(&here), origin, "{there:?}");
        }
        let unnamed = |boot| place(boot, "0:52", "localhost/m");
        assert_eq!(unnamed("b2").relative_to(&unnamed("b1")), LockOrigin::Unknown);
    }

    bb_fuzz::parser!(fuzz_lock_files, [format!("{VERSION} boot 8:1 host/id\n")], |bytes: bytes| {
        Place::decode(bytes).is_some()
    });
}
