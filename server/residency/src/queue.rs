//! The queue of a shard's file-level operations. It orders the jobs of each file, logs the requested
//! transfers, and keeps the results. A [`Runner`] does the work.

mod log;
mod requested_syncs;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use bb_context::expiry_queue::{ExpiryQueue, Retention};
use bb_context::{Context, Shared};
use bb_files::FileService;
use bb_files::opens::{FileLock, FileLocks};
use bb_partition::Partition;
use bb_partition::file::queued::{QUEUE_MAX, QueuedOperation};
use bb_partition::file::{FileChange, FileRecord};
use bb_partition::region::mutation::Range;
use bb_proto::meta::Residency as Kind;
use bb_proto::{ClientSequence, Failure, Fid, OpId, RegionIndex, SessionId};
use bb_runtime::limiter::Slot;
use bb_runtime::{Instant, Rt};
use futures_util::future::{OptionFuture, join};

use self::requested_syncs::RequestedSyncs;
use super::file_jobs::{FileJob, Force, Origin, Turn};

/// How long a job's status stays available after it ends.
const RESULT_RETENTION: Retention =
    Retention { time: Duration::from_secs(600), min: 2_048, max: 16_384 };

/// Does the work of jobs.
pub(super) trait Runner: 'static {
    /// Does the part that must precede the acknowledgement, and returns the place in the line.
    async fn prepare(&self, job: &Rc<FileJob>, turn: Turn) -> Result<Turn, Failure>;

    /// Waits for the job's turn, and does the rest.
    async fn run(&self, job: &Rc<FileJob>, turn: Turn) -> Result<(), Failure>;
}

/// The jobs that wait, run or have recently ended.
pub(super) struct OperationQueue {
    rt: Rt,
    shared: Rc<Shared>,
    files: Rc<FileService>,
    jobs: RefCell<BTreeMap<OpId, Rc<FileJob>>>,
    /// Maps a client's operation id to its job, so that a retry finds the job.
    by_client_op: RefCell<BTreeMap<(SessionId, ClientSequence), OpId>>,
    done: RefCell<ExpiryQueue<OpId>>,
    counter: Cell<u64>,
    unfinished: Cell<u64>,
    requested_syncs: RequestedSyncs,
    /// The automatic sync of each file that has not started yet.
    waiting_syncs: RefCell<BTreeMap<Fid, Rc<FileJob>>>,
    /// Allows one operation per file at a time.
    job_locks: FileLocks,
    /// Orders the automatic purges of a file with its pin.
    purge_locks: FileLocks,
    /// Orders the updates of a file's failure note.
    note_locks: FileLocks,
}

impl OperationQueue {
    pub(super) fn new(ctx: &Context, files: Rc<FileService>) -> Rc<Self> {
        Rc::new(Self {
            rt: ctx.rt.clone(),
            shared: ctx.shared.clone(),
            files,
            jobs: RefCell::default(),
            by_client_op: RefCell::default(),
            done: RefCell::default(),
            counter: Cell::new(0),
            unfinished: Cell::new(0),
            requested_syncs: RequestedSyncs::default(),
            waiting_syncs: RefCell::default(),
            job_locks: FileLocks::default(),
            purge_locks: FileLocks::default(),
            note_locks: FileLocks::default(),
        })
    }

    /// Puts a job in its file's line, and runs it as its own task.
    pub(super) fn submit(self: &Rc<Self>, runner: &Rc<impl Runner>, job: FileJob) -> Rc<FileJob> {
        assert!(
            !job.is_queued.get() || job.is_requested_transfer(),
            "a file's record lists only requested transfers"
        );
        let job = Rc::new(job);
        self.add(job.clone());
        if job.is_requested_sync() {
            self.requested_syncs.add(&job);
        } else if job.residency == Kind::PurgeDirty {
            job.syncs_ahead.replace(self.requested_syncs.ahead_of(&job));
        }
        let (this, runner, running) = (self.clone(), runner.clone(), job.clone());
        let hold = self.files.evictions.hold(&job.partition, job.fid);
        // Line up now, because tasks may start in any order. A recovered sync that overtook the
        // file's open sync session would wait for it forever.
        let is_engine_purge = job.origin == Origin::Engine && job.residency == Kind::Purge;
        let turn =
            if is_engine_purge { &self.purge_locks } else { &self.job_locks }.line_up(job.fid);
        self.rt.spawn(async move {
            this.run(&*runner, &running, turn).await;
            this.finished(&running, this.rt.now());
            hold.release();
        });
        job
    }

