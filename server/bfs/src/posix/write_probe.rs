//! Finds out whether jobs could create and sync files now.

use std::fs::File;
use std::io::Write;
use std::os::fd::IntoRawFd;

use bb_proto::NodeId;
use rustix::fs::{AtFlags, unlinkat};

use super::Inner;
use super::root::io_error;
use crate::BfsError;

/// With less space for users, a file system counts as full. Few of them ever reach zero, and the
/// probe's own write may use the blocks that are reserved for root.
const FREE_BYTES_MIN: u64 = 1 << 20;

impl Inner {
    /// See `Bfs::probe_writes`.
    pub(super) fn probe_writes(&self, node: NodeId) -> Result<(), BfsError> {
        self.check()?;
        let space = self.statvfs()?;
        // Some file systems report no size.
        if space.blocks > 0 && space.free.saturating_mul(space.block_bytes) < FREE_BYTES_MIN {
            return Err(BfsError::Errno(libc::ENOSPC));
        }
        let root = self.root();
        let name = format!("writable.{node}");
        let file = root.open_private(&name, libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC)?;
        let written = write_and_close(File::from(file));
        let removed = unlinkat(&root.private, &name, AtFlags::empty());
        written.map_err(|error| io_error(&error))?;
        Ok(removed?)
    }
}

/// Omits an fsync, which would force a commit on the file system's servers. File systems reserve
/// space at the write, and NFS reports its errors at the close.
fn write_and_close(mut file: File) -> std::io::Result<()> {
    file.write_all(&[1; 4096])?;
    // SAFETY: the descriptor is owned, and is closed only here.
    if unsafe { libc::close(file.into_raw_fd()) } == 0 {
        Ok(())
    } else {
        Err(std::io::Error::last_os_error())
    }
}
