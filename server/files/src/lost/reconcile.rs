//! The further steps in the examination of a partition that was rolled back. Its regions are those
//! of an outdated replica, and the other partitions know some of what has happened since:
//!
//! | later event | evidence | effect on the region |
//! |---|---|---|
//! | a truncate | the history in the file's record | It is applied. |
//! | a group was freed | its home no longer has it | Its fragments become unknown ranges. |
//! | the file was synced or removed | its record shows no unsynced data | The region is dropped. |
//! | the same, and the record is outdated too | a later inventory lacks the file, and it has changed on the BFS | The record and the region are dropped, if it has no other. |

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bb_bfs::BfsError;
use bb_partition::file::{FileChange, FileMutation, FileRecord};
use bb_partition::handlers::pg::{DEAD, UNKNOWN};
use bb_partition::region::mutation::{LostAction, PurgeMode, Range, RegionId, RegionMutation};
use bb_partition::{Mutation, Partition};
use bb_proto::meta::{BfsStamp, FileStat, FileState, PgStatus, PgStatusEntry, PgStatusReply};
use bb_proto::{Code, Failure, Fid, Kind, PartitionId, PgId, RegionIndex, TruncateEpoch};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::drop_clean::drops;
use super::{BFS_CALLS_IN_FLIGHT, GROUPS_MAX, IN_FLIGHT_MAX, LostService, call, submit_all};
use crate::FileContext;
use crate::stamp::stamp_of;

impl LostService {
    /// Forgets the files whose outdated data is older than the backing file system's. `unsynced` has
    /// the files of an inventory that is later than the outdated replica.
    ///
    /// A file with several regions stays, and is in conflict. Without its record, nothing would keep
    /// a sync from writing the outdated data that other partitions may have of it.
    pub(super) async fn forget_superseded_files(
        &self,
        partition: &Rc<Partition>,
        tenure: u64,
        unsynced: &BTreeSet<Fid>,
    ) -> Result<(), Failure> {
        let is_candidate = |(fid, record): &(Fid, &FileRecord)| {
            let is_named =
                record.path.is_some() && !record.rare().hidden && !record.rare().dropping;
            let is_on_bfs = !record.is_unidentified() && record.key.tree().is_none();
            let has_one_region = record.regions().all(|region| region == RegionIndex(0));
            is_named && is_on_bfs && has_one_region && !unsynced.contains(fid)
        };
        let candidates: Vec<Fid> = partition
            .state()
            .files
            .iter_after(None)
            .filter(is_candidate)
            .map(|(fid, _)| fid)
            .collect();
        let checks = stream::iter(candidates).map(|fid| self.later_stamp(partition, fid));
        let found: Vec<Option<(Fid, BfsStamp)>> =
            checks.buffer_unordered(BFS_CALLS_IN_FLIGHT).collect().await;
        let superseded: Vec<(Fid, BfsStamp)> = found.into_iter().flatten().collect();
        let regions: Vec<RegionId> =
            superseded.iter().map(|&(fid, _)| RegionId { fid, region: RegionIndex(0) }).collect();
        drop_regions(partition, tenure, &regions).await?;
        let change = |fid, change| Mutation::File(FileMutation { fid, change });
        let rebases =
            superseded.iter().map(|&(fid, stamp)| change(fid, FileChange::Rebase { stamp }));
        submit_all(partition, Some(tenure), rebases).await?;
        let evictions =
            superseded.iter().map(|&(fid, _)| change(fid, FileChange::EvictWithRegions));
        submit_all(partition, Some(tenure), evictions).await
    }

    /// The stamp of a file that has changed on the backing file system, or was removed there.
    async fn later_stamp(&self, partition: &Partition, fid: Fid) -> Option<(Fid, BfsStamp)> {
        let record = partition.file(fid)?;
        let handle = self.files.records.bfs_handle(&record.key);
        match self.ctx.retry_if_stale(|| self.ctx.bfs.stat(&handle)).await {
            Ok(found) => (stamp_of(&found) != record.stamp).then(|| (fid, stamp_of(&found))),
            Err(BfsError::Errno(libc::ESTALE)) => Some((fid, BfsStamp::default())),
            Err(_) => None,
        }
    }

