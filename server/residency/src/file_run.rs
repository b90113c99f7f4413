//! The file-level half of a residency operation. It manages the sync session and sends each region
//! its request.

mod discard;
mod external_change;
mod region_calls;
mod small_sync;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_files::stamp::{UNKNOWN_NS, stamp_of};
use bb_files::{FileContext, FileService};
use bb_mutants::Mutant;
use bb_partition::Mutation;
use bb_partition::file::record::{FileRecord, RUN_REGIONS};
use bb_partition::file::{FileChange, FileMutation, quarantine};
use bb_partition::region::queues::Work;
use bb_proto::meta::{Attributes, BfsHandle, BfsStamp, Residency as Kind};
use bb_proto::{Code, Failure, Fid, RegionIndex, ServiceClass};
use futures_util::future::{Either, OptionFuture, join, join3, select};

use self::external_change::is_unchanged;
use self::region_calls::RegionCaller;
use self::small_sync::{SmallIntent, SmallOutcome};
use super::blocked::BlockedFiles;
use super::error;
use super::file_jobs::{FileJob, Force, Origin, Turn};
use super::intent_recovery::IntentRecovery;
use super::limits::Limits;
use super::publishing::Publishing;
use super::queue::{OperationQueue, Runner};
use super::region::RegionRunner;
use super::rights::check_pin;
use super::size_limit::check_size_limit;
use super::unfinished::{Synced, check_synced};

/// Interval between retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between retries while the BFS is unavailable.
const OUTAGE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The transfer of a larger file may outlast a new rule for its directory.
const BRIEF_BYTES_MAX: u64 = 64 << 20;

/// An open sync session.
struct Session {
    /// The intent that was logged with it, on the fast path.
    intent: Option<SmallIntent>,
}

/// Runs the jobs on the files whose records a shard serves.
pub(super) struct FileRunner {
    ctx: FileContext,
    files: Rc<FileService>,
    queue: Rc<OperationQueue>,
    limits: Rc<Limits>,
    recovery: Rc<IntentRecovery>,
    blocked: Rc<BlockedFiles>,
    publishing: Rc<Publishing>,
    caller: RegionCaller,
    /// Only the fast path of a small file calls it directly.
    regions: Rc<RegionRunner>,
    /// The bytes that automatic jobs have synced and purged.
    automatic_bytes: [Cell<u64>; 2],
}

impl Runner for FileRunner {
    async fn prepare(&self, job: &Rc<FileJob>, turn: Turn) -> Result<Turn, Failure> {
        if job.discards() { self.discard(job, turn).await } else { Ok(turn) }
    }

    async fn run(&self, job: &Rc<FileJob>, turn: Turn) -> Result<(), Failure> {
        if job.origin == Origin::Engine && job.residency != Kind::Prestage {
            let _lock = turn.await;
            self.queue.start_automatic(job);
            return self.run_automatic(job).await;
        }
        let _lock = unless_cancelled(job, turn).await?;
        loop {
            let mut result = self.attempt(job).await;
            if result.is_ok() {
                result = self.publishing.publish_synced(&self.files, job).await;
            }
            let is_transient = result.as_ref().is_err_and(|failure| match failure.kind() {
                // The previous primary may not be fenced yet, or the BFS not be mounted again.
                Code::Busy | Code::BfsUnavailable => job.origin == Origin::Recovered,
                // A handover may be abandoned, and no other node would then run the job.
                Code::Fenced => job.is_queued.get(),
                _ => false,
            });
            if !is_transient || job.has_ended() {
                return result;
            }
            job.record()?;
            unless_cancelled(job, self.ctx.rt.sleep(OUTAGE_RETRY_INTERVAL)).await?;
        }
    }
}

impl FileRunner {
    #[expect(clippy::too_many_arguments, reason = "each is a dependency")]
    pub(super) fn new(
        ctx: FileContext,
        files: Rc<FileService>,
        queue: Rc<OperationQueue>,
        limits: Rc<Limits>,
        recovery: Rc<IntentRecovery>,
        blocked: Rc<BlockedFiles>,
        publishing: Rc<Publishing>,
        regions: Rc<RegionRunner>,
    ) -> Rc<Self> {
        Rc::new(Self {
            caller: RegionCaller::new(ctx.clone(), files.clone(), blocked.clone()),
            automatic_bytes: Default::default(),
            ctx,
            files,
            queue,
            limits,
            recovery,
            blocked,
            publishing,
            regions,
        })
    }

