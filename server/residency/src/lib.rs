//! Residency operations. Sync writes dirty data to the backing file system (BFS), prestage reads
//! data from it into the buffer, and purge removes data from the buffer.
//!
//! An operation has two halves. The file-level half runs in the partition of region 0. It owns the
//! sync session and sends a request to the primary of each region. Only the region-level half
//! touches the region's data. See invariant 9 (sync against writes). Both halves run as their own
//! tasks, so a lost connection stops neither.
//!
//! [`ResidencyService`] builds the parts below, routes requests, submits file-level jobs, and
//! drives the engine. No part refers back to it, so the fields of a part show what it may touch.
//!
//! | module | part | purpose |
//! |---|---|---|
//! | `file_requests`, `flush` | | the requests for file-level jobs; the sync of all files |
//! | `rights` | | the rights that each operation requires |
//! | `file_jobs`, `queue` | `OperationQueue` | the jobs, their order, their entries in the log, and their results |
//! | `file_run` | `FileRunner` | the file-level half: sync sessions, discards and out-of-band changes |
//! | `size_limit`, `unfinished` | | the size and the mtime of a partly synced file |
//! | `publishing` | `Publishing` | syncs of files in write-back trees |
//! | `region`, `region_request` | `RegionRunner` | the region-level half, and the deduplication of its requests |
//! | `batch`, `lost` | | planning the I/O of a sync; counting and discarding lost data |
//! | `keep` | `KeptFiles` | marking, loading and releasing the files of kept directories |
//! | `pins` | `PinLimits` | counting pinned files, and keeping them within their limits |
//! | `marks` | `Marks` | the region-level half of a discard |
//! | `pack` | `Packer` | packing inline groups, and compacting mostly overwritten ones |
//! | `group`, `group_io` | `Groups` | reading and writing parity groups |
//! | `read_through` | `BackingReader` | reads of unbuffered data from the BFS |
//! | `limits` | `Limits` | QoS rules and fair shares |
//! | `intent_recovery` | `IntentRecovery` | intents left by previous primaries |
//! | `blocked` | `BlockedFiles` | files that wait for such intents |
//! | `auto` | see there | the engine: automatic sync and purge, and quotas |
//! | `cache` | see there | loading data that is read again |
//! | `partitions`, `error` | | access to this node's partitions; error conversion |
//!
//! Large futures that other crates await are boxed in non-generic `#[inline(never)]` functions. An
//! `async fn` would be compiled, with all that it awaits, in each crate that polls it.

mod auto;
mod batch;
mod blocked;
mod cache;
mod error;
mod file_jobs;
mod file_requests;
mod file_run;
mod flush;
mod group;
mod group_io;
mod intent_recovery;
mod keep;
mod limits;
mod lost;
mod marks;
mod pack;
mod partitions;
mod pins;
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
use bb_proto::meta::{decode, encode};
use bb_proto::{Failure, Kind};
use bb_runtime::boxed;
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;

use self::auto::{Aging, ClusterPressure, Quotas, Reports, Schedule};
use self::blocked::BlockedFiles;
use self::cache::Fills;
use self::file_run::FileRunner;
use self::flush::Flushes;
use self::group::Groups;
use self::intent_recovery::IntentRecovery;
use self::keep::KeptFiles;
use self::limits::Limits;
use self::marks::Marks;
use self::pack::Packer;
use self::pins::PinLimits;
use self::publishing::Publishing;
use self::queue::OperationQueue;
use self::read_through::BackingReader;
use self::region::RegionRunner;

pub use self::auto::{NodeSpace, ShardUsage};
pub use self::file_requests::PAGE_OPERATIONS;
pub use self::flush::FAILURES_LISTED;
pub use self::partitions::Partitions;
pub use self::pins::{Room, room_of};

/// Residency may hold the buffer pool's size divided by this number while it waits for more
/// buffers. That is small enough never to starve other users. See invariant 14 (no deadlock when
/// full).
const POOL_DIVISOR: u64 = 8;
/// Minimum buffer budget: enough for two batches.
const BUDGET_BYTES_MIN: u64 = 10 << 20;
/// Interval between scans for intents of previous primaries.
const INTENT_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The residency operations of a node.
pub struct ResidencyService {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    files: Rc<FileService>,
    queue: Rc<OperationQueue>,
    runner: Rc<FileRunner>,
    flushes: Rc<Flushes>,
    publishing: Rc<Publishing>,
    regions: Rc<RegionRunner>,
    kept: KeptFiles,
    marks: Rc<Marks>,
    packer: Packer,
    groups: Rc<Groups>,
    reader: BackingReader,
    fills: Rc<Fills>,
    limits: Rc<Limits>,
    recovery: Rc<IntentRecovery>,
    blocked: Rc<BlockedFiles>,
    pressure: Rc<ClusterPressure>,
    schedule: Rc<Schedule>,
    reports: Rc<Reports>,
    aging: Rc<Aging>,
    quotas: Rc<Quotas>,
    pins: PinLimits,
    has_full_device: Cell<bool>,
    started: Cell<bool>,
}

