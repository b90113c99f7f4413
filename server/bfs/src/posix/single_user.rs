//! A server without privileges, which makes every call with its own credentials (decision 58).

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::fs::chmod;
use rustix::process::geteuid;

use super::root::Root;
use super::sys;
use crate::BfsError;

/// The file in the private directory whose lock orders the changes of modes between servers.
const MODE_LOCK: &str = "modes";
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(1);
/// The lock is held for three calls, so only a frozen server makes another wait this long.
const LOCK_ATTEMPTS: u32 = 60_000;
const OWNER_ACCESS: u32 = 0o600;
const DENIED: BfsError = BfsError::Errno(libc::EACCES);

/// Like the credentials, this applies to the whole process.
static IS_SINGLE_USER: AtomicBool = AtomicBool::new(false);

/// Makes this process serve only its own user, for which it needs no privileges.
pub fn serve_single_user() {
    IS_SINGLE_USER.store(true, Ordering::Relaxed);
}

pub(super) fn is_single_user() -> bool {
    IS_SINGLE_USER.load(Ordering::Relaxed)
}

/// Keeps [`despite_mode`] on any server from undoing a change of a mode, until the result is dropped.
#[expect(clippy::disallowed_methods, reason = "the pool threads have no runtime")]
pub(super) fn lock_modes(root: &Root) -> Result<Option<OwnedFd>, BfsError> {
    if !is_single_user() {
        return Ok(None);
    }
    let lock = root.open_private(MODE_LOCK, libc::O_RDWR | libc::O_CREAT)?;
    for _ in 0..LOCK_ATTEMPTS {
        if sys::try_lock(lock.as_fd())? {
            return Ok(Some(lock));
        }
        std::thread::sleep(LOCK_RETRY_INTERVAL);
    }
    Err(BfsError::Unavailable(format!("another server keeps .burstbay/{MODE_LOCK} locked")))
}

/// Runs `call` on the file `fd`. If its mode denies the owner, the call is repeated while the owner
/// has access: a file that was created with mode 0444 must still receive its data. `lock` is called
/// before that.
pub(super) fn despite_mode<T, L>(
    fd: BorrowedFd<'_>,
    lock: impl FnOnce() -> Result<L, BfsError>,
    call: impl Fn() -> Result<T, BfsError>,
) -> Result<T, BfsError> {
    match call() {
        Err(DENIED) if is_single_user() => {}
        result => return result,
    }
    let _lock = lock()?;
    let file = sys::status(fd, c"")?.attributes;
    let is_directory = file.mode & libc::S_IFMT == libc::S_IFDIR;
    let access = if is_directory { OWNER_ACCESS | libc::S_IXUSR } else { OWNER_ACCESS };
    if file.uid != geteuid().as_raw() || file.mode & access == access {
        return call();
    }
    let set_mode = |mode| chmod(sys::proc_name(fd), sys::permissions(mode));
    set_mode(file.mode | access)?;
    let result = call();
    set_mode(file.mode)?;
    result
}
