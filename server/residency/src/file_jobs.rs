//! A file-level residency job: its parameters, progress and result.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use bb_files::stamp::Settling;
use bb_mutants::Mutant;
use bb_proto::meta::{OperationState, Residency as Kind};
use bb_proto::qos::{Payer, Requester};
use bb_proto::{
    ClientSequence, Code, Failure, Fid, OpId, RegionIndex, Rights, ServiceClass, SessionId,
};
use bb_runtime::sync::Notify;

pub(super) use bb_partition::file::queued::Force;
use bb_partition::file::queued::QueuedOperation;
use bb_partition::file::record::{FileRecord, HandleKey};
use bb_partition::file::{FileChange, FileMutation, FileOutcome, FileRejection};
use bb_partition::region::mutation::Range;
use bb_partition::{Mutation, Partition};

/// A job's place in the line for its file's lock. The operations of a file run one at a time, so
/// that a purge of dirty data never overlaps with a sync. An automatic purge has a line of its own,
/// because writers may be waiting for it. It drops only clean data, which a sync does not use.
pub(super) type Turn = futures_util::future::LocalBoxFuture<'static, bb_files::opens::FileLock>;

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
    /// Finds the file's path after its record has been evicted.
    pub key: Option<HandleKey>,
    /// The file's last known path when the job was submitted.
    pub first_path: Option<Arc<[u8]>>,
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
    /// Selects the job's QoS rules. `None` for the servers' own work.
    pub requester: RefCell<Option<Requester>>,
    /// The rights of the open through which a client started the job.
    pub rights: Option<Rights>,
    /// Whether the job is a step of a discard. See [`super::marks`].
    pub with_mark: bool,
    /// For a purge of dirty data: the syncs whose data it must keep.
    pub syncs_ahead: RefCell<Vec<Rc<Self>>>,
    /// Whether the job is a sync that has failed. Its result may not be published yet.
    pub is_failed_sync: Cell<bool>,
    /// Whether the job resumes the sync session of a previous primary.
    pub resumed: bool,
    pub bytes_total: Cell<u64>,
    pub bytes_done: Cell<u64>,
    /// The progress of the regions that have not finished yet.
    pub bytes_moving: RefCell<BTreeMap<RegionIndex, u64>>,
    /// The wait for the mtime that the file had at the start of a sync.
    pub mtime_settling: Cell<Option<Settling>>,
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
        let record = partition.file(fid);
        Self {
            op,
            region_op: Cell::new(op),
            origin: Origin::Client,
            is_queued: Cell::new(false),
            started: Cell::new(false),
            regions: RefCell::new(None),
            first_path: record.as_ref().and_then(|record| record.path.clone()),
            key: record.map(|record| record.key),
            fid,
            tenure: partition.tenure(),
            partition,
            residency,
            range,
            force: Force::Stop,
            refresh: false,
            owner: None,
            requester: RefCell::default(),
            is_accepted: Cell::new(false),
            rights: None,
            with_mark: false,
            syncs_ahead: RefCell::default(),
            is_failed_sync: Cell::new(false),
            resumed: false,
            bytes_total: Cell::new(0),
            bytes_done: Cell::new(0),
            bytes_moving: RefCell::default(),
            mtime_settling: Cell::new(None),
            cancelled: Cell::new(false),
            result: RefCell::new(None),
            ended: Notify::new(),
            client_op: None,
        }
    }

    /// The job for an operation that a previous primary has queued.
    pub(super) fn recovered(fid: Fid, partition: Rc<Partition>, queued: &QueuedOperation) -> Self {
        let residency = if queued.is_prestage { Kind::Prestage } else { Kind::Sync };
        let mut job = Self::new(queued.op, fid, partition, residency, queued.range);
        job.origin = Origin::Recovered;
        (job.force, job.refresh, job.owner) = (queued.force, queued.refresh, queued.owner);
        job.charge_to(queued.payer);
        job.is_queued.set(true);
        job
    }

    /// Sets a requester whose job is known only by its hash.
    pub(super) fn charge_to(&self, payer: Option<Payer>) {
        self.requester.replace(payer.map(|payer| Requester { payer, ..Requester::default() }));
    }

    /// Returns the file's record, within the job's tenure.
    pub(super) fn record(&self) -> Result<FileRecord, Failure> {
        if self.tenure.is_none() || self.partition.tenure() != self.tenure {
            // The primary role has moved. The client restarts the operation on the new primary.
            return Err(Failure::new(
                Code::Fenced,
                "the primary of the file's partition changed during the operation; start it again",
            ));
        }
        let record = self.partition.file(self.fid).filter(|record| !record.rare().dropping);
        record.ok_or_else(|| {
            Failure::new(
                Code::StaleFile,
                "the server has no record of the file; it may have been deleted",
            )
        })
    }

    /// Returns the file's record, or `Busy` if a truncate or another sync is in progress.
    pub(super) fn quiescent_record(&self) -> Result<FileRecord, Failure> {
        let record = self.record()?;
        if record.rare().truncating.is_some() {
            return Err(Failure::new(Code::Busy, "a truncate of the file is in progress"));
        }
        if record.rare().sync.is_some_and(|sync| sync.op != self.op) {
            return Err(Failure::new(Code::Busy, "another sync of the file is in progress"));
        }
        Ok(record)
    }

    /// Logs a change of the file's record, within the job's tenure.
    pub(super) async fn change_file(&self, change: FileChange) -> Result<(), Failure> {
        let mutation = Mutation::File(FileMutation { fid: self.fid, change });
        let submitted = self.partition.submit_within(self.tenure, ServiceClass::Reclaim, mutation);
        match submitted.await?.file()? {
            FileOutcome::Rejected(FileRejection::Syncing) => {
                Err(Failure::new(Code::Busy, "another sync of the file is in progress"))
            }
            FileOutcome::Rejected(FileRejection::Truncating) => {
                Err(Failure::new(Code::Busy, "a truncate of the file is in progress"))
            }
            FileOutcome::Rejected(FileRejection::QueueFull) => {
                Err(Failure::new(Code::Busy, "too many operations on the file are queued"))
            }
            FileOutcome::Rejected(rejection) => {
                let detail = format!(
                    "cannot update the file's record ({rejection:?}); the file may have been \
                     deleted"
                );
                Err(Failure::new(Code::StaleFile, detail))
            }
            _ => Ok(()),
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

    /// True for a sync that a user requested. A resumed session that the record does not list
    /// belongs to an automatic sync.
    pub(super) fn is_requested_sync(&self) -> bool {
        self.residency == Kind::Sync
            && !self.is_automatic()
            && (!self.resumed || self.is_queued.get())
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
        assert!(!self.has_ended(), "a job is accepted before it ends");
        self.is_accepted.set(true);
        self.ended.notify_all();
    }

    /// Waits until the job is accepted, or has ended without that.
    pub(super) async fn accepted(&self) -> Result<(), Failure> {
        self.wait_for(|| self.is_accepted.get() || self.has_ended()).await;
        self.failure().filter(|_| !self.is_accepted.get()).map_or(Ok(()), Err)
    }

    /// Waits for the result.
    pub(super) async fn result(&self) -> Result<(), Failure> {
        self.wait_for(|| self.has_ended()).await;
        self.result.borrow().clone().unwrap_or(Ok(()))
    }

    pub(super) fn cancel(&self) {
        if !self.cancelled.replace(true) {
            self.ended.notify_all();
        }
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
        let bytes_done = self.bytes_done.get() + self.bytes_moving.borrow().values().sum::<u64>();
        OperationState {
            op: self.op.0,
            ended: self.has_ended(),
            bytes_total: self.bytes_total.get().max(bytes_done),
            bytes_done,
            failure: self.failure(),
        }
    }
}
