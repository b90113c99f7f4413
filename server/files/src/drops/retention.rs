//! Keeps the unsynced data of a replaced file recoverable for ten minutes.
//!
//! A tool that copies a file onto itself through its two paths replaces that data with the older
//! contents of the backing file. The session's primary reports each replacement that may be such a
//! copy. The file's drop then stops after it is logged, so the file is gone for all other purposes.
//! Its data is marked as clean, so that it is never synced and the engine can reclaim its space.
//!
//! `tar` removes a name before it creates it again, so the report can follow the removal. The drop of
//! any file with unsynced data is therefore *postponed* briefly. See decision 75.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_partition::Partition;
use bb_partition::file::record::Retention;
use bb_partition::file::{FileChange, FileRecord};
use bb_proto::meta::{FileOwner, FileRetain};
use bb_proto::{Failure, Fid, Tick};
use bb_runtime::{Instant, boxed};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt};

use super::Drops;
use crate::records::is_storable;

/// How long data stays recoverable, unless its space is needed.
pub(crate) const RETENTION_TIME: Duration = Duration::from_secs(600);
/// A name that is created again within this time after its removal counts as replaced.
pub const REPLACEMENT_WAIT: Duration = Duration::from_secs(2);
/// Drops that become due within this time share log writes.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Each drop waits for a log write.
const DROPS_IN_FLIGHT: usize = 256;

/// A drop that waits, and the tenure in which it began to.
struct WaitingDrop {
    partition: Weak<Partition>,
    tenure: Option<u64>,
    due: Instant,
}

/// The postponed and the retained drops of a shard. A new primary finds the retained ones in its
/// records.
#[derive(Default)]
pub(super) struct WaitingDrops {
    files: RefCell<BTreeMap<Fid, WaitingDrop>>,
    deadlines: RefCell<BTreeSet<(Instant, Fid)>>,
    has_task: Cell<bool>,
    /// The buffer is nearly full, and no automatic purge makes room.
    is_space_needed: Cell<bool>,
}

impl WaitingDrops {
    fn insert(&self, fid: Fid, waiting: WaitingDrop) {
        self.remove(fid);
        self.deadlines.borrow_mut().insert((waiting.due, fid));
        self.files.borrow_mut().insert(fid, waiting);
    }

    fn remove(&self, fid: Fid) -> Option<WaitingDrop> {
        let waiting = self.files.borrow_mut().remove(&fid)?;
        let had_deadline = self.deadlines.borrow_mut().remove(&(waiting.due, fid));
        assert!(had_deadline, "each waiting drop has a deadline");
        Some(waiting)
    }

    fn due_by(&self, time: Instant) -> Vec<Fid> {
        let deadlines = self.deadlines.borrow();
        deadlines.iter().take_while(|(due, _)| *due <= time).map(|(_, fid)| *fid).collect()
    }
}

impl Drops {
    pub(crate) async fn serve_retain(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        request: &FileRetain,
    ) -> Result<(), Failure> {
        let fid = Fid::from(request.fid);
        match request.owner {
            Some(owner) => self.retain(partition, fid, owner, &request.path).await,
            None => self.release(partition, fid).await,
        }
    }

