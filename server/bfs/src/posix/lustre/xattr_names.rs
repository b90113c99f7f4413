//! Lists a directory's extended attributes, which a mount needs for each step of a path.
//!
//! Lustre caches the attributes under a lock, but a listing also asks the MDTs twice for the layout.
//! The length of the list and the presence of a name cost no request. If the length is the same and
//! all names are still present, the previous list is current.

use std::ffi::CStr;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use rustix::fs::listxattr;

use super::Caches;
use crate::BfsError;
use crate::posix::{sys, xattrs};

/// Limits the effect of names that count in the length, but are not listed or not checked.
const LISTING_LIFETIME: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
pub(super) struct Listing {
    reported_bytes: usize,
    names: Vec<u8>,
}

impl Caches {
    /// The names that the server sees, each followed by a NUL.
    pub fn xattr_names(&self, directory: BorrowedFd<'_>, inode: u64) -> Result<Vec<u8>, BfsError> {
        let path = sys::proc_name(directory);
        let reported_bytes = listxattr(&path, &mut [0_u8; 0])?;
        let is_present = |name: &[u8]| {
            name.ends_with(b".lov\0") && !name.starts_with(b"user.")
                || CStr::from_bytes_with_nul(name)
                    .is_ok_and(|name| xattrs::has(directory, name) == Ok(true))
        };
        if let Some(known) = self.xattr_names.get(inode)
            && known.reported_bytes == reported_bytes
            && known.names.split_inclusive(|byte| *byte == 0).all(is_present)
        {
            return Ok(known.names);
        }
        let names = xattrs::list(&path)?;
        if listxattr(&path, &mut [0_u8; 0])? == reported_bytes {
            let listing = Listing { reported_bytes, names: names.clone() };
            self.xattr_names.set(inode, listing, LISTING_LIFETIME);
        }
        Ok(names)
    }
}
