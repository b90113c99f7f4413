//! The background scan. It checks the node's files in passes, at a limited rate.
//!
//! The pause between passes grows while they find nothing to do. A status request ends the pause.
//! If the rate limit allows a whole pass at once, the request waits for that pass, so the status of
//! a small cluster is current.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_context::pacing::{Limit, Pacing};
use bb_partition::Partition;
use bb_partition::file::{FileChange, FileRecord};
use bb_proto::meta::BfsStamp;
use bb_proto::stranded::StrandedTotals;
use bb_proto::{Failure, Fid};
use bb_runtime::limiter::{Rate, TokenBucket};
use bb_runtime::sync::Notify;
use bb_runtime::{Instant, Rt, boxed};
use futures_util::future::LocalBoxFuture;

use super::StrandedService;
use super::examine::{Candidate, Verdict, has_unsynced_attributes, is_worth_checking};
use super::findings::Tenure;
use crate::drops::retention::RETENTION_TIME;
use crate::external_change::IfEmptied;

/// A million files take 83 minutes.
const CHECKS_PER_NODE: Rate = Rate::per_second(200);
/// How far the scan may run ahead of its rate: 2,000 files.
const BURST: Duration = Duration::from_secs(10);
/// Counting the bytes of this many regions costs as much as one check.
const REGIONS_PER_CHECK: usize = 16;
/// Number of files that are examined together, and of records that are read without yielding.
const BATCH_FILES: usize = 256;
/// The shortest pause between passes.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// The pause doubles up to this, plus [`PAUSE_PER_COST`] times the cost of a pass.
const PAUSE_MAX: Duration = Duration::from_secs(60);
const PAUSE_PER_COST: u32 = 4;
/// A background pass skips files that were written within this time.
const FRESH: Duration = Duration::from_secs(10);
/// How long a status request waits for a pass. `bbadm` waits 2 s for the reply.
const STATUS_WAIT: Duration = Duration::from_secs(1);
/// How long a file must be unreachable before its clean data is purged, if that space is needed.
const PURGE_DELAY: Duration = Duration::from_secs(4);
/// The delay for a pinned file, which also loses its pin. It outlasts the failover of a BFS server.
const UNPIN_DELAY: Duration = Duration::from_secs(3_600);

/// The state that the scan shares with status requests.
pub(super) struct ScanState {
    /// Each shard has an equal part of the node's rate, so that it can predict the time of its pass.
    rate: Rate,
    bucket: TokenBucket,
    /// A status request wants another pass.
    wanted: Cell<bool>,
    wake: Notify,
    /// When the running pass began.
    running_since: Cell<Option<Instant>>,
    /// Number of completed passes.
    passes: Cell<u64>,
    pass_ended: Notify,
}

impl ScanState {
    pub(super) fn new(pacing: &Pacing, shards: u32) -> Self {
        Self {
            rate: CHECKS_PER_NODE.divided_by(shards.into()),
            bucket: TokenBucket::new(BURST, pacing.meter(Limit::StrandedScan)),
            wanted: Cell::default(),
            wake: Notify::new(),
            running_since: Cell::default(),
            passes: Cell::default(),
            pass_ended: Notify::new(),
        }
    }

    /// Waits until the rate limit allows `checks` more checks.
    async fn pay(&self, rt: &Rt, checks: usize, pass: &mut Pass) {
        let cost = self.rate.cost(checks as u64);
        pass.cost += cost;
        self.bucket.take(rt, rt.now(), cost).await;
    }
}

/// The progress of one pass.
#[derive(Default)]
struct Pass {
    /// Whether the pass includes open and fresh files.
    is_thorough: bool,
    cost: Duration,
    /// Whether a file needs another check soon.
    is_unsettled: bool,
}

