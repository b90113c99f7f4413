//! Counts the pinned files of a shard, for the status and for the limits on pins.
//!
//! Only a file's record knows the pin, and only its regions know the bytes. The count therefore
//! visits the pinned files, and runs only while there are any.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_files::{FileContext, FileService};
use bb_partition::Partition;
use bb_partition::file::FileRecord;
use bb_proto::meta::{RegionName, RegionSlices};
use bb_proto::needs::PinnedSpace;
use bb_proto::pins::Pins;
use bb_proto::{Failure, Fid, Kind, RegionIndex};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;

use crate::Partitions;

/// How long a status request waits for the count. It then reports the previous result.
const COUNT_WAIT: Duration = Duration::from_millis(200);
/// The pause per request after a count, which limits a node to 10,000 requests per second.
const REGION_COST: Duration = Duration::from_micros(100);
/// A count of up to this cost is repeated for every status.
const FREE_COST: Duration = Duration::from_millis(100);

/// A pinned file, as of its last count.
#[derive(Clone, Copy)]
pub(crate) struct PinnedFile {
    /// The owner, against whose limit it counts.
    pub uid: u32,
    pub bytes: Pins,
    /// It had less data at the count before.
    pub has_grown: bool,
    /// The number of the last count that keeps the entry.
    count: u64,
}

/// The last count of a shard's pinned bytes.
pub(crate) struct PinnedCount {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    files: Rc<FileService>,
    bytes: Cell<u64>,
    space: RefCell<PinnedSpace>,
    pinned: RefCell<BTreeMap<Fid, PinnedFile>>,
    /// The sums of `pinned`.
    users: RefCell<BTreeMap<u32, Pins>>,
    /// The number of counts that have begun.
    counts: Cell<u64>,
    is_running: Cell<bool>,
    not_before: Cell<Instant>,
    ended: Notify,
}

impl PinnedCount {
    pub(crate) fn new(
        ctx: FileContext,
        partitions: Rc<dyn Partitions>,
        files: Rc<FileService>,
    ) -> Rc<Self> {
        Rc::new(Self {
            ctx,
            partitions,
            files,
            bytes: Cell::default(),
            space: RefCell::default(),
            pinned: RefCell::default(),
            users: RefCell::default(),
            counts: Cell::default(),
            is_running: Cell::default(),
            not_before: Cell::default(),
            ended: Notify::new(),
        })
    }

    /// The bytes of the pinned files whose records this node serves.
    pub(crate) async fn bytes(self: &Rc<Self>) -> u64 {
        let rt = &self.ctx.rt;
        let has_pin =
            |partition: &Rc<Partition>| partition.state().files.next_pinned(None).is_some();
        if !self.partitions.all().iter().any(has_pin) && self.pinned.borrow().is_empty() {
            self.space.take();
            return 0;
        }
        if rt.now() >= self.not_before.get() && !self.is_running.replace(true) {
            let this = self.clone();
            let ended = self.ended.notified();
            rt.spawn(async move { this.count_pinned().await });
            let _ = rt.timeout(COUNT_WAIT, ended).await;
        }
        self.bytes.get()
    }

    /// Their device space by slice, as of the last status.
    pub(crate) fn space(&self) -> PinnedSpace {
        self.space.borrow().clone()
    }

    /// The pins of each user.
    pub(crate) fn users(&self) -> BTreeMap<u32, Pins> {
        self.users.borrow().clone()
    }

    /// The pinned files of a user.
    pub(crate) fn files_of(&self, uid: u32) -> Vec<(Fid, PinnedFile)> {
        let pinned = self.pinned.borrow();
        pinned.iter().filter(|(_, file)| file.uid == uid).map(|(fid, file)| (*fid, *file)).collect()
    }

    pub(crate) fn has(&self, fid: Fid) -> bool {
        self.pinned.borrow().contains_key(&fid)
    }

    /// The owner of a file. The record of a file in a write-back tree lacks it.
    pub(crate) async fn owner_of(&self, record: &FileRecord) -> Result<u32, Failure> {
        if let Some(owner) = record.owner {
            return Ok(owner.uid);
        }
        let found = self.ctx.bfs.stat(&self.files.records.bfs_handle(&record.key)).await;
        Ok(found.map_err(|error| crate::error::from_bfs(&error, "stat"))?.uid)
    }