    pub(super) const fn automatic_bytes(&self, work: Work) -> u64 {
        self.automatic_bytes[work as usize].get()
    }

    /// Runs an automatic sync or purge, unless the file is pinned. A pin takes both locks, so it
    /// takes effect only after the automatic operations in flight.
    async fn run_automatic(&self, job: &Rc<FileJob>) -> Result<(), Failure> {
        let is_sync = job.residency == Kind::Sync;
        let record = job.record()?;
        // Without a hidden link, the buffer holds the only copy of an unlinked open file.
        if record.rare().pinned && !Mutant::IgnorePin.is_active()
            || record.rare().deleted
            || record.is_kept() && !is_sync
        {
            return Ok(());
        }
        let (work, result) = if is_sync {
            (Work::Sync, self.run_sync(job).await)
        } else {
            let region = u32::try_from(job.range.start >> record.region_log2).unwrap_or(u32::MAX);
            (Work::Purge, self.caller.run(job, &[RegionIndex(region)]).await)
        };
        self.automatic_bytes[work as usize].update(|done| done + job.bytes_done.get());
        result
    }

    async fn attempt(&self, job: &Rc<FileJob>) -> Result<(), Failure> {
        let mut work = std::pin::pin!(self.execute(job));
        if job.is_requested_transfer() && !job.resumed {
            let _payer_slot = unless_cancelled(job, self.limits.payer_slot(job)).await?;
            let slot = unless_cancelled(job, self.queue.transfer_slot()).await?;
            let limited = std::pin::pin!(self.limits.until_limited(job));
            let mut running = std::pin::pin!(self.blocked.unless_blocked(job, work.as_mut()));
            let ended = match select(running.as_mut(), limited).await {
                Either::Left((ended, _)) => ended,
                Either::Right(_) => {
                    drop(slot);
                    running.await
                }
            };
            if let Some(result) = ended {
                return result;
            }
        }
        work.await
    }

    async fn execute(&self, job: &Rc<FileJob>) -> Result<(), Failure> {
        if job.origin == Origin::Recovered && !job.resumed {
            job.region_op.set(self.queue.new_op());
            job.bytes_done.set(0);
        }
        job.started.set(true);
        self.locate_requester(job).await;
        let is_scratch = job.record().is_ok_and(|record| record.key.is_scratch());
        match job.residency {
            Kind::Sync if is_scratch => Err(bb_proto::scratch::sync_refusal()),
            // All its data is in the buffer, and stays there.
            Kind::Prestage | Kind::Pin if is_scratch => Ok(()),
            Kind::Pin => {
                let _purge_lock = self.queue.exclude_automatic_purges(job.fid).await;
                job.change_file(FileChange::SetPinned { pinned: true }).await
            }
            Kind::Unpin => job.change_file(FileChange::SetPinned { pinned: false }).await,
            Kind::Purge | Kind::PurgeDirty | Kind::CountLost | Kind::PurgeLost => {
                self.run_purge(job).await
            }
            Kind::Prestage => self.run_prestage(job).await,
            _ => self.run_sync(job).await,
        }
    }

    /// Looks up the path of a job's file, if a rule may need it.
    async fn locate_requester(&self, job: &FileJob) {
        let is_long = || job.record().is_ok_and(|record| record.size > BRIEF_BYTES_MAX);
        if job.requester.borrow().is_some()
            && (self.ctx.shared.rules_stamp().has_paths() || is_long())
            && let Some(path) = self.files.records.current_path(&job.partition, job.fid).await
            && let Some(requester) = job.requester.borrow_mut().as_mut()
        {
            requester.path = path;
        }
    }

