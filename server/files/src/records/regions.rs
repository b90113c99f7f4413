//! Counts, marks and purges the data in a file's regions.

use std::collections::BTreeSet;

use bb_partition::Partition;
use bb_partition::file::record::FileRecord;
use bb_proto::meta::{
    ByteCounts, FileState, RegionMark, RegionName, RegionOperation, RegionOperationReply,
    RegionSlices, Residency,
};
use bb_proto::{Failure, Fid, Kind, RegionIndex};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use super::Records;
use crate::blocks::unsynced_bytes;

/// A stat does not count the bytes of a smaller file, because its holes do not matter.
pub const COUNTED_BYTES_MIN: u64 = 64 << 10;

/// A stat does not count the bytes of a file with more regions, because each takes a request.
const COUNTED_REGIONS_MAX: usize = 16;

impl Records {
    /// Sums the bytes in each state over all regions.
    #[inline(never)]
    pub fn count<'a>(
        &'a self,
        fid: Fid,
        record: &'a FileRecord,
    ) -> LocalBoxFuture<'a, Result<ByteCounts, Failure>> {
        boxed(|| async move {
            let mut total = ByteCounts::default();
            let name = |region: RegionIndex| RegionName { fid: fid.into(), region: region.0 };
            let add = |one: ByteCounts| {
                total.dirty += one.dirty;
                total.pending += one.pending;
                total.clean += one.clean;
                total.deletable += one.deletable;
                total.end = total.end.max(one.end);
                total.fragments += one.fragments;
                total.groups += one.groups;
                total.unknown += one.unknown;
            };
            self.ctx.call_regions(Kind::RegionStat, fid, record.regions(), name, add).await?;
            Ok(total)
        })
    }

    /// Whether a stat counts the buffered bytes of a file.
    pub(crate) fn is_worth_counting(&self, fid: Fid, record: &FileRecord) -> bool {
        record.size > COUNTED_BYTES_MIN
            && !self.opens.has_writer(fid)
            && record.regions().nth(COUNTED_REGIONS_MAX).is_none()
    }

    /// The buffered bytes of a file, if its holes matter and are cheap to find.
    pub async fn counts(&self, partition: &Partition, fid: Fid) -> Option<ByteCounts> {
        let record = self
            .live_record(partition, fid)
            .filter(|record| self.is_worth_counting(fid, record))?;
        self.count(fid, &record).await.ok()
    }

    /// The unsynced bytes of an open file, as a stat counts them.
    pub(crate) async fn count_unsynced(&self, partition: &Partition, fid: Fid) -> u64 {
        let bytes = self.counts(partition, fid).await;
        let state = FileState { bytes, ..self.state_of(partition, fid) };
        unsynced_bytes(&state, state.size)
    }

    pub(crate) async fn slices(
        &self,
        fid: Fid,
        record: &FileRecord,
    ) -> Result<Vec<String>, Failure> {
        let mut slices = BTreeSet::new();
        let name = |region: RegionIndex| RegionName { fid: fid.into(), region: region.0 };
        let add = |one: RegionSlices| slices.extend(one.slices);
        self.ctx.call_regions(Kind::RegionSlices, fid, record.regions(), name, add).await?;
        Ok(slices.into_iter().collect())
    }

    /// Marks all data of a file as dirty or as clean, without a sync.
    ///
    /// # Errors
    /// The error of a region.
    pub async fn mark_regions(
        &self,
        fid: Fid,
        record: &FileRecord,
        dirty: bool,
    ) -> Result<(), Failure> {
        let mark = |region: RegionIndex| RegionMark { fid: fid.into(), region: region.0, dirty };
        self.ctx.notify_regions(Kind::RegionMark, fid, record.regions(), mark).await
    }

    /// Purges all clean data of a file.
    pub(crate) async fn purge(&self, record: &FileRecord, fid: Fid) -> Result<(), Failure> {
        let op = self.ctx.rt.random_u64();
        let bfs_handle = self.bfs_handle(&record.key);
        let request = |region: RegionIndex| RegionOperation {
            fid: fid.into(),
            region: region.0,
            op,
            residency: Residency::Purge.into(),
            offset: 0,
            end: u64::MAX,
            bfs_handle: bfs_handle.clone(),
            epoch: record.epoch.0,
            size: record.size,
            region_log2: u32::from(record.region_log2),
            cancel: false,
            with_mark: false,
            requester: None,
            wants_progress: false,
        };
        let on_reply = |_: RegionOperationReply| ();
        self.ctx.call_regions(Kind::RegionOperation, fid, record.regions(), request, on_reply).await
    }
}
