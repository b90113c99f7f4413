//! Counts or discards the unsynced data of a region that can never be read again. Data that is only
//! offline, or whose home does not reply, is kept.

use std::collections::BTreeSet;
use std::rc::Rc;

use bb_files::FileContext;
use bb_files::lost::{GROUPS_MAX, damage};
use bb_partition::region::UNKNOWN_RANGE;
use bb_partition::region::mutation::{LostAction, Range, RegionId, RegionMutation, RegionOutcome};
use bb_partition::{Partition, PartitionState};
use bb_proto::lost::Damage;
use bb_proto::meta::{RegionOperationReply, Residency as Kind};
use bb_proto::{Code, Failure, PgId};

use super::partitions::change;
use super::region_request::RegionJob;

impl RegionJob {
    /// Fails if the job's range has an unknown part.
    pub(super) fn check_known(&self, partition: &Partition) -> Result<(), Failure> {
        let (state, Range { start, end }) = (partition.state(), self.request.range);
        match state.regions.get(self.request.id).and_then(|r| r.unknown(start, end).next()) {
            Some(_) => Err(Failure::new(Code::Corrupt, UNKNOWN_RANGE)),
            None => Ok(()),
        }
    }
}

/// Runs [`Kind::CountLost`] or [`Kind::PurgeLost`].
pub(super) async fn purge_lost(
    ctx: &FileContext,
    job: &RegionJob,
    partition: &Rc<Partition>,
) -> Result<RegionOperationReply, Failure> {
    let (id, mut left, mut bytes) = (job.request.id, job.request.range, 0);
    while left.start < left.end {
        job.check_cancelled()?;
        let (groups, range) = next_groups(&partition.state(), id, left);
        left.start = range.end;
        let damaged = damage::query(ctx, &groups).await.damaged.into_iter();
        let lost = damaged.filter(|(_, damage)| *damage == Damage::Lost);
        let pgs: Vec<PgId> = lost.map(|(pg, _)| pg).collect();
        let found = {
            let state = partition.state();
            let lost = pgs.iter().filter_map(|pg| state.pgs.reference(*pg)).collect();
            state.regions.get(id).map_or(0, |region| region.lost_bytes(range, &lost))
        };
        if found == 0 || job.request.residency == Kind::CountLost {
            bytes += found;
            continue;
        }
        let discard = RegionMutation::DropLost { id, range, pgs, action: LostAction::DropAll };
        if let RegionOutcome::Bytes(discarded) = change(partition, discard).await? {
            let (fid, region) = (id.fid, id.region.0);
            tracing::warn!(%fid, region, bytes = discarded, "a purge discarded lost data");
            bytes += discarded;
        }
    }
    Ok(RegionOperationReply { bytes, ..Default::default() })
}

/// One batch of the groups with unsynced data in `range`, and the part of the range that it covers.
pub(super) fn next_groups(
    state: &PartitionState,
    id: RegionId,
    range: Range,
) -> (BTreeSet<PgId>, Range) {
    let mut groups = BTreeSet::new();
    let region = state.regions.get(id).into_iter();
    for extent in region.flat_map(|region| region.fragments().extents(range.start, range.end)) {
        if groups.len() == GROUPS_MAX {
            return (groups, Range { start: range.start, end: extent.offset });
        }
        groups.extend(extent.unsynced_group().map(|at| state.pgs.id(at)));
    }
    (groups, range)
}
