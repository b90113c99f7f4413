//! Handles out-of-band changes at the start of a sync or prestage. The caller holds the file lock.

use std::rc::Rc;

use bb_mutants::Mutant;
use bb_proto::meta::Residency as Kind;
use bb_proto::{Code, Failure, RegionIndex};

use super::file_jobs::{FileJob, Force};
use super::file_run::stamp_of;
use super::{ResidencyService, error};
use crate::partition::file::FileChange;
use crate::partition::file::record::FileRecord;

impl ResidencyService {
    /// Compares the file on the BFS with its BFS stamp. If it changed, its clean data is purged. If
    /// it also has dirty data, that is a conflict, which `job.force` can resolve either way.
    /// Returns false if nothing is left to sync.
    pub(super) async fn resolve_external_change(&self, job: &Rc<FileJob>) -> Result<bool, Failure> {
        let record = self.quiescent_record(job)?;
        let found = self.ctx.bfs.stat(&self.bfs_handle(&record)).await;
        let mut stamp = stamp_of(&error::confirm(&*self.ctx.bfs, found, "stat").await?);
        // Another node may have served the partition and synced the file during the stat.
        let record = self.quiescent_record(job)?;
        let same = record.stamp == stamp && !record.rare().conflict;
        if same || Mutant::IgnoreGuard.is_active() {
            return Ok(true);
        }
        let has_unsynced = self.unsynced(job, &record).await?.bytes > 0;
        let has_local_changes =
            has_unsynced || record.rare().conflict || record.size != record.stamp.size;
        match (has_local_changes, job.force) {
            (false, _) => {
                self.purge_all(job, &record, Kind::Purge).await?;
                self.change_file(job, FileChange::Rebase { stamp }).await?;
                Ok(false)
            }
            (true, Force::Stop) => {
                self.change_file(job, FileChange::SetConflict { conflict: true }).await?;
                Err(Failure::new(
                    Code::Conflict,
                    "the file changed both in the buffer and on the backing file system; choose \
                     with --force buffer or --force backing",
                ))
            }
            (true, Force::Buffer) => {
                self.purge_all(job, &record, Kind::Purge).await?;
                if stamp.size > record.size {
                    // Remove the data that was written out of band beyond the buffered file's end.
                    let (bfs, bfs_handle) = (&*self.ctx.bfs, self.bfs_handle(&record));
                    let truncated = bfs.truncate(&bfs_handle, record.size).await;
                    error::confirm(bfs, truncated, "truncate").await?;
                    let found = bfs.stat(&bfs_handle).await;
                    stamp = stamp_of(&error::confirm(bfs, found, "stat").await?);
                }
                self.change_file(job, FileChange::SetStamp { stamp }).await?;
                self.change_file(job, FileChange::SetConflict { conflict: false }).await?;
                Ok(true)
            }
            (true, Force::Backing) => {
                self.purge_all(job, &record, Kind::PurgeDirty).await?;
                self.change_file(job, FileChange::Rebase { stamp }).await?;
                Ok(false)
            }
        }
    }

    /// Purges all regions, regardless of the operation's range, because an out-of-band change can
    /// be anywhere in the file.
    async fn purge_all(
        &self,
        job: &Rc<FileJob>,
        record: &FileRecord,
        residency: Kind,
    ) -> Result<(), Failure> {
        let last = record.size.max(record.stamp.size).saturating_sub(1) >> record.region_log2;
        let held = record.regions().take_while(|region| u64::from(region.0) <= last);
        let whole = crate::partition::region::mutation::Range { start: 0, end: u64::MAX };
        let op = self.file_jobs.new_op(&self.ctx.shared);
        let purge = FileJob::new(op, job.fid, job.partition.clone(), residency, whole);
        let regions: Vec<RegionIndex> = held.collect();
        self.run_regions(&purge, &regions).await
    }
}
