//! Applies a commit. All conditions are checked before anything changes.

use std::collections::BTreeSet;

use bb_mutants::Mutant;
use bb_proto::{Commit, Fid, Fragment, OpId, PgBody, RegionIndex};

use super::pg::mutation::{CommitRecord, CommitRejection, InlineBytes, PgOutcome};
use super::pg::{HomeRecord, Participant, RefChanges, Tombstone};
use super::region::fragment_map::PgRef;
use super::region::mutation::RegionId;
use super::state::PartitionState;
use super::table::FileRecords;

/// The result of checking a commit against the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitCheck {
    /// The commit can be applied.
    Apply,
    /// The commit was already applied.
    Duplicate,
    /// The commit must be rejected.
    Reject(CommitRejection),
}

impl PartitionState {
    pub(super) fn apply_commit(&mut self, record: &CommitRecord) -> PgOutcome {
        match self.check_commit(&record.commit) {
            CommitCheck::Apply => {}
            CommitCheck::Duplicate => return PgOutcome::Committed { duplicate: true },
            CommitCheck::Reject(rejection) => return PgOutcome::Rejected(rejection),
        }
        let commit = &record.commit;
        let mut refs = RefChanges::default();
        let at = self.insert_pg(record);
        // Add an entry even if no byte of the commit survives, so that the group is still released.
        refs.add(at, 0);
        let region_log2 = self.regions.region_log2(commit.capability.fid).unwrap_or(0);
        // A source group that no longer exists has no bytes to replace.
        let packed: BTreeSet<PgRef> =
            commit.packed.iter().filter_map(|pg| self.pgs.reference(*pg)).collect();
        for fragment in &commit.fragments {
            self.apply_fragment(commit, at, fragment, region_log2, &packed, &mut refs);
        }
        self.pgs.apply_ref_changes(&refs);
        if commit.size_raise > 0 || commit.mtime_ns != 0 {
            let (fid, size) = (commit.capability.fid, commit.size_raise);
            self.files.raise(fid, commit.epoch, size, commit.mtime_ns);
        }
        PgOutcome::Committed { duplicate: false }
    }

    /// Checks a commit against the current state without applying it.
    pub fn check_commit(&self, commit: &Commit) -> CommitCheck {
        let id = commit.descriptor.pg;
        let known = match self.pgs.tombstone(id) {
            Some(Tombstone::Cancelled) => return CommitCheck::Reject(CommitRejection::Cancelled),
            Some(Tombstone::Removed) => true,
            None => self.pgs.reference(id).is_some(),
        };
        if known && !Mutant::ForgetCommitIds.is_active() {
            return CommitCheck::Duplicate;
        }
        if !known && id.slot <= self.pgs.horizon() {
            return CommitCheck::Reject(CommitRejection::BehindHorizon);
        }
        match self.check_regions(commit) {
            Some(rejection) => CommitCheck::Reject(rejection),
            None => CommitCheck::Apply,
        }
    }

    /// Every target region must be open, and at the truncate epoch under which the bytes were
    /// written.
    fn check_regions(&self, commit: &Commit) -> Option<CommitRejection> {
        let fid = commit.capability.fid;
        if self.regions.is_dropped(fid) {
            return Some(CommitRejection::FileDropped);
        }
        let Some(region_log2) = self.regions.region_log2(fid) else {
            return Some(CommitRejection::RegionBehind(bb_proto::TruncateEpoch(0)));
        };
        let mut newest = commit.epoch;
        let mut behind = None;
        for fragment in &commit.fragments {
            let Some(id) = region_of(fid, fragment, region_log2) else {
                return Some(CommitRejection::Invalid("a fragment crosses a region boundary"));
            };
            let epoch = self.regions.get(id).map(super::region::Region::epoch);
            newest = newest.max(epoch.unwrap_or_default());
            if epoch.is_none_or(|epoch| epoch < commit.epoch) {
                behind = Some(epoch.unwrap_or_default());
            }
        }
        if Mutant::ForgetTruncateEpoch.is_active() && behind.is_none() {
            return None;
        }
        if newest > commit.epoch {
            return Some(CommitRejection::OldEpoch(newest));
        }
        behind.map(CommitRejection::RegionBehind)
    }

    fn insert_pg(&mut self, record: &CommitRecord) -> PgRef {
        let commit = &record.commit;
        if Mutant::ForgetCommitIds.is_active()
            && let Some(at) = self.pgs.reference(commit.descriptor.pg)
        {
            return at;
        }
        let is_home = commit.descriptor.pg.home == self.id();
        let home = is_home.then(|| {
            let mut others: Vec<_> =
                commit.participants.iter().copied().filter(|p| *p != self.id()).collect();
            others.sort_unstable();
            others.dedup();
            let participant = |partition| Participant { partition, released: false };
            HomeRecord {
                participants: others.into_iter().map(participant).collect(),
                absent_members: record.absent_members,
                ..HomeRecord::default()
            }
        });
        let inline = match (&commit.descriptor.body, is_home) {
            (PgBody::Inline { .. }, true) => record.inline.clone(),
            _ => InlineBytes::default(),
        };
        self.pgs.insert(commit.capability.fid, commit.descriptor.clone(), home, inline)
    }

    fn apply_fragment(
        &mut self,
        commit: &Commit,
        at: PgRef,
        fragment: &Fragment,
        region_log2: u8,
        packed: &BTreeSet<PgRef>,
        refs: &mut RefChanges,
    ) {
        let fid = commit.capability.fid;
        let id = region_of(fid, fragment, region_log2).expect("validated by check_commit");
        self.regions
            .change(id, |region| {
                if commit.packed.is_empty() {
                    region.note_written(commit.descriptor.pg.slot);
                }
                if commit.stage != OpId(0) {
                    region.stage(commit.stage, at, fragment, refs);
                } else if !commit.packed.is_empty() {
                    region.pack(packed, at, fragment, refs);
                } else {
                    region.write(at, fragment, refs);
                }
            })
            .expect("check_commit found the region open");
    }
}

/// Returns the region that contains a fragment, or `None` if it crosses a region boundary.
pub fn region_of(fid: Fid, fragment: &Fragment, region_log2: u8) -> Option<RegionId> {
    let first = fragment.offset >> region_log2;
    let last = (fragment.end() - 1) >> region_log2;
    let region = u32::try_from(first).ok().filter(|_| first == last)?;
    Some(RegionId { fid, region: RegionIndex(region) })
}
