//! Residency operations. Sync writes dirty data to the backing file system (BFS), prestage reads
//! data from it into the buffer, and purge removes data from the buffer.
//!
//! An operation has two halves. The file-level half runs in the partition of region 0. It owns the
//! sync session and sends a request to the primary of each region. Only the region-level half
//! touches the region's data. See invariant 9 (sync against writes). Both halves run as their own
//! tasks, so a lost connection stops neither.
//!
//! | module | purpose |
//! |---|---|
//! | `file_jobs`, `file_run` | file-level jobs and their execution |
//! | `file_requests` | the requests that start, query, cancel and list them |
//! | `queue` | their order, their entries in the log, and their results |
//! | `discard`, `marks` | the file-level and region-level halves of discarding dirty data |
//! | `auto` | the engine: automatic sync, purge and prestage, and quotas |
//! | `flush` | the sync of all files |
//! | `limits` | QoS rules and fair shares |
//! | `rights` | the rights that each operation requires |
//! | `external_change` | out-of-band changes found at the start of an operation |
//! | `region_request` | validation and deduplication of region requests |
//! | `region` | the region-level half, and purge |
//! | `sync`, `batch` | the rounds of a sync, and planning of their I/O |
//! | `small_sync` | the fast path that runs both halves of a small file's sync together |
//! | `unfinished` | the mtime of a partly synced file |
//! | `lost` | counting and discarding lost data |
//! | `prestage` | prestage of a region |
//! | `pack` | packing inline groups into full parity groups |
//! | `group`, `group_io` | reading and writing parity groups |
//! | `intent_recovery` | intents left by previous primaries |
//! | `blocked` | files that wait for such intents |
//! | `read_through` | reads of unbuffered data from the BFS |
//! | `partitions`, `error` | access to this node's partitions; error conversion |
//!
//! Large futures that other crates await are boxed in non-generic `#[inline(never)]` functions. An
//! `async fn` would be compiled, with all that it awaits, in each crate that polls it.

mod auto;
mod batch;
mod blocked;
mod error;
mod file_jobs;
mod file_requests;
mod file_run;
mod flush;
mod group;
mod group_io;
mod intent_recovery;
mod limits;
mod lost;
mod marks;
mod pack;
mod partitions;
pub mod publishing;
mod queue;
mod read_through;
mod region;
mod region_request;
mod rights;
mod size_limit;
#[cfg(test)]
mod tests;
mod unfinished;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_context::Context;
use bb_files::{FileContext, FileService};
use bb_proto::{Failure, Kind};
use bb_runtime::boxed;
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;

pub use self::auto::{NodeSpace, ShardUsage};
pub use self::file_requests::PAGE_OPERATIONS;
pub use self::flush::FAILURES_LISTED;
pub use self::partitions::Partitions;

/// Residency may hold the buffer pool's size divided by this number while it waits for more
/// buffers. That is small enough never to starve other users. See invariant 14 (no deadlock when
/// full).
const POOL_DIVISOR: u64 = 8;
/// Minimum buffer budget: enough for two batches.
const BUDGET_BYTES_MIN: u64 = 10 << 20;
/// Interval between scans for intents of previous primaries.
const INTENT_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between scans for cached descriptors of files that were deleted out of band.
const DELETED_SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The residency operations of a node.
pub struct ResidencyService {
    ctx: Context,
    file_ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    files: Rc<FileService>,
    groups: Rc<group::Groups>,
    reader: read_through::BackingReader,
    limits: Rc<limits::Limits>,
    regions: Rc<region::RegionRunner>,
    queue: Rc<queue::OperationQueue>,
    runner: Rc<file_run::FileRunner>,
    marks: Rc<marks::Marks>,
    packer: pack::Packer,
    blocked: Rc<blocked::BlockedFiles>,
    has_full_device: Cell<bool>,
    flushes: Rc<flush::Flushes>,
    publishing: Rc<publishing::Publishing>,
    recovery: Rc<intent_recovery::IntentRecovery>,
    pinned: Rc<auto::PinnedCount>,
    reports: Rc<auto::Reports>,
    schedule: Rc<auto::Schedule>,
    pressure: Rc<auto::ClusterPressure>,
    quotas: Rc<auto::Quotas>,
    aging: Rc<auto::Aging>,
    started: Cell<bool>,
}

