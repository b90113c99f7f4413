//! Finds the end of a file's whole appends, on the primary of one region.
//!
//! An append that spans two partitions is committed as a *head* in the first, which is its group's
//! home, and then as a *tail* in the second. The tail's commit decides it. The size never covers a
//! head alone, and a head whose tail is cancelled is dropped.

use std::rc::Rc;

use bb_partition::file::quarantine;
use bb_partition::file::record::Truncate;
use bb_partition::region::UNKNOWN_RANGE;
use bb_partition::region::mutation::{LostAction, Range, RegionId, RegionMutation};
use bb_partition::size_limit::SizeLimit;
use bb_partition::{Mutation, Outcome, Partition};
use bb_proto::meta::{
    AppendOutcome, AppendReply, ByteCounts, CancelCommit, CancelCommitReply, FileSize, FileStat,
    FileState, RegionName,
};
use bb_proto::{
    Capability, Code, Failure, Fid, Kind, PartitionId, PgId, RegionIndex, Rights, ServiceClass,
    SessionId, TruncateEpoch,
};

use crate::FileContext;
use crate::records::{Records, stale};

fn truncate_in_progress() -> Failure {
    Failure::new(Code::Busy, "a truncate of the file is in progress")
}

/// A region's view of the end of its file. It is valid under the file's append lock.
pub(super) struct FileEnd<'a> {
    pub ctx: &'a FileContext,
    pub partition: &'a Rc<Partition>,
    /// Another primary may have appended between two tenures.
    pub tenure: Option<u64>,
    pub id: RegionId,
    /// The region's offsets.
    pub range: std::ops::Range<u64>,
    pub file: FileState,
    /// The file's size, or the end of the committed data that follows it.
    pub end: u64,
}

impl<'a> FileEnd<'a> {
    /// Examines the region that contains `offset`.
    pub async fn find(
        ctx: &'a FileContext,
        records: &Records,
        partition: &'a Rc<Partition>,
        fid: Fid,
        offset: u64,
    ) -> Result<Self, Failure> {
        let tenure = partition.tenure();
        // Read the data before the size. Data that is synced and purged in between is within it.
        let data = data_end(partition, fid, offset);
        let file: FileState = if ctx.partition_of(fid, RegionIndex(0)) == partition.id() {
            records.state_of(partition, fid)
        } else {
            let stat = FileStat { fid: fid.into(), ..FileStat::default() };
            ctx.call_file(Kind::FileStat, fid, &stat).await?
        };
        if !file.known {
            return Err(stale());
        }
        let index = offset.checked_shr(file.region_log2).and_then(|at| u32::try_from(at).ok());
        let region = index
            .filter(|index| *index < u32::MAX)
            .map(RegionIndex)
            .filter(|region| ctx.partition_of(fid, *region) == partition.id())
            .ok_or_else(|| Failure::new(Code::Invalid, "the offset is in another partition"))?;
        let start = u64::from(region.0) << file.region_log2;
        let range = start..start.saturating_add(1 << file.region_log2);
        if file.truncating
            && data.is_some_and(|(epoch, end)| epoch.0 < file.epoch && end > file.size)
        {
            // If the truncate is a fence, it keeps that data.
            return Err(truncate_in_progress());
        }
        let data = data.filter(|(epoch, _)| epoch.0 == file.epoch).map_or(0, |(_, end)| end);
        let (id, end) = (RegionId { fid, region }, file.size.max(data));
        let mut found = Self { ctx, partition, tenure, id, range, file, end };
        if found.file.size < data && data == found.range.end {
            found.decide_boundary().await?;
        }
        Ok(found)
    }

    /// Fails if the true end of the file may have been lost with an abandoned partition.
    pub fn check_known(&self) -> Result<(), Failure> {
        if self.file.binding.is_none() {
            return Err(quarantine::refusal());
        }
        match self.partition.state().regions.get(self.id) {
            Some(region) if region.unknown_bytes() > 0 => {
                Err(Failure::errno(libc::EIO, UNKNOWN_RANGE))
            }
            _ => Ok(()),
        }
    }

    /// True if this region's primary may extend the file. The size must have reached the region,
    /// or the primary of an earlier one could extend it too.
    pub fn is_here(&self) -> bool {
        self.range.contains(&self.file.size) && self.range.contains(&self.end)
    }

