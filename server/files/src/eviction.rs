//! Removes the metadata of files that have no data in the buffer.
//!
//! A client whose session has expired can still commit to a file that no one seems to have open. If
//! the record were removed meanwhile, no sync would find that data. An eviction therefore has three
//! steps:
//!
//! 1. The primary notes the attempt. An open, or a region that fetches the file's state in order to
//!    open, cancels it.
//! 2. Each region in another partition removes itself. It refuses if it is in use or is opening.
//! 3. Unless the attempt was cancelled, one mutation removes the record and the regions in its own
//!    partition. That mutation checks again that they are unused.
//!
//! Nothing needs undoing after a failure, because a commit opens a missing region again.
//!
//! The last close and the end of a residency operation start an eviction. A periodic sweep finds
//! the records that those events missed. Files that were only read are evicted in batches.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_context::pacing::Pacing;
use bb_partition::file::{FileChange, FileRecord, quarantine};
use bb_partition::{Partition, PartitionState};
use bb_proto::meta::{Attributes, BfsHandle, RegionName};
use bb_proto::{Code, Failure, Fid, Kind, RegionIndex, Tick, TruncateEpoch};
use bb_runtime::limiter::Rate;
use bb_runtime::sync::Semaphore;
use bb_runtime::{Instant, Rt};

use super::context::{FileContext, to_failure};
use super::opens::Opens;
use super::records::Records;

/// Maximum number of evictions in flight per shard. Each waits for one or two log writes.
const EVICTIONS_IN_FLIGHT: u64 = 64;
/// How long the records of files that were only read are collected, so that their evictions share
/// log writes. A file that is opened again meanwhile needs no new record.
const READ_BATCH_DELAY: Duration = Duration::from_secs(2);
/// A shard's batch starts early at this many files, which bounds its use of the metadata budget.
const READ_BATCH_MAX: usize = 256;
/// Interval between the sweeps of a partition.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The number of records that a sweep examines without yielding.
pub(super) const SWEEP_BATCH: usize = 1_000;
const SWEPT_RECORDS_PER_NODE: Rate = Rate::per_second(20_000);
/// A record recognizes duplicates of its truncates, so it is kept for longer than they are retried.
const TRUNCATE_RETENTION: Duration = Duration::from_secs(90);
/// Time until the sweep retries a file whose regions in other partitions were in use.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The size of the table of recent evictions. A collision costs one stat.
const EVICTION_HASHES: usize = 4_096;
/// How far a primary's tick may be behind that of a client. It renews its lease more often.
const TICK_LAG_MAX: u64 = 4;

/// The progress of an eviction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    EvictingRegions,
    Cancelled,
    RemovingRecord,
}

/// The files that a sweep found unused, with their epoch and the time at which to evict them.
type Candidates = BTreeMap<Fid, (TruncateEpoch, Instant)>;

/// Decides when the records of a shard's files are removed.
pub struct Evictions {
    ctx: FileContext,
    records: Rc<Records>,
    opens: Rc<Opens>,
    attempts: RefCell<BTreeMap<Fid, Attempt>>,
    /// The number of holds on each file.
    holds: RefCell<BTreeMap<Fid, usize>>,
    /// Files whose record this node created during the current grace period. No client can have an
    /// open of them to reclaim.
    created_in_grace: RefCell<BTreeSet<Fid>>,
    /// For each hash of a file id, the last tick at which a record that was needed was removed.
    evicted_at: Box<[Cell<Tick>]>,
    /// The last tick at which this node became the primary of a partition.
    took_over_at: Cell<Tick>,
    /// The closed files that were only read, and wait for their batch.
    read_batch: RefCell<BTreeMap<Fid, Weak<Partition>>>,
    has_batch_timer: Cell<bool>,
    permits: Semaphore,
    sweep_turn: Semaphore,
}

impl Evictions {
    pub(crate) fn new(ctx: FileContext, records: Rc<Records>, opens: Rc<Opens>) -> Rc<Self> {
        Rc::new(Self {
            ctx,
            records,
            opens,
            attempts: RefCell::default(),
            holds: RefCell::default(),
            created_in_grace: RefCell::default(),
            evicted_at: vec![Cell::default(); EVICTION_HASHES].into(),
            took_over_at: Cell::default(),
            read_batch: RefCell::default(),
            has_batch_timer: Cell::new(false),
            permits: Semaphore::new(EVICTIONS_IN_FLIGHT),
            sweep_turn: Semaphore::new(1),
        })
    }

