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

use super::fragment_map::{PgRef, Piece, Place, StageRef};

/// A packed fragment. The lowest 3 bits of `tail` are the state tag. The rest is the offset in the
/// group, which is below 2^24 (16 blocks of 1 MiB).
#[derive(Clone, Copy)]
struct Slot {
    low: u32,
    len: u32,
    reference: u32,
    tail: u32,
}

const _: () = assert!(size_of::<Slot>() == 16);
const PLACEHOLDER: u32 = 4;
/// Maximum number of fragments in a leaf. An insert moves half of its 2 KiB on average.
const LEAF_MAX: usize = 128;
/// A leaf with fewer fragments is merged with a neighbor, if the result has at most [`MERGED_MAX`].
const LEAF_SMALL: usize = 48;
const UNITED_MAX: usize = 112;
/// The step by which leaf capacity grows.
const STEP: usize = 8;

impl Slot {
    fn pack(piece: &Piece) -> Self {
        let (reference, tail) = match piece.place {
            Place::Pg { pg, pg_offset, state } => {
                assert!(pg_offset < 1 << 29, "the offset in the group is too large");
                (pg.0, pg_offset << 3 | state_tag(state))
            }
            Place::Placeholder(stage) => (stage.0, PLACEHOLDER),
        };
        Self { low: low_of(piece.offset), len: piece.len, reference, tail }
    }

    fn unpack(self, window: u32) -> Piece {
        let place = match self.tail & 7 {
            PLACEHOLDER => Place::Placeholder(StageRef(self.reference)),
            tag => Place::Pg {
                pg: PgRef(self.reference),
                pg_offset: self.tail >> 3,
                state: tag_state(tag),
            },
        };
        Piece { offset: u64::from(window) << 32 | u64::from(self.low), len: self.len, place }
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
type Leaf = Vec<Slot>;

/// Identifies a leaf.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Which {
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
    fn which(&self, offset: u64) -> Which {
        self.rest
            .range(..=offset)
            .next_back()
            .map_or(Which::First, |(bound, _)| Which::Rest(*bound))
    }

    fn leaf(&self, which: Which) -> (u32, &Leaf) {
        match which {
            Which::First => (self.first_window, &self.first),
            Which::Rest(bound) => (window_of(bound), &self.rest[&bound]),
        }
    }

    fn leaf_mut(&mut self, which: Which) -> &mut Leaf {
        match which {
            Which::First => &mut self.first,
            Which::Rest(bound) => self.rest.get_mut(&bound).expect("found just now"),
        }
    }

    /// The leaves after `leaf_id`, in order.
    fn behind(&self, which: Which) -> impl DoubleEndedIterator<Item = (u64, &Leaf)> {
        let after = match which {
            Which::First => Bound::Unbounded,
            Which::Rest(bound) => Bound::Excluded(bound),
        };
        self.rest.range((after, Bound::Unbounded)).map(|(bound, leaf)| (*bound, leaf))
    }

    /// The leaf before `leaf_id`.
    fn ahead(&self, which: Which) -> Option<Which> {
        let Which::Rest(bound) = which else { return None };
        let before = self.rest.range(..bound).next_back();
        Some(before.map_or(Which::First, |(bound, _)| Which::Rest(*bound)))
    }

    /// Fragments that begin at or after `start`, in order.
    pub(crate) fn from(&self, start: u64) -> impl Iterator<Item = Piece> + '_ {
        let which = self.which(start);
        let (window, leaf) = self.leaf(which);
        let skipped = position(window, leaf, start);
        let rest = self.behind(which).flat_map(|(bound, leaf)| unpacked(window_of(bound), leaf));
        unpacked(window, &leaf[skipped..]).chain(rest)
    }

