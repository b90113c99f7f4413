//! The exclusive claims on one file.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::HolderId;

/// The claims that a search for the end of a gap passes, which bounds its cost.
const GAP_STEPS_MAX: usize = 64;

/// One exclusive claim.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    pub range: Range<u64>,
    pub holder: HolderId,
    /// Orders the claim against the tickets of reads. Claims are not merged, because each part
    /// must keep its own.
    pub serial: u64,
}

/// Claims that do not overlap.
#[derive(Default)]
pub(super) struct ExclusiveClaims {
    by_start: BTreeMap<u64, Claim>,
    starts_by_holder: BTreeMap<HolderId, BTreeSet<u64>>,
}

impl ExclusiveClaims {
    pub fn len(&self) -> usize {
        self.by_start.len()
    }

    /// The number of a holder's claims.
    pub fn count_of(&self, holder: HolderId) -> usize {
        self.starts_by_holder.get(&holder).map_or(0, BTreeSet::len)
    }

    /// The claims that overlap `range`, in order.
    pub fn overlapping(&self, range: &Range<u64>) -> impl Iterator<Item = &Claim> + use<'_> {
        let before = self.by_start.range(..range.start).next_back();
        let first = before.filter(|(_, claim)| range.start < claim.range.end);
        first.into_iter().chain(self.by_start.range(range.clone())).map(|(_, claim)| claim)
    }

    /// The start of `range`, up to the first claim of another holder. It may be empty.
    pub fn free_prefix(&self, holder: HolderId, range: &Range<u64>) -> Range<u64> {
        let foreign = self.overlapping(range).find(|claim| claim.holder != holder);
        range.start..foreign.map_or(range.end, |claim| claim.range.start.max(range.start))
    }

    /// Widens `range`, which no other holder claims, as far as that stays true.
    pub fn gap_around(&self, holder: HolderId, range: &Range<u64>) -> Range<u64> {
        let ends_gap =
            |(steps, claim): &(usize, &Claim)| claim.holder != holder || *steps == GAP_STEPS_MAX;
        let before = self.by_start.range(..range.start).rev().map(|(_, claim)| claim);
        let after = self.by_start.range(range.end..).map(|(_, claim)| claim);
        let start = before.enumerate().find(ends_gap).map_or(0, |(_, claim)| claim.range.end);
        let end = after.enumerate().find(ends_gap).map_or(u64::MAX, |(_, claim)| claim.range.start);
        start..end
    }

    /// Gives a holder the parts of `range` that it lacks.
    pub fn grant(&mut self, holder: HolderId, range: &Range<u64>, serial: u64) {
        let mut gaps = Vec::new();
        let mut at = range.start;
        for claim in self.overlapping(range) {
            assert_eq!(claim.holder, holder, "a byte has one exclusive holder");
            if at < claim.range.start {
                gaps.push(at..claim.range.start);
            }
            at = claim.range.end;
        }
        for gap in gaps {
            self.insert(Claim { range: gap, holder, serial });
        }
        if at < range.end {
            self.insert(Claim { range: at..range.end, holder, serial });
        }
    }

    fn insert(&mut self, claim: Claim) {
        self.starts_by_holder.entry(claim.holder).or_default().insert(claim.range.start);
        let replaced = self.by_start.insert(claim.range.start, claim);
        assert!(replaced.is_none(), "claims do not overlap");
    }

    /// Takes `range` out of a holder's claims. Returns true if it had any part of it.
    pub fn release(&mut self, holder: HolderId, range: &Range<u64>) -> bool {
        let mut had_any = false;
        while let Some(claim) = self.take_last_overlapping(holder, range) {
            had_any = true;
            if range.end < claim.range.end {
                self.insert(Claim { range: range.end..claim.range.end, ..claim });
            }
            if claim.range.start < range.start {
                self.insert(Claim { range: claim.range.start..range.start, ..claim });
            }
        }
        had_any
    }

    fn take_last_overlapping(&mut self, holder: HolderId, range: &Range<u64>) -> Option<Claim> {
        let starts = self.starts_by_holder.get_mut(&holder)?;
        let start = *starts.range(..range.end).next_back()?;
        if self.by_start[&start].range.end <= range.start {
            return None;
        }
        starts.remove(&start);
        self.by_start.remove(&start)
    }

    /// Removes all claims of a holder.
    pub fn release_all(&mut self, holder: HolderId) {
        for start in self.starts_by_holder.remove(&holder).unwrap_or_default() {
            let claim = self.by_start.remove(&start);
            assert!(claim.is_some_and(|claim| claim.holder == holder), "each claim is indexed");
        }
    }
}