    /// Cancels a file's eviction. Returns false if it is too late for that.
    pub(crate) fn cancel(&self, fid: Fid) -> bool {
        match self.attempts.borrow_mut().get_mut(&fid) {
            Some(Attempt::RemovingRecord) => return false,
            Some(attempt) => *attempt = Attempt::Cancelled,
            None => {}
        }
        true
    }

    /// Notes that a record was created during the grace period.
    pub(crate) fn note_created_in_grace(&self, fid: Fid) {
        self.created_in_grace.borrow_mut().insert(fid);
    }

    /// Subjects the files that `which` selects to a new grace period.
    pub(crate) fn begin_grace(&self, which: impl Fn(Fid) -> bool, now: Tick) {
        self.created_in_grace.borrow_mut().retain(|fid| !which(*fid));
        self.took_over_at.set(now);
    }

    /// Notes that the record of a deleted file is being dropped, or that the file's mode has changed. See
    /// [`Self::stat_if_evicted`].
    pub(crate) fn note_drop(&self, fid: Fid, now: Tick) {
        self.evicted_at(fid).set(now);
    }

    fn evicted_at(&self, fid: Fid) -> &Cell<Tick> {
        &self.evicted_at[usize::try_from(fid.0 % EVICTION_HASHES as u128).unwrap_or_default()]
    }

    /// Keeps a file's record for an operation that may outlive the client's open.
    pub fn hold(self: &Rc<Self>, partition: &Rc<Partition>, fid: Fid) -> FileHold {
        self.cancel(fid);
        *self.holds.borrow_mut().entry(fid).or_default() += 1;
        FileHold { evictions: Rc::downgrade(self), partition: partition.clone(), fid }
    }

    /// Cancels the eviction of a file, because one of its regions is about to open.
    ///
    /// # Errors
    /// [`Code::Busy`] if the record is being removed.
    pub(crate) fn keep_for_region(&self, partition: &Partition, fid: Fid) -> Result<(), Failure> {
        if self.cancel(fid) && !partition.has_pending_removal(fid) {
            return Ok(());
        }
        Err(Failure::new(Code::Busy, "the file's record is being removed"))
    }

    /// For a file without a record: reads its attributes again if it may have been evicted since `tick`.
    /// A stamp that a request carries from that time could predate a sync or truncate.
    ///
    /// Fails with [`Code::StaleFile`] if the file was deleted. Its stamp lacks the dropped data.
    pub(crate) async fn stat_if_evicted(
        &self,
        fid: Fid,
        bfs_handle: &BfsHandle,
        tick: Tick,
    ) -> Result<Option<Attributes>, Failure> {
        let last = self.evicted_at(fid).get().max(self.took_over_at.get());
        if tick.0 > last.0 + TICK_LAG_MAX {
            return Ok(None);
        }
        let found = self.ctx.retry_if_stale(|| self.ctx.bfs.stat(bfs_handle)).await;
        found.map(Some).map_err(|error| to_failure(&error))
    }

    /// Whether a client may have an open of the file that it has not yet reported to this node.
    pub(crate) fn may_be_reclaimed(&self, fid: Fid) -> bool {
        self.ctx.rt.now() < self.opens.grace_until()
            && !self.created_in_grace.borrow().contains(&fid)
    }

    /// True if nothing on this node needs the record.
    fn is_unused(&self, state: &PartitionState, fid: Fid, record: &FileRecord) -> bool {
        let lifts_quarantine =
            || record.was_emptied() && quarantine::applies(&self.ctx.shared.map(), state.id());
        record.is_idle_except_for_note()
            && !lifts_quarantine()
            && state.regions.are_unused(fid)
            && !self.opens.is_known(fid)
            && !self.may_be_reclaimed(fid)
            && !self.holds.borrow().contains_key(&fid)
    }

    /// Starts the eviction of a file if it is unused. A truncated file is left to the sweep.
    pub(crate) fn evict_if_unused(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        record: &FileRecord,
    ) {
        if !record.was_truncated() && self.is_unused(&partition.state(), fid, record) {
            self.spawn_eviction(partition, fid, record.epoch);
        }
    }

