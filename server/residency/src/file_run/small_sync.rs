//! The fast path for the sync of a small file, whose record and data are in one partition.
//!
//! ```text
//! log the session and the intent -> write -> set the mtime -> fsync -> log the end of both
//! ```
//!
//! The records are those of any sync, so recovery does not differ. After anything unusual, the
//! round ends on its own and the general path continues the session. See decision 54.

use bb_bfs::WriterRegistration;
use bb_files::opens::FileLock;
use bb_files::stamp::stamp_of;
use bb_mutants::Mutant;
use bb_partition::file::record::reported_mtime;
use bb_partition::file::{FileChange, FileRecord};
use bb_partition::region::mutation::{RegionMutation, RegionOutcome, Written};
use bb_proto::meta::{Attributes, Residency as Kind};
use bb_proto::{Code, Failure, RegionIndex};
use futures_util::FutureExt;
use futures_util::future::{OptionFuture, join5};

use super::FileRunner;
use crate::batch::{SyncRound, written};
use crate::error;
use crate::file_jobs::FileJob;
use crate::partitions::{change, change_with_retry};
use crate::region::sync::{ROUND_EXTENTS_MAX, RoundProgress};
use crate::region_request::{RegionJob, RegionRequest};
use crate::size_limit::syncable_bytes;
use crate::unfinished::Synced;

/// The size of the smallest region. It also limits the data whose fsync holds the file lock.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// A logged intent for the whole file. It must be ended.
pub(super) struct SmallIntent {
    region: RegionJob,
    writer: WriterRegistration,
}

/// How the fast path leaves the sync session. The intent has ended in each case.
pub(super) enum SmallOutcome {
    /// The session has ended with this result.
    Ended(Result<(), Failure>),
    /// The session is open, and the sync has failed.
    Failed(Failure),
    /// The session is open, and the general path must continue.
    Unfinished,
}

impl FileRunner {
    /// Whether the job qualifies for the fast path.
    pub(super) fn is_small(&self, job: &FileJob, record: &FileRecord) -> bool {
        !job.resumed
            && job.is_whole()
            && !job.is_cancelled()
            && job.bytes_total.get() != 0
            && record.size <= SMALL_BYTES_MAX.min(syncable_bytes(&self.files, record))
            && record.mtime_ns != 0
            && !Mutant::SyncWithoutIntent.is_active()
    }

    /// Logs the intent of region 0, if the job qualifies for the fast path.
    pub(super) async fn log_small_intent(&self, job: &FileJob) -> Option<SmallIntent> {
        let record = job.record().ok()?;
        if !self.is_small(job, &record) {
            return None;
        }
        let request = self.caller.request(job, &record, RegionIndex(0), Kind::Sync);
        let region = RegionJob::new(RegionRequest::new(&request).ok()?);
        let RegionRequest { id, op, range, .. } = region.request;
        let writer = self.ctx.shared.process_wide.writers.begin(job.fid);
        let begin = RegionMutation::SyncBegin { id, op, process: self.ctx.shared.process(), range };
        // The general path waits for the cause of a rejection, or reports it.
        let outcome = change(&job.partition, begin).await;
        matches!(outcome, Ok(RegionOutcome::Bytes(1..))).then_some(SmallIntent { region, writer })
    }

    /// Logs the end of the intent. The fragments in `written` must be durable.
    pub(super) async fn end_small_intent(
        &self,
        job: &FileJob,
        intent: &SmallIntent,
        written: Vec<Written>,
    ) -> Result<(), Failure> {
        let RegionRequest { id, op, .. } = intent.region.request;
        let end = RegionMutation::SyncEnd { id, op, written };
        match change_with_retry(&self.ctx.rt, &job.partition, end).await? {
            RegionOutcome::Rejected(rejection) => return Err(error::from_region(rejection)),
            RegionOutcome::Synced { clean, .. } => job.bytes_done.update(|done| done + clean),
            _ => {}
        }
        Ok(())
    }