impl StrandedService {
    /// Runs the scan for the life of the process.
    #[inline(never)]
    pub fn run(self: Rc<Self>) -> LocalBoxFuture<'static, ()> {
        boxed(|| async move {
            let (scan, rt) = (&self.scan, &self.ctx.rt);
            let mut pause = PAUSE_MIN;
            loop {
                if !scan.wanted.get() {
                    let _ = rt.timeout(pause, scan.wake.notified()).await;
                }
                let is_thorough = scan.wanted.replace(false) && self.can_scan_at_once();
                let mut pass = Pass { is_thorough, ..Pass::default() };
                let running = scan.running_since.replace(Some(rt.now()));
                assert!(running.is_none(), "one pass runs at a time");
                self.run_pass(&mut pass).await;
                scan.running_since.set(None);
                scan.passes.set(scan.passes.get() + 1);
                scan.pass_ended.notify_all();
                pause = if pass.is_unsettled {
                    PAUSE_MIN
                } else {
                    (pause * 2).min(PAUSE_MAX + pass.cost * PAUSE_PER_COST)
                };
            }
        })
    }

    /// The totals for a status request. Starts a pass, and waits briefly for it if it is short.
    pub async fn totals(&self) -> StrandedTotals {
        let (scan, rt) = (&self.scan, &self.ctx.rt);
        let running_for = scan.running_since.get().map(|since| rt.now().since(since));
        // A running pass may have checked a file before the event that the caller is looking for.
        let target = scan.passes.get() + 1 + u64::from(running_for.is_some());
        scan.wanted.set(true);
        scan.wake.notify_all();
        if self.can_scan_at_once() && running_for.is_none_or(|time| time < STATUS_WAIT) {
            let ended = async {
                while scan.passes.get() < target {
                    scan.pass_ended.notified().await;
                }
            };
            let _ = rt.timeout(STATUS_WAIT, ended).await;
        }
        self.known_totals()
    }

    /// The totals that the passes so far have found.
    pub fn known_totals(&self) -> StrandedTotals {
        self.forget_ended_tenures();
        self.findings.borrow().totals()
    }

    /// True if the rate limit would not delay a pass over all records.
    fn can_scan_at_once(&self) -> bool {
        let records: usize =
            self.host.partitions().map(|partition| partition.state().files.len()).sum();
        self.scan.bucket.has(self.ctx.rt.now(), self.scan.rate.cost(records as u64))
    }

    fn forget_ended_tenures(&self) {
        let is_current = |(id, tenure): Tenure| {
            self.host.replica(id).is_some_and(|partition| partition.tenure() == Some(tenure))
        };
        self.findings.borrow_mut().retain_tenures(is_current);
    }

    async fn run_pass(&self, pass: &mut Pass) {
        self.forget_ended_tenures();
        let stranded_before = self.findings.borrow().totals().files;
        let mut batch = Vec::new();
        for partition in self.host.partitions() {
            let Some(tenure) = partition.tenure() else { continue };
            let exists = |fid| partition.state().files.get(fid).is_some_and(is_worth_checking);
            self.findings.borrow_mut().retain_files((partition.id(), tenure), exists);
            let mut after = None;
            while let Some(last) = self.select(&partition, after, pass, &mut batch) {
                after = Some(last);
                if batch.len() >= BATCH_FILES {
                    self.scan_batch(&std::mem::take(&mut batch), pass).await;
                }
                self.ctx.rt.yield_now().await;
            }
        }
        self.scan_batch(&batch, pass).await;
        let StrandedTotals { files, bytes } = self.findings.borrow().totals();
        if files > stranded_before {
            tracing::warn!(
                files,
                bytes,
                "files with unsynced changes cannot be reached on the backing file system; run \
                 `bbadm data list`"
            );
        }
    }

    /// Adds the files that need a check among the next records to `batch`. Returns the last record
    /// read, or `None` at the end of the partition.
    fn select(
        &self,
        partition: &Rc<Partition>,
        after: Option<Fid>,
        pass: &Pass,
        batch: &mut Vec<Candidate>,
    ) -> Option<Fid> {
        let (state, findings) = (partition.state(), self.findings.borrow());
        let wall_ns = self.ctx.rt.wall().0;
        // The mtime comes from a client's clock. A wrong clock only moves one check.
        let is_in_use = |fid, record: &FileRecord| {
            Duration::from_nanos(wall_ns.abs_diff(record.mtime_ns)) < FRESH
                || self.files.opens.is_known(fid)
        };
        let mut last = None;
        for (fid, record) in state.files.iter_after(after).take(BATCH_FILES) {
            last = Some(fid);
            if !is_worth_checking(record) {
                continue;
            }
            let file = Candidate::new(partition, fid)?;
            if pass.is_thorough
                || !is_in_use(fid, record)
                || findings.get(file.tenure, fid).is_some()
            {
                batch.push(file);
            }
        }
        last
    }

    async fn scan_batch(&self, batch: &[Candidate], pass: &mut Pass) {
        if batch.is_empty() {
            return;
        }
        self.scan.pay(&self.ctx.rt, batch.len(), pass).await;
        let mut regions = 0;
        for (file, verdict) in batch.iter().zip(self.examine(batch).await) {
            if matches!(
                verdict,
                Verdict::Stranded(_) | Verdict::Unchanged { .. } | Verdict::Emptied { .. }
            ) {
                regions += file.record().map_or(0, |record| record.regions().count());
            }
            match verdict {
                Verdict::Reachable | Verdict::Deleted | Verdict::Stranded(_) => {}
                Verdict::Emptied { duration, .. } if duration < self.purge_delay() => {}
                Verdict::Emptied { .. } => {
                    if let Err(failure) = self.purge_emptied(file).await {
                        tracing::debug!(fid = %file.fid, %failure, "cannot purge an emptied file");
                    }
                }
                Verdict::Unknown(_) => pass.is_unsettled = true,
                Verdict::Unchanged { bytes, duration } => {
                    let holds_data = bytes.fragments > 0;
                    pass.is_unsettled |= holds_data && self.files.drops.is_space_needed();
                    if let Err(failure) = self.release(file, holds_data, duration).await {
                        tracing::debug!(fid = %file.fid, %failure, "cannot purge a deleted file");
                    }
                }
            }
        }
        self.scan.pay(&self.ctx.rt, regions / REGIONS_PER_CHECK, pass).await;
    }

    /// How long clean data stays recoverable. An automatic purge can drop it earlier.
    fn purge_delay(&self) -> Duration {
        if self.files.drops.is_space_needed() { PURGE_DELAY } else { RETENTION_TIME }
    }

    /// Purges the former contents of an emptied file.
    pub(super) async fn purge_emptied(&self, file: &Candidate) -> Result<(), Failure> {
        let _lock = self.files.records.lock(file.fid).await;
        let empty = BfsStamp::default();
        self.files
            .check_external_change(&file.partition, file.fid, empty, 0, IfEmptied::Purge)
            .await
    }

    /// Purges the clean data of a file that has been unreachable for `duration`, so that its record
    /// can be evicted. If the file turns out to exist, its data is read from the BFS again.
    async fn release(
        &self,
        file: &Candidate,
        holds_data: bool,
        duration: Duration,
    ) -> Result<(), Failure> {
        let is_due = |record: &FileRecord| {
            let rare = record.rare();
            (holds_data || rare.pinned)
                && duration >= if rare.pinned { UNPIN_DELAY } else { self.purge_delay() }
                && rare.sync.is_none()
                && !has_unsynced_attributes(record)
                // The buffer may hold the only copy that a reader has left.
                && !self.files.opens.is_open(file.fid, self.ctx.rt.now())
        };
        // While the BFS is replaced, the right one may still be mounted again.
        if !file.record().is_some_and(|record| is_due(&record)) || self.check_bfs().await.is_err() {
            return Ok(());
        }
        let _lock = self.files.records.lock(file.fid).await;
        let Some(record) = file.record().filter(is_due) else { return Ok(()) };
        self.files.records.purge(&record, file.fid).await?;
        if record.rare().pinned {
            let (tenure, unpin) = (Some(file.tenure.1), FileChange::SetPinned { pinned: false });
            self.files.records.change_within(&file.partition, tenure, file.fid, unpin).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bb_context::pacing::time_on_shards;

    use super::*;

    #[test]
    fn scan_rate_holds_with_one_and_four_shards() {
        for shards in [1, 4] {
            let pacing = Pacing::default();
            let took = time_on_shards(shards, async |rt| {
                let scan = ScanState::new(&pacing, shards);
                for _ in 0..60 / shards {
                    scan.pay(rt, 100, &mut Pass::default()).await;
                }
            });
            assert_eq!(took + BURST, Duration::from_secs(30));
            let waited = pacing.waited().into_iter().find(|waited| !waited.time.is_zero()).unwrap();
            assert_eq!((waited.limit, waited.time), ("stranded_scan", took * shards));
        }
    }
}