    /// Enters a file whose pin is about to be logged. A count that begins before that must keep it.
    pub(crate) fn add(&self, fid: Fid, uid: u32, size: u64) {
        let bytes = Pins { charged_bytes: size, buffered_bytes: 0 };
        self.set(
            fid,
            Some(PinnedFile { uid, bytes, has_grown: false, count: self.counts.get() + 1 }),
        );
    }

    /// Replaces or removes the entry of a file.
    pub(crate) fn set(&self, fid: Fid, new: Option<PinnedFile>) {
        let mut users = self.users.borrow_mut();
        if let Some(old) = self.pinned.borrow_mut().remove(&fid) {
            let sum = users.entry(old.uid).or_default();
            sum.charged_bytes -= old.bytes.charged_bytes;
            sum.buffered_bytes -= old.bytes.buffered_bytes;
            if *sum == Pins::default() {
                users.remove(&old.uid);
            }
        }
        if let Some(new) = new {
            let sum = users.entry(new.uid).or_default();
            sum.charged_bytes += new.bytes.charged_bytes;
            sum.buffered_bytes += new.bytes.buffered_bytes;
            self.pinned.borrow_mut().insert(fid, new);
        }
    }

    async fn note_counted(&self, fid: Fid, record: &FileRecord, buffered_bytes: u64) {
        let known = self.pinned.borrow().get(&fid).copied();
        let uid = match known.filter(|_| record.owner.is_none()) {
            Some(known) => known.uid,
            None => self.owner_of(record).await.unwrap_or(0),
        };
        // Sparse files must not overflow the sums.
        let charged_bytes = record.size.max(buffered_bytes).min(self.ctx.shared.map().raw_bytes());
        let file = PinnedFile {
            uid,
            bytes: Pins { charged_bytes, buffered_bytes },
            has_grown: known.is_some_and(|known| buffered_bytes > known.bytes.buffered_bytes),
            count: self.counts.get(),
        };
        self.set(fid, Some(file));
    }

    async fn count_pinned(&self) {
        self.counts.update(|counts| counts + 1);
        let has_slices = self.ctx.shared.map().has_named_slices();
        let mut space = PinnedSpace::default();
        let requests = 1 + u32::from(has_slices);
        let mut bytes = 0;
        let mut cost = Duration::ZERO;
        for partition in self.partitions.all() {
            let mut after = None;
            loop {
                after = partition.state().files.next_pinned(after);
                let Some((fid, record)) = after.and_then(|fid| Some((fid, partition.file(fid)?)))
                else {
                    break;
                };
                cost +=
                    REGION_COST * requests * record.runs.iter().map(|run| run.regions).sum::<u32>();
                // A file with an unavailable region is left out.
                let held = self.files.records.count(fid, &record).await.unwrap_or_default();
                let buffered_bytes = held.dirty + held.pending + held.clean + held.deletable;
                bytes += buffered_bytes;
                self.note_counted(fid, &record, buffered_bytes).await;
                if has_slices && held.fragments > 0 {
                    let name =
                        |region: RegionIndex| RegionName { fid: fid.into(), region: region.0 };
                    let add = |one: RegionSlices| space.include(one.bytes);
                    let ctx = &self.ctx;
                    let regions = record.regions();
                    let _ = ctx.call_regions(Kind::RegionSlices, fid, regions, name, add).await;
                }
            }
        }
        let is_gone = |(_, file): &(&Fid, &PinnedFile)| file.count < self.counts.get();
        let gone: Vec<Fid> =
            self.pinned.borrow().iter().filter(is_gone).map(|(fid, _)| *fid).collect();
        gone.into_iter().for_each(|fid| self.set(fid, None));
        self.bytes.set(bytes);
        self.space.replace(space);
        self.not_before.set(self.ctx.rt.now() + cost.saturating_sub(FREE_COST));
        let was_running = self.is_running.replace(false);
        assert!(was_running, "one count of the pinned bytes runs at a time");
        self.ended.notify_all();
    }
}
