//! The parts of a region that cannot be read: fragments of lost groups, and unknown ranges.
//!
//! A range is *unknown* if its fragments were lost with an abandoned partition. It may have held
//! unsynced data, so it must not be read from the backing file system. Like dirty data, it stays
//! until it is overwritten, truncated or discarded. No fragment or placeholder overlaps it.

use std::collections::{BTreeMap, BTreeSet};

use bb_proto::meta::FragmentState;

use super::Region;
use super::fragment_map::{ExtentLocation, MappedExtent, PgRef};
use super::mutation::{LostAction, Range};
use crate::pg::RefChanges;

/// Why an unknown range cannot be read or synced.
pub const UNKNOWN_RANGE: &str =
    "part of the file was lost with an abandoned partition; see `bbadm cluster lost`";

/// Disjoint ranges of a file.
#[derive(Default, Debug)]
pub(crate) struct UnknownRanges {
    /// The end of each range, by its start.
    ends: BTreeMap<u64, u64>,
    bytes: u64,
}

impl UnknownRanges {
    /// The ranges, clipped to `start .. end`.
    fn within(&self, start: u64, end: u64) -> impl Iterator<Item = Range> + '_ {
        let first = self.ends.range(..=start).next_back().map_or(start, |(first, _)| *first);
        let candidates = self.ends.range(first..).take_while(move |(from, _)| **from < end);
        candidates
            .map(move |(from, to)| Range { start: start.max(*from), end: end.min(*to) })
            .filter(|range| range.start < range.end)
    }

    fn remove(&mut self, start: u64, end: u64) -> u64 {
        let before = self.bytes;
        for cut in self.within(start, end).collect::<Vec<_>>() {
            let Some((&from, &to)) = self.ends.range(..=cut.start).next_back() else { continue };
            self.ends.remove(&from);
            let rest = [(from, cut.start), (cut.end, to)];
            self.ends.extend(rest.into_iter().filter(|(start, end)| start < end));
            self.bytes -= cut.end - cut.start;
        }
        before - self.bytes
    }
}

impl MappedExtent {
    /// The extent's group, if its data exists only in the buffer.
    pub const fn unsynced_group(&self) -> Option<PgRef> {
        match self.location {
            ExtentLocation::Pg {
                pg, state: FragmentState::Dirty | FragmentState::Pending, ..
            } => Some(pg),
            _ => None,
        }
    }

    const fn group(&self) -> Option<PgRef> {
        if let ExtentLocation::Pg { pg, .. } = self.location { Some(pg) } else { None }
    }
}

impl Region {
    /// The unknown parts of `start .. end`, in order.
    pub fn unknown(&self, start: u64, end: u64) -> impl Iterator<Item = Range> + '_ {
        self.unknown.iter().flat_map(move |ranges| ranges.within(start, end))
    }

    /// The size of the unknown ranges, in bytes.
    pub fn unknown_bytes(&self) -> u64 {
        self.unknown.as_ref().map_or(0, |ranges| ranges.bytes)
    }

    /// Whether any range is dirty, pending or unknown.
    pub const fn has_unsynced(&self) -> bool {
        let counts = self.fragments.counts();
        counts.dirty + counts.pending > 0 || self.unknown.is_some()
    }

    /// Whether the backing file system has the current contents of `start .. end`.
    pub fn is_synced(&self, start: u64, end: u64) -> bool {
        self.unknown(start, end).next().is_none()
            && self.fragments.extents(start, end).all(|extent| extent.unsynced_group().is_none())
    }

    /// Marks the unmapped parts of `range` as unknown.
    pub(crate) fn mark_unknown(&mut self, range: Range) {
        for (start, end) in self.fragments.gaps(range.start, range.end) {
            let ranges = self.unknown.get_or_insert_default();
            ranges.remove(start, end);
            ranges.ends.insert(start, end);
            ranges.bytes += end - start;
        }
    }

    /// Removes `start .. end` from the unknown ranges. Returns the number of bytes removed.
    pub(super) fn forget_unknown(&mut self, start: u64, end: u64) -> u64 {
        let Some(ranges) = &mut self.unknown else { return 0 };
        let bytes = ranges.remove(start, end);
        if ranges.ends.is_empty() {
            self.unknown = None;
        }
        bytes
    }

    /// The parts of `range` that are neither mapped nor unknown.
    pub(super) fn backing_gaps(&self, range: Range) -> Vec<(u64, u64)> {
        let mut gaps = Vec::new();
        for (mut at, end) in self.fragments.gaps(range.start, range.end) {
            for unknown in self.unknown(at, end).chain([Range { start: end, end }]) {
                gaps.extend((at < unknown.start).then_some((at, unknown.start)));
                at = unknown.end;
            }
        }
        gaps
    }

    /// The `lost` groups of which `action` would drop a fragment.
    pub fn droppable(&self, lost: &BTreeSet<PgRef>, action: LostAction) -> BTreeSet<PgRef> {
        let extents = self.fragments.extents(0, u64::MAX);
        extents.filter(|extent| action.drops(extent, lost)).filter_map(|e| e.group()).collect()
    }

    /// The bytes in `range` that are unknown, or unsynced and in one of the `lost` groups.
    pub fn lost_bytes(&self, range: Range, lost: &BTreeSet<PgRef>) -> u64 {
        let extents = self.fragments.extents(range.start, range.end);
        let extents = extents.filter(|e| e.unsynced_group().is_some_and(|pg| lost.contains(&pg)));
        let unknown = self.unknown(range.start, range.end).map(|range| range.end - range.start);
        extents.map(|extent| u64::from(extent.len)).chain(unknown).sum()
    }

    /// Drops fragments of the `lost` groups in `range`. Their state is the one at apply time, so a
    /// write that was logged first is never affected. Returns the unsynced bytes discarded.
    pub(super) fn drop_lost(
        &mut self,
        range: Range,
        lost: &BTreeSet<PgRef>,
        action: LostAction,
        refs: &mut RefChanges,
    ) -> u64 {
        let mut discarded = 0;
        if action == LostAction::DropAll {
            discarded = self.lost_bytes(range, lost);
            self.forget_unknown(range.start, range.end);
        }
        let extents = self.fragments.extents(range.start, range.end);
        for extent in extents.filter(|extent| action.drops(extent, lost)).collect::<Vec<_>>() {
            self.unmap(extent.offset, extent.end(), refs);
            if action == LostAction::MarkUnknown && extent.unsynced_group().is_some() {
                self.mark_unknown(Range { start: extent.offset, end: extent.end() });
            }
        }
        discarded
    }
}

