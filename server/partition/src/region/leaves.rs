//! The in-memory layout of a region's fragments: 16 bytes each, sorted, in leaves of up to 128.
//!
//! ```text
//! first leaf: 0x0000_1000 len ref tail | 0x0000_9000 len ref tail | ...        (in the map itself)
//! rest:       B-tree, lower bound of the offsets in a leaf -> leaf
//! ```
//!
//! A fragment stores the low 32 bits of its offset. The high bits, called the window, come from its
//! leaf's lower bound, so a leaf never crosses a multiple of 4 GiB. No region of the default size
//! crosses one, and most regions of small files have one leaf and no tree.
//!
//! A full leaf is split in half, unless fragments arrive in ascending order: then it stays full and
//! a new leaf starts after it. Capacity grows and shrinks in steps of 8, so a half-full leaf costs
//! half the memory. A small leaf is merged with a neighbor. `tests/metadata_bytes.rs` measures the
//! cost.

use std::collections::BTreeMap;
use std::ops::Bound;

use bb_proto::meta::FragmentState;

use super::fragment_map::{ExtentLocation, MappedExtent, PgRef, StageRef};

/// A packed fragment. The lowest 3 bits of `tail` are the state tag. The rest is the offset in the
/// group, which is below 2^24 (16 blocks of 1 MiB).
#[derive(Clone, Copy)]
struct PackedExtent {
    low: u32,
    len: u32,
    reference: u32,
    tail: u32,
}

const _: () = assert!(size_of::<PackedExtent>() == 16);
const PLACEHOLDER: u32 = 4;
/// Maximum number of fragments in a leaf. An insert moves half of its 2 KiB on average.
const LEAF_MAX: usize = 128;
/// A leaf with fewer fragments is merged with a neighbor, if the result has at most [`MERGED_MAX`].
const LEAF_SMALL: usize = 48;
const MERGED_MAX: usize = 112;
/// The step by which leaf capacity grows.
const STEP: usize = 8;

impl PackedExtent {
    fn pack(extent: &MappedExtent) -> Self {
        let (reference, tail) = match extent.location {
            ExtentLocation::Pg { pg, pg_offset, state } => {
                assert!(pg_offset < 1 << 29, "the offset in the group is too large");
                (pg.0, pg_offset << 3 | state_tag(state))
            }
            ExtentLocation::Placeholder(stage) => (stage.0, PLACEHOLDER),
        };
        Self { low: low_of(extent.offset), len: extent.len, reference, tail }
    }

    fn unpack(self, window: u32) -> MappedExtent {
        let location = match self.tail & 7 {
            PLACEHOLDER => ExtentLocation::Placeholder(StageRef(self.reference)),
            tag => ExtentLocation::Pg {
                pg: PgRef(self.reference),
                pg_offset: self.tail >> 3,
                state: tag_state(tag),
            },
        };
        MappedExtent {
            offset: u64::from(window) << 32 | u64::from(self.low),
            len: self.len,
            location,
        }
    }
}

fn low_of(offset: u64) -> u32 {
    u32::try_from(offset & u64::from(u32::MAX)).expect("32 bits")
}

fn window_of(offset: u64) -> u32 {
    u32::try_from(offset >> 32).expect("32 bits")
}

const fn state_tag(state: FragmentState) -> u32 {
    match state {
        FragmentState::Dirty => 0,
        FragmentState::Pending => 1,
        FragmentState::Clean => 2,
        FragmentState::Deletable => 3,
    }
}

const fn tag_state(tag: u32) -> FragmentState {
    match tag {
        0 => FragmentState::Dirty,
        1 => FragmentState::Pending,
        2 => FragmentState::Clean,
        _ => FragmentState::Deletable,
    }
}

/// Sorted by offset. A leaf in the tree is never empty.
type Leaf = Vec<PackedExtent>;

/// Identifies a leaf.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeafId {
    First,
    /// The leaf in the tree with this lower bound.
    Rest(u64),
}