impl ResidencyService {
    /// Creates the service with no jobs.
    pub fn new(ctx: Context, partitions: Rc<dyn Partitions>, files: Rc<FileService>) -> Rc<Self> {
        let budget = (ctx.pool.stats().total_bytes / POOL_DIVISOR).max(BUDGET_BYTES_MIN);
        let file_ctx = FileContext::from(&ctx);
        let recovery = intent_recovery::IntentRecovery::new(file_ctx.clone(), partitions.clone());
        let pressure = Rc::<auto::ClusterPressure>::default();
        let flushes = Rc::<flush::Flushes>::default();
        let limits =
            limits::Limits::new(file_ctx.clone(), pressure.clone(), flushes.clone(), budget);
        let promotions = auto::Promotions::new(file_ctx.clone(), pressure.clone());
        let reader = read_through::BackingReader::new(
            &ctx,
            partitions.clone(),
            files.clone(),
            limits.clone(),
            promotions,
            budget,
        );
        let groups = group::Groups::new(ctx.clone(), budget);
        let marks = Rc::<marks::Marks>::default();
        let packer = pack::Packer::new(
            file_ctx.clone(),
            partitions.clone(),
            groups.clone(),
            marks.clone(),
            pressure.clone(),
        );
        let regions = region::RegionRunner::new(
            file_ctx.clone(),
            groups.clone(),
            limits.clone(),
            recovery.clone(),
            marks.clone(),
        );
        let publishing = Rc::<publishing::Publishing>::default();
        let queue = queue::OperationQueue::new(&ctx, files.clone());
        let blocked = blocked::BlockedFiles::new(file_ctx.clone());
        let runner = file_run::FileRunner::new(
            file_ctx.clone(),
            files.clone(),
            queue.clone(),
            limits.clone(),
            recovery.clone(),
            blocked.clone(),
            publishing.clone(),
            regions.clone(),
        );
        let pinned = auto::PinnedCount::new(file_ctx.clone(), partitions.clone(), files.clone());
        let reports = auto::Reports::new(file_ctx.clone());
        let schedule = auto::Schedule::new(file_ctx.clone(), partitions.clone(), pressure.clone());
        let quotas = auto::Quotas::new(file_ctx.clone(), partitions.clone(), schedule.clone());
        let aging = auto::Aging::new(file_ctx.clone(), partitions.clone(), schedule.clone());
        Rc::new(Self {
            partitions,
            queue,
            runner,
            files,
            groups,
            publishing,
            reader,
            limits,
            regions,
            marks,
            packer,
            blocked,
            has_full_device: Cell::new(false),
            flushes,
            recovery,
            pinned,
            reports,
            schedule,
            pressure,
            quotas,
            aging,
            started: Cell::new(false),
            ctx,
            file_ctx,
        })
    }

    /// Blocks that this process reconstructed because it could not read them.
    pub fn reconstructed_blocks(&self) -> u64 {
        self.groups.io().reclaim.stats().reconstructed
    }

    /// Starts the background tasks. Call it once, before serving requests.
    pub fn start(self: &Rc<Self>) {
        if self.started.replace(true) {
            return;
        }
        self.partitions.all().iter().for_each(|partition| self.resume(partition));
        let this = self.clone();
        self.ctx.rt.spawn(async move {
            loop {
                this.recovery.recover_intents().await;
                this.marks.expire(this.ctx.rt.now());
                this.blocked.expire(this.ctx.rt.now());
                this.ctx.rt.sleep(INTENT_SCAN_INTERVAL).await;
            }
        });
        let this = self.clone();
        self.ctx.rt.spawn(async move { this.packer.pack_loop().await });
        let this = self.clone();
        self.ctx.rt.spawn(async move { this.packer.compact_loop().await });
        let (rt, bfs) = (self.ctx.rt.clone(), self.ctx.bfs.clone());
        self.ctx.rt.spawn(async move {
            loop {
                rt.sleep(DELETED_SCAN_INTERVAL).await;
                // If no thread is available, the next scan does it.
                let _ = bfs.release_deleted().await;
            }
        });
    }

    /// Handles a residency request.
    ///
    /// # Errors
    /// The handler's error.
    #[inline(never)]
    pub fn serve(
        self: &Rc<Self>,
        request: Incoming,
    ) -> LocalBoxFuture<'_, Result<Response, Failure>> {
        boxed(|| async move {
            let partition =
                || partitions::addressed(&*self.partitions, &self.ctx.shared, &request.header);
            match request.header.kind {
                Kind::FileOperation => self.serve_file_operation(partition()?, &request).await,
                Kind::OperationStatus => {
                    partition()?;
                    self.serve_operation_status(&request).await
                }
                Kind::ReadThrough => self.reader.serve(&partition()?, &request).await,
                Kind::RegionOperation => self.regions.serve(partition()?, &request).await,
                Kind::AutoOperation => self.serve_automatic(partition()?, &request).await,
                Kind::UsageReport => self.reports.serve(&request),
                Kind::PinnedSpace => {
                    Ok(Response::body(bb_proto::meta::encode(&self.pinned.space())))
                }
                Kind::GroupUsage => self.quotas.serve(&request).await,
                Kind::OperationList => self.serve_operation_list(&request).await,
                Kind::Flush => self.serve_flush(&request).await,
                kind => Err(Failure::unhandled(kind)),
            }
        })
    }
}