impl ResidencyService {
    /// Creates the service with no jobs.
    pub fn new(node: Context, partitions: Rc<dyn Partitions>, files: Rc<FileService>) -> Rc<Self> {
        let ctx = FileContext::from(&node);
        let budget = (node.pool.stats().total_bytes / POOL_DIVISOR).max(BUDGET_BYTES_MIN);
        let queue = OperationQueue::new(&node, files.clone());
        let pressure = Rc::new(ClusterPressure::default());
        let flushes = Rc::new(Flushes::default());
        let publishing = Rc::new(Publishing::default());
        let marks = Rc::new(Marks::default());
        let blocked = BlockedFiles::new(ctx.clone());
        let recovery = IntentRecovery::new(ctx.clone(), partitions.clone());
        let limits = Limits::new(ctx.clone(), pressure.clone(), flushes.clone(), budget);
        let fills = Fills::new(ctx.clone(), partitions.clone(), pressure.clone());
        let reader = BackingReader::new(
            &node,
            partitions.clone(),
            files.clone(),
            limits.clone(),
            fills.clone(),
            budget,
        );
        let groups = Groups::new(node, budget);
        let packer = Packer::new(
            ctx.clone(),
            partitions.clone(),
            groups.clone(),
            marks.clone(),
            pressure.clone(),
        );
        let regions = RegionRunner::new(
            ctx.clone(),
            groups.clone(),
            limits.clone(),
            recovery.clone(),
            marks.clone(),
        );
        let runner = FileRunner::new(
            ctx.clone(),
            files.clone(),
            queue.clone(),
            limits.clone(),
            recovery.clone(),
            blocked.clone(),
            publishing.clone(),
            regions.clone(),
        );
        let schedule = Schedule::new(ctx.clone(), partitions.clone(), pressure.clone());
        Rc::new(Self {
            reports: Reports::new(ctx.clone()),
            aging: Aging::new(ctx.clone(), partitions.clone(), schedule.clone()),
            quotas: Quotas::new(ctx.clone(), partitions.clone(), schedule.clone()),
            pins: PinLimits::new(ctx.clone(), partitions.clone(), files.clone()),
            has_full_device: Cell::new(false),
            kept: KeptFiles::default(),
            started: Cell::new(false),
            ctx,
            partitions,
            files,
            queue,
            runner,
            flushes,
            publishing,
            regions,
            marks,
            packer,
            groups,
            reader,
            fills,
            limits,
            recovery,
            blocked,
            pressure,
            schedule,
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
        self.ctx.rt.spawn(self.fills.clone().run());
        self.ctx.rt.spawn(self.clone().expire_uses());
        self.ctx.rt.spawn(self.clone().enforce_pin_limits());
        self.ctx.rt.spawn(self.clone().refresh_access_times());
        let this = self.clone();
        self.ctx.rt.spawn(async move { this.kept.sweep_loop(&this.ctx, &*this.partitions).await });
        let (rt, bfs) = (self.ctx.rt.clone(), self.ctx.bfs.clone());
        self.ctx.rt.spawn(async move {
            loop {
                rt.sleep(bb_bfs::RELEASE_INTERVAL).await;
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
                Kind::KeepFile => Box::pin(self.serve_keep_file(partition()?, &request)).await,
                Kind::UsageReport => self.reports.serve(&request),
                Kind::PinnedSpace => Ok(Response::body(encode(&self.pins.count.space()))),
                Kind::Pins => {
                    partition()?;
                    Ok(Response::body(encode(&self.pins.ledger.serve(decode(&request.body)?)?)))
                }
                Kind::ReleasePins => {
                    let released = Box::pin(self.pins.release(decode(&request.body)?)).await?;
                    Ok(Response::body(encode(&released)))
                }
                Kind::GroupUsage => self.quotas.serve(&request).await,
                Kind::OperationList => self.serve_operation_list(&request).await,
                Kind::Flush => self.serve_flush(&request).await,
                kind => Err(Failure::unhandled(kind)),
            }
        })
    }
}
