//! The engine: automatic sync and purge. `docs/users/automatic-sync.md` describes its
//! rules.
//!
//! Each shard chooses among the regions that it serves, and asks their files' primaries to run the
//! operations. The engine stores nothing, so a failover or restart needs no recovery.
//!
//! | module | part | purpose |
//! |---|---|---|
//! | `usage` | `Reports` | how full this node and the cluster are |
//! | `needs` | | where the cluster needs room |
//! | `pressure` | | how much work that calls for |
//! | `targets` | | which regions make room there |
//! | `schedule` | `Schedule` | the choice of regions; pins and pauses |
//! | `serve` | | the requests for these operations, on the file's primary |
//! | `aging` | `Aging` | syncs because of age |
//! | `census`, `quota` | `Census`, `Quotas` | the bytes of each Unix group, and the enforcement of quotas |

mod aging;
mod census;
mod needs;
mod pressure;
mod quota;
mod schedule;
mod serve;
mod targets;
mod usage;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_partition::Partition;
use bb_partition::region::mutation::Range;
use bb_partition::region::queues::{Queue, Work};
use bb_proto::Commit;
use bb_proto::engine::EngineStatus;
use bb_proto::meta::Residency;
use bb_runtime::{Instant, boxed};
use bb_transport::{Incoming, Role};
use futures_util::future::LocalBoxFuture;

pub(super) use self::aging::Aging;
pub(super) use self::pressure::Room;
use self::pressure::{Pressure, Thresholds};
pub(super) use self::quota::Quotas;
pub(super) use self::schedule::Schedule;
pub(super) use self::usage::Reports;
pub use self::usage::{NodeSpace, ShardUsage};
use self::usage::{Report, measure};
use super::ResidencyService;
use super::file_jobs::{FileJob, Origin};

/// Interval between reports while a node's usage changes or work is due.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between the reports of an idle node.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Reports a shard's usage, and returns the cluster's if it is known.
type SendReport = Box<dyn Fn(ShardUsage) -> LocalBoxFuture<'static, Option<Report>>>;

/// The pressure of the whole cluster, which is at least that of any target. The schedule sets it.
#[derive(Default)]
pub(super) struct ClusterPressure(Cell<Pressure>);

impl ClusterPressure {
    /// Whether writers are about to wait for space.
    pub(super) const fn is_tight(&self) -> bool {
        self.0.get().is_tight
    }

    /// The bytes that the cache may fill.
    pub(super) const fn room(&self) -> Room {
        self.0.get().room
    }

    pub(super) const fn wants_compaction(&self) -> bool {
        self.0.get().compact
    }
}