    /// Applies the truncates that the regions have missed, as far as a surviving record lists them.
    pub(super) async fn apply_missed_truncates(
        &self,
        partition: &Rc<Partition>,
        tenure: u64,
    ) -> Result<(), Failure> {
        let map = self.ctx.shared.map();
        let has_record = |id: &RegionId| {
            let owner = map.partition(self.ctx.partition_of(id.fid, RegionIndex(0)));
            owner.is_some_and(|entry| !entry.is_abandoned())
        };
        let regions: Vec<RegionId> =
            partition.state().regions.iter().map(|(id, _)| *id).filter(has_record).collect();
        let queries = stream::iter(regions).map(|id| self.missed_truncate(partition, id));
        let truncates: Vec<Option<Mutation>> =
            queries.buffer_unordered(IN_FLIGHT_MAX).try_collect().await?;
        submit_all(partition, Some(tenure), truncates.into_iter().flatten()).await
    }

    async fn missed_truncate(
        &self,
        partition: &Partition,
        id: RegionId,
    ) -> Result<Option<Mutation>, Failure> {
        let found =
            partition.state().regions.get(id).map(|region| (region.epoch(), region.region_log2()));
        let Some((applied, region_log2)) = found else { return Ok(None) };
        let query = FileStat {
            fid: id.fid.into(),
            truncates_after: Some(applied.0),
            ..FileStat::default()
        };
        let owner = self.ctx.partition_of(id.fid, RegionIndex(0));
        let file: FileState = call(&self.ctx, Kind::FileStat, owner, &query).await?;
        Ok(file.known.then_some(Mutation::Region(RegionMutation::Truncate {
            id,
            region_log2,
            epoch: TruncateEpoch(file.epoch),
            size: file.size,
            done: !file.truncating,
        })))
    }

    /// Turns the fragments of the groups that other homes have freed into unknown ranges.
    pub(super) async fn drop_freed_groups(
        &self,
        partition: &Rc<Partition>,
        tenure: u64,
    ) -> Result<(), Failure> {
        let mut by_home: BTreeMap<PartitionId, Vec<PgId>> = BTreeMap::new();
        for (_, stub) in partition.state().pgs.iter().filter(|(_, pg)| pg.home.is_none()) {
            by_home.entry(stub.descriptor.pg.home).or_default().push(stub.descriptor.pg);
        }
        for pgs in by_home.values().flat_map(|pgs| pgs.chunks(GROUPS_MAX)) {
            let is_freed = |entry: &PgStatusEntry| matches!(entry.state, UNKNOWN | DEAD);
            let freed = select_at_home(&self.ctx, pgs, is_freed).await?;
            let marks = drops(&partition.state(), freed.into_iter(), LostAction::MarkUnknown);
            submit_all(partition, Some(tenure), marks).await?;
        }
        Ok(())
    }
}

/// Drops all regions but the `unsynced` ones. Their old data must not replace that of a later sync.
pub(super) async fn drop_synced_regions(
    partition: &Rc<Partition>,
    tenure: u64,
    unsynced: &BTreeSet<RegionId>,
) -> Result<(), Failure> {
    let mut regions: Vec<RegionId> = partition.state().regions.iter().map(|(id, _)| *id).collect();
    regions.retain(|id| !unsynced.contains(id));
    drop_regions(partition, tenure, &regions).await
}

async fn drop_regions(
    partition: &Rc<Partition>,
    tenure: u64,
    regions: &[RegionId],
) -> Result<(), Failure> {
    let range = Range { start: 0, end: u64::MAX };
    let purges =
        regions.iter().map(|&id| RegionMutation::Purge { id, range, mode: PurgeMode::All });
    submit_all(partition, Some(tenure), purges.map(Mutation::Region)).await?;
    let evictions = regions.iter().map(|&id| RegionMutation::Evict { id });
    submit_all(partition, Some(tenure), evictions.map(Mutation::Region)).await
}

/// Returns those of `pgs` whose status meets `condition`. They must have the same home.
pub(super) async fn select_at_home(
    ctx: &FileContext,
    pgs: &[PgId],
    condition: impl Fn(&PgStatusEntry) -> bool,
) -> Result<Vec<PgId>, Failure> {
    let Some(first) = pgs.first() else { return Ok(Vec::new()) };
    let names = pgs.iter().map(|pg| (*pg).into()).collect();
    let query = PgStatus { pgs: names, resolve: false, epoch: ctx.shared.map().epoch };
    let reply: PgStatusReply = call(ctx, Kind::PgStatus, first.home, &query).await?;
    if reply.entries.len() != pgs.len() {
        return Err(Failure::new(Code::Invalid, "the status of some groups is missing"));
    }
    let selected = pgs.iter().zip(&reply.entries).filter(|(_, entry)| condition(entry));
    Ok(selected.map(|(pg, _)| *pg).collect())
}