    /// Like [`Self::evict_if_unused`], but a file that was only read joins the next batch.
    pub(crate) fn evict_after_close(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        record: &FileRecord,
    ) {
        // A writer's open records the path.
        if !record.is_redundant() || record.path.is_some() {
            return self.evict_if_unused(partition, fid, record);
        }
        self.read_batch.borrow_mut().insert(fid, Rc::downgrade(partition));
        if self.read_batch.borrow().len() >= READ_BATCH_MAX {
            self.evict_read_batch();
        } else if !self.has_batch_timer.replace(true) {
            let (this, rt) = (Rc::downgrade(self), self.ctx.rt.clone());
            self.ctx.rt.spawn(async move {
                rt.sleep(READ_BATCH_DELAY).await;
                let Some(this) = this.upgrade() else { return };
                let had_timer = this.has_batch_timer.replace(false);
                assert!(had_timer, "a shard has one timer for its read batch");
                this.evict_read_batch();
            });
        }
    }

    fn evict_read_batch(self: &Rc<Self>) {
        for (fid, partition) in self.read_batch.take() {
            if let Some(partition) = partition.upgrade().filter(|partition| partition.serves())
                && let Some(record) = self.records.record(&partition, fid)
            {
                self.evict_if_unused(&partition, fid, &record);
            }
        }
    }

    fn spawn_eviction(self: &Rc<Self>, partition: &Rc<Partition>, fid: Fid, epoch: TruncateEpoch) {
        let (this, partition) = (self.clone(), partition.clone());
        self.ctx.rt.spawn(async move {
            let _permit = this.permits.acquire(1).await;
            if this.attempts.borrow().contains_key(&fid) {
                return;
            }
            this.attempts.borrow_mut().insert(fid, Attempt::EvictingRegions);
            if let Err(failure) = this.evict(&partition, fid, epoch).await {
                tracing::debug!(%fid, %failure, "did not evict a file; the sweep will retry");
            }
            let attempt = this.attempts.borrow_mut().remove(&fid);
            assert!(attempt.is_some(), "only its own task ends an eviction");
        });
    }

    /// Evicts a file if it is still unused and at `epoch`.
    async fn evict(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        epoch: TruncateEpoch,
    ) -> Result<(), Failure> {
        let tenure = partition.tenure();
        let unused = || {
            self.records.record(partition, fid).filter(|record| {
                record.epoch == epoch && self.is_unused(&partition.state(), fid, record)
            })
        };
        let Some(record) = unused() else { return Ok(()) };
        let is_remote =
            |region: &RegionIndex| self.ctx.partition_of(fid, *region) != partition.id();
        let name = |region: RegionIndex| RegionName { fid: fid.into(), region: region.0 };
        let remote = record.regions().filter(is_remote);
        self.ctx.notify_regions(Kind::RegionEvict, fid, remote, name).await?;
        let _lock = self.records.lock(fid).await;
        if unused().is_none_or(|now| now.runs != record.runs) {
            return Ok(());
        }
        let before = self.attempts.borrow_mut().insert(fid, Attempt::RemovingRecord);
        assert!(
            matches!(before, Some(Attempt::EvictingRegions | Attempt::Cancelled)),
            "an eviction removes the record once, after the regions"
        );
        if before != Some(Attempt::EvictingRegions) {
            return Ok(());
        }
        // No data is left for the note to protect.
        if let Some(op) = record.failure_note() {
            self.records.change_within(partition, tenure, fid, FileChange::Dequeue { op }).await?;
        }
        self.records.retire_ctime(fid, &record);
        if !record.is_redundant() || !record.rare().truncates.is_empty() {
            self.evicted_at(fid).set(self.ctx.shared.tick());
        }
        if record.is_redundant() {
            // This is the close of every file that was only read through, so do not wait for the
            // log.
            self.records.change_no_wait(partition, fid, FileChange::Evict).await?;
        } else {
            self.records
                .change_within(partition, tenure, fid, FileChange::EvictWithRegions)
                .await?;
            // The record answered requests until now.
            self.evicted_at(fid).set(self.ctx.shared.tick());
        }
        self.forget(fid, &self.records.bfs_handle(&record.key)).await;
        Ok(())
    }

