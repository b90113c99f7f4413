//! Counts the overwritten bytes in each file's mostly overwritten groups. Compaction uses the counts
//! to find those files without a full scan.

use std::collections::BTreeMap;
use std::ops::Bound;

use bb_proto::{Fid, PgBody};

use super::Pg;

/// Blocks are never smaller than this, however little data their group has.
const BLOCK_LOG2_MIN: u8 = 12;

impl Pg {
    /// The bytes that this partition no longer references, if they are more than half of its share
    /// of the group. Otherwise 0.
    pub fn overwritten_bytes(&self) -> u64 {
        let peak = u64::from(self.peak_bytes);
        let is_sparse = self.live_bytes > 0 && self.live_bytes * 2 < peak;
        if is_sparse && self.member_count() > 0 { peak - self.live_bytes } else { 0 }
    }

    /// Whether this is the group's home, and no other partition references it.
    pub fn is_local(&self) -> bool {
        self.home.as_ref().is_some_and(|home| home.participants.iter().all(|p| p.released))
    }

    /// Whether this is the home of an append that spans two partitions. Its data must stay in the
    /// group, by which a new primary recognizes an unfinished append.
    pub fn is_split_append(&self) -> bool {
        self.descriptor.pg.is_append()
            && self.home.as_ref().is_some_and(|home| !home.participants.is_empty())
    }

    /// Raises the peak to the referenced bytes.
    pub(super) fn note_peak(&mut self) {
        self.peak_bytes = self.peak_bytes.max(u32::try_from(self.live_bytes).unwrap_or(u32::MAX));
    }

    /// Estimates the peak, which snapshots do not store. A writer chooses the smallest blocks that
    /// fit, so the data of a group filled more than half of them.
    pub(super) fn estimate_peak(&mut self) {
        if let PgBody::Blocks { data, block_log2, .. } = self.descriptor.body
            && block_log2 > BLOCK_LOG2_MIN
            && self.is_local()
        {
            self.peak_bytes = u32::from(data).checked_shl(u32::from(block_log2) - 1).unwrap_or(0);
        }
        self.note_peak();
    }
}

/// The sum of [`Pg::overwritten_bytes`] by file.
#[derive(Default, Debug)]
pub struct OverwrittenBytes(BTreeMap<Fid, u64>);

impl OverwrittenBytes {
    /// Accounts for a change of one group.
    pub(super) fn update(&mut self, fid: Fid, before: u64, after: u64) {
        if before != after {
            let bytes = self.0.entry(fid).or_default();
            *bytes = *bytes + after - before;
            if *bytes == 0 {
                self.0.remove(&fid);
            }
        }
    }

    /// The first file above `after` that has mostly overwritten groups, and its count.
    pub fn next(&self, after: Option<Fid>) -> Option<(Fid, u64)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.0.range((from, Bound::Unbounded)).next().map(|(fid, bytes)| (*fid, *bytes))
    }
}
