//! File-level residency jobs: start, deduplication of retries, status, wait and cancel.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use crate::authorize::{check_operation, operation_owner};
use bb_mutants::Mutant;
use bb_proto::meta::{
    FileOperation, OPERATION_DISCARDS, OPERATION_UNKNOWN, OPERATION_UNREPEATABLE, OperationState,
    OperationStatus, Residency as Kind, decode, encode,
};
use bb_proto::{
    Capability, ClientSequence, Code, Failure, Fid, OpId, RegionIndex, Rights, SessionId,
};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;
use bb_transport::{Incoming, Response};

use super::ResidencyService;
use super::region::reply_wait;
use super::rights::{authorize, check_pin};
use crate::context::Shared;
use crate::expiry_queue::{ExpiryQueue, Retention};
use crate::partition::Partition;
pub(super) use crate::partition::file::queued::Force;
use crate::partition::region::mutation::Range;

/// How long a job's status stays available after it ends.
const RESULT_RETENTION: Retention =
    Retention { time: Duration::from_secs(600), min: 2_048, max: 16_384 };
/// Longest wait within one request.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A job's place in the line for its file's lock. The operations of a file run one at a time, so
/// that a purge of dirty data never overlaps with a sync. An automatic purge has a line of its own,
/// because writers may be waiting for it. It drops only clean data, which a sync does not use.
pub(super) type Turn = futures_util::future::LocalBoxFuture<'static, crate::files::opens::FileLock>;

/// What started a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Origin {
    /// A client's request to this node.
    Client,
    /// A request that a previous primary had queued. It is retried until it can run.
    Recovered,
    /// Automatic sync, purge or prestage.
    Engine,
    /// A flush of the cluster.
    Flush,
}

/// A residency operation on a file.
pub(super) struct FileJob {
    pub op: OpId,
    /// The id of its region requests. Regions remember results, so a new attempt needs a new id.
    pub region_op: Cell<OpId>,
    pub origin: Origin,
    /// Whether the file's record lists the job.
    pub is_queued: Cell<bool>,
    /// Whether its request may be acknowledged.
    is_accepted: Cell<bool>,
    /// Whether the job has its locks.
    pub started: Cell<bool>,
    /// The regions to which the job is limited, if any.
    pub regions: RefCell<Option<BTreeSet<RegionIndex>>>,
    pub fid: Fid,
    pub partition: Rc<Partition>,
    /// This node's tenure when the job started. The job's state is invalid in a later tenure,
    /// because another node may have served the partition in between.
    pub tenure: Option<u64>,
    pub residency: Kind,
    pub range: Range,
    pub force: Force,
    /// Whether a prestage first drops the clean data in its range.
    pub refresh: bool,
    /// The user who started the job, if authentication is enabled.
    pub owner: Option<u32>,
    /// The rights of the open through which a client started the job.
    pub rights: Option<Rights>,
    /// Whether the job is a step of a discard. See [`super::marks`].
    pub with_mark: bool,
    /// For a purge of dirty data: the syncs whose data it must keep.
    pub syncs_ahead: RefCell<Vec<Rc<Self>>>,
    /// Whether the job resumes the sync session of a previous primary.
    pub resumed: bool,
    pub bytes_total: Cell<u64>,
    pub bytes_done: Cell<u64>,
    cancelled: Cell<bool>,
    result: RefCell<Option<Result<(), Failure>>>,
    ended: Notify,
    /// The operation id under which a client started the job.
    pub client_op: Option<(SessionId, ClientSequence)>,
}

impl FileJob {
    pub(super) fn new(
        op: OpId,
        fid: Fid,
        partition: Rc<Partition>,
        residency: Kind,
        range: Range,
    ) -> Self {
        Self {
            op,
            region_op: Cell::new(op),
            origin: Origin::Client,
            is_queued: Cell::new(false),
            started: Cell::new(false),
            regions: RefCell::new(None),
            fid,
            tenure: partition.tenure(),
            partition,
            residency,
            range,
            force: Force::Stop,
            refresh: false,
            owner: None,
            is_accepted: Cell::new(false),
            rights: None,
            with_mark: false,
            syncs_ahead: RefCell::default(),
            resumed: false,
            bytes_total: Cell::new(0),
            bytes_done: Cell::new(0),
            cancelled: Cell::new(false),
            result: RefCell::new(None),
            ended: Notify::new(),
            client_op: None,
        }
    }

    /// True if the job covers the whole file.
    pub(super) fn is_whole(&self) -> bool {
        self.range == Range::ALL && self.regions.borrow().is_none()
    }