impl LostAction {
    fn drops(self, extent: &MappedExtent, lost: &BTreeSet<PgRef>) -> bool {
        extent.group().is_some_and(|pg| lost.contains(&pg))
            && (self != Self::DropClean || extent.unsynced_group().is_none())
    }
}

#[cfg(test)]
mod tests {
    use bb_bfs::process_id::ProcessId;
    use bb_proto::{Fragment, OpId, TruncateEpoch};

    use super::*;
    use crate::region::mutation::{PurgeMode, RegionOutcome};

    const ALL: Range = Range { start: 0, end: u64::MAX };

    fn put(region: &mut Region, pg: u32, offset: u64, state: FragmentState) {
        let fragment = Fragment { offset, pg_offset: 0, len: 10 };
        region.put(PgRef(pg), &fragment, state, &mut RefChanges::default());
    }

    fn mapped(region: &Region) -> Vec<u64> {
        region.fragments.extents(0, u64::MAX).map(|extent| extent.offset).collect()
    }

    fn unknown(region: &Region) -> Vec<(u64, u64)> {
        region.unknown(0, u64::MAX).map(|range| (range.start, range.end)).collect()
    }

    #[test]
    fn each_action_drops_only_its_states_of_the_lost_groups() {
        use FragmentState::{Clean, Deletable, Dirty, Pending};
        let lost = BTreeSet::from([PgRef(1)]);
        let after = |action| {
            let mut region = Region::new(20, TruncateEpoch(1));
            let fragments =
                [(1, Clean), (1, Deletable), (1, Dirty), (1, Pending), (2, Clean), (2, Dirty)];
            for (offset, (pg, state)) in (0..).step_by(100).zip(fragments) {
                put(&mut region, pg, offset, state);
            }
            let discarded = region.drop_lost(ALL, &lost, action, &mut RefChanges::default());
            (discarded, mapped(&region), unknown(&region))
        };
        assert_eq!(after(LostAction::DropClean), (0, vec![200, 300, 400, 500], vec![]));
        assert_eq!(after(LostAction::DropAll), (20, vec![400, 500], vec![]));
        let marked = vec![(200, 210), (300, 310)];
        assert_eq!(after(LostAction::MarkUnknown), (0, vec![400, 500], marked));
    }

    #[test]
    fn unknown_range_outlasts_prestage_and_clean_purge_but_not_writes() {
        let (mut region, refs) = (Region::new(20, TruncateEpoch(1)), &mut RefChanges::default());
        put(&mut region, 1, 10, FragmentState::Dirty);
        region.mark_unknown(Range { start: 0, end: 100 });
        region.mark_unknown(Range { start: 0, end: 100 });
        assert_eq!((unknown(&region), region.unknown_bytes()), (vec![(0, 10), (20, 100)], 90));
        let staged =
            region.stage_begin(OpId(1), ProcessId::new(1, 1), Range { start: 0, end: 130 });
        assert_eq!(staged, RegionOutcome::Bytes(30));
        region.stage_end(OpId(1));
        region.purge(ALL, PurgeMode::Clean, refs);
        assert!(!region.is_synced(99, 101) && region.is_synced(100, 200));
        region.write(PgRef(2), &Fragment { offset: 50, pg_offset: 0, len: 5 }, refs);
        region.truncate(TruncateEpoch(2), 80, true, refs);
        assert_eq!(unknown(&region), [(0, 10), (20, 50), (55, 80)]);
        assert_eq!(region.drop_lost(ALL, &BTreeSet::new(), LostAction::DropAll, refs), 65);
        assert_eq!((mapped(&region), region.unknown_bytes()), (vec![10, 50], 0));
    }
}
