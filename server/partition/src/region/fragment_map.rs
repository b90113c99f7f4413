//! The extent map of a region: non-overlapping fragments that map file ranges to parity groups.
//!
//! Fragments that are contiguous in both the file and the group are merged. Byte counts are
//! maintained incrementally. [`super::leaves`] describes the memory layout.

use bb_proto::meta::FragmentState;

use super::leaves::Leaves;

/// The index of a parity group in its partition's table. It exists only in memory; snapshots
/// renumber the groups.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PgRef(pub u32);

/// The index of a prestage in its region, as placeholders store it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct StageRef(pub u32);

/// The data that a fragment refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExtentLocation {
    /// Data stored in a parity group.
    Pg {
        /// The group.
        pg: PgRef,
        /// Byte offset in the group's data.
        pg_offset: u32,
        /// State of the bytes.
        state: FragmentState,
    },
    /// A range reserved by a prestage, which may fill it unless a write gets there first. See
    /// invariant 9 (sync against writes).
    Placeholder(StageRef),
}

/// A fragment or a part of one, with its location.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MappedExtent {
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub len: u32,
    /// Where the bytes are.
    pub location: ExtentLocation,
}

impl MappedExtent {
    /// The exclusive end offset.
    pub const fn end(&self) -> u64 {
        self.offset + self.len as u64
    }

    /// Returns the part inside `start .. end`. The extent must overlap that range.
    fn clipped(&self, start: u64, end: u64) -> Self {
        let from = self.offset.max(start);
        let to = self.end().min(end);
        let skipped = u32::try_from(from - self.offset).expect("less than the extent's length");
        let len = u32::try_from(to - from).expect("less than the extent's length");
        Self { offset: from, len, location: self.location.advanced(skipped) }
    }

    /// Whether `next` is contiguous with this extent, in the file and in the group.
    fn is_contiguous_with(&self, next: &Self) -> bool {
        self.end() == next.offset
            && self.len.checked_add(next.len).is_some()
            && self.location.advanced(self.len) == next.location
    }
}

impl ExtentLocation {
    const fn advanced(self, by: u32) -> Self {
        match self {
            Self::Pg { pg, pg_offset, state } => Self::Pg { pg, pg_offset: pg_offset + by, state },
            Self::Placeholder(_) => self,
        }
    }
}

/// Byte counts by state, and the number of fragments.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FragmentCounts {
    /// Bytes that are only in the buffer.
    pub dirty: u64,
    /// Bytes being synchronized.
    pub pending: u64,
    /// Bytes that are also on the backing file system.
    pub clean: u64,
    /// Clean bytes that are marked for purging.
    pub deletable: u64,
    /// Fragments, placeholders included.
    pub fragments: u64,
}

impl FragmentCounts {
    fn of(&mut self, location: ExtentLocation) -> Option<&mut u64> {
        match location {
            ExtentLocation::Pg { state, .. } => Some(match state {
                FragmentState::Dirty => &mut self.dirty,
                FragmentState::Pending => &mut self.pending,
                FragmentState::Clean => &mut self.clean,
                FragmentState::Deletable => &mut self.deletable,
            }),
            ExtentLocation::Placeholder(_) => None,
        }
    }

    fn add(&mut self, extent: &MappedExtent) {
        self.fragments += 1;
        if let Some(bytes) = self.of(extent.location) {
            *bytes += u64::from(extent.len);
        }
    }

    fn sub(&mut self, extent: &MappedExtent) {
        self.fragments -= 1;
        if let Some(bytes) = self.of(extent.location) {
            *bytes -= u64::from(extent.len);
        }
    }

    /// Total bytes stored in groups.
    pub const fn bytes(&self) -> u64 {
        self.dirty + self.pending + self.clean + self.deletable
    }

    /// Subtracts `before` and adds `after`.
    pub const fn replace(&mut self, before: &Self, after: &Self) {
        self.dirty = self.dirty - before.dirty + after.dirty;
        self.pending = self.pending - before.pending + after.pending;
        self.clean = self.clean - before.clean + after.clean;
        self.deletable = self.deletable - before.deletable + after.deletable;
        self.fragments = self.fragments - before.fragments + after.fragments;
    }
}

/// The fragments of a region.
#[derive(Default)]
pub struct FragmentMap {
    leaves: Leaves,
    counts: FragmentCounts,
}

impl std::fmt::Debug for FragmentMap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.extents(0, u64::MAX)).finish()
    }
}

impl FragmentMap {
    /// Bytes by state.
    pub const fn counts(&self) -> FragmentCounts {
        self.counts
    }