    async fn run_sync(&self, job: &Rc<FileJob>) -> Result<(), Failure> {
        self.check_known_outage(job).await?;
        let record = job.record()?;
        job.mtime_settling.set(Some(self.ctx.begin_settling(record.mtime_ns)));
        // A writer can have reported the time of a write that it has not yet committed, and need
        // not report its later ones.
        let is_alone = !self.files.may_have_writer(job.fid);
        let synced = FileChange::SetSynced { epoch: record.epoch, mtime_ns: record.mtime_ns };
        let mut synced = (job.is_whole() && is_alone && !job.resumed).then_some(synced);
        let unsynced = self.caller.unsynced(job.fid, regions_of(job, &record)).await?;
        job.bytes_total.set(unsynced.bytes);
        let grown = job.is_whole() && record.size > record.stamp.size;
        // After a BFS outage, a truncate may still be unfinished. The sync must wait for it.
        let quiescent = !record.rare().conflict && record.rare().truncating.is_none();
        if unsynced.bytes == 0 && !grown && quiescent && !job.resumed {
            if record.mtime_ns != 0 && !record.synced {
                self.note_synced(job, synced).await;
            }
            return Ok(());
        }
        if job.resumed {
            self.recovery.await_predecessor(job).await?;
        } else {
            quarantine::check(&self.ctx.shared.map(), &job.partition.state(), job.fid)?;
        }
        // The fast path has no rounds between which it could wait.
        if self.ctx.shared.rules_stamp().has_rules() && self.is_small(job, &record) {
            let requester = job.requester.borrow().clone();
            let check = || job.record().map(drop);
            let paid =
                self.limits.pay_transfer((requester.as_ref(), Kind::Sync), unsynced.bytes, check);
            Box::pin(unless_cancelled(job, paid)).await??;
        }
        let Some(session) = self.begin_session(job).await? else { return Ok(()) };
        // The session has recorded the mtime that a truncate left on the BFS.
        if let Some(FileChange::SetSynced { mtime_ns: mtime_ns @ 0, .. }) = &mut synced
            && job.record().is_ok_and(|now| now.mtime_ns == record.stamp.mtime_ns)
        {
            *mtime_ns = record.stamp.mtime_ns;
        }
        if self.ctx.bfs.properties().has_layouts && self.files.may_be_large(&job.partition, job.fid)
        {
            // The writes report a file that cannot be reached.
            let _ = self.ctx.bfs.prepare_layout(&self.files.records.bfs_handle(&record.key)).await;
        }
        if let Some(intent) = session.intent {
            match self.sync_small(job, &intent, synced.clone()).await {
                SmallOutcome::Ended(result) => return result,
                SmallOutcome::Failed(failure) => return self.end_session(job, Err(failure)).await,
                SmallOutcome::Unfinished => {}
            }
        }
        let mut regions = unsynced.regions;
        if job.force == Force::Buffer {
            // The resolution of a conflict may have made clean data dirty.
            match self.caller.unsynced(job.fid, regions_of(job, &record)).await {
                Ok(unsynced) => {
                    job.bytes_total.set(job.bytes_done.get() + unsynced.bytes);
                    regions = unsynced.regions;
                }
                Err(failure) => return self.end_session(job, Err(failure)).await,
            }
        }
        loop {
            let result = self.caller.run(job, &regions).await;
            match result {
                // The previous primary may still be writing. The session stays open until it is
                // fenced.
                Err(failure) if job.resumed && failure.kind() == Code::Busy => {
                    tracing::warn!(
                        fid = %job.fid,
                        %failure,
                        "cannot resume a sync session; will retry"
                    );
                    self.ctx.rt.sleep(OUTAGE_RETRY_INTERVAL).await;
                    regions = self
                        .caller
                        .unsynced(job.fid, regions_of(job, &job.record()?))
                        .await?
                        .regions;
                }
                result => {
                    let result = result.and_then(|()| check_size_limit(&self.files, job));
                    self.note_synced(job, synced.filter(|_| result.is_ok())).await;
                    return self.end_session(job, result).await;
                }
            }
        }
    }

    /// Logs [`FileChange::SetSynced`] without waiting. If the record is lost, the file only counts
    /// as unsynced.
    async fn note_synced(&self, job: &FileJob, synced: Option<FileChange>) {
        let holds = job.record().is_ok() && !self.files.opens.has_writer(job.fid);
        let Some(change) = synced.filter(|_| holds) else { return };
        let mutation = Mutation::File(FileMutation { fid: job.fid, change });
        let _ = job.partition.submit_unawaited(ServiceClass::Reclaim, mutation).await;
    }

