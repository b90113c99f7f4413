//! Completes a logged truncate: the regions, the BFS, and then the log. See invariant 7 (truncate).

use std::rc::Rc;

use bb_bfs::BfsError;
use bb_bfs::fencing::Waiter;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::file::FileChange;
use bb_partition::file::record::{FileRecord, Truncate};
use bb_proto::meta::{BfsStamp, RegionTruncate};
use bb_proto::{Code, Failure, Fid, Kind};

use super::{Records, stale};
use crate::context::{fid_of, to_failure};
use crate::stamp::stamp_of;

impl Records {
    /// Completes the truncate that the record shows as in progress. The caller holds the file lock.
    pub(crate) async fn finish_truncate(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
    ) -> Result<(), Failure> {
        let Some(record) = self.record(partition, fid) else { return Ok(()) };
        let Some(process) = record.rare().truncating else { return Ok(()) };
        let Some(last) = record.rare().truncates.last().copied() else { return Ok(()) };
        assert!(self.locks.is_locked(fid), "a truncate needs the file lock");
        // A fence makes no call on the BFS.
        if process != self.ctx.process() && !last.is_fence() {
            // The previous owner's call may still hang in its kernel, and would truncate later
            // writes.
            let fenced = self.ctx.is_fenced(process).await;
            if !fenced.map_err(|error| to_failure(&error))? {
                self.ctx.shared.note_waiter(&self.ctx.rt, process, Waiter::Truncate(fid));
                return Err(Failure::new(
                    Code::Busy,
                    "waiting for the server that began an earlier truncate of the file to be \
                     fenced",
                ));
            }
            let resume = FileChange::TruncateResume { process: self.ctx.process() };
            self.change(partition, fid, resume).await?;
        }
        self.notify_truncate(&record, fid, last.size, false).await?;
        if last.is_fence() && !Mutant::FenceWithoutSize.is_active() {
            // A size that a writer reports in the old epoch no longer counts. Read the record
            // again: a region may have been registered meanwhile.
            let record = self.record(partition, fid).ok_or_else(stale)?;
            self.raise_to_fenced_regions(partition, fid, &record).await?;
        }
        let stamp = match last.session {
            Truncate::RESET => None,
            _ => self.truncate_bfs(&record, last.size).await?,
        };
        // Regions that registered meanwhile have the newest epoch from the start.
        let done = FileChange::TruncateDone { epoch: last.epoch, stamp };
        self.change(partition, fid, done).await?;
        // A region that misses this notification queries the file's partition itself.
        if let Err(failure) = self.notify_truncate(&record, fid, last.size, true).await {
            tracing::warn!(%fid, %failure, "cannot notify a region that a truncate has completed");
        }
        Ok(())
    }

    async fn notify_truncate(
        &self,
        record: &FileRecord,
        fid: Fid,
        size: u64,
        done: bool,
    ) -> Result<(), Failure> {
        let message = |region: bb_proto::RegionIndex| RegionTruncate {
            fid: fid.into(),
            region: region.0,
            epoch: record.epoch.0,
            size,
            done,
            region_log2: u32::from(record.region_log2),
        };
        self.ctx.notify_regions(Kind::RegionTruncate, fid, record.regions(), message).await
    }

    /// Truncates the file on the BFS and returns its new stamp, or `None` if the file was deleted.
    /// If the file merely cannot be reached, this fails, and the truncate stays pending.
    ///
    /// The truncate is made durable before the log records it. Otherwise a power cut could undo it,
    /// which would look like an out-of-band change.
    async fn truncate_bfs(
        &self,
        record: &FileRecord,
        size: u64,
    ) -> Result<Option<BfsStamp>, Failure> {
        let bfs = &self.ctx.bfs;
        if record.key.tree().is_none() {
            bfs.check().await.map_err(|error| to_failure(&error))?;
        }
        let bfs_handle = self.bfs_handle(&record.key);
        let truncate = async || {
            bfs.truncate(&bfs_handle, size).await?;
            if Mutant::TrustLooseChange.is_active() {
                return Ok(());
            }
            self.ctx
                .shared
                .process_wide
                .writers
                .begin(fid_of(&bfs_handle))
                .fsync(&**bfs, &bfs_handle)
                .await
        };
        match self.ctx.retry_if_stale(truncate).await {
            Ok(()) => {}
            Err(BfsError::Errno(libc::ESTALE)) if Mutant::TrustEstale.is_active() => {
                return Ok(None);
            }
            Err(BfsError::Errno(libc::ESTALE)) if record.rare().deleted => return Ok(None),
            Err(BfsError::Errno(
                libc::EFBIG | libc::EINVAL | libc::ENOSPC | libc::EDQUOT | libc::EPERM,
            )) if size >= record.stamp.size => {
                // The file only grows, and the BFS cannot extend it now. The record holds the size
                // until the next sync.
            }
            Err(error) => return Err(to_failure(&error)),
        }
        match self.ctx.retry_if_stale(|| bfs.stat(&bfs_handle)).await {
            Ok(found) => Ok(Some(stamp_of(&found))),
            Err(BfsError::Errno(libc::ESTALE)) if record.rare().deleted => Ok(None),
            Err(error) => Err(to_failure(&error)),
        }
    }
}
