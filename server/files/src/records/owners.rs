//! Keeps the owner in a file's record up to date. Once the BFS no longer has the file, only the
//! record tells who may recover its data.

use std::rc::Rc;

use bb_bfs::BfsError;
use bb_partition::Partition;
use bb_partition::file::{FileChange, FileRecord};
use bb_proto::meta::FileOwner;
use bb_proto::{Code, Failure, Fid};

use super::Records;
use crate::context::to_failure;

impl Records {
    /// Reads the owner from the BFS and records it. The owner in a request cannot be used, because it
    /// may predate a chown. The caller holds the file lock.
    pub(crate) async fn refresh_owner(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
    ) -> Result<(), Failure> {
        assert!(self.locks.is_locked(fid), "a change of the owner needs the file lock");
        let tenure = partition.tenure();
        let Some(record) = self.live_record(partition, fid) else { return Ok(()) };
        let owner = match self.ctx.bfs.stat(&self.bfs_handle(&record.key)).await {
            Ok(found) => FileOwner::from(&found),
            Err(BfsError::Errno(libc::ESTALE)) => return Ok(()),
            Err(error) => return Err(to_failure(&error)),
        };
        if record.owner == Some(owner) {
            return Ok(());
        }
        match self.change_within(partition, tenure, fid, FileChange::SetOwner(owner)).await {
            // An eviction releases the lock before the log has applied it.
            Err(failure) if failure.kind() == Code::StaleFile => Ok(()),
            result => result.map(drop),
        }
    }
}

/// Whether a request has seen another owner than the record has. A file of a write-back tree has
/// its owner in its inode.
pub(crate) fn is_new_owner(record: &FileRecord, seen: Option<FileOwner>) -> bool {
    seen != record.owner && seen.is_some() && record.key.tree().is_none()
}
