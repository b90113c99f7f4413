//! The changes of a file's size that must be ordered against its appends: raising it to data that no
//! client has reported, and reserving a range for a client that sends no `Append`.

use std::rc::Rc;

use bb_partition::Partition;
use bb_partition::file::{FileChange, FileOutcome, FileRecord};
use bb_proto::meta::{AppendOutcome, AppendReply, FileSize, FileState, RegionEnd};
use bb_proto::{Code, Failure, Fid, Kind, RegionIndex, SessionId, TruncateEpoch};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use super::file_end::FileEnd;
use crate::service::{FileService, stale};

/// Maximum attempts of a reservation while the end of the file moves to other regions.
const RESERVE_ATTEMPTS: u32 = 4;

impl FileService {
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
            let found =
                if is_at_boundary { self.region_end(fid, record, end - 1, 0).await? } else { None };
            let (epoch, size) = found.map_or((epoch, end), |at| (TruncateEpoch(at.epoch), at.end));
            Ok(FileChange::RaiseSize { epoch, size, mtime_ns: 0 })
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
            let limit = self.size_limit(&record);
            limit.check(record.size + 1)?;
            let change = match self.region_end(fid, &record, record.size, len).await? {
                Some(found) if found.outcome() == AppendOutcome::Done => return Ok(found.end),
                Some(AppendReply { epoch, end, .. }) => {
                    FileChange::RaiseSize { epoch: TruncateEpoch(epoch), size: end, mtime_ns: 0 }
                }
                None => FileChange::AppendUpTo { len, size_max: limit.bytes() },
            };
            if let FileOutcome::Reserved { at } = self.change(partition, fid, change).await? {
                return Ok(at);
            }
        }
        Err(Failure::new(Code::Busy, "the end of the file moved during a reservation"))
    }

    /// Returns `None` if the region's primary is an older server, which places no appends.
    async fn region_end(
        &self,
        fid: Fid,
        record: &FileRecord,
        offset: u64,
        reserve: u64,
    ) -> Result<Option<AppendReply>, Failure> {
        let region = RegionIndex(u32::try_from(offset >> record.region_log2).unwrap_or(u32::MAX));
        let request = RegionEnd { fid: fid.into(), offset, reserve };
        match self.ctx.call(Kind::RegionEnd, self.ctx.partition_of(fid, region), &request).await {
            Err(failure) if failure.kind() == Code::Unsupported => Ok(None),
            reply => reply.map(Some),
        }
    }
}

impl FileEnd<'_> {
    /// Raises the size by up to `len` bytes beyond the end.
    pub async fn reserve(&self, len: u64) -> Result<AppendOutcome, Failure> {
        let size = self.end.saturating_add(len).min(self.limit().bytes());
        if size <= self.end || !self.is_here() {
            return Ok(AppendOutcome::Declined);
        }
        let capability = (&self.capability(SessionId(0))).into();
        let raise = FileSize { capability, epoch: self.file.epoch, size, ..FileSize::default() };
        let file: FileState = self.ctx.call_file(Kind::FileSize, self.id.fid, &raise).await?;
        Ok(if file.epoch == raise.epoch { AppendOutcome::Done } else { AppendOutcome::Declined })
    }
}
