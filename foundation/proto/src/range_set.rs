//! A set of byte offsets.

use std::collections::BTreeMap;
use std::ops::Range;

/// A set of offsets, stored as sorted ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeSet {
    /// The end of each range, by its start.
    ends: BTreeMap<u64, u64>,
}

impl RangeSet {
    /// True if the set has no offset.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The number of its ranges.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// The parts of `range` that the set has, from the last to the first.
    pub fn within(&self, range: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<'_> {
        let Range { start: from, end: to } = *range;
        let overlapping = self.ends.range(..to).rev().take_while(move |(_, end)| from < **end);
        overlapping.map(move |(start, end)| from.max(*start)..to.min(*end))
    }

    /// The ranges, in order.
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.ends.iter().map(|(start, end)| *start..*end)
    }

    /// True if the set has every offset of `range`, which must not be empty.
    pub fn contains(&self, range: &Range<u64>) -> bool {
        self.ends.range(..=range.start).next_back().is_some_and(|(_, end)| range.end <= *end)
    }

    /// True if the set has any offset of `range`, which must not be empty.
    pub fn overlaps(&self, range: &Range<u64>) -> bool {
        self.ends.range(..range.end).next_back().is_some_and(|(_, end)| range.start < *end)
    }

    /// Adds the offsets of `range`.
    pub fn insert(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let mut merged = range;
        while let Some((&start, &end)) = self.ends.range(..=merged.end).next_back()
            && merged.start <= end
        {
            self.ends.remove(&start);
            merged = merged.start.min(start)..merged.end.max(end);
        }
        self.ends.insert(merged.start, merged.end);
    }

    /// Removes the offsets of `range`.
    pub fn remove(&mut self, range: &Range<u64>) {
        if range.is_empty() {
            return;
        }
        while let Some((&start, &end)) = self.ends.range(..range.end).next_back()
            && range.start < end
        {
            self.ends.remove(&start);
            if range.end < end {
                self.ends.insert(range.end, end);
            }
            if start < range.start {
                self.ends.insert(start, range.start);
            }
        }
    }

    /// Removes the offsets of `other`.
    pub fn subtract(&mut self, other: &Self) {
        other.iter().for_each(|range| self.remove(&range));
    }
}

impl Extend<Range<u64>> for RangeSet {
    fn extend<I: IntoIterator<Item = Range<u64>>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.insert(range));
    }
}

impl FromIterator<Range<u64>> for RangeSet {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut set = Self::default();
        set.extend(ranges);
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mask(range: &Range<u64>) -> u32 {
        range.clone().map(|offset| 1 << offset).sum()
    }

    /// Compares every change of every set of seven offsets with a bit mask.
    #[test]
    fn all_small_sets_match_a_bit_mask() {
        let ranges: Vec<_> =
            (0..7).flat_map(|start| (start + 1..=7).map(move |end| start..end)).collect();
        let set_of = |bits: u32| -> RangeSet {
            (0..7).filter(|offset| bits >> offset & 1 == 1).map(|at| at..at + 1).collect()
        };
        for bits in 0..128 {
            let set = set_of(bits);
            assert_eq!(set.iter().map(|range| mask(&range)).sum::<u32>(), bits);
            for range in &ranges {
                assert_eq!(set.contains(range), bits & mask(range) == mask(range));
                assert_eq!(set.overlaps(range), bits & mask(range) != 0);
                let mut larger = set.clone();
                larger.insert(range.clone());
                assert_eq!(larger, set_of(bits | mask(range)));
                let mut smaller = set.clone();
                smaller.remove(range);
                assert_eq!(smaller, set_of(bits & !mask(range)));
            }
        }
    }
}
