//! Changes a file's data under the limits of its owner.
//!
//! With the server's credentials, write-back would use the blocks that are reserved for root and
//! would ignore quotas. Local file systems, Lustre and FUSE check the credentials of the calling
//! thread. NFS sends those with which the descriptor was opened.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use bb_proto::meta::{Attributes, BfsHandle};
use rustix::fs::{Mode, NFS_SUPER_MAGIC, OFlags, fchmod, fdatasync, fstatfs, fsync};

use super::credentials::as_owner;
use super::single_user::{is_single_user, lock_modes};
use super::{Inner, sys};
use crate::{BfsError, Touched, set_id_bits};

impl Inner {
    /// Runs `change`, a write or a truncate of the file `fd`, as the file's owner. It may run twice.
    pub(super) fn change_as_owner(
        &self,
        fd: &OwnedFd,
        file: &Attributes,
        change: impl Fn(BorrowedFd<'_>) -> Result<(), BfsError>,
    ) -> Result<(), BfsError> {
        if is_single_user() {
            return self.change_keeping_mode(fd, file, change);
        }
        // An NFS server would clear the setuid and setgid bits for any user but root.
        let reopens = file.uid != 0 && set_id_bits(file.mode) == 0 && self.is_nfs(fd)?;
        let result = as_owner(&self.credentials, file.uid, file.gid, || {
            // A writeback error of this descriptor is also reported to the fsync of `fd`.
            let own = if reopens { Some(reopen(fd, OFlags::WRONLY)?) } else { None };
            change(own.as_ref().unwrap_or(fd).as_fd())
        });
        match result {
            // The file's mode denies its owner, or the file servers do not know that user. The data
            // was accepted from a user who had write access, so it must still be written.
            Err(BfsError::Errno(libc::EACCES | libc::EPERM)) if file.uid != 0 => {
                as_owner(&self.credentials, 0, 0, || change(fd.as_fd()))
            }
            result => result,
        }
    }

    /// Without `CAP_FSETID`, the change clears the setuid and setgid bits.
    fn change_keeping_mode(
        &self,
        fd: &OwnedFd,
        file: &Attributes,
        change: impl Fn(BorrowedFd<'_>) -> Result<(), BfsError>,
    ) -> Result<(), BfsError> {
        if set_id_bits(file.mode) == 0 {
            return change(fd.as_fd());
        }
        let _lock = lock_modes(&self.root())?;
        let mode = sys::status(fd.as_fd(), c"")?.attributes.mode;
        change(fd.as_fd()).and(fchmod(fd, sys::permissions(mode)).map_err(BfsError::from))
    }

    /// Fsyncs the file `fd` as its owner, because a file system may allocate blocks only now.
    pub(super) fn fsync_as_owner(&self, fd: &OwnedFd, file: &Attributes) -> Result<(), BfsError> {
        // On Lustre, a shared barrier commits the inode.
        let flush = if self.root().identity.mount.is_lustre() { fdatasync } else { fsync };
        as_owner(&self.credentials, file.uid, file.gid, || Ok(flush(fd)?))
    }

    fn is_nfs(&self, fd: &OwnedFd) -> Result<bool, BfsError> {
        if let Some(known) = self.is_nfs.get() {
            return Ok(*known);
        }
        let is_nfs = fstatfs(fd)?.f_type == NFS_SUPER_MAGIC;
        Ok(*self.is_nfs.get_or_init(|| is_nfs))
    }

    /// See `Bfs::clear_set_id`.
    pub(super) fn clear_set_id(&self, bfs_handle: &BfsHandle) -> Result<Attributes, BfsError> {
        let (cached, file) = self.cached_fd(bfs_handle, false)?;
        let bits = set_id_bits(file.mode);
        if bits == 0 {
            return Ok(file);
        }
        // An fsync of the cached descriptor could consume a writeback error that a sync must see.
        let fd = reopen(&cached, OFlags::RDONLY)?;
        fchmod(&fd, sys::permissions(file.mode & !bits))?;
        fsync(&fd)?;
        if self.root().identity.mount.is_lustre() {
            self.commit_metadata(
                self.barrier.ticket(),
                Some(&[Touched::File(bfs_handle.clone())]),
            )?;
        }
        Ok(sys::status(fd.as_fd(), c"")?.attributes)
    }
}

/// Opens the file `fd` again, with this thread's credentials.
fn reopen(fd: &OwnedFd, access: OFlags) -> Result<OwnedFd, BfsError> {
    Ok(rustix::fs::open(sys::proc_name(fd.as_fd()), access | OFlags::CLOEXEC, Mode::empty())?)
}
