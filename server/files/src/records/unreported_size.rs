//! Raises a file's size to data that its writer has committed but not reported. Reads and syncs stop
//! at the size, so such data would stay dirty forever. See invariant 8 (namespace operations).
//!
//! The end of a session covers the files that it had open. A new primary does not know the opens of
//! a dead writer, so it examines all its files once, after the grace period.

use std::rc::Rc;
use std::time::Duration;

use bb_partition::Partition;
use bb_partition::file::FileRecord;
use bb_partition::region::mutation::RegionId;
use bb_proto::meta::{ByteCounts, RegionName};
use bb_proto::{Code, Failure, Fid, Kind, RegionIndex};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use super::Records;
use crate::eviction::{SWEEP_BATCH, pace_sweep};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// For pacing, a request to a region counts as this many examined records.
const RECORDS_PER_REQUEST: usize = 10;

impl Records {
    /// Raises the file's size to the end of the data in its regions.
    ///
    /// # Errors
    /// [`Code::Busy`] during a truncate, or the error of a region or of the log.
    #[inline(never)]
    pub fn raise_to_regions<'a>(
        &'a self,
        partition: &'a Rc<Partition>,
        fid: Fid,
        record: &'a FileRecord,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        boxed(|| async move {
            // The record already has the new epoch, but a region may still report truncated data.
            if record.rare().truncating.is_some() {
                return Err(Failure::new(Code::Busy, "a truncate of the file is in progress"));
            }
            self.raise_to_fenced_regions(partition, fid, record).await
        })
    }

    /// Like [`Self::raise_to_regions`], also during a fence, which leaves no truncated data.
    pub(super) async fn raise_to_fenced_regions(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        record: &FileRecord,
    ) -> Result<(), Failure> {
        let regions = self.regions_beyond_size(partition, fid, record);
        let mut end = 0;
        let name = |region: RegionIndex| RegionName { fid: fid.into(), region: region.0 };
        let add = |counts: ByteCounts| end = counts.end.max(end);
        self.ctx.call_regions(Kind::RegionStat, fid, regions, name, add).await?;
        if end > record.size {
            let raise = self.raise_to_data(fid, record, record.epoch, end).await?;
            self.resize(record, self.change(partition, fid, raise)).await?;
        }
        Ok(())
    }

    /// The regions that may have data beyond the size. A small file normally has none.
    fn regions_beyond_size(
        &self,
        partition: &Partition,
        fid: Fid,
        record: &FileRecord,
    ) -> impl Iterator<Item = RegionIndex> {
        let first = record.size >> record.region_log2;
        record.regions().filter(move |region| u64::from(region.0) >= first).filter(move |&region| {
            self.ctx.partition_of(fid, region) != partition.id()
                || (partition.state().regions.get(RegionId { fid, region }))
                    .is_some_and(|local| local.fragments().end() > record.size)
        })
    }

    /// Raises the size of a file whose writer may have died. If a truncate or an unavailable region
    /// prevents that, it is retried in the background until the next primary takes over.
    pub(crate) async fn recover_size(self: &Rc<Self>, partition: &Rc<Partition>, fid: Fid) {
        let Some(tenure) = partition.tenure() else { return };
        if self.try_recover_size(partition, fid).await {
            return;
        }
        let (this, partition) = (self.clone(), partition.clone());
        self.ctx.rt.spawn(async move {
            while partition.tenure() == Some(tenure)
                && !this.try_recover_size(&partition, fid).await
            {
                this.ctx.rt.sleep(RETRY_INTERVAL).await;
            }
        });
    }

    /// Returns false if the attempt must be repeated.
    async fn try_recover_size(&self, partition: &Rc<Partition>, fid: Fid) -> bool {
        let record = self.record(partition, fid).filter(|record| !record.rare().dropping);
        let Some(record) = record else { return true };
        let Err(failure) = self.raise_to_regions(partition, fid, &record).await else {
            return true;
        };
        match failure.kind() {
            Code::Busy | Code::Fenced => return false,
            Code::StaleFile => {}
            _ => tracing::warn!(%fid, %failure, "cannot raise the file size to its committed data"),
        }
        true
    }

    /// Examines the files of a newly served partition after the grace period. A writer that is
    /// alive by then has reclaimed its opens.
    pub(crate) fn start_size_recovery(self: &Rc<Self>, partition: &Rc<Partition>) {
        let Some(tenure) = partition.tenure() else { return };
        if partition.state().files.is_empty() {
            return;
        }
        let (this, partition) = (Rc::downgrade(self), Rc::downgrade(partition));
        let (rt, grace_until) = (self.ctx.rt.clone(), self.opens.grace_until());
        self.ctx.rt.spawn(async move {
            rt.sleep_until(grace_until).await;
            if let (Some(this), Some(partition)) = (this.upgrade(), partition.upgrade()) {
                this.recover_sizes(&partition, tenure).await;
            }
        });
    }

    async fn recover_sizes(self: &Rc<Self>, partition: &Rc<Partition>, tenure: u64) {
        let mut last = None;
        while partition.tenure() == Some(tenure) {
            let (mut cost, mut suspect) = (0, None);
            for (fid, record) in partition.state().files.iter_after(last).take(SWEEP_BATCH) {
                let requests = self.regions_beyond_size(partition, fid, record).count();
                (last, cost) = (Some(fid), cost + 1 + requests * RECORDS_PER_REQUEST);
                if requests > 0 {
                    suspect = Some(fid);
                    break;
                }
            }
            if cost == 0 {
                return;
            }
            let cost = u32::try_from(cost).unwrap_or(u32::MAX);
            pace_sweep(&self.ctx.rt, self.ctx.shared.pacing(), cost).await;
            if let Some(fid) = suspect {
                self.recover_size(partition, fid).await;
            }
        }
    }
}