    /// True if the job includes the whole range of `other`.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.regions.borrow().is_none()
            && self.range.start <= other.range.start
            && other.range.end <= self.range.end
    }

    /// True if the job may discard dirty data before it is accepted.
    pub(super) fn discards(&self) -> bool {
        self.origin == Origin::Client
            && (self.residency == Kind::PurgeDirty
                || self.force == Force::Backing && self.is_requested_transfer())
    }

    /// The kind of the job's region requests. Without a mark, a purge drops only clean data.
    pub(super) fn region_kind(&self) -> Kind {
        match self.residency {
            Kind::PurgeDirty if !self.with_mark && !Mutant::PurgeLaterWrites.is_active() => {
                Kind::Purge
            }
            kind => kind,
        }
    }

    /// True if no user requested the job.
    pub(super) const fn is_automatic(&self) -> bool {
        matches!(self.origin, Origin::Engine | Origin::Flush)
    }

    /// True for the jobs that the file's record must list.
    pub(super) const fn is_requested_transfer(&self) -> bool {
        !self.is_automatic() && matches!(self.residency, Kind::Sync | Kind::Prestage)
    }

    /// Waits until `holds` is true. It is checked when the job is accepted, is cancelled or ends.
    async fn wait_for(&self, holds: impl Fn() -> bool) {
        loop {
            let changed = self.ended.notified();
            if holds() {
                return;
            }
            changed.await;
        }
    }

    /// Lets the request that started the job be acknowledged.
    pub(super) fn accept(&self) {
        self.is_accepted.set(true);
        self.ended.notify_all();
    }

    /// Waits for the result.
    pub(super) async fn result(&self) -> Result<(), Failure> {
        self.wait_for(|| self.has_ended()).await;
        self.result.borrow().clone().unwrap_or(Ok(()))
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.cancelled.get()
    }

    /// Waits until the job is cancelled.
    pub(super) async fn cancelled(&self) {
        self.wait_for(|| self.cancelled.get()).await;
    }

    /// Publishes the result. Cleanup may still continue.
    pub(super) fn end(&self, result: Result<(), Failure>) {
        if self.result.borrow().is_some() {
            return;
        }
        *self.result.borrow_mut() = Some(result);
        self.ended.notify_all();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.result.borrow().is_some()
    }

    pub(super) fn failure(&self) -> Option<Failure> {
        self.result.borrow().clone().and_then(Result::err)
    }

    pub(super) fn state(&self) -> OperationState {
        OperationState {
            op: self.op.0,
            ended: self.has_ended(),
            bytes_total: self.bytes_total.get().max(self.bytes_done.get()),
            bytes_done: self.bytes_done.get(),
            failure: self.failure(),
        }
    }
}

/// The file jobs of this process.
#[derive(Default)]
pub(super) struct FileJobs {
    jobs: RefCell<BTreeMap<OpId, Rc<FileJob>>>,
    /// Maps a client's operation id to its job, so that a retry finds the job.
    by_client_op: RefCell<BTreeMap<(SessionId, ClientSequence), OpId>>,
    done: RefCell<ExpiryQueue<OpId>>,
    counter: Cell<u64>,
    unfinished: Cell<u64>,
}

