//! Waits for the temporary names that NFS and FUSE give to open files at their unlink.
//!
//! A server closes its own descriptor before an unlink. Servers that share one mount, as those of a
//! trial cluster do, may each have another one cached, which keeps the directory from being removed.

use std::ffi::CStr;
use std::ops::ControlFlow;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use super::names::for_each_entry;
use super::root::Root;
use super::sys;
use crate::{BfsError, RELEASE_INTERVAL};

const PREFIXES: [&[u8]; 2] = [b".nfs", b".fuse_hidden"];
/// The second scan closes an idle descriptor. A name that lasts longer belongs to another program.
const WAIT_MAX: Duration = RELEASE_INTERVAL.saturating_mul(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats `remove` while the directory `name` has only such names, up to a time limit.
#[expect(clippy::disallowed_methods, reason = "the pool threads have no runtime")]
pub(super) fn outwait_silly_renames(
    root: &Root,
    parent: &OwnedFd,
    name: &CStr,
    remove: impl Fn() -> Result<(), BfsError>,
) -> Result<(), BfsError> {
    let mut waited = Duration::ZERO;
    loop {
        let result = remove();
        let may_succeed_later = result == Err(BfsError::Errno(libc::ENOTEMPTY))
            && root.identity.mount.may_silly_rename()
            && waited < WAIT_MAX
            && !has_other_entries(parent, name);
        if !may_succeed_later {
            return result;
        }
        std::thread::sleep(POLL_INTERVAL);
        waited += POLL_INTERVAL;
    }
}

/// Also true if the directory cannot be read.
fn has_other_entries(parent: &OwnedFd, name: &CStr) -> bool {
    let check = |entry: &[u8], _, _| match PREFIXES.iter().any(|prefix| entry.starts_with(prefix)) {
        true => ControlFlow::Continue(()),
        false => ControlFlow::Break(()),
    };
    let flags = libc::O_RDONLY | libc::O_DIRECTORY;
    let directory = sys::open_without_links(parent.as_fd(), name, flags, 0);
    let scan = directory.and_then(|directory| for_each_entry(&directory, check));
    scan != Ok(ControlFlow::Continue(()))
}
