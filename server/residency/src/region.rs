//! The region-level half of a residency operation. It runs on the primary of the region's
//! partition.

pub(super) mod prestage;
pub(super) mod sync;

use std::rc::Rc;
use std::time::Duration;

use bb_files::FileContext;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::region::mutation::{PurgeMode, RegionMutation, RegionOutcome};
use bb_proto::meta::{RegionOperation, RegionOperationReply, Residency as Kind, decode, encode};
use bb_proto::{Code, Failure, partition_of};
use bb_transport::{Incoming, Response};

use super::error;
use super::group::Groups;
use super::intent_recovery::IntentRecovery;
use super::limits::Limits;
use super::lost::purge_lost;
use super::marks::Marks;
use super::partitions::change;
use super::region_request::{RegionJob, RegionJobs, RegionRequest};

/// How long a region waits for a conflicting operation before it fails with `Busy`.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(20);
/// The value of a [`Code::Busy`] failure that means: the job is still running, send the request
/// again.
pub(super) const STILL_RUNNING: u64 = 1;
/// How often a caller that wants it learns a job's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request waits for the result if the caller gives no deadline.
const REPLY_WAIT_MAX: Duration = Duration::from_secs(60);

/// How long a request waits for its job. That is a little less than the caller waits, so that it
/// learns that the job is still running.
pub(super) fn reply_wait(header: &bb_proto::Header) -> Duration {
    match header.deadline_ms {
        0 => REPLY_WAIT_MAX,
        ms => Duration::from_millis(u64::from(ms)) * 3 / 4,
    }
}

/// Runs the operations on a shard's regions.
pub(super) struct RegionRunner {
    ctx: FileContext,
    groups: Rc<Groups>,
    limits: Rc<Limits>,
    recovery: Rc<IntentRecovery>,
    marks: Rc<Marks>,
    jobs: RegionJobs,
}

impl RegionRunner {
    pub(super) fn new(
        ctx: FileContext,
        groups: Rc<Groups>,
        limits: Rc<Limits>,
        recovery: Rc<IntentRecovery>,
        marks: Rc<Marks>,
    ) -> Rc<Self> {
        Rc::new(Self { ctx, groups, limits, recovery, marks, jobs: RegionJobs::default() })
    }

    pub(super) async fn serve(
        self: &Rc<Self>,
        partition: Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let message: RegionOperation = decode(&request.body)?;
        let region_request = RegionRequest::new(&message)?;
        let count = self.ctx.shared.map().partition_count();
        if partition_of(region_request.id.fid, region_request.id.region, count) != partition.id() {
            return Err(Failure::new(Code::Invalid, "the region belongs to another partition"));
        }
        if message.cancel {
            self.jobs.cancel(region_request.key());
            return Ok(Response::body(encode(&RegionOperationReply::default())));
        }
        let (job, is_new) = self.jobs.join(region_request);
        if is_new {
            let (this, job) = (self.clone(), job.clone());
            // Run the job as its own task. Once a BFS write is in flight, only a crash may stop the
            // job before its end is logged.
            self.ctx.rt.spawn(async move {
                let result = this.run(&job, &partition).await;
                this.jobs.end(&this.ctx.rt, &job, result);
            });
        }
        if message.wants_progress {
            let result = self.ctx.rt.timeout(PROGRESS_INTERVAL, job.result()).await;
            let reply = result.unwrap_or_else(|_| Ok(job.progress()))?;
            return Ok(Response::body(encode(&reply)));
        }
        let result = self.ctx.rt.timeout(reply_wait(&request.header), job.result()).await;
        let still_running = |_| {
            Failure::new(Code::Busy, "the operation is still running").with_value(STILL_RUNNING)
        };
        let reply = result.map_err(still_running)??;
        Ok(Response::body(encode(&reply)))
    }

    async fn run(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
    ) -> Result<RegionOperationReply, Failure> {
        if job.request.range.start >= job.request.range.end {
            return Ok(RegionOperationReply::default());
        }
        if job.request.with_mark && job.request.residency == Kind::CountLost {
            self.marks.mark(&self.ctx.rt, job, partition).await;
            return Ok(RegionOperationReply::default());
        }
        // A prestage discards nothing, and checks before each read.
        if job.request.residency != Kind::Prestage {
            self.check_bfs(job, partition).await?;
        }
        match job.request.residency {
            Kind::Sync => self.sync(job, partition).await,
            Kind::Prestage => self.prestage(job, partition).await,
            Kind::Purge => self.purge(job, partition, PurgeMode::Clean).await,
            Kind::PurgeDirty if job.request.with_mark => {
                self.marks.drop_marked(job, partition).await
            }
            Kind::PurgeDirty if Mutant::PurgeLaterWrites.is_active() => {
                self.purge(job, partition, PurgeMode::All).await
            }
            Kind::CountLost | Kind::PurgeLost => purge_lost(&self.ctx, job, partition).await,
            _ => Err(Failure::new(Code::Invalid, "the operation does not apply to a region")),
        }
    }

    /// Checks before each batch that the BFS is still the right file system. See invariant 11 (BFS
    /// identity). If it is not, no data changes state. Dirty data stays, and so does clean data,
    /// because there is no other copy to read.
    async fn check_bfs(&self, job: &RegionJob, partition: &Rc<Partition>) -> Result<(), Failure> {
        let Err(error) = self.ctx.bfs.check().await else { return Ok(()) };
        if Mutant::DropDirtyUnmounted.is_active() {
            self.purge(job, partition, PurgeMode::All).await?;
        }
        Err(error::from_bfs(&error, "checking the marker file"))
    }

    async fn purge(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
        mode: PurgeMode,
    ) -> Result<RegionOperationReply, Failure> {
        let (id, range) = (job.request.id, job.request.range);
        match change(partition, RegionMutation::Purge { id, range, mode }).await? {
            RegionOutcome::Bytes(bytes) => Ok(RegionOperationReply { bytes, ..Default::default() }),
            RegionOutcome::Rejected(rejection) => Err(error::from_region(rejection)),
            _ => Err(Failure::new(Code::Unknown, "internal error: unexpected outcome of a purge")),
        }
    }

    /// Calls `ready` after each change to the partition, until it stops returning `Busy` or the
    /// timeout expires.
    async fn wait_until<T>(
        &self,
        partition: &Partition,
        mut ready: impl FnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let deadline = self.ctx.rt.now() + BUSY_TIMEOUT;
        loop {
            let changed = partition.changed().notified();
            match ready() {
                Err(failure) if failure.kind() == Code::Busy => {
                    let now = self.ctx.rt.now();
                    if now >= deadline {
                        return Err(failure);
                    }
                    // Check again after either a change or the timeout.
                    let _ = self.ctx.rt.timeout(deadline.since(now), changed).await;
                }
                result => return result,
            }
        }
    }
}