impl ResidencyService {
    /// Runs the engine until `space` returns `None`. `report` calls [`Self::report_shard`] on the
    /// node's first shard.
    pub fn run_engine(
        self: Rc<Self>,
        space: impl Fn() -> Option<NodeSpace> + 'static,
        report: impl AsyncFn(ShardUsage) -> Option<Report> + 'static,
    ) -> LocalBoxFuture<'static, ()> {
        let report = Rc::new(report);
        let send_report: SendReport = Box::new(move |usage| {
            let report = report.clone();
            boxed(|| async move { report(usage).await })
        });
        self.engine_loop(Box::new(space), send_report)
    }

    #[inline(never)]
    fn engine_loop(
        self: Rc<Self>,
        space: Box<dyn Fn() -> Option<NodeSpace>>,
        report: SendReport,
    ) -> LocalBoxFuture<'static, ()> {
        boxed(|| async move {
            let rt = &self.ctx.rt;
            let (mut reported, mut due) = (ShardUsage::default(), Instant::default());
            loop {
                rt.sleep(BUSY_INTERVAL).await;
                let Some(space) = space() else { return };
                self.schedule.expire_holds();
                self.quotas.check();
                self.sync_overwritten();
                self.aging.check();
                self.fills.set_metadata_budget(space.metadata.1);
                self.has_full_device
                    .set(space.devices.iter().any(|(_, (capacity, free))| *free < capacity / 8));
                let thresholds = Thresholds::of(&self.ctx.shared.map());
                let is_full = self.has_full_device.get() || space.is_metadata_tight();
                self.files.drops.set_space_needed(is_full && !thresholds.purges());
                if thresholds.are_off() {
                    self.schedule.follow(None, thresholds);
                    rt.sleep(IDLE_INTERVAL).await;
                    continue;
                }
                let own = measure(&self.ctx, &*self.partitions, &self.schedule, &space, thresholds);
                if own == reported && rt.now() < due {
                    continue;
                }
                let cluster = report(own.clone()).await;
                let is_idle = cluster.as_ref().is_some_and(|cluster| cluster.usage.in_flight == 0);
                self.schedule.follow(cluster, thresholds);
                (reported, due) =
                    (own, rt.now() + if is_idle { IDLE_INTERVAL } else { BUSY_INTERVAL });
            }
        })
    }

    /// Syncs the files that have overwritten a saved version.
    fn sync_overwritten(&self) {
        for (partition, fid) in self.files.overwritten.take_overwritten() {
            if self.aging.sync_age().is_some() {
                let mut job =
                    FileJob::new(self.queue.new_op(), fid, partition, Residency::Sync, Range::ALL);
                job.origin = Origin::Engine;
                self.queue.submit(&self.runner, job);
            }
        }
    }

    /// The age of this shard's oldest unsynced data, as of the last scan.
    pub fn unsynced_seconds(&self) -> Option<u64> {
        Some(self.ctx.shared.tick().0.saturating_sub(self.aging.oldest()?.0))
    }

    /// Whether a device of this node has less than an eighth of its space left.
    pub const fn has_full_device(&self) -> bool {
        self.has_full_device.get()
    }

    /// How long to delay a commit because its space is nearly full. A client has a limited amount
    /// of uncommitted data, so the delay limits its rate.
    pub fn commit_delay(&self, request: &Incoming) -> Option<Duration> {
        if !self.pressure.0.get().slows_writers() || request.peer.role != Role::Client {
            return None;
        }
        let commit = Commit::decode(&request.body).ok()?;
        let bytes: u64 = commit.fragments.iter().map(|fragment| u64::from(fragment.len)).sum();
        let (map, targets) = (self.ctx.shared.map(), self.schedule.targets());
        let filled = targets.iter().filter(|target| target.is_filled_by(&map, &commit.descriptor));
        filled.map(|target| target.pressure.get().delay(bytes)).max()
    }

    /// The engine's part of the node's status.
    #[inline(never)]
    pub fn engine_status(self: &Rc<Self>) -> LocalBoxFuture<'_, EngineStatus> {
        boxed(|| async move {
            let pinned_bytes = self.pins.count.bytes().await;
            let (paused_files, paused) = self.schedule.paused();
            let in_use = |partition: &Rc<Partition>| {
                partition.state().regions.queues().eligible(Queue::InUse, |_| true).bytes
            };
            let annex = self.ctx.shared.annex();
            let in_scratch =
                |partition: &Rc<Partition>| partition.state().regions.scratch_bytes(&annex);
            EngineStatus {
                pinned_bytes,
                operations: self.queue.unfinished(),
                synced_bytes: self.runner.automatic_bytes(Work::Sync),
                purged_bytes: self.runner.automatic_bytes(Work::Purge),
                paused_files,
                paused,
                prestage_bytes: self.queue.prestage_backlog(),
                filled_bytes: self.fills.filled_bytes(),
                in_use_bytes: self.partitions.all().iter().map(in_use).sum(),
                scratch_bytes: self.partitions.all().iter().map(in_scratch).sum(),
                purged_age_seconds: self.schedule.purged_age_seconds(),
            }
        })
    }
}