    /// Whether the map has no fragments and no placeholders.
    pub const fn is_empty(&self) -> bool {
        self.counts.fragments == 0
    }

    /// The exclusive end of the last stored byte, or 0 if there is none.
    pub fn end(&self) -> u64 {
        self.leaves
            .backwards()
            .find(|extent| matches!(extent.location, ExtentLocation::Pg { .. }))
            .map_or(0, |extent| extent.end())
    }

    /// The extents in `start .. end`, in order and clipped to that range.
    pub fn extents(&self, start: u64, end: u64) -> impl Iterator<Item = MappedExtent> + '_ {
        let before = self.leaves.before(start).filter(|extent| extent.end() > start && start < end);
        before
            .into_iter()
            .chain(self.leaves.from(start).take_while(move |extent| extent.offset < end))
            .map(move |extent| extent.clipped(start, end))
    }

    /// The unmapped parts of `start .. end`.
    pub fn gaps(&self, start: u64, end: u64) -> Vec<(u64, u64)> {
        let mut gaps = Vec::new();
        let mut at = start;
        for extent in self.extents(start, end) {
            if extent.offset > at {
                gaps.push((at, extent.offset));
            }
            at = extent.end();
        }
        if at < end {
            gaps.push((at, end));
        }
        gaps
    }

    /// Removes and returns the extents in `start .. end`.
    pub fn remove(&mut self, start: u64, end: u64) -> Vec<MappedExtent> {
        // Fast path: most writes go to an unmapped range.
        let is_free = self.leaves.before(end).is_none_or(|last| last.end() <= start);
        if start >= end || is_free {
            return Vec::new();
        }
        self.split_at(start);
        self.split_at(end);
        let removed: Vec<MappedExtent> =
            self.leaves.from(start).take_while(|extent| extent.offset < end).collect();
        self.leaves.remove(start, end, removed.len());
        removed.iter().for_each(|extent| self.counts.sub(extent));
        removed
    }

    /// Inserts `extent`. Its range must be unmapped.
    pub fn insert(&mut self, mut extent: MappedExtent) {
        debug_assert!(self.extents(extent.offset, extent.end()).next().is_none(), "occupied");
        if let Some(before) = self.leaves.before(extent.offset)
            && before.is_contiguous_with(&extent)
        {
            self.take(&before);
            extent = MappedExtent { len: before.len + extent.len, ..before };
        }
        if let Some(after) = self.leaves.at(extent.end())
            && extent.is_contiguous_with(&after)
        {
            self.take(&after);
            extent.len += after.len;
        }
        self.put(&extent);
    }

    /// Sets each extent in `start .. end` to the state that `decide` returns, if any. Returns the
    /// number of bytes changed.
    pub fn set_states(
        &mut self,
        start: u64,
        end: u64,
        mut decide: impl FnMut(&MappedExtent) -> Option<FragmentState>,
    ) -> u64 {
        let mut changed = Vec::new();
        for mut extent in self.extents(start, end) {
            if let (Some(new), ExtentLocation::Pg { pg, pg_offset, state }) =
                (decide(&extent), extent.location)
                && new != state
            {
                extent.location = ExtentLocation::Pg { pg, pg_offset, state: new };
                changed.push(extent);
            }
        }
        for extent in &changed {
            let no_merge = |[before, old, after]: &[MappedExtent; 3]| {
                old.len == extent.len
                    && !before.is_contiguous_with(extent)
                    && !extent.is_contiguous_with(after)
            };
            if let Some(old) = self.leaves.replace_if(extent, no_merge) {
                self.counts.sub(&old);
                self.counts.add(extent);
            } else {
                self.remove(extent.offset, extent.end());
                self.insert(*extent);
            }
        }
        changed.iter().map(|extent| u64::from(extent.len)).sum()
    }

    fn put(&mut self, extent: &MappedExtent) {
        assert!(extent.len > 0, "an empty fragment");
        self.counts.add(extent);
        self.leaves.insert(extent);
    }

    fn take(&mut self, extent: &MappedExtent) {
        self.counts.sub(extent);
        self.leaves.remove(extent.offset, extent.offset + 1, 1);
    }

    fn split_at(&mut self, at: u64) {
        let Some(whole) = self.leaves.before(at).filter(|whole| whole.end() > at) else { return };
        self.take(&whole);
        self.put(&whole.clipped(whole.offset, at));
        self.put(&whole.clipped(at, whole.end()));
    }
}

#[cfg(test)]
#[path = "fragment_map_tests.rs"]
mod tests;
