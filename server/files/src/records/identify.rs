//! Completes the file records that an abandoned partition has restored.
//!
//! Surviving regions know only a file's id, which is a hash of its BFS handle. The record therefore
//! stays *unidentified* until an open, a stat or an unlink supplies the handle. Until then, other
//! requests do not see it, and the file counts as stranded.

use std::rc::Rc;

use bb_bfs::BfsError;
use bb_partition::Partition;
use bb_partition::file::record::HandleKey;
use bb_partition::file::{FileChange, FileRecord};
use bb_proto::meta::{BfsHandle, BfsStamp};
use bb_proto::{Failure, Fid};

use super::Records;
use crate::context::{fid_of, to_failure};
use crate::stamp::stamp_of;

/// Whether a file has an unidentified record.
pub(crate) fn is_unidentified(partition: &Partition, fid: Fid) -> bool {
    partition.state().files.get(fid).is_some_and(FileRecord::is_unidentified)
}

impl Records {
    /// Gives an unidentified record its handle. The caller holds the file lock.
    pub(crate) async fn identify(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        bfs_handle: &BfsHandle,
    ) -> Result<(), Failure> {
        if !is_unidentified(partition, fid) || fid_of(bfs_handle) != fid {
            return Ok(());
        }
        assert!(self.locks.is_locked(fid), "identifying a record needs the file lock");
        let tenure = partition.tenure();
        let stamp = match Box::pin(self.ctx.retry_if_stale(|| self.ctx.bfs.stat(bfs_handle))).await
        {
            Ok(found) => stamp_of(&found),
            // The request may be for the file's unlink.
            Err(BfsError::Errno(libc::ESTALE)) => BfsStamp::default(),
            Err(error) => return Err(to_failure(&error)),
        };
        let key = HandleKey {
            handle_type: bfs_handle.handle_type,
            handle: bfs_handle.handle.as_slice().into(),
            birth_ns: bfs_handle.birth_ns,
        };
        // The time of the last write is lost. A sync must not set one from before it.
        let identify = FileChange::Identify { key, stamp, mtime_ns: self.ctx.rt.wall().0 };
        Box::pin(self.change_within(partition, tenure, fid, identify)).await.map(drop)
    }
}
