//! Counts the inline groups of each file at their home. The packer uses the counts to find the few
//! files with many inline groups without a full scan.

use std::collections::{BTreeMap, BTreeSet};

use bb_proto::Fid;

/// A file with fewer inline groups is never packed.
pub const PACKABLE_GROUPS_MIN: usize = 2;

/// Inline group counts by file.
#[derive(Default, Debug)]
pub struct InlineCounts {
    counts: BTreeMap<Fid, usize>,
    /// Files with at least [`PACKABLE_GROUPS_MIN`] inline groups.
    packable: BTreeSet<Fid>,
}

impl InlineCounts {
    /// Counts one more inline group of `fid`.
    pub(crate) fn add(&mut self, fid: Fid) {
        let count = self.counts.entry(fid).or_default();
        *count += 1;
        if *count == PACKABLE_GROUPS_MIN {
            self.packable.insert(fid);
        }
    }

    /// Counts one inline group fewer.
    pub(crate) fn remove(&mut self, fid: Fid) {
        let count = self.counts.get_mut(&fid).expect("it was added");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&fid);
        } else if *count == PACKABLE_GROUPS_MIN - 1 {
            self.packable.remove(&fid);
        }
    }

    /// Returns the files with at least `least` inline groups and their counts, in id order. Files
    /// with fewer than [`PACKABLE_GROUPS_MIN`] are never returned.
    pub fn files(&self, least: usize) -> impl Iterator<Item = (Fid, usize)> + '_ {
        let counted = self.packable.iter().map(|fid| (*fid, self.counts[fid]));
        counted.filter(move |(_, count)| *count >= least)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_counts_match_a_full_scan() {
        let mut rng = fastrand::Rng::with_seed(3);
        let (mut small, mut all) = (InlineCounts::default(), Vec::new());
        let mut found = 0;
        for _ in 0..20_000 {
            if all.is_empty() || rng.u32(..100) < 51 {
                // Lower file ids get more groups.
                let fid = Fid(u128::from(rng.u32(..12) * rng.u32(..12)));
                small.add(fid);
                all.push(fid);
            } else {
                small.remove(all.swap_remove(rng.usize(..all.len())));
            }
            let least = rng.usize(PACKABLE_GROUPS_MIN..30);
            let count = |fid: &Fid| all.iter().filter(|other| *other == fid).count();
            if rng.u32(..50) == 0 {
                let files: BTreeSet<Fid> = all.iter().copied().collect();
                let counts = files.iter().map(|fid| (*fid, count(fid)));
                let expected: Vec<_> = counts.filter(|(_, count)| *count >= least).collect();
                assert_eq!(small.files(least).collect::<Vec<_>>(), expected);
                assert_eq!(small.counts.len(), files.len());
                found += expected.len();
            }
        }
        assert!(found > 500, "{found}");
        all.into_iter().for_each(|fid| small.remove(fid));
        assert!(small.counts.is_empty() && small.packable.is_empty());
    }
}
