//! Extended attributes, which include access control lists.

use std::ffi::CStr;
use std::os::fd::AsFd;

use bb_proto::meta::Credentials;
use rustix::buffer::spare_capacity;
use rustix::fs::{XattrFlags, getxattr, listxattr, removexattr, setxattr};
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
        let names = match as_caller(&self.credentials, caller, || list(&sys::proc_name(fd.as_fd())))
        {
            Err(BfsError::Errno(libc::EOPNOTSUPP)) => Some(Vec::new()),
            names => names.ok(),
        };
        Ok((found, names))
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

fn list(file: &CStr) -> Result<Vec<u8>, BfsError> {
    let names = read(|buffer| listxattr(file, spare_capacity(buffer)))?;
    let names = names.split_inclusive(|byte| *byte == 0);
    Ok(names.filter(|name| !is_reserved(name)).flatten().copied().collect())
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