    /// Adds `region` to the file's automatic sync that has not started yet, or else submits `job`.
    /// The syncs of a file run one at a time, so each must serve the requests of many nodes.
    pub(super) fn submit_automatic_sync(
        self: &Rc<Self>,
        runner: &Rc<impl Runner>,
        job: FileJob,
        region: RegionIndex,
    ) -> Rc<FileJob> {
        let waiting = self.waiting_syncs.borrow().get(&job.fid).cloned();
        if let Some(waiting) = waiting.filter(|waiting| waiting.tenure == job.tenure) {
            if let Some(regions) = waiting.regions.borrow_mut().as_mut() {
                regions.insert(region);
            }
            return waiting;
        }
        let job = self.submit(runner, job);
        self.waiting_syncs.borrow_mut().insert(job.fid, job.clone());
        job
    }

    /// Notes that an automatic job has its turn. No region can join it any more.
    pub(super) fn start_automatic(&self, job: &FileJob) {
        if job.residency == Kind::Sync {
            self.waiting_syncs.borrow_mut().remove(&job.fid);
        }
        let had_started = job.started.replace(true);
        assert!(!had_started, "an automatic job starts once");
    }

    /// Waits until the node may run another requested sync or prestage.
    pub(super) async fn transfer_slot(&self) -> Slot {
        self.shared.pacing().transfers.acquire(&self.rt).await
    }

    /// Waits for the file's automatic purges, and holds back later ones.
    pub(super) async fn exclude_automatic_purges(&self, fid: Fid) -> FileLock {
        self.purge_locks.lock(fid).await
    }

    /// Notes that a client has been told why `job` failed.
    pub(super) fn reported(&self, job: &FileJob) {
        self.requested_syncs.reported(job);
    }

    /// Runs a job and publishes its result. A requested transfer is logged before and after.
    async fn run(&self, runner: &impl Runner, job: &Rc<FileJob>, turn: Turn) {
        let turn = match Self::prepare(runner, job, turn).await {
            Ok(turn) => turn,
            Err(failure) => return job.end(Err(failure)),
        };
        job.accept();
        let result = runner.run(job, turn).await;
        if job.residency == Kind::Sync {
            self.requested_syncs.ended(job, &result);
        }
        if let Err(failure) = &result
            && job.origin != Origin::Engine
        {
            tracing::info!(op = job.op.0, fid = %job.fid, %failure, "residency operation failed");
        }
        // Repeating an ordinary transfer after a failover is harmless, so its client need not wait
        // for the log. A forced or cancelled one must not run again once its result is known.
        if job.force == Force::Stop && !job.is_cancelled() {
            job.end(result.clone());
        }
        let logged = if job.is_queued.get() { self.dequeue(job).await } else { Ok(()) };
        let may_clear_note =
            result.is_ok() && matches!(job.residency, Kind::Sync | Kind::PurgeDirty);
        job.end(logged.and(result));
        if may_clear_note {
            self.clear_obsolete_note(job).await;
        }
    }

    /// Fails only if the job's tenure has ended.
    async fn dequeue(&self, job: &FileJob) -> Result<(), Failure> {
        log::retry(&self.rt, job, async || {
            let lock = job.is_failed_sync.get().then(|| self.note_locks.lock(job.fid));
            let _lock = OptionFuture::from(lock).await;
            // A new primary must find either a failed sync or its note.
            let is_noted = self.note_failure(job).await?;
            let dequeue = job.change_file(FileChange::Dequeue { op: job.op });
            if is_noted {
                return dequeue.await;
            }
            // The note takes the sync's place in the full list. The two mutations share one write.
            let note = FileChange::Enqueue(QueuedOperation::failure_note(self.new_op(), job.owner));
            let (dequeued, noted) = join(dequeue, job.change_file(note)).await;
            dequeued.and(noted)
        })
        .await
    }

    /// Logs a failure note if the job needs one. Returns false if the record's list is full.
    async fn note_failure(&self, job: &FileJob) -> Result<bool, Failure> {
        if job.is_failed_sync.get()
            && self.requested_syncs.has_failure(job)
            && let Some(record) = job.partition.file(job.fid)
            && record.failure_note().is_none()
        {
            if record.rare().queue.len() >= QUEUE_MAX {
                return Ok(false);
            }
            let note = QueuedOperation::failure_note(self.new_op(), job.owner);
            job.change_file(FileChange::Enqueue(note)).await?;
        }
        Ok(true)
    }

    /// Removes the failure note of the job's file, if all failures are reported or superseded.
    pub(super) async fn clear_obsolete_note(&self, job: &FileJob) {
        let _lock = self.note_locks.lock(job.fid).await;
        let note = job.partition.state().files.get(job.fid).and_then(FileRecord::failure_note);
        if let Some(op) = note.filter(|_| !self.requested_syncs.has_failure(job)) {
            // A note that stays only makes a new primary refuse one purge.
            let _ = job.change_file(FileChange::Dequeue { op }).await;
        }
    }

