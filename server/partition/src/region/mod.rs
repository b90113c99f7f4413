//! One region of a file: its fragments, its truncate epoch, and its syncs and prestages in flight.

pub mod fragment_map;
pub(crate) mod leaves;
mod lost;
pub mod mutation;
pub mod queues;
pub mod snapshot;
pub mod table;

use std::collections::{BTreeMap, BTreeSet};

use bb_bfs::process_id::ProcessId;
use bb_mutants::Mutant;
use bb_proto::meta::FragmentState;
use bb_proto::{Fragment, OpId, RegionIndex, TruncateEpoch};

use super::pg::RefChanges;
use fragment_map::{ExtentLocation, FragmentMap, MappedExtent, PgRef, StageRef};
pub use lost::UNKNOWN_RANGE;
use mutation::{PurgeMode, Range, RegionOutcome, RegionRejection};
use queues::{Shelf, Work};

/// A sync that may be writing to the backing file system. See invariant 10 (fencing).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SyncIntent {
    /// The writing process.
    pub process: ProcessId,
    /// The range being written. Intents of a region never overlap.
    pub range: Range,
}

/// A prestage in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Prestage {
    /// The prestaging process.
    pub process: ProcessId,
    /// The index that its placeholders store.
    pub local: StageRef,
}

/// A fragment that a sync has written, with its group resolved to a table index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WrittenFragment {
    /// The group, or `None` if it no longer exists.
    pub pg: Option<PgRef>,
    /// The range that was written.
    pub fragment: Fragment,
}

/// A region.
#[derive(Debug)]
pub struct Region {
    pub(super) region_log2: u8,
    pub(super) epoch: TruncateEpoch,
    /// The new size, while a truncate is applied here but not yet on the backing file system.
    pub(super) truncating: Option<u64>,
    pub(super) fragments: FragmentMap,
    pub(super) intents: BTreeMap<OpId, SyncIntent>,
    pub(super) stages: BTreeMap<OpId, Prestage>,
    /// Boxed, because only the loss of a partition creates any.
    unknown: Option<Box<lost::UnknownRanges>>,
    queue: queues::QueueState,
}

impl Region {
    /// Creates an empty region at truncate epoch `epoch`.
    pub fn new(region_log2: u8, epoch: TruncateEpoch) -> Self {
        Self {
            region_log2,
            epoch,
            truncating: None,
            fragments: FragmentMap::default(),
            intents: BTreeMap::new(),
            stages: BTreeMap::new(),
            unknown: None,
            queue: queues::QueueState::default(),
        }
    }

    /// log2 of the region size in bytes.
    pub const fn region_log2(&self) -> u8 {
        self.region_log2
    }

    /// The offset of the region's first byte, given its index.
    pub fn start(&self, index: RegionIndex) -> u64 {
        u64::from(index.0).saturating_mul(1 << self.region_log2)
    }

    /// The epoch of the last applied truncate.
    pub const fn epoch(&self) -> TruncateEpoch {
        self.epoch
    }

    /// The new size in bytes, while a truncate is not yet done on the backing file system.
    pub const fn truncating(&self) -> Option<u64> {
        self.truncating
    }

    /// The fragment map.
    pub const fn fragments(&self) -> &FragmentMap {
        &self.fragments
    }

    /// Syncs in flight, by operation.
    pub const fn intents(&self) -> &BTreeMap<OpId, SyncIntent> {
        &self.intents
    }

    /// Prestages in flight, by operation.
    pub const fn stages(&self) -> &BTreeMap<OpId, Prestage> {
        &self.stages
    }

    /// True if the region has no fragments, no unknown ranges, and no truncate, sync or prestage in flight.
    pub fn is_unused(&self) -> bool {
        self.fragments.is_empty()
            && self.unknown.is_none()
            && self.truncating.is_none()
            && self.intents.is_empty()
            && self.stages.is_empty()
    }

    /// Whether a sync or a prestage is unfinished.
    pub fn has_intents(&self) -> bool {
        !self.intents.is_empty() || !self.stages.is_empty()
    }

    /// Maps data written by an application as dirty, replacing whatever the range held.
    pub fn write(&mut self, pg: PgRef, fragment: &Fragment, refs: &mut RefChanges) {
        self.unmap(fragment.offset, fragment.end(), refs);
        self.queue.forget_reads();
        self.put(pg, fragment, FragmentState::Dirty, refs);
    }