    /// Writes the file, and ends the intent and if possible the session.
    pub(super) async fn sync_small(
        &self,
        job: &FileJob,
        intent: &SmallIntent,
        synced: Option<FileChange>,
    ) -> SmallOutcome {
        let (SmallIntent { region, writer }, partition) = (intent, &job.partition);
        let (round, mut progress) =
            self.regions.write_pending(region, partition, region.request.range).await;
        let mut times_set = Ok(());
        if progress.is_complete(&round)
            && let Some((_lock, record)) = self.lock_for_end(job, region, &round).await
        {
            let handle = &region.request.bfs_handle;
            let set_times = || self.set_size_and_time(&record, handle, false, Synced::Completely);
            let is_late = Mutant::TrustLooseChange.is_active();
            if !is_late {
                times_set = set_times().await;
            }
            let mut durable = Ok(());
            if !Mutant::CleanBeforeBfsFsync.is_active() {
                durable = self.regions.fsync(region, writer).await;
            }
            if is_late {
                times_set = set_times().await;
            }
            if let Err(failure) = durable {
                progress = RoundProgress::failed(failure);
            } else if times_set.is_ok()
                && let Some(found) = self.close_and_stat(region, &record).await
            {
                return self.log_ends(job, intent, &round, &found, synced).await;
            }
        }
        let ended = self.regions.end_round(region, partition, writer, &round, progress).await;
        let result = ended.and_then(|ended| {
            job.bytes_done.update(|done| done + ended.clean);
            ended.failure.or(ended.read_failure).map_or(times_set, Err)
        });
        let is_final = |failure: &Failure| {
            !matches!(failure.kind(), Code::Busy | Code::Fenced | Code::OldTruncateEpoch)
        };
        result.err().filter(is_final).map_or(SmallOutcome::Unfinished, SmallOutcome::Failed)
    }

    /// Takes the file lock, if only the mtime and the fsync remain to be done after `round`.
    async fn lock_for_end(
        &self,
        job: &FileJob,
        region: &RegionJob,
        round: &SyncRound,
    ) -> Option<(FileLock, FileRecord)> {
        // A direct rewrite after the sync must not get the mtime that the sync is about to set.
        let mtime_ns = job.record().ok()?.mtime_ns;
        self.ctx.finish_settling(mtime_ns, job.mtime_settling.get()).await;
        // Waiting could deadlock, because a truncate holds the lock until the intent has ended.
        let lock = self.files.records.lock(job.fid).now_or_never()?;
        let record = job.record().ok()?;
        let is_written = round.extents.len() < ROUND_EXTENTS_MAX
            && region.check_known(&job.partition).is_ok()
            && record.size == region.request.range.end;
        let is_truncated =
            record.epoch != region.request.epoch || record.rare().truncating.is_some();
        (is_written && !is_truncated && !job.is_cancelled()).then_some((lock, record))
    }

    /// Returns the file's attributes on the BFS if they are final. The file may end in a hole, and
    /// a file system may set the mtime again when it writes the data back.
    async fn close_and_stat(&self, region: &RegionJob, record: &FileRecord) -> Option<Attributes> {
        // A close may change the attributes. If this fails, no descriptor is open.
        let _ = self.ctx.bfs.release(&region.request.bfs_handle).await;
        let found = self.stat(record).await.ok()?;
        let rounded_ns = reported_mtime(record.mtime_ns)?.checked_sub(found.mtime_ns)?;
        let granularity_ns = self.ctx.bfs.properties().timestamp_granularity_ns;
        (found.size >= record.size && (0..granularity_ns).contains(&rounded_ns)).then_some(found)
    }

    /// Logs the ends of the intent, the session and the queued operation in one write.
    async fn log_ends(
        &self,
        job: &FileJob,
        intent: &SmallIntent,
        round: &SyncRound,
        found: &Attributes,
        synced: Option<FileChange>,
    ) -> SmallOutcome {
        // A file in a write-back tree must still be published.
        let is_last_step = job.record().is_ok_and(|record| record.key.tree().is_none());
        let dequeue =
            (job.is_queued.get() && is_last_step).then_some(FileChange::Dequeue { op: job.op });
        let (cleaned, (), ctime_set, ended, dequeued) = join5(
            self.end_small_intent(job, intent, written(&round.groups, &round.extents)),
            self.note_synced(job, synced),
            job.change_file(FileChange::SetCleanCtime { ctime_ns: found.ctime_ns }),
            job.change_file(FileChange::SyncEnd { op: job.op, stamp: Some(stamp_of(found)) }),
            OptionFuture::from(dequeue.map(|change| job.change_file(change))),
        )
        .await;
        if let Err(failure) = ended {
            return SmallOutcome::Failed(failure);
        }
        let result = cleaned.and(ctime_set);
        // After a failure, the queue must still log a failure note.
        if result.is_ok() && matches!(dequeued, Some(Ok(()))) {
            job.is_queued.set(false);
        }
        SmallOutcome::Ended(result)
    }
}