impl FileJobs {
    /// Allocates a unique job id: the node in the upper 16 bits, then [`OPERATION_DISCARDS`], its
    /// incarnation in the next 23 and a counter in the lower 24. The counter wraps after 16 million
    /// jobs, long after the earlier jobs have expired.
    pub(super) fn new_op(&self, shared: &Shared) -> OpId {
        // The shards of a node take the counter's values in turn.
        let (index, shards) = (u64::from(shared.shard.index), u64::from(shared.shard.count));
        self.counter.update(|round| round % ((0xFF_FFFF - index) / shards) + 1);
        let count = self.counter.get() * shards + index;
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

    fn find_by_client_op(&self, client_op: (SessionId, ClientSequence)) -> Option<Rc<FileJob>> {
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
    fn forget_client_op(&self, job: &FileJob) {
        let mut by_client_op = self.by_client_op.borrow_mut();
        if let Some(client_op) = job.client_op.filter(|id| by_client_op.get(id) == Some(&job.op)) {
            by_client_op.remove(&client_op);
        }
    }
}

/// The failure for an operation that this node no longer runs.
fn lost(op: u64) -> Failure {
    let why = "the operation is no longer known, because the server restarted or its result \
               expired; start it again";
    let value =
        if op & OPERATION_DISCARDS == 0 { OPERATION_UNKNOWN } else { OPERATION_UNREPEATABLE };
    Failure::new(Code::Cancelled, why).with_value(value)
}

impl ResidencyService {
    /// The reply to the request that started `job`. It follows the discard of dirty data, and the
    /// logging of a transfer.
    async fn acknowledge(&self, job: &FileJob, request: &Incoming) -> Result<Response, Failure> {
        let decided = job.wait_for(|| job.is_accepted.get() || job.has_ended());
        let decided = self.ctx.rt.timeout(reply_wait(&request.header), decided).await;
        decided.map_err(|_| {
            Failure::new(Code::Busy, "another operation on the file is in progress")
        })?;
        match job.failure().filter(|_| !job.is_accepted.get()) {
            Some(failure) => {
                let is_retried =
                    matches!(failure.kind(), Code::Busy | Code::Fenced | Code::StaleFile);
                if is_retried {
                    self.file_jobs.forget_client_op(job);
                }
                if !is_retried || job.residency == Kind::Sync {
                    self.requested_syncs.reported(job);
                }
                Err(failure)
            }
            None => Ok(Response::body(encode(&job.state()))),
        }
    }

    pub(super) async fn serve_file_operation(
        self: &Rc<Self>,
        partition: Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let message: FileOperation = decode(&request.body)?;
        let capability = Capability::from(&message.capability);
        let residency = Kind::try_from(message.residency).unwrap_or(Kind::None);
        let invalid = |why: &str| Failure::new(Code::Invalid, why);
        if residency == Kind::None {
            return Err(invalid("unknown residency operation"));
        }
        let force = Force::from_number(message.force);
        let force = force.ok_or_else(|| invalid("the force mode must be 0, 1 or 2"))?;
        let force = authorize(&self.ctx.shared, &capability, residency, force, &request.peer)?;
        let owner = operation_owner(&self.ctx.shared, message.uid, &request.peer)?;
        if self.file_ctx.partition_of(capability.fid, RegionIndex(0)) != partition.id() {
            return Err(invalid("the file belongs to another partition"));
        }
        let client_op = (SessionId(message.session), ClientSequence(message.sequence));
        let client_op = (client_op.0 != SessionId(0)).then_some(client_op);
        if let Some(job) =
            client_op.and_then(|client_op| self.file_jobs.find_by_client_op(client_op))
            // The session in the message is not verified, so another user may have sent this id.
            && (job.fid, job.owner) == (capability.fid, owner)
        {
            return self.acknowledge(&job, request).await;
        }
        let Some(record) =
            partition.file(capability.fid).filter(|record| !record.is_unidentified())
        else {
            return Err(Failure::new(
                Code::StaleFile,
                "the server has no record of the file; open it again",
            ));
        };
        let end = match message.len {
            0 => u64::MAX,
            len => message.offset.saturating_add(len),
        };
        let op = self.file_jobs.new_op(&self.ctx.shared);
        let range = Range { start: message.offset, end };
        let mut job = FileJob::new(op, capability.fid, partition, residency, range);
        job.force = force;
        job.refresh = message.refresh;
        job.owner = owner;
        job.client_op = client_op;
        job.rights = Some(capability.rights);
        if job.discards() {
            job.op = OpId(op.0 | OPERATION_DISCARDS);
        }
        match residency {
            Kind::Purge => check_pin(&job, &record)?,
            Kind::PurgeDirty => job.syncs_ahead = self.requested_syncs.ahead_of(&job).into(),
            // A new primary would not know the rights.
            _ => job.refresh &= check_pin(&job, &record).is_ok(),
        }
        self.acknowledge(&self.spawn_job(job), request).await
    }

    /// Spawns a job as its own task.
    pub(super) fn spawn_job(self: &Rc<Self>, job: FileJob) -> Rc<FileJob> {
        let job = Rc::new(job);
        self.file_jobs.add(job.clone());
        // A resumed session that the record does not list belongs to an automatic sync.
        if job.residency == Kind::Sync
            && !job.is_automatic()
            && (!job.resumed || job.is_queued.get())
        {
            self.requested_syncs.add(&job);
        }
        let (this, running) = (self.clone(), job.clone());
        let hold = self.files.hold(&job.partition, job.fid);
        // Line up now, because tasks may start in any order. A recovered sync that overtook the
        // file's open sync session would wait for it forever.
        let is_engine_purge = job.origin == Origin::Engine && job.residency == Kind::Purge;
        let turn =
            if is_engine_purge { &self.purge_locks } else { &self.job_locks }.line_up(job.fid);
        self.ctx.rt.spawn(async move {
            this.run_queued(&running, turn).await;
            this.file_jobs.finished(&running, this.ctx.rt.now());
            hold.release();
        });
        job
    }

    pub(super) async fn serve_operation_status(
        &self,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let message: OperationStatus = decode(&request.body)?;
        let Some(job) = self.file_jobs.get(OpId(message.op)) else {
            let failure = Some(lost(message.op));
            let state =
                OperationState { op: message.op, ended: true, failure, ..Default::default() };
            return Ok(Response::body(encode(&state)));
        };
        check_operation(&self.ctx.shared, job.owner, &request.peer)?;
        if message.cancel && !job.cancelled.replace(true) {
            job.ended.notify_all();
        }
        let wait = Duration::from_millis(u64::from(message.wait_ms)).min(WAIT_MAX);
        if !wait.is_zero() {
            // On timeout, the reply shows that the job is still running.
            let _ = self.ctx.rt.timeout(wait, job.result()).await;
        }
        let mut state = job.state();
        match state.failure.as_ref().map(Failure::kind) {
            Some(Code::Fenced) if message.op & OPERATION_DISCARDS != 0 => {
                state.failure = Some(lost(message.op));
            }
            Some(Code::Fenced) | None => {}
            Some(_) => self.requested_syncs.reported(&job),
        }
        Ok(Response::body(encode(&state)))
    }
}
