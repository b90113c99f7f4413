//! The region table of a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bb_proto::{Fid, RegionIndex, Tick, TruncateEpoch};

use super::fragment_map::{ExtentLocation, FragmentCounts};
use super::mutation::{Range, RegionId, RegionMutation, RegionOutcome, RegionRejection, Written};
use super::queues::{IN_USE_TICKS, Queue, Queues, Shelf, Standing, Work};
use super::{Region, WrittenFragment};
use crate::pg::{PgTable, RefChanges};

/// Memory of a fragment or placeholder: 16 bytes plus its share of leaf overhead and spare
/// capacity. `tests/metadata_bytes.rs` measures it.
pub const FRAGMENT_BYTES: u64 = 24;
/// Memory of a region without its fragments, including the extra spare capacity of a small leaf and
/// an entry in the queues.
const REGION_BYTES: u64 = 512;
/// Memory of a dropped region's tombstone.
const DROPPED_BYTES: u64 = 64;
/// The most files that wait for a refresh of their access time. Others get it at a later read.
pub(super) const ACCESSED_MAX: usize = 4_096;

/// The regions of a partition.
#[derive(Default, Debug)]
pub struct RegionTable {
    pub(crate) regions: BTreeMap<RegionId, Region>,
    /// Tombstones of dropped regions, with the tick of the drop. They stop a delayed commit from
    /// reopening a region, and stay until the horizon rejects every group sealed by then.
    pub(crate) dropped: BTreeMap<RegionId, Tick>,
    pub(crate) totals: FragmentCounts,
    pub(crate) unknown_bytes: u64,
    /// Regions with a truncate that is not known to be complete.
    pub(crate) truncating: BTreeSet<RegionId>,
    /// Regions with an unfinished sync or prestage.
    pub(super) with_intents: BTreeSet<RegionId>,
    queues: Queues,
    /// The files whose access time needs a refresh. Like the queues, they are not replicated.
    accessed: BTreeSet<Fid>,
    /// The bytes of the regions by the scratch directories that their file ids name.
    scratch: BTreeMap<u64, u64>,
}

/// Accounts for a change of a region's bytes, if its file's id names a scratch directory.
fn count_scratch(scratch: &mut BTreeMap<u64, u64>, fid: Fid, before: u64, after: u64) {
    let Some(tree) = fid.scratch_tree().filter(|_| before != after) else { return };
    let bytes = scratch.entry(tree).or_default();
    *bytes = *bytes + after - before;
    if *bytes == 0 {
        scratch.remove(&tree);
    }
}

impl RegionTable {
    /// A region, if it is open here.
    pub fn get(&self, id: RegionId) -> Option<&Region> {
        self.regions.get(&id)
    }

