//! Finds the MDTs that a change has touched. Lustre's client knows the MDT of a FID without a
//! request.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{Mode, OFlags, openat};

use super::{FID_BYTES, ioctl};
use crate::posix::root::Root;
use crate::posix::{Inner, sys, xattrs};
use crate::{BfsError, Touched};

/// `LL_IOC_GETOBDCOUNT`. Given 1, it returns an upper bound on the MDT indexes.
const GET_TARGET_COUNT: libc::Ioctl = libc::_IOR::<libc::c_long>(b'f' as u32, 168);
/// `LL_IOC_FID2MDTIDX`.
const GET_MDT_OF_FID: libc::Ioctl = libc::_IOWR::<[u8; FID_BYTES]>(b'f' as u32, 248);
/// A deeper directory, or one that has left the root, counts as touching all MDTs.
const DEPTH_MAX: usize = 64;
/// A directory that becomes striped gets a new FID, so this need not be short.
const STRIPING_LIFETIME: Duration = Duration::from_secs(60);

/// An upper bound on the MDT indexes, or `None` if the file system is not Lustre.
pub(super) fn mdt_index_bound(root: &Root) -> Result<Option<u32>, BfsError> {
    // The request is declared with a long, but Lustre transfers 32 bits.
    let mut count = [1_u32, 0].map(u32::to_ne_bytes);
    // SAFETY: the buffer is as large as the request declares.
    match unsafe { ioctl(root.fd.as_fd(), GET_TARGET_COUNT, count.as_flattened_mut()) } {
        Ok(_) => Ok(Some(u32::from_ne_bytes(count[0]))),
        Err(BfsError::Errno(libc::ENOTTY | libc::ENOSYS | libc::EOPNOTSUPP)) => Ok(None),
        Err(error) => Err(error),
    }
}

impl Inner {
    /// Returns `None` if any MDT may have one of the changes.
    pub(super) fn touched_mdts(&self, root: &Root, touched: &[Touched]) -> Option<BTreeSet<u32>> {
        // A server without privileges would also miss that a directory is striped.
        if !root.has_kernel_handles() {
            return None;
        }
        let mut indexes = BTreeSet::new();
        for change in touched {
            match change {
                Touched::File(file) => {
                    indexes.insert(mdt_of(root, &file.handle)?);
                }
                Touched::Directory(path) => {
                    indexes.insert(mdt_of_entries(root, &*self.find_directory(root, path).ok()?)?);
                }
                Touched::Lineage(path) => {
                    indexes.extend(mdts_up_to_root(root, self.find_directory(root, path).ok()?)?);
                }
            }
        }
        Some(indexes)
    }
}

fn mdt_of(root: &Root, handle: &[u8]) -> Option<u32> {
    let mut fid: [u8; FID_BYTES] = *handle.first_chunk()?;
    // SAFETY: the request reads one FID.
    unsafe { ioctl(root.fd.as_fd(), GET_MDT_OF_FID, &mut fid) }.ok()
}

/// Returns `None` for a striped directory, whose entries are on several MDTs.
fn mdt_of_entries(root: &Root, directory: &OwnedFd) -> Option<u32> {
    if is_striped(root, directory).ok()? {
        return None;
    }
    mdt_of(root, &sys::handle_of(directory.as_fd(), c"").ok()?.1)
}

fn is_striped(root: &Root, directory: &OwnedFd) -> Result<bool, BfsError> {
    let inode = sys::local_status(directory.as_fd())?.attributes.inode;
    if let Some(known) = root.lustre.is_striped.get(inode) {
        return Ok(known);
    }
    let is_striped = xattrs::has(directory.as_fd(), c"trusted.lmv")?;
    root.lustre.is_striped.set(inode, is_striped, STRIPING_LIFETIME);
    Ok(is_striped)
}

fn mdts_up_to_root(root: &Root, mut directory: Arc<OwnedFd>) -> Option<Vec<u32>> {
    let mut indexes = Vec::new();
    while indexes.len() < DEPTH_MAX {
        indexes.push(mdt_of_entries(root, &directory)?);
        if sys::local_status(directory.as_fd()).ok()?.attributes.inode == root.inode {
            return Some(indexes);
        }
        let parent = openat(&directory, c"..", OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        directory = Arc::new(parent.ok()?);
    }
    None
}
