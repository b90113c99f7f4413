//! A hierarchical bitmap that finds its lowest set bit quickly. Each word of an upper level records
//! which of 64 words in the level below are non-zero.
//!
//! Searches read whole words. With those of `bitvec`, an allocation takes over twice the
//! instructions.

/// A set of numbers below a fixed bound.
pub(super) struct BitTree {
    /// The lowest level first; the last has one word.
    levels: Vec<Vec<u64>>,
    count: usize,
}

const WORD: usize = 64;

impl BitTree {
    /// An empty set of numbers below `bound`.
    pub(super) fn new(bound: usize) -> Self {
        let mut levels = Vec::new();
        let mut words = bound.div_ceil(WORD).max(1);
        loop {
            // Zeroed memory costs nothing until it is written.
            levels.push(vec![0; words]);
            if words == 1 {
                return Self { levels, count: 0 };
            }
            words = words.div_ceil(WORD);
        }
    }

    /// The set of all numbers below `bound`.
    pub(super) fn full(bound: usize) -> Self {
        let (mut tree, mut bits) = (Self::new(bound), bound);
        for level in &mut tree.levels {
            level[..bits / WORD].fill(u64::MAX);
            if let Some(last) = level.get_mut(bits / WORD) {
                *last = (1 << (bits % WORD)) - 1;
            }
            bits = bits.div_ceil(WORD);
        }
        tree.count = bound;
        tree
    }

    /// Inserts the elements of a set with the same bound.
    pub(super) fn insert_all(&mut self, other: &Self) {
        for (word, more) in self.levels.iter_mut().flatten().zip(other.levels.iter().flatten()) {
            *word |= more;
        }
        self.count = self.levels[0].iter().map(|word| word.count_ones() as usize).sum();
    }

    /// Number of elements.
    pub(super) const fn len(&self) -> usize {
        self.count
    }

    /// True if `at` is in the set.
    pub(super) fn contains(&self, at: usize) -> bool {
        self.levels[0][at / WORD] & (1 << (at % WORD)) != 0
    }

    /// Inserts `at`. Returns true if it was absent.
    pub(super) fn insert(&mut self, mut at: usize) -> bool {
        if self.contains(at) {
            return false;
        }
        self.count += 1;
        for level in &mut self.levels {
            let word = &mut level[at / WORD];
            let was_empty = *word == 0;
            *word |= 1 << (at % WORD);
            if !was_empty {
                break;
            }
            at /= WORD;
        }
        true
    }

    /// Removes `at`. Returns true if it was present.
    pub(super) fn remove(&mut self, mut at: usize) -> bool {
        if !self.contains(at) {
            return false;
        }
        self.count -= 1;
        for level in &mut self.levels {
            let word = &mut level[at / WORD];
            *word &= !(1 << (at % WORD));
            if *word != 0 {
                break;
            }
            at /= WORD;
        }
        true
    }

    /// The smallest element.
    pub(super) fn first(&self) -> Option<usize> {
        self.first_from(0)
    }

    /// The smallest element that is at least `from`.
    pub(super) fn first_from(&self, from: usize) -> Option<usize> {
        let mut at = from;
        for (height, level) in self.levels.iter().enumerate() {
            let word = level.get(at / WORD).map_or(0, |word| word & (u64::MAX << (at % WORD)));
            if word != 0 {
                let found = at / WORD * WORD + word.trailing_zeros() as usize;
                return Some(self.descend(height, found));
            }
            // This word has no more bits. Search the level above for the next non-zero word.
            at = at / WORD + 1;
        }
        None
    }

    fn descend(&self, height: usize, mut at: usize) -> usize {
        for level in self.levels[..height].iter().rev() {
            at = at * WORD + level[at].trailing_zeros() as usize;
        }
        at
    }

    /// Bytes of memory.
    pub(super) fn memory_bytes(&self) -> usize {
        self.levels.iter().map(|level| level.len() * size_of::<u64>()).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn full_set_and_union_match_single_insertions() {
        for bound in [0, 1, 63, 64, 65, 4096, 4097] {
            let mut halves = [BitTree::new(bound), BitTree::new(bound)];
            for at in 0..bound {
                halves[2 * at / bound].insert(at);
            }
            let ([mut all, upper], full) = (halves, BitTree::full(bound));
            all.insert_all(&upper);
            assert_eq!((all.count, all.levels), (full.count, full.levels));
        }
    }

    proptest! {
        #[test]
        fn bit_tree_matches_a_sorted_set(
            bound in 1_usize..20_000,
            steps in prop::collection::vec((any::<bool>(), any::<u32>(), any::<u32>()), 1..200),
        ) {
            let (mut tree, mut model) = (BitTree::new(bound), BTreeSet::new());
            for (insert, at, from) in steps {
                let (at, from) = (at as usize % bound, from as usize % bound);
                if insert {
                    prop_assert_eq!(tree.insert(at), model.insert(at));
                } else {
                    prop_assert_eq!(tree.remove(at), model.remove(&at));
                }
                prop_assert_eq!(tree.len(), model.len());
                prop_assert_eq!(tree.first(), model.first().copied());
                prop_assert_eq!(tree.first_from(from), model.range(from..).next().copied());
            }
        }
    }
}
