//! Resolves [anchored paths](crate::anchor). The server opens the handle, and the caller's
//! permissions apply from there on.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use bb_proto::meta::{Attributes, BfsHandle, Credentials};

use super::credentials::as_caller;
use super::files::reopen;
use super::names::is_root;
use super::resolve::{c_path, is_internal, is_refused};
use super::root::Root;
use super::{Inner, sys};
use crate::BfsError;

impl Inner {
    /// Opens a file of any type with `O_PATH`, and returns its current attributes.
    ///
    /// A directory's descriptor is cached. Its stat is never skipped: it detects a removal, and
    /// makes a network file system revalidate the directory's permissions and names.
    pub(super) fn open_anchor(
        &self,
        root: &Root,
        file: &BfsHandle,
    ) -> Result<(Arc<OwnedFd>, Attributes), BfsError> {
        let cached = root.directories().get(file, false).filter(|_| file.bfs == self.uuid);
        if let Some(fd) = cached {
            match sys::status(fd.as_fd(), c"") {
                Ok(status) if status.attributes.links > 0 => return Ok((fd, status.attributes)),
                _ => root.directories().evict_descriptor(&fd),
            }
        }
        let (fd, attributes) = self.open_by_handle(root, file, libc::O_PATH | libc::O_NOFOLLOW)?;
        let fd = Arc::new(fd);
        // A file system without handles may resolve a descriptor by an outdated path.
        if attributes.mode & libc::S_IFMT == libc::S_IFDIR && root.has_kernel_handles() {
            root.directories().put(file, false, fd.clone(), attributes.inode);
        }
        Ok((fd, attributes))
    }

    /// Opens the directory `base` with `O_PATH`.
    pub(super) fn open_base(
        &self,
        root: &Root,
        base: &BfsHandle,
    ) -> Result<Arc<OwnedFd>, BfsError> {
        let (fd, attributes) = self.open_anchor(root, base)?;
        if attributes.mode & libc::S_IFMT == libc::S_IFDIR {
            Ok(fd)
        } else {
            Err(BfsError::Errno(libc::ENOTDIR))
        }
    }

    /// Opens `name` in the directory `base`, or `base` itself if `name` is empty.
    pub(super) fn open_anchored(
        &self,
        root: &Root,
        caller: &Credentials,
        (base, name): (&BfsHandle, &[u8]),
        flags: i32,
        mode: u32,
    ) -> Result<OwnedFd, BfsError> {
        if name.is_empty() {
            return self.open_itself(root, caller, base, flags);
        }
        let directory = self.open_base(root, base)?;
        if is_refused(name, true) && is_internal(name, is_root(root, &directory)?) {
            let creates = flags & libc::O_CREAT != 0;
            return Err(BfsError::Errno(if creates { libc::EACCES } else { libc::ENOENT }));
        }
        let name = c_path(name)?;
        as_caller(&self.credentials, caller, || {
            sys::open_without_links(directory.as_fd(), &name, flags | libc::O_NOFOLLOW, mode)
        })
    }

    fn open_itself(
        &self,
        root: &Root,
        caller: &Credentials,
        file: &BfsHandle,
        flags: i32,
    ) -> Result<OwnedFd, BfsError> {
        let (fd, attributes) = self.open_by_handle(root, file, libc::O_PATH | libc::O_NOFOLLOW)?;
        let errno = match attributes.mode & libc::S_IFMT {
            _ if flags & libc::O_PATH != 0 => return Ok(fd),
            _ if flags & libc::O_EXCL != 0 => libc::EEXIST,
            libc::S_IFREG | libc::S_IFDIR => {
                let flags = flags & !(libc::O_CREAT | libc::O_NOFOLLOW);
                return as_caller(&self.credentials, caller, || reopen(&fd, flags));
            }
            _ if flags & libc::O_DIRECTORY != 0 => libc::ENOTDIR,
            libc::S_IFLNK => libc::ELOOP,
            _ => libc::ENXIO,
        };
        Err(BfsError::Errno(errno))
    }

    /// See `Bfs::path_of`.
    pub(super) fn path_of(&self, file: &BfsHandle) -> Result<Option<Vec<u8>>, BfsError> {
        let root = self.root();
        let (fd, _) = self.open_by_handle(&root, file, libc::O_PATH | libc::O_NOFOLLOW)?;
        Ok(visible_path(&root, &fd))
    }
}

/// The absolute path of an open file, if the kernel knows it and users can see it.
pub(super) fn visible_path(root: &Root, fd: &OwnedFd) -> Option<Vec<u8>> {
    // The kernel reports the root of the mount for a file whose name it has not cached.
    let path = root.relative_path(fd.as_fd()).filter(|path| !path.is_empty())?;
    let is_hidden = path.split(|byte| *byte == b'/').any(|name| is_internal(name, true));
    (!is_hidden).then(|| [b"/", &path[..]].concat())
}