/// The leaves of a region.
#[derive(Default)]
pub(crate) struct Leaves {
    /// The leaf with the lowest offsets. It is empty only if there are no others.
    first: Leaf,
    first_window: u32,
    /// The other leaves, by lower bound. The next leaf's bound is the upper bound.
    rest: BTreeMap<u64, Leaf>,
}

impl Leaves {
    /// Returns the last leaf whose lower bound is at most `offset`, or the first leaf.
    fn find_leaf(&self, offset: u64) -> LeafId {
        self.rest
            .range(..=offset)
            .next_back()
            .map_or(LeafId::First, |(bound, _)| LeafId::Rest(*bound))
    }

    fn leaf(&self, leaf_id: LeafId) -> (u32, &Leaf) {
        match leaf_id {
            LeafId::First => (self.first_window, &self.first),
            LeafId::Rest(bound) => (window_of(bound), &self.rest[&bound]),
        }
    }

    fn leaf_mut(&mut self, leaf_id: LeafId) -> &mut Leaf {
        match leaf_id {
            LeafId::First => &mut self.first,
            LeafId::Rest(bound) => self.rest.get_mut(&bound).expect("found just now"),
        }
    }

    /// The leaves after `leaf_id`, in order.
    fn leaves_after(&self, leaf_id: LeafId) -> impl DoubleEndedIterator<Item = (u64, &Leaf)> {
        let after = match leaf_id {
            LeafId::First => Bound::Unbounded,
            LeafId::Rest(bound) => Bound::Excluded(bound),
        };
        self.rest.range((after, Bound::Unbounded)).map(|(bound, leaf)| (*bound, leaf))
    }

    /// The leaf before `leaf_id`.
    fn previous_leaf(&self, leaf_id: LeafId) -> Option<LeafId> {
        let LeafId::Rest(bound) = leaf_id else { return None };
        let before = self.rest.range(..bound).next_back();
        Some(before.map_or(LeafId::First, |(bound, _)| LeafId::Rest(*bound)))
    }