    /// Releases what remains of a file after its record was removed.
    pub(crate) async fn forget(&self, fid: Fid, bfs_handle: &BfsHandle) {
        self.created_in_grace.borrow_mut().remove(&fid);
        if let Err(error) = self.ctx.bfs.forget(bfs_handle).await {
            tracing::debug!(%fid, %error, "cannot remove the location hint of a file");
        }
    }

    /// Sweeps a partition periodically until this node's tenure ends.
    pub(crate) fn start_sweep(self: &Rc<Self>, partition: &Rc<Partition>) {
        let Some(tenure) = partition.tenure() else { return };
        let (this, partition) = (Rc::downgrade(self), Rc::downgrade(partition));
        let rt = self.ctx.rt.clone();
        self.ctx.rt.spawn(async move {
            let mut candidates = Candidates::new();
            loop {
                rt.sleep(SWEEP_INTERVAL).await;
                let (Some(this), Some(partition)) = (this.upgrade(), partition.upgrade()) else {
                    return;
                };
                if partition.tenure() != Some(tenure) {
                    return;
                }
                candidates = this.sweep(&partition, &candidates).await;
            }
        });
    }

    /// Evicts the unused files that are due, and returns all unused files.
    async fn sweep(self: &Rc<Self>, partition: &Rc<Partition>, before: &Candidates) -> Candidates {
        if self.ctx.rt.now() >= self.opens.grace_until() {
            self.created_in_grace.borrow_mut().clear();
        }
        let _turn = self.sweep_turn.acquire(1).await;
        let (mut candidates, mut last) = (Candidates::new(), None);
        loop {
            let (now, mut examined) = (self.ctx.rt.now(), 0_u32);
            {
                let state = partition.state();
                for (fid, record) in state.files.iter_after(last).take(SWEEP_BATCH) {
                    (last, examined) = (Some(fid), examined + 1);
                    if !self.is_unused(&state, fid, record) {
                        continue;
                    }
                    let mut due = match before.get(&fid) {
                        Some((epoch, due)) if *epoch == record.epoch => *due,
                        _ if !record.was_truncated() => now,
                        _ => now + TRUNCATE_RETENTION,
                    };
                    if due <= now {
                        self.spawn_eviction(partition, fid, record.epoch);
                        due = now + RETRY_DELAY;
                    }
                    candidates.insert(fid, (record.epoch, due));
                }
            }
            if examined == 0 {
                return candidates;
            }
            pace_sweep(&self.ctx.rt, self.ctx.shared.pacing(), examined).await;
        }
    }
}

/// Keeps a file's record from being evicted until it is dropped.
pub struct FileHold {
    evictions: Weak<Evictions>,
    partition: Rc<Partition>,
    fid: Fid,
}

impl FileHold {
    /// Releases the hold, and evicts the file if nothing else needs it.
    pub fn release(self) {
        let evictions = self.evictions.upgrade();
        let partition = self.partition.clone();
        let fid = self.fid;
        drop(self);
        if let (Some(evictions), Some(record)) = (evictions, partition.file(fid)) {
            evictions.evict_if_unused(&partition, fid, &record);
        }
    }
}

impl Drop for FileHold {
    fn drop(&mut self) {
        let Some(evictions) = self.evictions.upgrade() else { return };
        let mut holds = evictions.holds.borrow_mut();
        let count = holds.get_mut(&self.fid).expect("each hold is counted");
        *count -= 1;
        if *count == 0 {
            holds.remove(&self.fid);
        }
    }
}

pub(super) async fn pace_sweep(rt: &Rt, pacing: &Pacing, records: u32) {
    pacing.eviction_sweep.take(rt, rt.now(), SWEPT_RECORDS_PER_NODE.cost(records.into())).await;
}

#[cfg(test)]
mod tests {
    use bb_context::pacing::time_on_shards;

    use super::*;

    #[test]
    fn sweep_rate_holds_with_one_and_four_shards() {
        for shards in [1, 4] {
            let pacing = Pacing::default();
            let took = time_on_shards(shards, async |rt| {
                for _ in 0..40 / shards {
                    pace_sweep(rt, &pacing, 1_000).await;
                }
            });
            assert_eq!(took, Duration::from_secs(2));
        }
    }
}
