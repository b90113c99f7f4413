//! Keeps pinned data within the limits on data that cannot be evicted. See decision 79.
//!
//! | module | purpose |
//! |---|---|
//! | `count` | the pinned files of a shard |
//! | `ledger` | the sums of all shards, on the primary of one partition |
//!
//! This module admits new pins, reports to the ledger, and evicts the data that exceeds a limit.

mod count;
mod ledger;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_files::{FileContext, FileService};
use bb_partition::file::{FileChange, FileMutation, FileRecord};
use bb_partition::region::mutation::Range;
use bb_partition::{Mutation, Partition};
use bb_proto::meta::Residency;
use bb_proto::pins::{LEDGER_PARTITION, PinReply, PinReport, Pins, ReleasePins, Released};
use bb_proto::{Failure, Fid, Kind, RegionIndex, ServiceClass};
use bb_runtime::sync::Semaphore;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};

use self::count::{PinnedCount, PinnedFile};
use self::ledger::PinLedger;
pub use self::ledger::{Room, room_of};
use crate::file_jobs::{FileJob, Origin};
use crate::{Partitions, ResidencyService};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Files that have not grown are evicted only after this many reports with an excess. Until then,
/// another shard may remove it by evicting the files that have caused it.
const PATIENT_REPORTS: u32 = 5;
const EVICTIONS_IN_FLIGHT: usize = 16;
/// One request releases at most this many pins in each partition.
const RELEASES_MAX: usize = 256;

/// A shard's part in the limits on pins.
pub(crate) struct PinLimits {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    pub count: Rc<PinnedCount>,
    pub ledger: PinLedger,
    /// Orders the shard's reports, each of which replaces the one before.
    turn: Semaphore,
    /// The number of consecutive reports with an excess, by user.
    excesses: RefCell<BTreeMap<u32, u32>>,
    /// The users whose files are being evicted.
    evicting: RefCell<std::collections::BTreeSet<u32>>,
}

impl PinLimits {
    pub(crate) fn new(
        ctx: FileContext,
        partitions: Rc<dyn Partitions>,
        files: Rc<FileService>,
    ) -> Self {
        Self {
            count: PinnedCount::new(ctx.clone(), partitions.clone(), files),
            ledger: PinLedger::new(ctx.clone()),
            turn: Semaphore::new(1),
            excesses: RefCell::default(),
            evicting: RefCell::default(),
            ctx,
            partitions,
        }
    }

    /// A cluster with one user needs no limits.
    fn apply(&self) -> bool {
        self.ctx.shared.annex().has_format_24() && !self.ctx.bfs.is_single_user()
    }

    /// The caller has the turn.
    async fn report(&self, uid: Option<u32>, new_bytes: u64) -> Result<PinReply, Failure> {
        let shared = &self.ctx.shared;
        let users = self.count.users();
        let report =
            PinReport { node: shared.node.0, shard: shared.shard.index, users, uid, new_bytes };
        self.ctx.call(Kind::Pins, LEDGER_PARTITION, &report).await
    }

    /// Reserves the room for a new pin.
    ///
    /// # Errors
    /// `ENOSPC` with the figures, if the file does not fit, and `EINVAL` if it can be evicted.
    pub(crate) async fn admit(&self, fid: Fid, record: &FileRecord) -> Result<(), Failure> {
        if self.ctx.shared.annex().scratch_of(fid).is_some_and(|settings| settings.evicts) {
            return Err(Failure::errno(
                libc::EINVAL,
                "a pin cannot stop its scratch directory from evicting it",
            ));
        }
        if !self.apply() || record.rare().pinned || record.key.is_scratch() {
            return Ok(());
        }
        let uid = self.count.owner_of(record).await?;
        let _turn = self.turn.acquire(1).await;
        if !self.count.has(fid) {
            if record.size > 0 {
                self.report(Some(uid), record.size).await?;
            }
            self.count.add(fid, uid, record.size);
        }
        Ok(())
    }

    /// Frees the room of a pin that is about to end.
    pub(crate) async fn forget(&self, fid: Fid) {
        if self.apply() && self.count.has(fid) {
            let _turn = self.turn.acquire(1).await;
            self.count.set(fid, None);
            // The periodic report makes up for a failure.
            let _ = self.ctx.rt.timeout(REPORT_INTERVAL, self.report(None, 0)).await;
        }
    }

    /// Handles `Kind::ReleasePins`.
    pub(crate) async fn release(&self, request: ReleasePins) -> Result<Released, Failure> {
        let release =
            async |partition: &Rc<Partition>| self.release_in(partition, request.uid).await;
        let released = try_join_all(self.partitions.all().iter().map(release)).await?;
        if self.apply() {
            let _turn = self.turn.acquire(1).await;
            self.report(None, 0).await?;
        }
        Ok(Released::sum(released))
    }

