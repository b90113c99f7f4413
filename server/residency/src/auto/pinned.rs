//! Counts the buffered bytes of pinned files, for the status.
//!
//! Only a file's record knows the pin, and only its regions know the bytes. The count therefore
//! visits the pinned files, and runs only when a status is requested.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_files::{FileContext, FileService};
use bb_partition::Partition;
use bb_proto::meta::{RegionName, RegionSlices};
use bb_proto::needs::PinnedSpace;
use bb_proto::{Kind, RegionIndex};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;

use crate::Partitions;

/// How long a status request waits for the count. It then reports the previous result.
const COUNT_WAIT: Duration = Duration::from_millis(200);
/// The pause per request after a count, which limits a node to 10,000 requests per second.
const REGION_COST: Duration = Duration::from_micros(100);
/// A count of up to this cost is repeated for every status.
const FREE_COST: Duration = Duration::from_millis(100);

/// The last count of a shard's pinned bytes.
pub(crate) struct PinnedCount {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    files: Rc<FileService>,
    bytes: Cell<u64>,
    space: RefCell<PinnedSpace>,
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
            is_running: Cell::default(),
            not_before: Cell::default(),
            ended: Notify::new(),
        })
    }

    /// The bytes of the pinned files whose records this node serves.
    pub(super) async fn bytes(self: &Rc<Self>) -> u64 {
        let rt = &self.ctx.rt;
        let has_pin =
            |partition: &Rc<Partition>| partition.state().files.next_pinned(None).is_some();
        if !self.partitions.all().iter().any(has_pin) {
            self.space.take();
            return 0;
        }
        if rt.now() >= self.not_before.get() && !self.is_running.replace(true) {
            let (this, ended) = (self.clone(), self.ended.notified());
            rt.spawn(async move { this.count_pinned().await });
            let _ = rt.timeout(COUNT_WAIT, ended).await;
        }
        self.bytes.get()
    }

    /// Their device space by slice, as of the last status.
    pub(crate) fn space(&self) -> PinnedSpace {
        self.space.borrow().clone()
    }

    async fn count_pinned(&self) {
        let has_slices = self.ctx.shared.map().has_named_slices();
        let (mut space, requests) = (PinnedSpace::default(), 1 + u32::from(has_slices));
        let (mut bytes, mut cost) = (0, Duration::ZERO);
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
                bytes += held.dirty + held.pending + held.clean + held.deletable;
                if has_slices && held.fragments > 0 {
                    let name =
                        |region: RegionIndex| RegionName { fid: fid.into(), region: region.0 };
                    let add = |one: RegionSlices| space.include(one.bytes);
                    let (ctx, regions) = (&self.ctx, record.regions());
                    let _ = ctx.call_regions(Kind::RegionSlices, fid, regions, name, add).await;
                }
            }
        }
        self.bytes.set(bytes);
        self.space.replace(space);
        self.not_before.set(self.ctx.rt.now() + cost.saturating_sub(FREE_COST));
        let was_running = self.is_running.replace(false);
        assert!(was_running, "one count of the pinned bytes runs at a time");
        self.ended.notify_all();
    }
}