    pub fn limit(&self) -> SizeLimit {
        SizeLimit::new(self.ctx.bfs.properties().file_size_max, self.file.region_log2)
    }

    pub fn reply(&self, outcome: AppendOutcome) -> AppendReply {
        let FileState { epoch, size, .. } = self.file;
        let size_max = self.limit().bytes();
        AppendReply { outcome: outcome.into(), epoch, size, end: self.end, size_max }
    }

    pub const fn next_region(&self) -> RegionIndex {
        RegionIndex(self.id.region.0 + 1)
    }

    pub fn next_partition(&self) -> PartitionId {
        self.ctx.partition_of(self.id.fid, self.next_region())
    }

    /// The capability with which this server acts for a session.
    pub const fn capability(&self, session: SessionId) -> Capability {
        Capability { session, fid: self.id.fid, rights: Rights::SERVER, signature: [0; 16] }
    }

    pub async fn submit(&self, mutation: Mutation) -> Result<Outcome, Failure> {
        self.partition.submit_within(self.tenure, ServiceClass::Client, mutation).await
    }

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

    /// True if the file's latest truncate is a fence, which removes nothing.
    async fn is_fencing(&self) -> Result<bool, Failure> {
        let truncates_after = Some(self.file.epoch.saturating_sub(1));
        let stat = FileStat { fid: self.id.fid.into(), truncates_after, ..FileStat::default() };
        let truncates: FileState = self.ctx.call_file(Kind::FileStat, self.id.fid, &stat).await?;
        Ok(truncates.size == Truncate::FENCE_SIZE)
    }

    /// Moves the end off the region's boundary if an append spans that: back to the start of a head
    /// without a tail, or else on to the end of the next region's data.
    async fn decide_boundary(&mut self) -> Result<(), Failure> {
        if let Some((pg, start)) = self.head()
            && !self.decide_split(pg).await?
        {
            self.end = start;
            return Ok(());
        }
        if self.file.truncating && !self.is_fencing().await? {
            // The next region may still report truncated data.
            return Err(truncate_in_progress());
        }
        let name = RegionName { fid: self.id.fid.into(), region: self.next_region().0 };
        let next: ByteCounts =
            self.ctx.call(Kind::RegionStat, self.next_partition(), &name).await?;
        // A tail never fills its region, and the data of a full one may end in another head.
        if next.end.trailing_zeros() < self.file.region_log2 {
            self.end = self.end.max(next.end);
        }
        Ok(())
    }

    /// The group and the offset of the head beyond the file's size, if there is one.
    fn head(&self) -> Option<(PgId, u64)> {
        let state = self.partition.state();
        let fragments = state.regions.get(self.id)?.fragments();
        let last = fragments.extents(self.file.size, self.range.end).last()?;
        let pg = state.pgs.id(last.unsynced_group()?);
        state.pgs.find_at_home(pg)?.is_split_append().then_some((pg, last.offset))
    }

    /// Returns true if the tail of `pg` is committed. Otherwise cancels it, and drops the head.
    pub async fn decide_split(&self, pg: PgId) -> Result<bool, Failure> {
        let capability = (&self.capability(pg.session)).into();
        let cancel = CancelCommit { pg: pg.into(), capability };
        let tail: CancelCommitReply =
            self.ctx.call(Kind::CancelCommit, self.next_partition(), &cancel).await?;
        // Within the size, the tail may be unknown because it was synced and purged long ago.
        let range = Range { start: self.file.size, end: self.range.end };
        if !tail.committed && range.start < range.end {
            let (id, pgs, action) = (self.id, vec![pg], LostAction::DropAll);
            self.submit(Mutation::Region(RegionMutation::DropLost { id, range, pgs, action }))
                .await?;
        }
        Ok(tail.committed)
    }
}

/// The epoch of the region that contains `offset` and the end of its data, if it is open.
fn data_end(partition: &Partition, fid: Fid, offset: u64) -> Option<(TruncateEpoch, u64)> {
    let state = partition.state();
    let region = RegionIndex(u32::try_from(offset >> state.regions.region_log2(fid)?).ok()?);
    let region = state.regions.get(RegionId { fid, region })?;
    Some((region.epoch(), region.fragments().end()))
}
