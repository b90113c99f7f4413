//! The requests of a file's primary to the primaries of its regions.

use std::rc::Rc;
use std::time::Duration;

use bb_files::{FileContext, FileService};
use bb_partition::file::record::FileRecord;
use bb_proto::meta::{
    ByteCounts, RegionName, RegionOperation, RegionOperationReply, Residency as Kind, decode,
    encode,
};
use bb_proto::{Code, Failure, Fid, RegionIndex, ServiceClass};
use bb_transport::{CallError, Outgoing};
use futures_util::future::{Either, select};
use futures_util::stream::{self, StreamExt};

use super::{RETRY_INTERVAL, cancelled};
use crate::blocked::BlockedFiles;
use crate::file_jobs::FileJob;
use crate::region::STILL_RUNNING;
use crate::size_limit::syncable_bytes;

/// Number of regions of a file that are processed concurrently: a minimum, and a number per node so
/// that few nodes are idle.
const REGIONS_IN_FLIGHT_MIN: usize = 8;
const REGIONS_PER_NODE: usize = 2;
/// Maximum number of byte count requests in flight.
const COUNTS_IN_FLIGHT: usize = 64;
/// Timeout of one region request. The request is then sent again.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a busy region is retried before the operation fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The regions that hold dirty or pending data, and its total size.
pub(super) struct UnsyncedData {
    pub regions: Vec<RegionIndex>,
    pub bytes: u64,
}

/// Sends the region requests of jobs, and retries them.
pub(super) struct RegionCaller {
    ctx: FileContext,
    files: Rc<FileService>,
    blocked: Rc<BlockedFiles>,
}

impl RegionCaller {
    pub(super) const fn new(
        ctx: FileContext,
        files: Rc<FileService>,
        blocked: Rc<BlockedFiles>,
    ) -> Self {
        Self { ctx, files, blocked }
    }

    /// Runs the operation on each region. After a failure no new request starts, but those in
    /// flight are awaited, because the sync session must not end before them. Lost data is
    /// the exception: it fails the operation, but the other regions are still saved.
    pub(super) async fn run(&self, job: &FileJob, regions: &[RegionIndex]) -> Result<(), Failure> {
        let stop = std::cell::Cell::new(false);
        let run_one = |region: RegionIndex| {
            let stop = &stop;
            async move {
                if stop.get() || job.is_cancelled() {
                    return Ok(());
                }
                let result = self.run_region(job, region, job.region_kind()).await;
                job.bytes_moving.borrow_mut().remove(&region);
                match &result {
                    Ok(reply) => job.bytes_done.set(job.bytes_done.get() + reply.bytes),
                    Err(failure) if failure.kind() == Code::Corrupt => {}
                    Err(_) => stop.set(true),
                }
                result.map(drop)
            }
        };
        let nodes = self.ctx.shared.map().nodes.iter().filter(|node| node.is_active()).count();
        let in_flight_max = REGIONS_IN_FLIGHT_MIN.max(REGIONS_PER_NODE * nodes);
        let mut replies =
            stream::iter(regions.iter().copied()).map(run_one).buffer_unordered(in_flight_max);
        let mut failure = None;
        while let Some(reply) = replies.next().await {
            failure = failure.or(reply.err());
        }
        match failure {
            Some(failure) => Err(failure),
            None if job.is_cancelled() => Err(cancelled()),
            None => Ok(()),
        }
    }