    /// Maps prestaged data as clean, but only over the prestage's remaining placeholders. See
    /// invariant 9 (sync against writes).
    pub fn stage(&mut self, op: OpId, pg: PgRef, fragment: &Fragment, refs: &mut RefChanges) {
        if Mutant::PrestageOverwrites.is_active() {
            self.unmap(fragment.offset, fragment.end(), refs);
            return self.put(pg, fragment, FragmentState::Clean, refs);
        }
        let Some(stage) = self.stages.get(&op).map(|stage| stage.local) else { return };
        self.queue.begin_use();
        let held: Vec<MappedExtent> = self
            .fragments
            .extents(fragment.offset, fragment.end())
            .filter(|extent| extent.location == ExtentLocation::Placeholder(stage))
            .collect();
        for extent in held {
            self.replace(&extent, pg, fragment, FragmentState::Clean, refs);
        }
    }

    /// Remaps the data that is still stored in the `packed` groups to `pg`, and keeps its state
    /// (invariant 9). Pending data stays in the group from which the sync read it.
    pub fn pack(
        &mut self,
        packed: &BTreeSet<PgRef>,
        pg: PgRef,
        fragment: &Fragment,
        refs: &mut RefChanges,
    ) {
        let extents = self.fragments.extents(fragment.offset, fragment.end());
        let held = extents.filter_map(|extent| match extent.location {
            // A group stores each file byte at most once, so the group offset need not be compared.
            ExtentLocation::Pg { pg, state, .. }
                if packed.contains(&pg) || Mutant::PackOverwrites.is_active() =>
            {
                is_packable(state).then_some((extent, state))
            }
            _ => None,
        });
        // Most extents are adjacent and will merge, so replace them in runs.
        let mut runs: Vec<(MappedExtent, FragmentState)> = Vec::new();
        for (extent, state) in held {
            match runs.last_mut() {
                Some((run, of)) if *of == state && run.end() == extent.offset => {
                    run.len += extent.len;
                }
                _ => runs.push((extent, state)),
            }
        }
        for (run, state) in runs {
            self.replace(&run, pg, fragment, state, refs);
        }
    }

    /// Remaps the range of `extent` to the matching part of `fragment`, which must contain it.
    fn replace(
        &mut self,
        extent: &MappedExtent,
        pg: PgRef,
        fragment: &Fragment,
        state: FragmentState,
        refs: &mut RefChanges,
    ) {
        let skipped = u32::try_from(extent.offset - fragment.offset).expect("within the fragment");
        let pg_offset = fragment.pg_offset + skipped;
        let part = Fragment { offset: extent.offset, pg_offset, len: extent.len };
        self.unmap(extent.offset, extent.end(), refs);
        self.put(pg, &part, state, refs);
    }

    fn put(&mut self, pg: PgRef, at: &Fragment, state: FragmentState, refs: &mut RefChanges) {
        let location = ExtentLocation::Pg { pg, pg_offset: at.pg_offset, state };
        self.fragments.insert(MappedExtent { offset: at.offset, len: at.len, location });
        self.queue.shelves[Work::of(state) as usize] = Shelf::default();
        refs.add(pg, at.len);
    }

    fn unmap(&mut self, start: u64, end: u64, refs: &mut RefChanges) -> u64 {
        let mut bytes = self.forget_unknown(start, end);
        for extent in self.fragments.remove(start, end) {
            if let ExtentLocation::Pg { pg, .. } = extent.location {
                refs.sub(pg, extent.len);
                bytes += u64::from(extent.len);
            }
        }
        bytes
    }

    /// Drops everything.
    pub fn clear(&mut self, refs: &mut RefChanges) -> u64 {
        self.intents.clear();
        self.stages.clear();
        self.unmap(0, u64::MAX, refs)
    }

    /// Applies a truncate, once per epoch. See invariant 7 (truncate).
    pub fn truncate(&mut self, epoch: TruncateEpoch, size: u64, done: bool, refs: &mut RefChanges) {
        if epoch > self.epoch {
            self.unmap(size, u64::MAX, refs);
            self.epoch = epoch;
            // If an earlier truncate is also unfinished, the backing file system may have stale
            // bytes from the smaller size on.
            self.truncating = Some(self.truncating.map_or(size, |before| before.min(size)));
        }
        if done {
            self.truncate_done(epoch);
        }
    }

    /// Records that the backing file system has been truncated up to `epoch`.
    pub fn truncate_done(&mut self, epoch: TruncateEpoch) {
        if epoch >= self.epoch {
            self.truncating = None;
        }
    }

