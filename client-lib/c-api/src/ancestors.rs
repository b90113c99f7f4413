//! The directories above the backing file system's mount point, as paths with the prefix see them.
//!
//! Programs walk a path from its start, as `mkdir -p` does. The cluster does not know these
//! directories, and the client's host need not have them. They appear as read-only directories
//! that belong to root.

use bb_proto::meta::Attributes;
use libc::c_int;

use crate::ffi_boundary::{Errno, Result, fail};

/// The attributes of the ancestor that has `depth` components.
pub fn attributes(depth: usize) -> Attributes {
    Attributes {
        // From the top of the range, to differ from the inodes of the backing file system.
        inode: u64::MAX - 1 - depth as u64,
        mode: libc::S_IFDIR | 0o555,
        links: 3,
        ..Attributes::default()
    }
}

/// access(2).
pub fn access(mode: c_int) -> Result<c_int> {
    if mode & !(libc::R_OK | libc::W_OK | libc::X_OK) != 0 {
        return Err(Errno(libc::EINVAL));
    }
    if mode & libc::W_OK == 0 { Ok(0) } else { refuse(libc::EACCES) }
}

/// Fails a call with the errno that an existing directory causes.
pub fn refuse(errno: i32) -> Result<c_int> {
    fail(errno, "the path is a directory above the mount point of the backing file system")
}