    /// Adopts the failure note of a previous primary, as a failed sync of the whole file.
    pub(super) fn recover_failure(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        note: &QueuedOperation,
    ) {
        let mut sync = FileJob::new(note.op, fid, partition.clone(), Kind::Sync, Range::ALL);
        sync.owner = note.owner;
        let sync = Rc::new(sync);
        if !self.requested_syncs.has_failure(&sync) {
            sync.is_failed_sync.set(true);
            sync.end(Err(Failure::errno(
                libc::EIO,
                "the sync failed before a failover or restart",
            )));
            self.requested_syncs.add(&sync);
            // A wait for all operations must find the failure.
            self.add(sync.clone());
            self.finished(&sync, self.rt.now());
        }
    }

    /// Does the work that must precede the acknowledgement.
    async fn prepare(runner: &impl Runner, job: &Rc<FileJob>, turn: Turn) -> Result<Turn, Failure> {
        let turn = runner.prepare(job, turn).await?;
        if job.origin == Origin::Client && job.is_requested_transfer() && !job.resumed {
            log::enqueue(job).await?;
            job.is_queued.set(true);
        }
        Ok(turn)
    }

    /// The bytes that the queued and running prestages have yet to load.
    pub(super) fn prestage_backlog(&self) -> u64 {
        let is_due = |job: &FileJob| job.residency == Kind::Prestage && !job.has_ended();
        let left = |job: &Rc<FileJob>| {
            let size = job.partition.state().files.get(job.fid).map_or(0, |record| record.size);
            job.range
                .end
                .min(size)
                .saturating_sub(job.range.start)
                .saturating_sub(job.bytes_done.get())
        };
        self.list(OpId(0), usize::MAX, is_due).iter().map(left).fold(0, u64::saturating_add)
    }

    /// Allocates a unique job id: the node in the upper 16 bits, then `OPERATION_DISCARDS`, its
    /// incarnation in the next 23 and a counter in the lower 24. The counter wraps after 16 million
    /// jobs, long after the earlier jobs have expired.
    pub(super) fn new_op(&self) -> OpId {
        let shared = &self.shared;
        // The shards of a node take the counter's values in turn.
        let (index, shards) = (u64::from(shared.shard.index), u64::from(shared.shard.count));
        self.counter.update(|round| round % ((0xFF_FFFF - index) / shards) + 1);
        let count = self.counter.get() * shards + index;
        assert!(count <= 0xFF_FFFF, "the counter of a job id has 24 bits");
        let node = u64::from(shared.node.0 & 0xFFFF);
        OpId(node << 48 | (shared.incarnation.0 & 0x7F_FFFF) << 24 | count)
    }

    pub(super) fn get(&self, op: OpId) -> Option<Rc<FileJob>> {
        self.jobs.borrow().get(&op).cloned()
    }

    /// The number of jobs that run or wait.
    pub(super) const fn unfinished(&self) -> u64 {
        self.unfinished.get()
    }

    /// The first `count` wanted jobs with an id above `after`.
    pub(super) fn list(
        &self,
        after: OpId,
        count: usize,
        wanted: impl Fn(&FileJob) -> bool,
    ) -> Vec<Rc<FileJob>> {
        let jobs = self.jobs.borrow();
        let later = jobs.range((Bound::Excluded(after), Bound::Unbounded)).map(|(_, job)| job);
        later.filter(|job| wanted(job)).take(count).cloned().collect()
    }

    pub(super) fn find_by_client_op(
        &self,
        client_op: (SessionId, ClientSequence),
    ) -> Option<Rc<FileJob>> {
        let op = self.by_client_op.borrow().get(&client_op).copied()?;
        self.get(op)
    }

    fn add(&self, job: Rc<FileJob>) {
        self.by_client_op.borrow_mut().extend(job.client_op.map(|client_op| (client_op, job.op)));
        self.jobs.borrow_mut().insert(job.op, job);
        self.unfinished.update(|count| count + 1);
    }

    /// Marks a job as finished, including its cleanup, and expires old jobs. An automatic job is
    /// removed at once, so that it does not displace the results of users.
    fn finished(&self, job: &FileJob, now: Instant) {
        assert!(job.has_ended(), "a finished job has a result");
        assert!(self.unfinished.get() > 0, "each unfinished job is counted");
        self.unfinished.update(|count| count - 1);
        if job.is_automatic() {
            return self.remove(job.op);
        }
        self.done.borrow_mut().push(now, job.op, RESULT_RETENTION, |old| self.remove(old));
    }

    /// Removes a job that has ended. A later tenure may have started another job with its id.
    fn remove(&self, op: OpId) {
        let Some(job) = self.get(op).filter(|job| job.has_ended()) else { return };
        self.jobs.borrow_mut().remove(&op);
        self.forget_client_op(&job);
    }

    /// Makes a retry of the job's request start a new job.
    pub(super) fn forget_client_op(&self, job: &FileJob) {
        let mut by_client_op = self.by_client_op.borrow_mut();
        if let Some(client_op) = job.client_op.filter(|id| by_client_op.get(id) == Some(&job.op)) {
            by_client_op.remove(&client_op);
        }
    }
}
