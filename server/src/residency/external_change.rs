//! Handles out-of-band changes at the start of a sync or prestage. The caller holds the file lock.

use std::rc::Rc;

use bb_mutants::Mutant;
use bb_proto::meta::Residency as Kind;
use bb_proto::{Code, Failure, RegionIndex};

use super::file_jobs::{FileJob, Force};
use super::file_run::guard_of;
use super::{Residency, error};
use crate::partition::file::FileChange;
use crate::partition::file::record::FileRecord;

impl Residency {
    /// Compares the file on the BFS with its BFS stamp. If it changed, its clean data is purged. If
    /// it also has dirty data, that is a conflict, which `job.force` can resolve either way.
    /// Returns false if nothing is left to sync.
    pub(super) async fn settle_changes(&self, job: &Rc<FileJob>) -> Result<bool, Failure> {
        let record = self.settled_record(job)?;
        let found = self.ctx.bfs.stat(&self.binding(&record)).await;
        let mut guard = guard_of(&error::confirm(&*self.ctx.bfs, found, "stat").await?);
        // Another node may have served the partition and synced the file during the stat.
        let record = self.settled_record(job)?;
        let same = record.guard == guard && !record.rare().conflict;
        if same || Mutant::IgnoreGuard.is_active() {
            return Ok(true);
        }
        let unsaved = self.unsaved(job, &record).await?.bytes > 0;
        let ours = unsaved || record.rare().conflict || record.size != record.guard.size;
        match (ours, job.force) {
            (false, _) => {
                self.purge_all(job, &record, Kind::Purge).await?;
                self.change_file(job, FileChange::Rebase { guard }).await?;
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
            (true, Force::Ours) => {
                self.purge_all(job, &record, Kind::Purge).await?;
                if guard.size > record.size {
                    // Remove the data that was written out of band beyond the buffered file's end.
                    let (bfs, binding) = (&*self.ctx.bfs, self.binding(&record));
                    let cut = bfs.truncate(&binding, record.size).await;
                    error::confirm(bfs, cut, "truncate").await?;
                    let found = bfs.stat(&binding).await;
                    guard = guard_of(&error::confirm(bfs, found, "stat").await?);
                }
                self.change_file(job, FileChange::SetGuard { guard }).await?;
                self.change_file(job, FileChange::SetConflict { conflict: false }).await?;
                Ok(true)
            }
            (true, Force::Theirs) => {
                self.purge_all(job, &record, Kind::PurgeDirty).await?;
                self.change_file(job, FileChange::Rebase { guard }).await?;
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
        let last = record.size.max(record.guard.size).saturating_sub(1) >> record.region_log2;
        let held = record.regions().take_while(|region| u64::from(region.0) <= last);
        let whole = crate::partition::region::mutation::Range { start: 0, end: u64::MAX };
        let op = self.file_jobs.new_op(&self.ctx.shared);
        let purge = FileJob::new(op, job.fid, job.partition.clone(), residency, whole);
        let regions: Vec<RegionIndex> = held.collect();
        self.run_regions(&purge, &regions).await
    }
}