    /// Checks for out-of-band changes and logs the start of the sync session. Returns `None` if
    /// nothing is left to sync.
    async fn begin_session(&self, job: &Rc<FileJob>) -> Result<Option<Session>, Failure> {
        assert!(job.started.get(), "a sync session begins only in its job's turn");
        let process = self.ctx.shared.process();
        self.retry_while_busy(job, async || {
            let _lock = self.files.records.lock(job.fid).await;
            let mut keep = None;
            if !job.resumed {
                self.publishing.claim_backing(&self.files, job).await?;
                let Some(found) = self.resolve_and_stat(job).await? else { return Ok(None) };
                keep = self.ctx.keep_times(&job.record()?, &found);
            }
            // The mutations share one write. Only the first decides whether a session is open.
            let begin = job.change_file(FileChange::SyncBegin { op: job.op, process });
            let keep = OptionFuture::from(keep.map(|change| job.change_file(change)));
            let (begun, _, intent) = join3(begin, keep, self.log_small_intent(job)).await;
            if let (Err(_), Some(intent)) = (&begun, &intent) {
                self.end_small_intent(job, intent, Vec::new()).await?;
            }
            begun.map(|()| Some(Session { intent }))
        })
        .await
    }

    /// Ends the sync session: sets the application's size and mtime on the BFS and records the new
    /// BFS stamp.
    ///
    /// If the BFS is unavailable, this retries until it is back. Until then the session stays open,
    /// and stamps are not compared.
    async fn end_session(
        &self,
        job: &Rc<FileJob>,
        mut result: Result<(), Failure>,
    ) -> Result<(), Failure> {
        // A direct rewrite after the sync must not get the mtime that the sync is about to set.
        let mtime_ns = job.record().map_or(0, |record| record.mtime_ns);
        let mtime_ns = if mtime_ns == 0 { self.ctx.rt.wall().0 } else { mtime_ns };
        self.ctx.finish_settling(mtime_ns, job.mtime_settling.get()).await;
        loop {
            let whole = job.is_whole() && result.is_ok();
            let checked = async { check_synced(&self.ctx, job.fid, &job.record()?).await };
            // The session must be able to end while a region is unavailable.
            let synced =
                checked.await.unwrap_or(if whole { Synced::Completely } else { Synced::Partly });
            let ended = {
                let _lock = self.files.records.lock(job.fid).await;
                self.try_end_session(job, whole, synced).await
            };
            match ended {
                Ok(size) => return result.and(size),
                // The file is gone, or another node now serves its partition and resumes the
                // session.
                Err(failure) if matches!(failure.kind(), Code::StaleFile | Code::Fenced) => {
                    return result.and(Err(failure));
                }
                Err(failure) => {
                    tracing::warn!(
                        fid = %job.fid,
                        %failure,
                        "cannot end a sync session; will retry"
                    );
                    result = result.and(Err(failure));
                    job.end(result.clone());
                    self.ctx.rt.sleep(OUTAGE_RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// The inner result is that of setting size and times.
    async fn try_end_session(
        &self,
        job: &FileJob,
        whole: bool,
        synced: Synced,
    ) -> Result<Result<(), Failure>, Failure> {
        let record = job.record()?;
        let bfs_handle = self.files.records.bfs_handle(&record.key);
        let bfs = &self.ctx.bfs;
        self.check_bfs_for(job).await?;
        let mut attributes_set = Ok(());
        if record.rare().truncating.is_none() {
            attributes_set =
                self.sync_size_and_time(job.fid, &record, &bfs_handle, whole, synced).await;
        }
        // Close the file before the stat, because a close may change its attributes. If this fails,
        // no descriptor is open.
        let _ = bfs.release(&bfs_handle).await;
        let (stamp, ctime_ns) = match self.stat(&record).await {
            Ok(found) => (stamp_of(&found), found.ctime_ns),
            // The file may have been deleted, so the session cannot wait for it. With the old
            // stamp, this sync's writes would look like an out-of-band change.
            Err(failure) if failure.kind() == Code::StaleFile => {
                (BfsStamp { mtime_ns: UNKNOWN_NS, ..record.stamp }, UNKNOWN_NS)
            }
            Err(failure) => return Err(failure),
        };
        // The two mutations are logged in this order, and share one write.
        let (ctime_set, ended) = join(
            job.change_file(FileChange::SetCleanCtime { ctime_ns }),
            job.change_file(FileChange::SyncEnd { op: job.op, stamp: Some(stamp) }),
        )
        .await;
        ctime_set.and(ended)?;
        Ok(attributes_set)
    }

    async fn sync_size_and_time(
        &self,
        fid: Fid,
        record: &FileRecord,
        bfs_handle: &BfsHandle,
        whole: bool,
        synced: Synced,
    ) -> Result<(), Failure> {
        let bfs = &self.ctx.bfs;
        let found = self.stat(record).await?;
        let grows = whole && found.size < record.size;
        if !grows && record.mtime_ns == 0 {
            return Ok(());
        }
        let set = self.set_size_and_time(record, bfs_handle, grows, synced).await;
        if Mutant::TrustLooseChange.is_active() {
            return set;
        }
        // The log is about to record the file's current stamp, even if a call took effect and then
        // failed. Make it durable first: a change undone by a power cut would look like an
        // out-of-band change.
        let fsync = async || {
            self.ctx.shared.process_wide.writers.begin(fid).fsync(&**bfs, bfs_handle).await
        };
        let mut durable = fsync().await;
        if durable.is_err() {
            // A retried fsync proves nothing about data, but the data is already durable here.
            durable = fsync().await;
        }
        set.and(error::confirm(&*self.ctx.bfs, durable, "fsync of size and times").await)
    }

    async fn set_size_and_time(
        &self,
        record: &FileRecord,
        bfs_handle: &BfsHandle,
        grows: bool,
        synced: Synced,
    ) -> Result<(), Failure> {
        let bfs = &self.ctx.bfs;
        if grows {
            // The file ends in a hole. The file lock excludes a concurrent truncate.
            let grown = bfs.truncate(bfs_handle, record.size).await;
            error::confirm(&**bfs, grown, "setting the size").await?;
        }
        if let mtime_ns @ Some(_) = synced.mtime_ns(record) {
            let times = bb_bfs::Times { atime_ns: None, mtime_ns };
            let set = bfs.set_times(bfs_handle, times).await;
            error::confirm(&**bfs, set, "setting the times").await?;
        }
        Ok(())
    }

    async fn run_prestage(&self, job: &Rc<FileJob>) -> Result<(), Failure> {
        self.check_known_outage(job).await?;
        let (record, found) = self
            .retry_while_busy(job, async || {
                let _lock = self.files.records.lock(job.fid).await;
                // This stat precedes the check. A change in between then shows as a newer ctime.
                let found = self.stat(&job.quiescent_record()?).await?;
                let before = job.quiescent_record()?;
                // Nothing can be loaded, and the former contents must stay recoverable.
                if before.rare().emptied && found.size == 0 {
                    return Ok((before, found));
                }
                let ctime_ns = found.ctime_ns;
                let is_same = is_unchanged(&before, &found);
                if !is_same {
                    self.resolve_external_change(job).await?;
                }
                let record = job.record()?;
                if record.clean_ctime_ns != ctime_ns {
                    job.change_file(FileChange::SetCleanCtime { ctime_ns }).await?;
                }
                let found = if is_same { found } else { self.stat(&record).await? };
                Ok((record, found))
            })
            .await?;
        let (first, log2) = (job.range.start, record.region_log2);
        let end = job.range.end.min(found.size).min(record.size);
        self.check_fits(end.saturating_sub(first))?;
        let may_purge = !record.rare().emptied && !self.files.records.is_kept(&record);
        if job.refresh && may_purge && check_pin(job, &record).is_ok() {
            self.purge_clean(job, &record, job.range).await?;
        }
        if first >= end {
            return Ok(());
        }
        job.bytes_total.set(end - first);
        // A rewrite after the data is read must change the ctime.
        self.ctx.settle(self.ctx.last_change_ns(found.mtime_ns, found.ctime_ns)).await;
        let index = |offset: u64| {
            u32::try_from(offset >> log2)
                .map_err(|_| Failure::errno(libc::EFBIG, "the file has too many regions"))
        };
        let (from, to) = (index(first)?, index(end - 1)?);
        for run in from / RUN_REGIONS..=to / RUN_REGIONS {
            // Register only the regions needed. Every truncate, byte count and drop of the file
            // contacts each registered region.
            let regions = (to - run * RUN_REGIONS).min(RUN_REGIONS - 1) + 1;
            job.change_file(FileChange::Register { run, regions }).await?;
        }
        let regions: Vec<RegionIndex> = (from..=to).map(RegionIndex).collect();
        self.caller.run(job, &regions).await?;
        // Data that was already buffered counts as done.
        job.bytes_done.set(job.bytes_total.get());
        Ok(())
    }

    /// Refuses a prestage that not even an empty buffer could hold, before it displaces other data.
    fn check_fits(&self, bytes: u64) -> Result<(), Failure> {
        let map = self.ctx.shared.map();
        let devices = map.devices.iter().filter(|device| !device.retired);
        let capacity = devices.map(|device| device.capacity_bytes).fold(0, u64::saturating_add);
        let capacity = match self.ctx.shared.annex().has_format_23() {
            true => capacity,
            false => capacity / u64::from(map.data + map.parity).max(1) * u64::from(map.data),
        };
        if bytes <= capacity {
            return Ok(());
        }
        let why = format!(
            "the prestage needs {} MiB, holes included, but the whole buffer holds {} MiB; \
             the file can be read without a prestage",
            bytes.div_ceil(1 << 20),
            capacity >> 20
        );
        Err(Failure::errno(libc::ENOSPC, why))
    }

    async fn run_purge(&self, job: &Rc<FileJob>) -> Result<(), Failure> {
        self.check_known_outage(job).await?;
        let record = job.record()?;
        job.await_syncs_ahead().await?;
        if job.region_kind() == Kind::Purge {
            check_pin(job, &record)?;
            // Without a hidden link, the buffer holds the only copy of an unlinked open file.
            if record.rare().deleted || self.files.records.is_kept(&record) {
                return Ok(());
            }
        }
        self.caller.run(job, &regions_of(job, &record)).await
    }

    /// Retries `attempt` while it fails with `Busy`, for long enough that an interrupted truncate's
    /// server can be fenced. A resumed job retries without limit.
    async fn retry_while_busy<T>(
        &self,
        job: &FileJob,
        mut attempt: impl AsyncFnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let deadline = self.ctx.rt.now() + bb_bfs::fencing::FENCING_TIMEOUT;
        loop {
            match attempt().await {
                Err(failure)
                    if failure.kind() == Code::Busy
                        && (job.resumed || self.ctx.rt.now() < deadline) =>
                {
                    if job.is_cancelled() {
                        return Err(cancelled());
                    }
                    self.ctx.rt.sleep(RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    /// Keeps a job from starting during an outage. Its regions check before they transfer or purge.
    async fn check_known_outage(&self, job: &FileJob) -> Result<(), Failure> {
        if self.ctx.bfs.passed_last_check() && !job.resumed {
            return Ok(());
        }
        self.check_bfs_for(job).await
    }

    async fn check_bfs_for(&self, job: &FileJob) -> Result<(), Failure> {
        loop {
            match self.ctx.bfs.check().await {
                Ok(()) => return Ok(()),
                Err(_) if job.resumed => self.ctx.rt.sleep(OUTAGE_RETRY_INTERVAL).await,
                Err(error) => return Err(error::from_bfs(&error, "checking the marker file")),
            }
        }
    }

    /// Returns the file's attributes on the BFS.
    async fn stat(&self, record: &FileRecord) -> Result<Attributes, Failure> {
        let bfs_handle = self.files.records.bfs_handle(&record.key);
        let found = self.ctx.retry_if_stale(|| self.ctx.bfs.stat(&bfs_handle)).await;
        found.map_err(|error| error::from_bfs(&error, "stat"))
    }
}

/// The regions in the job's range that can hold file data. Data beyond the file's size, which a
/// client has not reported yet, is left alone unless it is lost.
fn regions_of(job: &FileJob, record: &FileRecord) -> Vec<RegionIndex> {
    let bytes = 1_u64 << record.region_log2;
    let is_about_lost = matches!(job.residency, Kind::CountLost | Kind::PurgeLost);
    let end = if is_about_lost { job.range.end } else { job.range.end.min(record.size) };
    let in_range = |region: &RegionIndex| {
        let start = u64::from(region.0) << record.region_log2;
        start < end && start.saturating_add(bytes) > job.range.start
    };
    match &*job.regions.borrow() {
        Some(chosen) => chosen.iter().copied().filter(in_range).collect(),
        None => record.regions().filter(in_range).collect(),
    }
}

/// Awaits `future`, unless the job is cancelled first. A resumed sync session must be ended, so it
/// continues regardless.
pub(super) async fn unless_cancelled<T>(
    job: &FileJob,
    future: impl Future<Output = T>,
) -> Result<T, Failure> {
    if job.resumed {
        return Ok(future.await);
    }
    match select(std::pin::pin!(job.cancelled()), std::pin::pin!(future)).await {
        Either::Left(_) => Err(cancelled()),
        Either::Right((value, _)) => Ok(value),
    }
}

fn cancelled() -> Failure {
    Failure::new(Code::Cancelled, "the operation was cancelled")
}
