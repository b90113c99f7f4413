//! Extended attributes, which include access control lists.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd};

use bb_proto::meta::Credentials;
use rustix::buffer::spare_capacity;
use rustix::fs::{FileType, XattrFlags, fstat, getxattr, listxattr, removexattr, setxattr};
use rustix::io::Errno;

use super::credentials::as_caller;
use super::resolve::c_path;
use super::single_user::{is_single_user, lock_modes};
use super::{Inner, sys};
use crate::{BfsError, FoundFile, XattrCall};

/// The buffer sizes to try. The kernel allocates as much for each call, and allows no more than
/// the second.
const BUFFER_BYTES: [usize; 2] = [1 << 10, 64 << 10];

impl Inner {
    /// See `Bfs::lookup_with_xattrs`.
    pub(super) fn lookup_with_xattrs(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
    ) -> Result<(FoundFile, Option<Vec<u8>>), BfsError> {
        let (fd, found) = self.find(caller, path, no_follow)?;
        let names = self.xattr_names(caller, fd.as_fd(), &found);
        Ok((found, names))
    }

    /// The names that `caller` sees on a file that it has looked up, unless the call fails.
    pub(super) fn xattr_names(
        &self,
        caller: &Credentials,
        fd: BorrowedFd<'_>,
        found: &FoundFile,
    ) -> Option<Vec<u8>> {
        let root = self.root();
        let is_lustre = root.identity.mount.is_lustre();
        let is_directory = found.attributes.mode & libc::S_IFMT == libc::S_IFDIR;
        let list_all = || list(&sys::proc_name(fd));
        let listed = if is_directory && is_lustre {
            let is_visible = |name: &[u8]| caller.uid == 0 || !name.starts_with(b"trusted.");
            root.lustre
                .xattr_names(fd, found.attributes.inode)
                .map(|names| select(&names, is_visible))
        } else if caller.uid != 0 && !is_lustre && list_all().is_ok_and(|names| names.is_empty()) {
            // Most files have none, and a change of credentials takes six system calls.
            Ok(Vec::new())
        } else {
            as_caller(&self.credentials, caller, list_all)
        };
        match listed {
            Err(BfsError::Errno(libc::EOPNOTSUPP)) => Some(Vec::new()),
            names => names.ok(),
        }
    }

    /// See `Bfs::xattr`.
    pub(super) fn xattr(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
        call: &XattrCall,
    ) -> Result<Vec<u8>, BfsError> {
        let fd = self.resolve(&self.root(), caller, path, no_follow)?;
        // `cp -a` copies the layout of its source. Lustre ignores that, because the open has given
        // the file a layout. Here the file gets one later, and its directory's must still win.
        if matches!(call, XattrCall::Set { name, .. } if name == b"lustre.lov" || name == b"trusted.lov")
            && self.root().identity.mount.is_lustre()
            && FileType::from_raw_mode(fstat(&fd)?.st_mode) == FileType::RegularFile
        {
            return Ok(Vec::new());
        }
        // The calls on a descriptor reject `O_PATH`.
        let file = sys::proc_name(fd.as_fd());
        let checked = |name: &[u8], errno| match is_reserved(name) {
            true => Err(BfsError::Errno(errno)),
            false => c_path(name),
        };
        // An access control list includes the mode.
        let sets_mode = matches!(call, XattrCall::Set { name, .. } if name.starts_with(b"system."));
        let _lock = sets_mode.then(|| lock_modes(&self.root())).transpose()?;
        as_caller(&self.credentials, caller, || match call {
            XattrCall::Get { name } => {
                let name = checked(name, libc::ENODATA)?;
                read(|buffer| getxattr(&file, &name, spare_capacity(buffer)))
            }
            XattrCall::List => list(&file),
            XattrCall::Set { name, value, flags } => {
                let flags = XattrFlags::from_bits_retain(*flags);
                setxattr(&file, checked(name, libc::EPERM)?, value, flags)?;
                Ok(Vec::new())
            }
            XattrCall::Remove { name } => {
                removexattr(&file, checked(name, libc::EPERM)?)?;
                Ok(Vec::new())
            }
        })
    }
}

/// True for a name that belongs to Burstbay. One of them can be part of a file's identity.
fn is_reserved(name: &[u8]) -> bool {
    name.starts_with(b"trusted.burstbay.")
        || is_single_user() && name.starts_with(b"user.burstbay.")
}

/// Whether an open file has an attribute.
pub(super) fn has(file: BorrowedFd<'_>, name: impl rustix::path::Arg) -> Result<bool, BfsError> {
    match getxattr(sys::proc_name(file), name, &mut [0_u8; 0]) {
        Err(Errno::NODATA) => Ok(false),
        result => Ok(result.map(|_| true)?),
    }
}

/// False if the mount of an open file has no attributes of this name's kind.
pub(super) fn is_supported(file: BorrowedFd<'_>, name: &str) -> bool {
    has(file, name) != Err(BfsError::Errno(libc::EOPNOTSUPP))
}

pub(super) fn value(file: BorrowedFd<'_>, name: &CStr) -> Result<Vec<u8>, BfsError> {
    read(|buffer| getxattr(sys::proc_name(file), name, spare_capacity(buffer)))
}

pub(super) fn list(file: &CStr) -> Result<Vec<u8>, BfsError> {
    let names = read(|buffer| listxattr(file, spare_capacity(buffer)))?;
    Ok(select(&names, |name| !is_reserved(name)))
}

fn select(names: &[u8], is_wanted: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let names = names.split_inclusive(|byte| *byte == 0);
    names.filter(|name| is_wanted(name)).flatten().copied().collect()
}

fn read(call: impl Fn(&mut Vec<u8>) -> Result<usize, Errno>) -> Result<Vec<u8>, BfsError> {
    for bytes in BUFFER_BYTES {
        let mut buffer = Vec::with_capacity(bytes);
        match call(&mut buffer) {
            Err(Errno::RANGE) => {}
            result => return Ok(result.map(|_| buffer)?),
        }
    }
    Err(BfsError::Errno(libc::E2BIG))
}