    /// All regions, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&RegionId, &Region)> {
        self.regions.iter()
    }

    /// The regions in order, starting with the one that contains `offset` of the file `fid`.
    pub fn iter_from(&self, fid: Fid, offset: u64) -> impl Iterator<Item = (&RegionId, &Region)> {
        let index = self.region_log2(fid).map_or(0, |log2| offset >> log2);
        let region = RegionIndex(u32::try_from(index).unwrap_or(u32::MAX));
        self.regions.range(RegionId { fid, region }..)
    }

    /// The regions that follow `after`, or all if it is `None`, in order.
    pub fn iter_after(
        &self,
        after: Option<RegionId>,
    ) -> impl Iterator<Item = (&RegionId, &Region)> {
        self.regions.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    /// Regions of a file that are open here, in order.
    pub fn of_file(&self, fid: Fid) -> impl Iterator<Item = RegionId> + '_ {
        let first = RegionId { fid, region: RegionIndex(0) };
        self.regions.range(first..).map(|(id, _)| *id).take_while(move |id| id.fid == fid)
    }

    /// True if all regions of a file that are open here are unused.
    pub fn are_unused(&self, fid: Fid) -> bool {
        let first = RegionId { fid, region: RegionIndex(0) };
        let mut regions = self.regions.range(first..).take_while(|(id, _)| id.fid == fid);
        regions.all(|(_, region)| region.is_unused())
    }

    /// Removes a region if it is unused. It leaves no tombstone, because the file still exists: the
    /// next commit opens the region again from the file's record.
    pub(crate) fn evict(&mut self, id: RegionId) -> RegionOutcome {
        if self.regions.get(&id).is_some_and(|region| !region.is_unused()) {
            return RegionOutcome::Rejected(RegionRejection::Overlap);
        }
        self.regions.remove(&id);
        RegionOutcome::Done
    }

    /// Bytes by state, over all regions.
    pub const fn totals(&self) -> FragmentCounts {
        self.totals
    }

    /// The bytes of one scratch directory.
    pub fn bytes_in_scratch(&self, tree: u64) -> u64 {
        self.scratch.get(&tree).copied().unwrap_or(0)
    }

    /// The bytes of all scratch directories, also of those that have just ended.
    pub fn scratch_bytes(&self, annex: &bb_cluster::Annex) -> u64 {
        // A tree's id is the epoch of its start.
        self.scratch.range(..=annex.epoch).map(|(_, bytes)| bytes).sum()
    }

    /// The size of the unknown ranges of all regions, in bytes.
    pub const fn unknown_bytes(&self) -> u64 {
        self.unknown_bytes
    }

    /// Accounted memory, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.totals.fragments * FRAGMENT_BYTES
            + self.regions.len() as u64 * REGION_BYTES
            + self.dropped.len() as u64 * DROPPED_BYTES
    }

    /// log2 of the region size of a file, if any region of it is open here.
    pub fn region_log2(&self, fid: Fid) -> Option<u8> {
        // Fast path: most files have only region 0 here, and a point lookup is cheaper than a
        // range.
        let first = RegionId { fid, region: RegionIndex(0) };
        if let Some(region) = self.regions.get(&first) {
            return Some(region.region_log2());
        }
        let next = self.regions.range(first..).next().filter(|(id, _)| id.fid == fid);
        next.map(|(_, region)| region.region_log2())
    }

    /// Whether the file has a tombstone here.
    pub fn is_dropped(&self, fid: Fid) -> bool {
        let first = RegionId { fid, region: RegionIndex(0) };
        self.dropped.range(first..).next().is_some_and(|(id, _)| id.fid == fid)
    }

    /// Regions with an unfinished truncate, in order.
    pub fn truncating(&self) -> impl Iterator<Item = RegionId> + '_ {
        self.truncating.iter().copied()
    }

    /// Regions with an unfinished sync or prestage, in order.
    pub fn with_intents(&self) -> impl Iterator<Item = &Region> {
        self.with_intents.iter().map(|id| &self.regions[id])
    }

    /// Modifies an open region and updates the totals.
    pub(crate) fn change<T>(
        &mut self,
        id: RegionId,
        change: impl FnOnce(&mut Region) -> T,
    ) -> Option<T> {
        let region = self.regions.get_mut(&id)?;
        let (before, standing) = (region.fragments.counts(), region.standing());
        self.unknown_bytes -= region.unknown_bytes();
        let had_intents = region.has_intents();
        let result = change(region);
        match (had_intents, region.has_intents()) {
            (false, true) => _ = self.with_intents.insert(id),
            (true, false) => _ = self.with_intents.remove(&id),
            _ => {}
        }
        self.unknown_bytes += region.unknown_bytes();
        if region.truncating().is_some() {
            self.truncating.insert(id);
        } else {
            self.truncating.remove(&id);
        }
        self.totals.replace(&before, &region.fragments.counts());
        count_scratch(&mut self.scratch, id.fid, before.bytes(), region.fragments.counts().bytes());
        self.queues.update(id, &standing, &region.standing());
        Some(result)
    }

    /// The regions that automatic sync and purge may choose.
    pub const fn queues(&self) -> &Queues {
        &self.queues
    }

    /// Takes a region out of a queue, or puts it back. This is not a replicated change.
    pub fn set_exempt(&mut self, id: RegionId, work: Work, exempt: bool) {
        self.change(id, |region| region.queue.exempt[work as usize] = exempt);
    }

    /// Notes a read of a region's data at `offset`. This is not a replicated change.
    pub fn note_read(&mut self, fid: Fid, offset: u64, now: Tick) {
        let Some((&id, region)) = self.iter_from(fid, offset).next() else { return };
        let start = region.start(id.region);
        if id.fid != fid || start > offset || region.fragments.is_empty() {
            return;
        }
        let mut state = region.queue;
        state.note_read(now, offset == start);
        if self.accessed.len() < ACCESSED_MAX && state.take_refresh(now) {
            self.accessed.insert(fid);
        }
        // Most reads change nothing, because they follow another within the same tick.
        if self.get(id).is_some_and(|region| region.queue != state) {
            self.change(id, |region| region.queue = state);
        }
    }

    /// Takes a file whose access time needs a refresh.
    pub fn take_accessed(&mut self) -> Option<Fid> {
        self.accessed.pop_first()
    }

    /// Ends the use of up to `count` regions that have not been read for [`IN_USE_TICKS`].
    pub fn expire_uses(&mut self, now: Tick, count: usize) {
        for _ in 0..count {
            let oldest = self.queues.next(Queue::InUse, now, |_| true);
            let Some(expired) = oldest.filter(|oldest| oldest.priority > IN_USE_TICKS) else {
                return;
            };
            self.change(expired.id, |region| region.queue.end_use());
        }
    }

    /// Moves a region to a shelf of its queue. This is not a replicated change.
    pub fn shelve(&mut self, id: RegionId, work: Work, shelf: Shelf) {
        self.change(id, |region| region.queue.shelves[work as usize] = shelf);
    }

    /// Like [`Self::set_exempt`], for all regions of a file that are open here.
    pub fn set_file_exempt(&mut self, fid: Fid, work: Work, exempt: bool) {
        for id in self.of_file(fid).collect::<Vec<_>>() {
            self.set_exempt(id, work, exempt);
        }
    }

    /// Fills the queues after a snapshot was loaded. A region is as old as its newest group.
    pub(crate) async fn fill_queues(&mut self, pgs: &PgTable, pieces: &crate::pieces::Pieces) {
        for (id, region) in &mut self.regions {
            let mut newest = Tick::default();
            for extent in region.fragments.extents(0, u64::MAX) {
                if let ExtentLocation::Pg { pg, .. } = extent.location {
                    newest = newest.max(pgs.id(pg).slot);
                }
                pieces.count(1).await;
            }
            region.note_written(newest);
            count_scratch(&mut self.scratch, id.fid, 0, region.fragments.counts().bytes());
            self.queues.update(*id, &Standing::default(), &region.standing());
        }
    }

    /// Expires the tombstones up to `horizon`.
    pub fn expire_tombstones(&mut self, horizon: Tick) {
        self.dropped.retain(|_, tick| *tick > horizon);
    }

    /// Applies a mutation. Dropped references are added to `refs`.
    pub fn apply(
        &mut self,
        mutation: &RegionMutation,
        pgs: &PgTable,
        refs: &mut RefChanges,
    ) -> RegionOutcome {
        let not_open = RegionOutcome::Rejected(RegionRejection::NotOpen);
        match mutation {
            // The partition state handles this, because it needs the file record.
            RegionMutation::Open { .. } => RegionOutcome::Done,
            RegionMutation::Truncate { .. } => self.truncate(mutation, refs),
            RegionMutation::TruncateDone { id, epoch } => {
                self.change(*id, |region| region.truncate_done(*epoch));
                RegionOutcome::Done
            }
            RegionMutation::SyncBegin { id, op, process, range } => self
                .change(*id, |region| region.sync_begin(*op, *process, *range))
                .unwrap_or(not_open),
            RegionMutation::SyncEnd { id, op, written } => {
                let written = resolve(written, pgs);
                self.change(*id, |region| region.sync_end(*op, &written)).unwrap_or(not_open)
            }
            RegionMutation::ProcessFenced { process } => {
                let ids: Vec<RegionId> = self.with_intents.iter().copied().collect();
                let bytes =
                    ids.iter().filter_map(|id| self.change(*id, |r| r.process_fenced(*process)));
                RegionOutcome::Bytes(bytes.sum())
            }
            RegionMutation::StageBegin { id, op, process, range, epoch } => self
                .change(*id, |region| {
                    if region.epoch() == *epoch {
                        region.stage_begin(*op, *process, *range)
                    } else {
                        RegionOutcome::Rejected(RegionRejection::Epoch(region.epoch()))
                    }
                })
                .unwrap_or(not_open),
            RegionMutation::StageEnd { id, op } => {
                self.change(*id, |region| region.stage_end(*op)).unwrap_or(not_open)
            }
            RegionMutation::Purge { id, range, mode } => self
                .change(*id, |region| RegionOutcome::Bytes(region.purge(*range, *mode, refs)))
                .unwrap_or(RegionOutcome::Bytes(0)),
            RegionMutation::DropLost { id, range, pgs: lost, action } => {
                let lost = lost.iter().filter_map(|pg| pgs.reference(*pg)).collect();
                let bytes = self.change(*id, |r| r.drop_lost(*range, &lost, *action, refs));
                RegionOutcome::Bytes(bytes.unwrap_or(0))
            }
            RegionMutation::MarkUnknown { id, region_log2, epoch, end } => {
                self.mark_unknown(*id, *region_log2, *epoch, *end)
            }
            RegionMutation::Mark { id, dirty } => {
                RegionOutcome::Bytes(self.change(*id, |region| region.mark(*dirty)).unwrap_or(0))
            }
            RegionMutation::Evict { id } => self.evict(*id),
            RegionMutation::Drop { id, tick } => {
                let bytes = self.change(*id, |region| region.clear(refs));
                self.regions.remove(id);
                self.truncating.remove(id);
                if *tick > pgs.horizon() {
                    let mark = self.dropped.entry(*id).or_default();
                    *mark = (*mark).max(*tick);
                }
                RegionOutcome::Bytes(bytes.unwrap_or(0))
            }
        }
    }

    fn mark_unknown(
        &mut self,
        id: RegionId,
        region_log2: u8,
        epoch: TruncateEpoch,
        end: u64,
    ) -> RegionOutcome {
        let is_inside = end > 0 && (end - 1) >> region_log2 == u64::from(id.region.0);
        if !is_inside || self.region_log2(id.fid).is_some_and(|log2| log2 != region_log2) {
            let why = "the range is outside the region";
            return RegionOutcome::Rejected(RegionRejection::Invalid(why));
        }
        self.regions.entry(id).or_insert_with(|| Region::new(region_log2, epoch));
        self.change(id, |region| {
            region.mark_unknown(Range { start: region.start(id.region), end });
        });
        RegionOutcome::Done
    }

    fn truncate(&mut self, mutation: &RegionMutation, refs: &mut RefChanges) -> RegionOutcome {
        let RegionMutation::Truncate { id, region_log2, epoch, size, done } = mutation else {
            unreachable!("called for truncates");
        };
        if self.is_dropped(id.fid) {
            return RegionOutcome::Rejected(RegionRejection::Dropped);
        }
        if self.region_log2(id.fid).is_some_and(|log2| log2 != *region_log2) {
            return RegionOutcome::Rejected(RegionRejection::Invalid(
                "the region size differs from the file's",
            ));
        }
        self.regions.entry(*id).or_insert_with(|| Region::new(*region_log2, TruncateEpoch(0)));
        self.change(*id, |region| region.truncate(*epoch, *size, *done, refs));
        RegionOutcome::Done
    }
}

fn resolve(written: &[Written], pgs: &PgTable) -> Vec<WrittenFragment> {
    let resolve = |w: &Written| WrittenFragment { pg: pgs.reference(w.pg), fragment: w.fragment };
    written.iter().map(resolve).collect()
}
