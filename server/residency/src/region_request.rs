//! Validated region requests, and the table of jobs that deduplicates them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_context::expiry_queue::{ExpiryQueue, Retention};
use bb_partition::region::Region;
use bb_partition::region::mutation::{Range, RegionId};
use bb_proto::meta::{BfsHandle, RegionOperation, RegionOperationReply, Residency};
use bb_proto::{Code, Failure, Fid, OpId, RegionIndex, TruncateEpoch};
use bb_runtime::Rt;
use bb_runtime::sync::Notify;

/// How long results are retained. This is much longer than a caller waits before it retries.
const RESULT_RETENTION: Retention =
    Retention { time: Duration::from_secs(120), min: 1_024, max: 8_192 };

/// A validated [`RegionOperation`].
#[derive(Clone, PartialEq, Debug)]
pub(super) struct RegionRequest {
    pub id: RegionId,
    pub op: OpId,
    pub residency: Residency,
    /// Clamped to the region and, except for a purge, to the file's size.
    pub range: Range,
    pub bfs_handle: BfsHandle,
    pub epoch: TruncateEpoch,
    pub region_log2: u8,
    pub with_mark: bool,
    pub requester: Option<bb_proto::qos::Requester>,
}

impl RegionRequest {
    pub(super) fn new(message: &RegionOperation) -> Result<Self, Failure> {
        let invalid = |why: &str| Failure::new(Code::Invalid, why);
        let region_log2 = u8::try_from(message.region_log2).ok().filter(|l| (20..=40).contains(l));
        let region_log2 = region_log2.ok_or_else(|| invalid("invalid region size"))?;
        let residency = Residency::try_from(message.residency).unwrap_or(Residency::None);
        let start = u64::from(message.region)
            .checked_shl(u32::from(region_log2))
            .filter(|start| start >> region_log2 == u64::from(message.region))
            .ok_or_else(|| invalid("the region index is beyond the maximum file size"))?;
        let end = start.saturating_add(1 << region_log2);
        let mut range = Range { start: message.offset.max(start), end: message.end.min(end) };
        match residency {
            Residency::Sync | Residency::Prestage => range.end = range.end.min(message.size),
            Residency::Purge
            | Residency::PurgeDirty
            | Residency::CountLost
            | Residency::PurgeLost => {}
            _ => return Err(invalid("the operation does not apply to a region")),
        }
        Ok(Self {
            id: RegionId { fid: Fid::from(message.fid), region: RegionIndex(message.region) },
            op: OpId(message.op),
            residency,
            range,
            bfs_handle: message.bfs_handle.clone(),
            epoch: TruncateEpoch(message.epoch),
            region_log2,
            with_mark: message.with_mark,
            requester: message.requester.clone(),
        })
    }

    /// The deduplication key, which a retry shares.
    pub(super) fn key(&self) -> JobKey {
        (self.id, self.op, self.residency)
    }
}

type JobKey = (RegionId, OpId, Residency);
type JobResult = Result<RegionOperationReply, Failure>;

/// A running or completed region request.
pub(super) struct RegionJob {
    pub request: RegionRequest,
    /// The bytes that the job has written to the BFS, or read from it.
    moved_bytes: Cell<u64>,
    cancelled: Cell<bool>,
    result: RefCell<Option<JobResult>>,
    ended: Notify,
}

impl RegionJob {
    pub(super) fn new(request: RegionRequest) -> Self {
        Self {
            request,
            moved_bytes: Cell::new(0),
            cancelled: Cell::new(false),
            result: RefCell::new(None),
            ended: Notify::new(),
        }
    }

    pub(super) fn note_moved(&self, bytes: u64) {
        self.moved_bytes.update(|moved| moved + bytes);
    }

    /// The reply while the job is running.
    pub(super) const fn progress(&self) -> RegionOperationReply {
        RegionOperationReply { bytes: self.moved_bytes.get(), dirty_again: 0, is_running: true }
    }

    pub(super) fn check_cancelled(&self) -> Result<(), Failure> {
        if self.cancelled.get() {
            return Err(Failure::new(Code::Cancelled, "the operation was cancelled"));
        }
        Ok(())
    }

    /// Checks that the region is at the request's truncate epoch. The request's size is valid only
    /// in that epoch.
    pub(super) fn check_epoch(&self, region: &Region) -> Result<(), Failure> {
        let epoch = region.epoch();
        if epoch > self.request.epoch {
            let failure = Failure::new(Code::OldTruncateEpoch, "the file was truncated");
            return Err(failure.with_value(epoch.0));
        }
        if epoch < self.request.epoch {
            return Err(Failure::new(
                Code::Busy,
                "the region has not applied the latest truncate yet",
            ));
        }
        Ok(())
    }

    /// Waits for the result.
    pub(super) async fn result(&self) -> JobResult {
        loop {
            let ended = self.ended.notified();
            if let Some(result) = self.result.borrow().clone() {
                return result;
            }
            ended.await;
        }
    }
}

/// Running and recently completed jobs. A retry joins the running job or gets its result. Failures
/// are not retained, so a retry after a failure runs again.
#[derive(Default)]
pub(super) struct RegionJobs {
    jobs: RefCell<BTreeMap<JobKey, Rc<RegionJob>>>,
    done: RefCell<ExpiryQueue<JobKey>>,
}

impl RegionJobs {
    /// Returns the job for a request, and whether it is new and must be started.
    pub(super) fn join(&self, request: RegionRequest) -> (Rc<RegionJob>, bool) {
        let mut jobs = self.jobs.borrow_mut();
        if let Some(job) = jobs.get(&request.key()) {
            return (job.clone(), false);
        }
        let job = Rc::new(RegionJob::new(request));
        jobs.insert(job.request.key(), job.clone());
        (job, true)
    }

    /// Makes a running job stop as soon as it can.
    pub(super) fn cancel(&self, key: JobKey) {
        if let Some(job) = self.jobs.borrow().get(&key) {
            job.cancelled.set(true);
        }
    }

    pub(super) fn end(&self, rt: &Rt, job: &Rc<RegionJob>, result: JobResult) {
        assert!(job.result.borrow().is_none(), "a region job ends once");
        let is_listed = self
            .jobs
            .borrow()
            .get(&job.request.key())
            .is_some_and(|listed| Rc::ptr_eq(listed, job));
        assert!(is_listed, "a retry finds a running region job");
        let evict = |key| drop(self.jobs.borrow_mut().remove(&key));
        match result {
            Ok(_) => {
                self.done.borrow_mut().push(rt.now(), job.request.key(), RESULT_RETENTION, evict);
            }
            Err(_) => evict(job.request.key()),
        }
        *job.result.borrow_mut() = Some(result);
        job.ended.notify_all();
    }
}
