//! Handles out-of-band changes at the start of a sync or prestage. The caller holds the file lock.

use std::rc::Rc;

use bb_files::stamp::{Comparison, compare, stamp_of};
use bb_mutants::Mutant;
use bb_partition::file::FileChange;
use bb_partition::file::record::FileRecord;
use bb_partition::region::mutation::Range;
use bb_proto::meta::{Attributes, Residency as Kind};
use bb_proto::{Code, Failure, RegionIndex};

use super::FileRunner;
use crate::error;
use crate::file_jobs::{FileJob, Force};

/// True if the file on the BFS is as its record expects, and has no conflict.
pub(super) fn is_unchanged(record: &FileRecord, found: &Attributes) -> bool {
    compare(record, stamp_of(found), found.ctime_ns) == Comparison::Same && !record.rare().conflict
}

impl FileRunner {
    /// Like [`Self::resolve_external_change`], but returns the file's attributes afterwards, or
    /// `None` if nothing is left to sync. An unchanged file takes one stat.
    pub(super) async fn resolve_and_stat(
        &self,
        job: &Rc<FileJob>,
    ) -> Result<Option<Attributes>, Failure> {
        let found = self.stat(&job.quiescent_record()?).await?;
        if is_unchanged(&job.quiescent_record()?, &found) {
            return Ok(Some(found));
        }
        if !self.resolve_external_change(job).await? {
            return Ok(None);
        }
        self.stat(&job.record()?).await.map(Some)
    }

    /// Compares the file on the BFS with its BFS stamp. If it may have changed, its clean data is
    /// purged. If it has changed and also has dirty data, that is a conflict, which
    /// [`Force::Buffer`] resolves.
    /// Returns false if nothing is left to sync.
    pub(super) async fn resolve_external_change(&self, job: &Rc<FileJob>) -> Result<bool, Failure> {
        let record = job.quiescent_record()?;
        let found = self.stat(&record).await?;
        let mut stamp = stamp_of(&found);
        // Another node may have served the partition and synced the file during the stat.
        let record = job.quiescent_record()?;
        let comparison = compare(&record, stamp, found.ctime_ns);
        if is_unchanged(&record, &found) || Mutant::IgnoreGuard.is_active() {
            return Ok(true);
        }
        if comparison != Comparison::Changed && !record.rare().conflict {
            let revalidation = self.ctx.revalidation(&record, &found);
            self.purge_clean(job, &record, Range::ALL).await?;
            for change in revalidation {
                job.change_file(change).await?;
            }
            return Ok(true);
        }
        // Dirty data outside the job's range conflicts too.
        let in_file =
            |region: &RegionIndex| (u64::from(region.0) << record.region_log2) < record.size;
        let regions = record.regions().filter(in_file).collect();
        let has_unsynced = self.caller.unsynced(job.fid, regions).await?.bytes > 0;
        let has_local_changes =
            has_unsynced || record.rare().conflict || record.size != record.stamp.size;
        match (has_local_changes, job.force) {
            (false, _) => {
                self.purge_clean(job, &record, Range::ALL).await?;
                job.change_file(FileChange::Rebase { stamp }).await?;
                // A client may have written since the dirty data was counted.
                self.files
                    .records
                    .raise_to_regions(&job.partition, job.fid, &job.record()?)
                    .await?;
                Ok(false)
            }
            // `Backing` was applied before the request was acknowledged. This conflict is newer.
            (true, Force::Stop | Force::Backing) => {
                job.change_file(FileChange::SetConflict { conflict: true }).await?;
                Err(Failure::new(
                    Code::Conflict,
                    "the file changed both in the buffer and on the backing file system; choose \
                     with `bbctl sync --force buffer` or `--force backing`",
                ))
            }
            (true, Force::Buffer) => {
                // An emptied file has lost the clean data too, so the buffer has its only copy.
                if stamp.size == 0 {
                    self.files.records.mark_regions(job.fid, &record, true).await?;
                }
                self.purge_clean(job, &record, Range::ALL).await?;
                if stamp.size > record.size {
                    // Remove the data that was written out of band beyond the buffered file's end.
                    let (bfs, bfs_handle) =
                        (&*self.ctx.bfs, self.files.records.bfs_handle(&record.key));
                    let truncated = bfs.truncate(&bfs_handle, record.size).await;
                    error::confirm(bfs, truncated, "truncate").await?;
                    stamp = stamp_of(&self.stat(&record).await?);
                }
                job.change_file(FileChange::SetStamp { stamp }).await?;
                job.change_file(FileChange::SetConflict { conflict: false }).await?;
                Ok(true)
            }
        }
    }

    /// Drops the clean data in a range on behalf of `job`, without counting it as its progress.
    pub(super) async fn purge_clean(
        &self,
        job: &FileJob,
        record: &FileRecord,
        range: Range,
    ) -> Result<(), Failure> {
        let end = record.size.max(record.stamp.size).min(range.end);
        let wanted =
            range.start >> record.region_log2..=end.saturating_sub(1) >> record.region_log2;
        let regions: Vec<RegionIndex> =
            record.regions().filter(|region| wanted.contains(&u64::from(region.0))).collect();
        let op = self.queue.new_op();
        let purge = FileJob::new(op, job.fid, job.partition.clone(), Kind::Purge, range);
        self.caller.run(&purge, &regions).await
    }
}
