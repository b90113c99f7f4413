//! The servers' lock files, and the mount through which each host sees them.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bb_runtime::Instant;
use bb_server::bfs::{BfsError, LockOrigin, LockStatus};
use bb_server::process_id::ProcessId;

use super::ProcessState;

/// A host's mount of the file system.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Mount {
    host: usize,
    /// The number of remounts.
    number: u64,
    /// Locks taken through this mount are visible only through it, as with Lustre's `localflock`.
    has_local_locks: bool,
}

struct LockFile {
    owner: Rc<ProcessState>,
    /// The mounts through which the owner holds the lock.
    held_through: Vec<Mount>,
    /// The mount that the file names.
    origin: Mount,
}

impl LockFile {
    fn is_held(&self, observer: Mount, now: Instant) -> bool {
        let is_shared = |mount: &Mount| !mount.has_local_locks && !observer.has_local_locks;
        let lingers = self.owner.evicted_at.get().is_some_and(|at| now < at);
        self.held_through.iter().any(|mount| {
            self.owner.is_alive() && (is_shared(mount) || *mount == observer)
                || lingers && is_shared(mount)
        })
    }
}

/// All lock files and mounts.
#[derive(Default)]
pub(super) struct Locks {
    files: BTreeMap<ProcessId, LockFile>,
    mounts: BTreeMap<usize, Mount>,
    pub(super) down_notices: BTreeSet<ProcessId>,
}

impl Locks {
    fn mount(&self, host: usize) -> Mount {
        self.mounts.get(&host).copied().unwrap_or(Mount { host, ..Mount::default() })
    }

    pub(super) fn has_local_locks(&self, host: usize) -> bool {
        self.mount(host).has_local_locks
    }

    /// Replaces a host's mount. The host's processes lose their locks.
    pub(super) fn remount(&mut self, host: usize, has_local_locks: bool) {
        let number = self.mount(host).number + 1;
        self.mounts.insert(host, Mount { host, number, has_local_locks });
        self.evict(host);
    }

    /// Releases all locks of a host, whether or not its processes still run.
    pub(super) fn evict(&mut self, host: usize) {
        for file in self.files.values_mut() {
            file.held_through.retain(|mount| mount.host != host);
        }
    }

    /// Releases the locks that outlast a power loss.
    pub(super) fn evict_dead_hosts(&self) {
        self.files.values().for_each(|file| file.owner.evicted_at.set(None));
    }

    /// Whether a host that has lost power still holds a lock.
    pub(super) fn has_lingering_lock(&self, now: Instant) -> bool {
        self.files.values().any(|file| file.owner.evicted_at.get().is_some_and(|at| now < at))
    }

    pub(super) fn hold(
        &mut self,
        process: ProcessId,
        owner: &Rc<ProcessState>,
        now: Instant,
    ) -> Result<(), BfsError> {
        let mount = self.mount(owner.host);
        match self.files.get_mut(&process) {
            Some(file) if Rc::ptr_eq(&file.owner, owner) => {
                if !file.held_through.contains(&mount) {
                    file.held_through.push(mount);
                }
                file.origin = mount;
            }
            Some(file) if file.is_held(mount, now) => {
                return Err(BfsError::Errno(libc::EWOULDBLOCK));
            }
            _ => {
                let file =
                    LockFile { owner: owner.clone(), held_through: vec![mount], origin: mount };
                self.files.insert(process, file);
            }
        }
        Ok(())
    }

    pub(super) fn inspect(&self, process: ProcessId, host: usize, now: Instant) -> LockStatus {
        let observer = self.mount(host);
        let file = self.files.get(&process);
        let origin = match file {
            None => LockOrigin::Missing,
            Some(file) if file.origin == observer => LockOrigin::Local,
            Some(file) if file.origin.host == host => LockOrigin::Unknown,
            Some(_) => LockOrigin::OtherHost,
        };
        let is_held = file.is_some_and(|file| file.is_held(observer, now));
        LockStatus { is_held, origin, mount: observer.number }
    }

    pub(super) fn remove(&mut self, process: ProcessId) {
        self.files.remove(&process);
    }
}