    /// Runs the operation on one region, retrying until there is a result.
    async fn run_region(
        &self,
        job: &FileJob,
        region: RegionIndex,
        residency: Kind,
    ) -> Result<RegionOperationReply, Failure> {
        let mut deadline = self.ctx.rt.now() + RETRY_TIMEOUT;
        let mut cancel_sent = false;
        loop {
            let record = job.record()?;
            let mut operation = self.request(job, &record, region, residency);
            if job.is_cancelled() && !cancel_sent {
                operation.cancel = true;
                cancel_sent = true;
            }
            let is_cancel = operation.cancel;
            let call = Box::pin(self.call_region(job, &operation));
            let result = if cancel_sent {
                call.await
            } else {
                let cancel = Box::pin(job.cancelled());
                match select(call, cancel).await {
                    Either::Left((result, _)) => result,
                    // The region's job continues without its caller. The next request cancels it.
                    Either::Right(_) => continue,
                }
            };
            match result {
                Ok(reply) if reply.is_running => {
                    job.bytes_moving.borrow_mut().insert(region, reply.bytes);
                    deadline = self.ctx.rt.now() + RETRY_TIMEOUT;
                }
                Ok(reply) if !is_cancel => return Ok(reply),
                Ok(_) => {}
                Err(CallError::TimedOut) => deadline = self.ctx.rt.now() + RETRY_TIMEOUT,
                Err(CallError::Refused(failure, _)) => match failure.kind() {
                    Code::Busy if failure.value == STILL_RUNNING => {
                        deadline = self.ctx.rt.now() + RETRY_TIMEOUT;
                    }
                    // After a concurrent truncate, the retry uses the new size and epoch. It also
                    // opens a region again that was closed before a prestage had logged its intent.
                    Code::Busy | Code::Fenced | Code::OldTruncateEpoch | Code::RegionUnknown
                        if self.ctx.rt.now() < deadline =>
                    {
                        self.blocked.note(self.ctx.rt.now(), job.fid, &failure);
                        self.ctx.rt.sleep(RETRY_INTERVAL).await;
                    }
                    _ => return Err(failure),
                },
                Err(error) if self.ctx.rt.now() >= deadline => {
                    return Err(Failure::new(Code::Busy, error.to_string()));
                }
                Err(_) => self.ctx.rt.sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn call_region(
        &self,
        job: &FileJob,
        operation: &RegionOperation,
    ) -> Result<RegionOperationReply, CallError> {
        let to = self.ctx.partition_of(job.fid, RegionIndex(operation.region));
        let (kind, class) = (bb_proto::Kind::RegionOperation, ServiceClass::Reclaim);
        let request = Outgoing::new(kind, class, ATTEMPT_TIMEOUT, encode(operation));
        let ctx = &self.ctx;
        let reply = ctx.shared.call_primary(&ctx.rt, &*ctx.caller, to, request).await?;
        decode(&reply.body).map_err(|failure| CallError::Refused(failure, reply.vitals))
    }

    pub(super) fn request(
        &self,
        job: &FileJob,
        record: &FileRecord,
        region: RegionIndex,
        residency: Kind,
    ) -> RegionOperation {
        RegionOperation {
            fid: job.fid.into(),
            region: region.0,
            op: job.region_op.get().0,
            residency: residency.into(),
            offset: job.range.start,
            end: job.range.end,
            bfs_handle: self.files.records.bfs_handle(&record.key),
            epoch: record.epoch.0,
            size: record.size.min(syncable_bytes(&self.files, record)),
            region_log2: u32::from(record.region_log2),
            cancel: false,
            with_mark: job.with_mark,
            requester: job.requester.borrow().clone(),
            wants_progress: matches!(residency, Kind::Sync | Kind::Prestage),
        }
    }

    /// Finds those of `regions` that hold data not yet on the BFS.
    pub(super) async fn unsynced(
        &self,
        fid: Fid,
        regions: Vec<RegionIndex>,
    ) -> Result<UnsyncedData, Failure> {
        let count = |region: RegionIndex| async move {
            let name = RegionName { fid: fid.into(), region: region.0 };
            let to = self.ctx.partition_of(fid, region);
            let counts: ByteCounts = self.ctx.call(bb_proto::Kind::RegionStat, to, &name).await?;
            Ok::<_, Failure>((region, counts.dirty + counts.pending))
        };
        let mut replies = stream::iter(regions).map(count).buffer_unordered(COUNTS_IN_FLIGHT);
        let mut unsynced = UnsyncedData { regions: Vec::new(), bytes: 0 };
        while let Some(reply) = replies.next().await {
            let (region, bytes) = reply?;
            if bytes > 0 {
                unsynced.regions.push(region);
                unsynced.bytes += bytes;
            }
        }
        unsynced.regions.sort_unstable();
        Ok(unsynced)
    }
}
