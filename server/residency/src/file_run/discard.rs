//! Discards dirty data, for a purge or for a conflict that the BFS wins. See invariant 19 (pins and
//! queued operations).
//!
//! ```text
//! mark the regions -> wait for the file's turn -> drop the marked data -> reset the size -> reply
//! ```
//!
//! The request is acknowledged last, so a write that follows it finds the file in its final state.
//! The rest of the operation only drops or loads clean data.

use std::rc::Rc;

use bb_files::stamp::{Comparison, compare, stamp_of};
use bb_mutants::Mutant;
use bb_partition::file::FileChange;
use bb_partition::region::mutation::Range;
use bb_proto::meta::{OPERATION_UNKNOWN, Residency as Kind};
use bb_proto::{Code, Failure, RegionIndex};

use super::{FileRunner, unless_cancelled};
use crate::file_jobs::{FileJob, Turn};

impl FileJob {
    /// Like [`Self::check_syncs_ahead`], for a purge that has its turn. A forced or cancelled sync
    /// publishes its result a little after it has given up its own.
    pub(super) async fn await_syncs_ahead(&self) -> Result<(), Failure> {
        let syncs = self.syncs_ahead.borrow().clone();
        for sync in syncs {
            if let Err(failure) = sync.result().await
                && failure.kind() == Code::Fenced
            {
                return Err(failure);
            }
        }
        self.check_syncs_ahead()
    }

    /// Fails if a sync that was requested before this purge has failed.
    fn check_syncs_ahead(&self) -> Result<(), Failure> {
        let failure = self.syncs_ahead.borrow().iter().find_map(|sync| sync.failure());
        failure.map_or(Ok(()), |failure| {
            let why = format!(
                "the dirty data was kept, because the preceding sync failed ({failure}); sync the \
                 file again, or repeat the purge to discard the data"
            );
            Err(Failure::errno(libc::EIO, why))
        })
    }
}

impl FileRunner {
    /// Discards the job's dirty data, if any, and returns its place in the line.
    pub(super) async fn discard(&self, job: &Rc<FileJob>, turn: Turn) -> Result<Turn, Failure> {
        if Mutant::PurgeLaterWrites.is_active() {
            job.accept();
        }
        job.check_syncs_ahead()?;
        // The sync leaves only later writes dirty, or else it fails. Both must be kept.
        if job.syncs_ahead.borrow().iter().any(|sync| sync.covers(job)) {
            return Ok(turn);
        }
        // An out-of-band change can be anywhere in the file.
        let is_purge = job.residency == Kind::PurgeDirty;
        let range = if is_purge { job.range } else { Range::ALL };
        let record = job.record()?;
        let regions = self.caller.unsynced(job.fid, record.regions().collect()).await?.regions;
        if regions.is_empty() && record.size == record.stamp.size && !record.rare().conflict {
            return Ok(turn);
        }
        let op = self.queue.new_op();
        let mut step = FileJob::new(op, job.fid, job.partition.clone(), Kind::CountLost, range);
        (step.tenure, step.with_mark) = (job.tenure, true);
        self.caller.run(&step, &regions).await?;
        // This changes nothing, but commits only if no other primary has acknowledged a retry of the
        // request. The marks could otherwise cover writes that followed that reply.
        job.change_file(FileChange::Dequeue { op }).await?;

        let lock = unless_cancelled(job, turn).await?;
        job.started.set(true);
        self.check_bfs_for(job).await?;
        job.await_syncs_ahead().await?;
        step.residency = Kind::PurgeDirty;
        if is_purge {
            self.drop_regions(&step, &regions).await?;
            job.bytes_done.set(step.bytes_done.get());
        }
        if range == Range::ALL {
            self.retry_while_busy(job, async || self.adopt_backing(job, &step, &regions).await)
                .await?;
        }
        Ok(Box::pin(std::future::ready(lock)))
    }

    async fn drop_regions(&self, step: &FileJob, regions: &[RegionIndex]) -> Result<(), Failure> {
        self.caller.run(step, regions).await.map_err(|failure| {
            // The request has not been acknowledged, so the client may retry it.
            let lacks_mark =
                failure.kind() == Code::Cancelled && failure.value == OPERATION_UNKNOWN;
            if lacks_mark { Failure::new(Code::Fenced, failure.to_string()) } else { failure }
        })
    }

    /// Gives the file its size and mtime on the BFS, and ends any conflict.
    async fn adopt_backing(
        &self,
        job: &Rc<FileJob>,
        step: &FileJob,
        regions: &[RegionIndex],
    ) -> Result<(), Failure> {
        let _lock = self.files.records.lock(job.fid).await;
        let found = self.stat(&job.quiescent_record()?).await?;
        let (record, stamp) = (job.quiescent_record()?, stamp_of(&found));
        if record.rare().conflict || compare(&record, stamp, found.ctime_ns) == Comparison::Changed
        {
            if job.residency != Kind::PurgeDirty {
                self.drop_regions(step, regions).await?;
            }
            self.purge_clean(job, &record, Range::ALL).await?;
        } else if job.residency != Kind::PurgeDirty
            || step.bytes_done.get() == 0 && record.size == stamp.size
        {
            return Ok(());
        }
        let all = job.record()?.regions().collect();
        if self.caller.unsynced(job.fid, all).await?.bytes == 0 {
            self.files.reset_size(&job.partition, job.tenure, job.fid, stamp.size).await?;
        } else {
            // The file was written after it was marked, so it must not shrink.
            let raise =
                FileChange::RaiseSize { epoch: record.epoch, size: stamp.size, mtime_ns: 0 };
            job.change_file(raise).await?;
        }
        if record.stamp != stamp {
            job.change_file(FileChange::SetStamp { stamp }).await?;
        }
        if record.rare().conflict {
            job.change_file(FileChange::SetConflict { conflict: false }).await?;
        }
        Ok(())
    }
}