    async fn release_in(&self, partition: &Rc<Partition>, uid: u32) -> Result<Released, Failure> {
        let mut released = Released::default();
        let mut chosen = Vec::new();
        let mut after = None;
        while chosen.len() < RELEASES_MAX {
            after = partition.state().files.next_pinned(after);
            let Some((fid, record)) = after.and_then(|fid| Some((fid, partition.file(fid)?)))
            else {
                released.finished_partitions = 1;
                break;
            };
            if self.count.owner_of(&record).await == Ok(uid) {
                released.files += 1;
                released.bytes = released.bytes.saturating_add(record.size);
                chosen.push(fid);
            }
            self.ctx.rt.yield_now().await;
        }
        let unpin = async |fid| {
            let change = FileChange::SetPinned { pinned: false };
            partition
                .submit(ServiceClass::Reclaim, Mutation::File(FileMutation { fid, change }))
                .await?;
            self.count.set(fid, None);
            Ok::<_, Failure>(())
        };
        try_join_all(chosen.into_iter().map(unpin)).await?;
        Ok(released)
    }

    /// The files whose eviction removes a user's excess. Those that are growing come first.
    fn choose(&self, uid: u32, mut excess_bytes: u64, is_patient: bool) -> Vec<(Fid, PinnedFile)> {
        let mut files = self.count.files_of(uid);
        files.retain(|(_, file)| file.bytes.buffered_bytes > 0 && (file.has_grown || !is_patient));
        files.sort_by_key(|(_, file)| {
            std::cmp::Reverse((file.has_grown, file.bytes.buffered_bytes))
        });
        files.retain(|(_, file)| {
            let is_needed = excess_bytes > 0;
            excess_bytes = excess_bytes.saturating_sub(file.bytes.buffered_bytes);
            is_needed
        });
        files
    }
}

impl ResidencyService {
    /// Reports the shard's pins for as long as it runs, and evicts the excess.
    pub(crate) async fn enforce_pin_limits(self: Rc<Self>) {
        let pins = &self.pins;
        let mut has_reported_pins = false;
        loop {
            self.ctx.rt.sleep(REPORT_INTERVAL).await;
            if !pins.apply() {
                continue;
            }
            pins.count.bytes().await;
            let has_pins = !pins.count.users().is_empty();
            if !has_pins && !has_reported_pins {
                continue;
            }
            let turn = pins.turn.acquire(1).await;
            let Ok(reply) = pins.report(None, 0).await else { continue };
            drop(turn);
            has_reported_pins = has_pins;
            let mut before = pins.excesses.take();
            for (uid, excess_bytes) in reply.excess_bytes {
                let reports = before.remove(&uid).unwrap_or(0) + 1;
                pins.excesses.borrow_mut().insert(uid, reports);
                let files = pins.choose(uid, excess_bytes, reports <= PATIENT_REPORTS);
                if !files.is_empty() && pins.evicting.borrow_mut().insert(uid) {
                    self.ctx.rt.spawn(Box::pin(self.clone().evict_pinned(uid, files)));
                }
            }
        }
    }

    async fn evict_pinned(self: Rc<Self>, uid: u32, files: Vec<(Fid, PinnedFile)>) {
        tracing::info!(
            uid,
            files = files.len(),
            "syncing and purging pinned files beyond the limit"
        );
        let evict = async |(fid, file): (Fid, PinnedFile)| match self.sync_and_purge(fid).await {
            Ok(()) => {
                let mut evicted = file;
                evicted.bytes = Pins { buffered_bytes: 0, ..file.bytes };
                self.pins.count.set(fid, Some(evicted));
            }
            Err(failure) => {
                tracing::debug!(%fid, %failure, "cannot evict a pinned file; will retry");
            }
        };
        stream::iter(files).for_each_concurrent(EVICTIONS_IN_FLIGHT, evict).await;
        self.pins.evicting.borrow_mut().remove(&uid);
        self.pins.excesses.borrow_mut().remove(&uid);
    }

    /// A purge drops only clean data, and the file keeps its pin.
    async fn sync_and_purge(&self, fid: Fid) -> Result<(), Failure> {
        let partition = self.partitions.get(self.ctx.partition_of(fid, RegionIndex(0)));
        let Some(partition) = partition else { return Ok(()) };
        let Some(record) = partition.file(fid) else { return Ok(()) };
        // A writer that has not closed the file may not have reported its size.
        if record.rare().truncating.is_none() {
            self.files.records.raise_to_regions(&partition, fid, &record).await?;
        }
        for residency in [Residency::Sync, Residency::Purge] {
            let mut job =
                FileJob::new(self.queue.new_op(), fid, partition.clone(), residency, Range::ALL);
            job.origin = Origin::Flush;
            self.queue.submit(&self.runner, job).result().await?;
        }
        Ok(())
    }
}