    /// Fragments that begin at or after `start`, in order.
    pub(crate) fn from(&self, start: u64) -> impl Iterator<Item = MappedExtent> + '_ {
        let leaf_id = self.find_leaf(start);
        let (window, leaf) = self.leaf(leaf_id);
        let skipped = position(window, leaf, start);
        let rest =
            self.leaves_after(leaf_id).flat_map(|(bound, leaf)| unpacked(window_of(bound), leaf));
        unpacked(window, &leaf[skipped..]).chain(rest)
    }

    /// All fragments in reverse order.
    pub(crate) fn backwards(&self) -> impl Iterator<Item = MappedExtent> + '_ {
        let first = unpacked(self.first_window, &self.first);
        let rest = self.leaves_after(LeafId::First);
        first.chain(rest.flat_map(|(bound, leaf)| unpacked(window_of(bound), leaf))).rev()
    }

    /// The last fragment that begins before `offset`.
    pub(crate) fn before(&self, offset: u64) -> Option<MappedExtent> {
        let leaf_id = self.find_leaf(offset);
        let (window, leaf) = self.leaf(leaf_id);
        if let Some(at) = position(window, leaf, offset).checked_sub(1) {
            return Some(leaf[at].unpack(window));
        }
        let (window, leaf) = self.leaf(self.previous_leaf(leaf_id)?);
        leaf.last().map(|packed| packed.unpack(window))
    }

    /// The fragment that begins at `offset`.
    pub(crate) fn at(&self, offset: u64) -> Option<MappedExtent> {
        let (window, leaf) = self.leaf(self.find_leaf(offset));
        let packed = leaf.get(position(window, leaf, offset))?;
        Some(packed.unpack(window)).filter(|extent| extent.offset == offset)
    }

    /// Replaces the fragment that starts at the same offset as `extent`, and returns the old one.
    /// Does nothing unless both neighbors are in the same leaf and `allow` accepts the three
    /// fragments.
    pub(crate) fn replace_if(
        &mut self,
        extent: &MappedExtent,
        allow: impl FnOnce(&[MappedExtent; 3]) -> bool,
    ) -> Option<MappedExtent> {
        let leaf_id = self.find_leaf(extent.offset);
        let (window, leaf) = self.leaf(leaf_id);
        let at = position(window, leaf, extent.offset);
        let three = leaf[at.checked_sub(1)?..].first_chunk()?.map(|packed| packed.unpack(window));
        (three[1].offset == extent.offset && allow(&three)).then(|| {
            self.leaf_mut(leaf_id)[at] = PackedExtent::pack(extent);
            three[1]
        })
    }

    /// Adds a fragment. No other may start at its offset.
    pub(crate) fn insert(&mut self, extent: &MappedExtent) {
        let leaf_id = self.leaf_for_insert(extent.offset);
        let (window, leaf) = self.leaf(leaf_id);
        let at = position(window, leaf, extent.offset);
        let low = low_of(extent.offset);
        assert!(leaf.get(at).is_none_or(|packed| packed.low != low), "fragments overlap");
        let leaf = self.leaf_mut(leaf_id);
        if leaf.len() == leaf.capacity() {
            leaf.reserve_exact(capacity_for(leaf.len() + 1) - leaf.len());
        }
        leaf.insert(at, PackedExtent::pack(extent));
    }

    /// Returns the leaf for a new fragment at `offset`, splitting or creating one if necessary.
    fn leaf_for_insert(&mut self, offset: u64) -> LeafId {
        let leaf_id = self.find_leaf(offset);
        let (window, leaf) = self.leaf(leaf_id);
        if leaf_id == LeafId::First && leaf.is_empty() {
            self.first_window = window_of(offset);
            return leaf_id;
        }
        if window_of(offset) < window {
            // The offset is in a lower window than the first leaf. Move that leaf into the tree.
            let first = std::mem::take(&mut self.first);
            let old = self.rest.insert(u64::from(self.first_window) << 32, first);
            assert!(old.is_none(), "the first leaf must precede all others");
            self.first_window = window_of(offset);
            return LeafId::First;
        }
        if window_of(offset) > window {
            let bound = u64::from(window_of(offset)) << 32;
            self.rest.insert(bound, Leaf::new());
            return LeafId::Rest(bound);
        }
        if leaf.len() < LEAF_MAX {
            return leaf_id;
        }
        if position(window, leaf, offset) < LEAF_MAX {
            return self.split(leaf_id, offset);
        }
        // The offset is past the end of a full leaf, which stays full.
        let next = self.leaves_after(leaf_id).next().map(|(bound, leaf)| (bound, leaf.len()));
        match next {
            Some((bound, len)) if window_of(bound) == window && len < LEAF_MAX => {
                let next = self.rest.remove(&bound).expect("found just now");
                self.rest.insert(offset, next);
            }
            Some((bound, _)) if window_of(bound) == window => return self.split(leaf_id, offset),
            _ => drop(self.rest.insert(offset, Leaf::new())),
        }
        LeafId::Rest(offset)
    }

    /// Splits a full leaf, and returns the half that covers `offset`.
    fn split(&mut self, leaf_id: LeafId, offset: u64) -> LeafId {
        let (window, _) = self.leaf(leaf_id);
        let leaf = self.leaf_mut(leaf_id);
        let mut upper = Leaf::with_capacity(LEAF_MAX / 2 + STEP);
        upper.extend_from_slice(&leaf[LEAF_MAX / 2..]);
        leaf.truncate(LEAF_MAX / 2);
        leaf.shrink_to(LEAF_MAX / 2 + STEP);
        let bound = upper[0].unpack(window).offset;
        self.rest.insert(bound, upper);
        if offset < bound { leaf_id } else { LeafId::Rest(bound) }
    }

    /// Removes the `count` fragments that begin in `start .. end`.
    pub(crate) fn remove(&mut self, start: u64, end: u64, count: usize) {
        let mut left = count;
        let mut leaf_id = self.find_leaf(start);
        while left > 0 {
            let (window, leaf) = self.leaf(leaf_id);
            let (from, to) = (position(window, leaf, start), position(window, leaf, end));
            let next = self.leaves_after(leaf_id).next().map(|(bound, _)| LeafId::Rest(bound));
            let leaf = self.leaf_mut(leaf_id);
            leaf.drain(from..to);
            left -= to - from;
            let emptied = leaf.is_empty();
            if left == 0 {
                self.compact(leaf_id);
            } else if emptied {
                self.drop_empty(leaf_id);
            }
            // An emptied first leaf was replaced by the next one.
            leaf_id = match next {
                Some(next) if leaf_id != LeafId::First || !emptied => next,
                _ => LeafId::First,
            };
        }
        // The leaf at `start` may have become small too.
        self.compact(self.find_leaf(start));
    }

    fn drop_empty(&mut self, leaf_id: LeafId) {
        match leaf_id {
            LeafId::First => {
                self.first = Leaf::new();
                if let Some((bound, leaf)) = self.rest.pop_first() {
                    (self.first_window, self.first) = (window_of(bound), leaf);
                }
            }
            LeafId::Rest(bound) => drop(self.rest.remove(&bound)),
        }
    }

    /// Compacts a leaf after a removal: drops it if it is empty, and merges it if it is small.
    fn compact(&mut self, leaf_id: LeafId) {
        let (window, leaf) = self.leaf(leaf_id);
        let len = leaf.len();
        if len == 0 {
            return self.drop_empty(leaf_id);
        }
        if len < LEAF_SMALL {
            let fits =
                |(other, leaf): (u32, &Leaf)| other == window && leaf.len() + len <= MERGED_MAX;
            let next = self.leaves_after(leaf_id).next();
            if let Some((bound, _)) = next.filter(|(b, leaf)| fits((window_of(*b), *leaf))) {
                return self.merge(leaf_id, bound);
            }
            if let (Some(previous_leaf), LeafId::Rest(bound)) =
                (self.previous_leaf(leaf_id), leaf_id)
                && fits(self.leaf(previous_leaf))
            {
                return self.merge(previous_leaf, bound);
            }
        }
        shrink(self.leaf_mut(leaf_id));
    }

    /// Merges the next leaf, whose lower bound is `bound`, into `leaf_id`.
    fn merge(&mut self, leaf_id: LeafId, bound: u64) {
        let next = self.rest.remove(&bound).expect("a neighbour");
        let leaf = self.leaf_mut(leaf_id);
        leaf.reserve_exact(next.len());
        leaf.extend(next);
        shrink(leaf);
    }
}

/// Index of the first fragment in `leaf` that begins at or after `offset`.
fn position(window: u32, leaf: &[PackedExtent], offset: u64) -> usize {
    match window_of(offset).cmp(&window) {
        std::cmp::Ordering::Less => 0,
        std::cmp::Ordering::Greater => leaf.len(),
        std::cmp::Ordering::Equal => {
            let low = low_of(offset);
            leaf.partition_point(|packed| packed.low < low)
        }
    }
}

fn unpacked(
    window: u32,
    leaf: &[PackedExtent],
) -> impl DoubleEndedIterator<Item = MappedExtent> + '_ {
    leaf.iter().map(move |packed| packed.unpack(window))
}

/// Capacity for a leaf of `len` fragments. It is exact for the one or two of a small file.
const fn capacity_for(len: usize) -> usize {
    match len {
        ..=2 => len,
        3..=4 => 4,
        _ => len.next_multiple_of(STEP),
    }
}

fn shrink(leaf: &mut Leaf) {
    if leaf.capacity() >= leaf.len() + 2 * STEP {
        leaf.shrink_to(capacity_for(leaf.len()));
    }
}

#[cfg(test)]
#[path = "leaves_tests.rs"]
mod tests;