    /// All fragments in reverse order.
    pub(crate) fn backwards(&self) -> impl Iterator<Item = Piece> + '_ {
        let first = unpacked(self.first_window, &self.first);
        let rest = self.behind(Which::First);
        first.chain(rest.flat_map(|(bound, leaf)| unpacked(window_of(bound), leaf))).rev()
    }

    /// The last fragment that begins before `offset`.
    pub(crate) fn before(&self, offset: u64) -> Option<Piece> {
        let which = self.which(offset);
        let (window, leaf) = self.leaf(which);
        if let Some(at) = position(window, leaf, offset).checked_sub(1) {
            return Some(leaf[at].unpack(window));
        }
        let (window, leaf) = self.leaf(self.ahead(which)?);
        leaf.last().map(|slot| slot.unpack(window))
    }

    /// The fragment that begins at `offset`.
    pub(crate) fn at(&self, offset: u64) -> Option<Piece> {
        let (window, leaf) = self.leaf(self.which(offset));
        let slot = leaf.get(position(window, leaf, offset))?;
        Some(slot.unpack(window)).filter(|piece| piece.offset == offset)
    }

    /// Replaces the fragment that starts at the same offset as `extent`, and returns the old one.
    /// Does nothing unless both neighbors are in the same leaf and `allow` accepts the three
    /// fragments.
    pub(crate) fn replace_if(
        &mut self,
        piece: &Piece,
        may: impl FnOnce(&[Piece; 3]) -> bool,
    ) -> Option<Piece> {
        let which = self.which(piece.offset);
        let (window, leaf) = self.leaf(which);
        let at = position(window, leaf, piece.offset);
        let three = leaf[at.checked_sub(1)?..].first_chunk()?.map(|slot| slot.unpack(window));
        (three[1].offset == piece.offset && may(&three)).then(|| {
            self.leaf_mut(which)[at] = Slot::pack(piece);
            three[1]
        })
    }

    /// Adds a fragment. No other may start at its offset.
    pub(crate) fn insert(&mut self, piece: &Piece) {
        let which = self.room_for(piece.offset);
        let (window, leaf) = self.leaf(which);
        let at = position(window, leaf, piece.offset);
        let low = low_of(piece.offset);
        assert!(leaf.get(at).is_none_or(|slot| slot.low != low), "fragments overlap");
        let leaf = self.leaf_mut(which);
        if leaf.len() == leaf.capacity() {
            leaf.reserve_exact(capacity_for(leaf.len() + 1) - leaf.len());
        }
        leaf.insert(at, Slot::pack(piece));
    }

    /// Returns the leaf for a new fragment at `offset`, splitting or creating one if necessary.
    fn room_for(&mut self, offset: u64) -> Which {
        let which = self.which(offset);
        let (window, leaf) = self.leaf(which);
        if which == Which::First && leaf.is_empty() {
            self.first_window = window_of(offset);
            return which;
        }
        if window_of(offset) < window {
            // The offset is in a lower window than the first leaf. Move that leaf into the tree.
            let first = std::mem::take(&mut self.first);
            let old = self.rest.insert(u64::from(self.first_window) << 32, first);
            assert!(old.is_none(), "the first leaf must precede all others");
            self.first_window = window_of(offset);
            return Which::First;
        }
        if window_of(offset) > window {
            let bound = u64::from(window_of(offset)) << 32;
            self.rest.insert(bound, Leaf::new());
            return Which::Rest(bound);
        }
        if leaf.len() < LEAF_MAX {
            return which;
        }
        if position(window, leaf, offset) < LEAF_MAX {
            return self.halve(which, offset);
        }
        // The offset is past the end of a full leaf, which stays full.
        let next = self.behind(which).next().map(|(bound, leaf)| (bound, leaf.len()));
        match next {
            Some((bound, len)) if window_of(bound) == window && len < LEAF_MAX => {
                let next = self.rest.remove(&bound).expect("found just now");
                self.rest.insert(offset, next);
            }
            Some((bound, _)) if window_of(bound) == window => return self.halve(which, offset),
            _ => drop(self.rest.insert(offset, Leaf::new())),
        }
        Which::Rest(offset)
    }

    /// Splits a full leaf, and returns the half that covers `offset`.
    fn halve(&mut self, which: Which, offset: u64) -> Which {
        let (window, _) = self.leaf(which);
        let leaf = self.leaf_mut(which);
        let mut upper = Leaf::with_capacity(LEAF_MAX / 2 + STEP);
        upper.extend_from_slice(&leaf[LEAF_MAX / 2..]);
        leaf.truncate(LEAF_MAX / 2);
        leaf.shrink_to(LEAF_MAX / 2 + STEP);
        let bound = upper[0].unpack(window).offset;
        self.rest.insert(bound, upper);
        if offset < bound { which } else { Which::Rest(bound) }
    }

    /// Removes the `count` fragments that begin in `start .. end`.
    pub(crate) fn remove(&mut self, start: u64, end: u64, count: usize) {
        let mut left = count;
        let mut which = self.which(start);
        while left > 0 {
            let (window, leaf) = self.leaf(which);
            let (from, to) = (position(window, leaf, start), position(window, leaf, end));
            let next = self.behind(which).next().map(|(bound, _)| Which::Rest(bound));
            let leaf = self.leaf_mut(which);
            leaf.drain(from..to);
            left -= to - from;
            let emptied = leaf.is_empty();
            if left == 0 {
                self.tidy(which);
            } else if emptied {
                self.drop_empty(which);
            }
            // An emptied first leaf was replaced by the next one.
            which = match next {
                Some(next) if which != Which::First || !emptied => next,
                _ => Which::First,
            };
        }
        // The leaf at `start` may have become small too.
        self.tidy(self.which(start));
    }

    fn drop_empty(&mut self, which: Which) {
        match which {
            Which::First => {
                self.first = Leaf::new();
                if let Some((bound, leaf)) = self.rest.pop_first() {
                    (self.first_window, self.first) = (window_of(bound), leaf);
                }
            }
            Which::Rest(bound) => drop(self.rest.remove(&bound)),
        }
    }

    /// Compacts a leaf after a removal: drops it if it is empty, and merges it if it is small.
    fn tidy(&mut self, which: Which) {
        let (window, leaf) = self.leaf(which);
        let len = leaf.len();
        if len == 0 {
            return self.drop_empty(which);
        }
        if len < LEAF_SMALL {
            let fits =
                |(other, leaf): (u32, &Leaf)| other == window && leaf.len() + len <= UNITED_MAX;
            let next = self.behind(which).next();
            if let Some((bound, _)) = next.filter(|(b, leaf)| fits((window_of(*b), *leaf))) {
                return self.unite(which, bound);
            }
            if let (Some(ahead), Which::Rest(bound)) = (self.ahead(which), which)
                && fits(self.leaf(ahead))
            {
                return self.unite(ahead, bound);
            }
        }
        shrink(self.leaf_mut(which));
    }

    /// Merges the next leaf, whose lower bound is `bound`, into `leaf_id`.
    fn unite(&mut self, which: Which, bound: u64) {
        let next = self.rest.remove(&bound).expect("a neighbour");
        let leaf = self.leaf_mut(which);
        leaf.reserve_exact(next.len());
        leaf.extend(next);
        shrink(leaf);
    }
}

/// Index of the first fragment in `leaf` that begins at or after `offset`.
fn position(window: u32, leaf: &[Slot], offset: u64) -> usize {
    match window_of(offset).cmp(&window) {
        std::cmp::Ordering::Less => 0,
        std::cmp::Ordering::Greater => leaf.len(),
        std::cmp::Ordering::Equal => {
            let low = low_of(offset);
            leaf.partition_point(|slot| slot.low < low)
        }
    }
}

fn unpacked(window: u32, leaf: &[Slot]) -> impl DoubleEndedIterator<Item = Piece> + '_ {
    leaf.iter().map(move |slot| slot.unpack(window))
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
