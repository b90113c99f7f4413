//! The changes of a file's size that must be ordered against its appends: raising it to data that no
//! client has reported, and reserving a range for a `FileSize` request. A client of release 0.5 sends
//! that instead of an `Append` while its copy of the map lacks format 8.

use std::rc::Rc;

use bb_partition::Partition;
use bb_partition::file::{FileChange, FileRecord};
use bb_proto::meta::{AppendOutcome, AppendReply, RegionEnd};
use bb_proto::{Code, Failure, Fid, Kind, RegionIndex, TruncateEpoch};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use super::{Records, stale};

/// Maximum attempts of a reservation while the end of the file moves to other regions.
const RESERVE_ATTEMPTS: u32 = 4;

impl Records {
    /// Returns the change that raises the size to data that ends at `end` in `epoch`. It never
    /// exposes a part of an append.
    #[inline(never)]
    pub fn raise_to_data<'a>(
        &'a self,
        fid: Fid,
        record: &'a FileRecord,
        epoch: TruncateEpoch,
        end: u64,
    ) -> LocalBoxFuture<'a, Result<FileChange, Failure>> {
        boxed(|| async move {
            let is_at_boundary = end > 0 && end.trailing_zeros() >= u32::from(record.region_log2);
            if !is_at_boundary {
                return Ok(FileChange::RaiseSize { epoch, size: end, mtime_ns: 0 });
            }
            Ok(raise_to(&self.region_end(fid, record, end - 1, 0).await?))
        })
    }

    /// Reserves up to `len` bytes at the end of the file, and returns their offset.
    pub(crate) async fn reserve(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        len: u64,
    ) -> Result<u64, Failure> {
        for _ in 0..RESERVE_ATTEMPTS {
            let record = self.record(partition, fid).ok_or_else(stale)?;
            self.size_limit(&record).check(record.size + 1)?;
            let found = self.region_end(fid, &record, record.size, len).await?;
            if found.outcome() == AppendOutcome::Done {
                return Ok(found.end);
            }
            self.change(partition, fid, raise_to(&found)).await?;
        }
        Err(Failure::new(Code::Busy, "the end of the file moved during a reservation"))
    }

    /// Asks the region that contains `offset` for the end of the file, and to `reserve` bytes there.
    async fn region_end(
        &self,
        fid: Fid,
        record: &FileRecord,
        offset: u64,
        reserve: u64,
    ) -> Result<AppendReply, Failure> {
        let region = RegionIndex(u32::try_from(offset >> record.region_log2).unwrap_or(u32::MAX));
        let request = RegionEnd { fid: fid.into(), offset, reserve };
        self.ctx.call(Kind::RegionEnd, self.ctx.partition_of(fid, region), &request).await
    }

    /// Runs a server's correction of a size that a writer has not reported.
    pub async fn resize<T>(
        &self,
        record: &FileRecord,
        change: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        Box::pin(self.ctx.change_file(&self.bfs_handle(&record.key), change)).await
    }
}

const fn raise_to(found: &AppendReply) -> FileChange {
    FileChange::RaiseSize { epoch: TruncateEpoch(found.epoch), size: found.end, mtime_ns: 0 }
}