    /// Keeps a file's data recoverable after its drop, if any of it is unsynced. `path` is the name
    /// that the file has lost.
    ///
    /// # Errors
    /// The error of a region or of the log.
    #[inline(never)]
    pub fn retain<'a>(
        self: &'a Rc<Self>,
        partition: &'a Rc<Partition>,
        fid: Fid,
        owner: FileOwner,
        path: &'a [u8],
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        boxed(|| async move {
            let _lock = self.records.lock(fid).await;
            let Some(record) = self.records.record(partition, fid) else { return Ok(()) };
            let is_dropping = record.rare().dropping;
            let is_too_late = is_dropping && !self.is_drop_waiting(partition, fid);
            let is_retained = record.retention_at(self.ctx.shared.tick()).is_some();
            if is_too_late || is_retained || !may_retain(&record) {
                return Ok(());
            }
            let counts = self.records.count(fid, &record).await?;
            if counts.dirty + counts.pending == 0 {
                return Ok(());
            }
            let bytes = counts.dirty + counts.pending + counts.clean + counts.deletable;
            self.log_retention(partition, fid, bytes, Some(owner), path).await?;
            tracing::debug!(%fid, bytes, "retaining the data of a replaced file");
            if is_dropping { self.continue_drop(partition, fid).await } else { Ok(()) }
        })
    }

    /// Keeps the data of a file recoverable that is removed after it was emptied, or while it is in
    /// conflict. A move onto the backing file has these steps. The caller holds the file lock.
    pub(super) async fn retain_diverged(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        record: &FileRecord,
    ) -> Result<(), Failure> {
        let counts = self.records.count(fid, record).await?;
        let bytes = counts.dirty + counts.pending + counts.clean + counts.deletable;
        self.log_retention(partition, fid, bytes, record.owner, b"").await
    }

    async fn log_retention(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        bytes: u64,
        owner: Option<FileOwner>,
        path: &[u8],
    ) -> Result<(), Failure> {
        assert!(self.records.is_locked(fid), "a retention needs the file lock");
        let until = Tick(self.ctx.shared.tick().0 + RETENTION_TIME.as_secs());
        let path = if is_storable(path) { path } else { b"" };
        let retain =
            FileChange::Retain { retention: Retention { until, bytes }, owner, path: path.into() };
        self.records.change(partition, fid, retain).await.map(drop)
    }

    /// Ends a file's retention, and completes its drop if that is waiting.
    ///
    /// # Errors
    /// The error of a region or of the log.
    #[inline(never)]
    pub fn release<'a>(
        self: &'a Rc<Self>,
        partition: &'a Rc<Partition>,
        fid: Fid,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        boxed(|| async move {
            let _lock = self.records.lock(fid).await;
            let Some(record) = self.records.record(partition, fid) else { return Ok(()) };
            if record.rare().retention.is_none() {
                return Ok(());
            }
            self.records.change(partition, fid, FileChange::Release).await?;
            if !record.rare().dropping {
                return Ok(());
            }
            self.waiting_drops.remove(fid);
            let dropped = self.drop_file(partition, fid, false).await;
            dropped.inspect_err(|_| self.finish_later(partition, fid))
        })
    }

    fn is_drop_waiting(&self, partition: &Partition, fid: Fid) -> bool {
        let files = self.waiting_drops.files.borrow();
        files.get(&fid).is_some_and(|waiting| waiting.tenure == partition.tenure())
    }

    /// Drops the regions and the record of a file whose drop is logged, unless its data must stay.
    /// The caller holds the file lock, and has removed any hidden link.
    pub(super) async fn continue_drop(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
    ) -> Result<(), Failure> {
        let Some(record) = self.records.record(partition, fid) else { return Ok(()) };
        assert!(record.rare().dropping, "a drop is logged before it touches the regions");
        let tick = self.ctx.shared.tick();
        // A file that was still open may have been truncated or purged since its replacement.
        if let Some(retention) = record.retention_at(tick)
            && self.records.count(fid, &record).await?.fragments > 0
        {
            self.records.mark_regions(fid, &record, false).await?;
            self.delay_drop(partition, fid, Duration::from_secs(retention.until.0 - tick.0));
        } else if !self.is_drop_waiting(partition, fid) {
            self.drop_regions(partition, fid, &record).await?;
        }
        Ok(())
    }

    pub(super) fn delay_drop(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        delay: Duration,
    ) {
        let due = self.ctx.rt.now() + delay;
        let waiting =
            WaitingDrop { partition: Rc::downgrade(partition), tenure: partition.tenure(), due };
        self.waiting_drops.insert(fid, waiting);
        if self.waiting_drops.has_task.replace(true) {
            return;
        }
        let service = Rc::downgrade(self);
        let rt = self.ctx.rt.clone();
        self.ctx.rt.spawn(async move {
            loop {
                rt.sleep(CHECK_INTERVAL).await;
                let Some(this) = service.upgrade() else { return };
                this.start_due_drops();
                if this.waiting_drops.files.borrow().is_empty() {
                    return this.waiting_drops.has_task.set(false);
                }
            }
        });
    }

    fn start_due_drops(self: &Rc<Self>) {
        let early = if self.is_space_needed() { RETENTION_TIME } else { Duration::ZERO };
        let due = self.waiting_drops.due_by(self.ctx.rt.now() + early);
        if !due.is_empty() {
            self.ctx.rt.spawn(self.clone().end_waits(due));
        }
    }

    /// Completes the postponed drops now, so that their data no longer counts as dirty.
    #[inline(never)]
    pub fn finish_postponed_drops(self: &Rc<Self>) -> LocalBoxFuture<'static, ()> {
        let due = self.waiting_drops.due_by(self.ctx.rt.now() + REPLACEMENT_WAIT);
        Box::pin(self.clone().end_waits(due))
    }

    fn end_waits(self: Rc<Self>, files: Vec<Fid>) -> impl Future<Output = ()> {
        let take = |fid| Some((fid, self.waiting_drops.remove(fid)?));
        let taken: Vec<(Fid, WaitingDrop)> = files.into_iter().filter_map(take).collect();
        async move {
            let end = |(fid, waiting)| self.end_wait(fid, waiting);
            stream::iter(taken).for_each_concurrent(DROPS_IN_FLIGHT, end).await;
        }
    }

    async fn end_wait(self: &Rc<Self>, fid: Fid, waiting: WaitingDrop) {
        let Some(partition) = waiting.partition.upgrade() else { return };
        // The next primary resumes the drop.
        let is_current = || waiting.tenure.is_some() && partition.tenure() == waiting.tenure;
        if self.is_space_needed() && is_current() {
            let _ = self.release(&partition, fid).await;
        }
        let _lock = self.records.lock(fid).await;
        let is_dropping =
            self.records.record(&partition, fid).is_some_and(|file| file.rare().dropping);
        if is_current() && is_dropping && self.continue_drop(&partition, fid).await.is_err() {
            self.finish_later(&partition, fid);
        }
    }

    /// Tells the service whether the buffer is nearly full although no automatic purge runs. It then
    /// retains nothing.
    pub fn set_space_needed(&self, is_needed: bool) {
        self.waiting_drops.is_space_needed.set(is_needed);
    }

    pub(crate) const fn is_space_needed(&self) -> bool {
        self.waiting_drops.is_space_needed.get()
    }
}

/// Whether the record may have data that a replacement would destroy.
pub(super) fn may_retain(record: &FileRecord) -> bool {
    !record.runs.is_empty() && record.may_have_unsynced_data()
}
