//! What the backing file system reports about a server's lock file. `crate::fencing` draws the
//! conclusions.

/// The state of a process's lock file, as seen through one mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockStatus {
    /// True if the lock cannot be taken. With node-local locks, a live process on another host
    /// appears not to hold its lock.
    pub is_held: bool,
    /// Where the process took the lock.
    pub origin: LockOrigin,
    /// Identifies the caller's mount. It increases with each remount, which can change the options.
    pub mount: u64,
}

/// Where a process took its lock, relative to the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockOrigin {
    /// There is no lock file.
    Missing,
    /// On the caller's mount, or before the caller's host last booted. A free lock then proves that
    /// the process has exited, even if locks are node-local.
    Local,
    /// Under another running kernel.
    OtherHost,
    /// On another mount of the caller's host, or the lock file does not say.
    Unknown,
}
