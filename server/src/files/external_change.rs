//! Detects out-of-band changes at open, by comparing a file's size and mtime on the BFS with the
//! BFS stamp in its record.

use std::rc::Rc;

use bb_mutants::Mutant;
use bb_proto::meta::{BfsStamp, RegionOperation, RegionOperationReply, Residency};
use bb_proto::{Failure, Fid, Kind, RegionIndex};

use super::context::to_failure;
use super::service::FileService;
use crate::bfs::confirmed;
use crate::partition::Partition;
use crate::partition::file::FileChange;
use crate::partition::file::record::FileRecord;

impl FileService {
    /// Runs at open, before clean data is served. If the file changed out of band, its clean data
    /// is purged. If it also has dirty data, it is marked as in conflict, which the user must
    /// resolve. The caller holds the file lock.
    pub(super) async fn check_external_change(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        seen: BfsStamp,
    ) -> Result<(), Failure> {
        let tenure = partition.tenure();
        let Some(record) = self.record(partition, fid) else { return Ok(()) };
        if record.stamp == seen || is_mismatch_expected(&record) || Mutant::IgnoreGuard.is_active()
        {
            return Ok(());
        }
        // The opener's stamp may predate one of Burstbay's own changes, so stat the file again.
        let bfs_handle = self.bfs_handle(&record.key);
        let found = confirmed(&*self.ctx.bfs, self.ctx.bfs.stat(&bfs_handle).await).await;
        let found = found.map_err(|error| to_failure(&error))?;
        let stamp = BfsStamp { size: found.size, mtime_ns: found.mtime_ns };
        let Some(record) = self.record(partition, fid) else { return Ok(()) };
        if record.stamp == stamp || is_mismatch_expected(&record) {
            return Ok(());
        }
        let counts = self.count(fid, &record).await?;
        let size_is_dirty = record.size != record.stamp.size && counts.fragments == 0;
        if counts.dirty > 0 || counts.pending > 0 || size_is_dirty {
            let conflict = FileChange::SetConflict { conflict: true };
            return self.change_within(partition, tenure, fid, conflict).await.map(drop);
        }
        self.purge(&record, fid).await?;
        // A client may have written meanwhile, which makes this a conflict after all.
        let counts = self.count(fid, &record).await?;
        let change = if counts.dirty > 0 || counts.pending > 0 {
            FileChange::SetConflict { conflict: true }
        } else {
            FileChange::Rebase { stamp }
        };
        self.change_within(partition, tenure, fid, change).await.map(drop)
    }

    /// Purges all clean data of a file.
    async fn purge(&self, record: &FileRecord, fid: Fid) -> Result<(), Failure> {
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
        };
        let on_reply = |_: RegionOperationReply| ();
        self.ctx.call_regions(Kind::RegionOperation, fid, record.regions(), request, on_reply).await
    }
}

/// True if a stamp mismatch is explained by a sync or truncate in progress, or by a known conflict.
fn is_mismatch_expected(record: &FileRecord) -> bool {
    let rare = record.rare();
    rare.sync.is_some() || rare.truncating.is_some() || rare.conflict
}