    /// Marks the dirty bytes in `range` as pending, and records the intent.
    pub fn sync_begin(&mut self, op: OpId, process: ProcessId, range: Range) -> RegionOutcome {
        if let Some(rejection) = self.check_sync(op, process, range) {
            return RegionOutcome::Rejected(rejection);
        }
        let bytes =
            self.fragments.set_states(range.start, range.end, |extent| match extent.location {
                ExtentLocation::Pg { state: FragmentState::Dirty, .. } => {
                    Some(FragmentState::Pending)
                }
                _ => None,
            });
        if bytes > 0 {
            self.intents.insert(op, SyncIntent { process, range });
        }
        RegionOutcome::Bytes(bytes)
    }

    fn check_sync(&self, op: OpId, process: ProcessId, range: Range) -> Option<RegionRejection> {
        if range.start >= range.end {
            return Some(RegionRejection::Invalid("the range is empty"));
        }
        if self.truncating.is_some() {
            return Some(RegionRejection::Truncating);
        }
        if self.intents.contains_key(&op) {
            return Some(RegionRejection::Overlap);
        }
        let overlapping = self.intents.values().filter(|intent| intent.range.overlaps(range));
        // An overlapping sync's writes could land after ours, so it must have ended or its process
        // must be fenced.
        overlapping.map(|intent| intent.process == process).min().map(|ours| {
            if ours { RegionRejection::Overlap } else { RegionRejection::PredecessorNotFenced }
        })
    }

    /// Ends a sync. Written bytes that have not changed become clean. The other pending bytes
    /// become dirty again.
    pub fn sync_end(&mut self, op: OpId, written: &[WrittenFragment]) -> RegionOutcome {
        let Some(intent) = self.intents.remove(&op) else {
            return RegionOutcome::Rejected(RegionRejection::UnknownOperation);
        };
        let mut clean = 0;
        for WrittenFragment { pg, fragment } in written {
            let start = fragment.offset.max(intent.range.start);
            let end = fragment.end().min(intent.range.end);
            clean += self.fragments.set_states(start, end, |extent| {
                let unchanged = extent.is_pending_at(*pg, fragment);
                let unchanged = unchanged || Mutant::MarkCleanChanged.is_active();
                unchanged.then_some(FragmentState::Clean)
            });
        }
        self.queue.shelves[Work::Purge as usize] = Shelf::default();
        let dirty_again = self.pending_to_dirty(intent.range);
        RegionOutcome::Synced { clean, dirty_again }
    }

    /// Applies [`mutation::RegionMutation::Mark`]. Returns the number of bytes changed.
    pub fn mark(&mut self, dirty: bool) -> u64 {
        use FragmentState::{Clean, Deletable, Dirty, Pending};
        self.queue.shelves = Default::default();
        self.fragments.set_states(0, u64::MAX, |extent| match extent.location {
            ExtentLocation::Pg { state: Clean | Deletable, .. } if dirty => Some(Dirty),
            ExtentLocation::Pg { state: Dirty | Pending, .. } if !dirty => Some(Clean),
            _ => None,
        })
    }

    fn pending_to_dirty(&mut self, range: Range) -> u64 {
        self.fragments.set_states(range.start, range.end, |extent| match extent.location {
            ExtentLocation::Pg { state: FragmentState::Pending, .. } => Some(FragmentState::Dirty),
            _ => None,
        })
    }

    /// Cleans up after a fenced process: its pending bytes become dirty, and its prestages are
    /// aborted.
    pub fn process_fenced(&mut self, process: ProcessId) -> u64 {
        let mut bytes = 0;
        for op in keys(&self.intents, |intent| intent.process == process) {
            if let Some(intent) = self.intents.remove(&op) {
                bytes += self.pending_to_dirty(intent.range);
            }
        }
        for op in keys(&self.stages, |stage| stage.process == process) {
            self.stage_end(op);
        }
        bytes
    }

    /// Begins a prestage by covering the unmapped parts of `range` with placeholders.
    pub fn stage_begin(&mut self, op: OpId, process: ProcessId, range: Range) -> RegionOutcome {
        if range.start >= range.end {
            return RegionOutcome::Rejected(RegionRejection::Invalid("the range is empty"));
        }
        if range.end - range.start > 1 << self.region_log2 {
            // A placeholder covers at most 4 GiB, so an unbounded range could create billions of
            // them.
            let why = RegionRejection::Invalid("the range is longer than a region");
            return RegionOutcome::Rejected(why);
        }
        if self.truncating.is_some() {
            return RegionOutcome::Rejected(RegionRejection::Truncating);
        }
        if self.stages.contains_key(&op) {
            return RegionOutcome::Rejected(RegionRejection::Overlap);
        }
        let gaps = self.backing_gaps(range);
        if gaps.is_empty() {
            return RegionOutcome::Bytes(0);
        }
        let local = self.free_stage();
        for (start, end) in &gaps {
            let mut at = *start;
            while at < *end {
                let len = u32::try_from(end - at).unwrap_or(u32::MAX);
                let location = ExtentLocation::Placeholder(local);
                self.fragments.insert(MappedExtent { offset: at, len, location });
                at += u64::from(len);
            }
        }
        self.stages.insert(op, Prestage { process, local });
        RegionOutcome::Bytes(gaps.iter().map(|(start, end)| end - start).sum())
    }

    /// The smallest unused prestage index.
    pub(super) fn free_stage(&self) -> StageRef {
        let taken = |number: &u32| self.stages.values().any(|stage| stage.local.0 == *number);
        StageRef((0..u32::MAX).find(|number| !taken(number)).expect("fewer stages than numbers"))
    }

    /// Ends a prestage and removes its remaining placeholders.
    pub fn stage_end(&mut self, op: OpId) -> RegionOutcome {
        let Some(stage) = self.stages.remove(&op) else {
            return RegionOutcome::Rejected(RegionRejection::UnknownOperation);
        };
        let left: Vec<MappedExtent> = self
            .fragments
            .extents(0, u64::MAX)
            .filter(|extent| extent.location == ExtentLocation::Placeholder(stage.local))
            .collect();
        let mut bytes = 0;
        for extent in left {
            self.fragments.remove(extent.offset, extent.end());
            bytes += u64::from(extent.len);
        }
        RegionOutcome::Bytes(bytes)
    }

    /// Drops the bytes in `range`, or marks them as deletable.
    pub fn purge(&mut self, range: Range, mode: PurgeMode, refs: &mut RefChanges) -> u64 {
        let Range { start, end } = range;
        match mode {
            PurgeMode::Mark => {
                self.fragments.set_states(start, end, |extent| match extent.location {
                    ExtentLocation::Pg { state: FragmentState::Clean, .. } => {
                        Some(FragmentState::Deletable)
                    }
                    _ => None,
                })
            }
            PurgeMode::All => self.unmap(start, end, refs),
            PurgeMode::Clean => {
                let is_purgeable = |extent: &MappedExtent| match extent.location {
                    ExtentLocation::Pg { state, .. } => {
                        matches!(state, FragmentState::Clean | FragmentState::Deletable)
                    }
                    // Drop placeholders too. The prestage may have read its data before an
                    // out-of-band change.
                    ExtentLocation::Placeholder(_) => true,
                };
                let extents: Vec<MappedExtent> =
                    self.fragments.extents(start, end).filter(is_purgeable).collect();
                extents.iter().map(|p| self.unmap(p.offset, p.end(), refs)).sum()
            }
        }
    }
}

/// Whether bytes in this state may be packed: they are neither being synced nor about to be purged.
pub const fn is_packable(state: FragmentState) -> bool {
    matches!(state, FragmentState::Dirty | FragmentState::Clean)
}

impl MappedExtent {
    /// Whether the extent is pending and still stored where the sync read it.
    fn is_pending_at(&self, written_pg: Option<PgRef>, written: &Fragment) -> bool {
        let ExtentLocation::Pg { pg, pg_offset, state: FragmentState::Pending } = self.location
        else {
            return false;
        };
        let skipped = self.offset - written.offset;
        Some(pg) == written_pg && u64::from(pg_offset) == u64::from(written.pg_offset) + skipped
    }
}

impl Range {
    /// A whole file.
    pub const ALL: Self = Self { start: 0, end: u64::MAX };

    /// Whether the ranges share a byte.
    pub const fn overlaps(&self, other: Self) -> bool {
        self.start < other.end && other.start < self.end
    }
}

fn keys<V>(map: &BTreeMap<OpId, V>, wanted: impl Fn(&V) -> bool) -> Vec<OpId> {
    map.iter().filter(|(_, value)| wanted(value)).map(|(op, _)| *op).collect()
}
