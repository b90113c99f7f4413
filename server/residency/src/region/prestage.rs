//! Prestage of a region:
//!
//! ```text
//! log placeholders -> read the file, write and commit groups (a few in parallel) -> log the end
//! ```
//!
//! A prestage commit replaces only ranges that are still placeholders, so concurrent writes are
//! preserved. See invariant 9 (sync against writes).

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bb_erasure::Geometry;
use bb_partition::Partition;
use bb_partition::region::fragment_map::ExtentLocation;
use bb_partition::region::mutation::{Range, RegionMutation, RegionOutcome, RegionRejection};
use bb_pgio::{PgLayout, Sealed};
use bb_proto::meta::{FileStat, FileState, RegionOperationReply};
use bb_proto::{Code, Failure, Fragment, Kind, PG_DATA_BYTES_MAX, TruncateEpoch};
use bb_runtime::{Buf, BufMut};
use futures_util::future::{OptionFuture, join_all};
use futures_util::stream::{self, StreamExt};

use super::RegionRunner;
use crate::error;
use crate::group::GroupContents;
use crate::partitions::{change, change_with_retry};
use crate::region_request::RegionJob;

/// Maximum number of groups in flight per region.
const GROUPS_IN_FLIGHT: usize = 8;
/// A smaller range is never split to save space, because a second block costs each reader a request.
const SPLIT_BYTES_MIN: u64 = 64 << 10;
/// The first block of such a file is read alone. Parallel reads would each open the file, which
/// takes longer than they do.
const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;
/// Space taken by the smallest group, without parity.
const GROUP_BYTES_MIN: u64 = 4096;
/// How long a group write is retried if too few devices have space. An unresponsive device is
/// avoided for about a second.
const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(3);
const NO_SPACE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl RegionRunner {
    pub(super) async fn prestage(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
    ) -> Result<RegionOperationReply, Failure> {
        let (id, op) = (job.request.id, job.request.op);
        job.check_known(partition)?;
        self.recovery.wait_for_range(partition, job).await?;
        self.open_region(job, partition).await?;
        let begin = RegionMutation::StageBegin {
            id,
            op,
            process: self.ctx.shared.process(),
            range: job.request.range,
            epoch: job.request.epoch,
        };
        match change(partition, begin).await? {
            RegionOutcome::Bytes(0) => return Ok(RegionOperationReply::default()),
            RegionOutcome::Bytes(_) => {}
            RegionOutcome::Rejected(rejection) => return Err(error::from_region(rejection)),
            _ => {
                return Err(Failure::new(
                    Code::Unknown,
                    "internal error: unexpected outcome of a prestage intent",
                ));
            }
        }
        let result = self.stage_all(job, partition).await;
        let end = RegionMutation::StageEnd { id, op };
        match change_with_retry(&self.ctx.rt, partition, end).await? {
            RegionOutcome::Rejected(rejection)
                if rejection != RegionRejection::UnknownOperation =>
            {
                result.and(Err(error::from_region(rejection)))
            }
            _ => result.map(|bytes| RegionOperationReply { bytes, ..Default::default() }),
        }
    }

    /// Opens the region with the file's region size and epoch, if it is not open yet.
    async fn open_region(&self, job: &RegionJob, partition: &Rc<Partition>) -> Result<(), Failure> {
        let id = job.request.id;
        let known = partition.state().regions.get(id).map(|region| job.check_epoch(region));
        if let Some(check) = known {
            return check;
        }
        // A delayed request may refer to a file that was dropped or evicted long ago. Reopening its
        // region would leak it.
        let truncates_after = Some(job.request.epoch.0);
        let query = FileStat { fid: id.fid.into(), truncates_after, ..FileStat::default() };
        let file: FileState = self.ctx.call_file(Kind::FileStat, id.fid, &query).await?;
        if !file.known {
            return Err(error::from_region(RegionRejection::Dropped));
        }
        if file.epoch != job.request.epoch.0 {
            return Err(error::from_region(RegionRejection::Epoch(TruncateEpoch(file.epoch))));
        }
        let (region_log2, epoch) = (job.request.region_log2, job.request.epoch);
        let open = RegionMutation::Truncate { id, region_log2, epoch, size: u64::MAX, done: true };
        match change(partition, open).await? {
            RegionOutcome::Rejected(rejection) => Err(error::from_region(rejection)),
            _ => Ok(()),
        }
    }

    async fn stage_all(&self, job: &RegionJob, partition: &Rc<Partition>) -> Result<u64, Failure> {
        let window = window_of(self.groups.stage_geometry()?);
        let failure: RefCell<Option<Failure>> = RefCell::default();
        let stage = |range: Range| {
            let failure = &failure;
            async move {
                if failure.borrow().is_some() {
                    return 0;
                }
                let staged = self.stage_range(job, partition, range).await;
                staged.unwrap_or_else(|error| {
                    failure.borrow_mut().get_or_insert(error);
                    0
                })
            }
        };
        let ranges = windows(job, partition, window);
        let counts = stream::iter(ranges).map(stage).buffer_unordered(GROUPS_IN_FLIGHT);
        let bytes = counts.fold(0, |total, bytes| async move { total + bytes }).await;
        failure.into_inner().map_or(Ok(bytes), Err)
    }

    /// Prestages one range. It becomes one group, unless it would leave much of its block empty, or
    /// devices were lost since the range was planned.
    async fn stage_range(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
        range: Range,
    ) -> Result<u64, Failure> {
        self.limits.pay_region(job, partition, range.end - range.start).await?;
        let (mut start, mut bytes) = (range.start, 0);
        let mut deadline = None;
        while start < range.end {
            let geometry = self.groups.stage_geometry()?;
            let window = window_of(geometry);
            let mut end = range.end.min((start / window + 1) * window);
            if start == range.start && geometry.data() == 1 {
                end = start + first_group_bytes(end - start);
            }
            match self.stage_group(job, partition, geometry, Range { start, end }).await {
                Ok(staged) => {
                    job.note_moved(staged);
                    bytes += staged;
                    start = end;
                    deadline = None;
                }
                Err(failure) if matches!(failure.kind(), Code::NoSpace | Code::Busy) => {
                    // Devices of the group may have failed or stopped responding. Soon either the
                    // map shows that or they are back.
                    let until = *deadline.get_or_insert(self.ctx.rt.now() + NO_SPACE_TIMEOUT);
                    self.ctx.rt.sleep(NO_SPACE_RETRY_INTERVAL).await;
                    let shrank = self.groups.stage_geometry()?.total() < geometry.total();
                    if !shrank && self.ctx.rt.now() >= until {
                        return Err(failure);
                    }
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(bytes)
    }

    /// Prestages one range as one group. Returns the number of file bytes in the range.
    async fn stage_group(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
        geometry: Geometry,
        range: Range,
    ) -> Result<u64, Failure> {
        job.check_cancelled()?;
        self.check_bfs(job, partition).await?;
        let len = usize::try_from(range.end - range.start).unwrap_or(PG_DATA_BYTES_MAX);
        let layout = PgLayout::fit(geometry, len, self.ctx.shared.chunk.log2_for(len, 1))
            .with_codec(self.ctx.shared.map().codec);
        let block = layout.block_bytes();
        let _turn = self.limits.transfer_turn(job, len as u64).await;
        let (_permit, data, parity) = self.groups.group_buffers(&layout).await;
        let read = |(index, buffer): (usize, BufMut)| {
            let wanted = block.min(len.saturating_sub(index * block));
            self.read_block(job, range.start + (index * block) as u64, buffer, block, wanted)
        };
        let mut reads = data.into_iter().enumerate().map(read);
        let mut blocks = Vec::new();
        if job.request.range.end <= SMALL_FILE_BYTES_MAX {
            blocks.extend(OptionFuture::from(reads.next()).await);
        }
        // Every read ends before its buffer's permit does, also after a failure.
        blocks.extend(join_all(reads).await);
        let mut filled: Vec<Buf> = Vec::with_capacity(blocks.len());
        let mut used = 0;
        for (index, result) in blocks.into_iter().enumerate() {
            let (mut buffer, got) = result?;
            // A short block marks the end of the file, even if the file has grown since.
            if used == index * block {
                used += got;
            } else {
                buffer[..got].fill(0);
            }
            filled.push(buffer.freeze());
        }
        assert!(used <= len, "a prestaged group stays within its range");
        if used == 0 {
            return Ok(0);
        }
        let sealed = Sealed::new(layout, filled, parity).map_err(|e| error::from_write(&e))?;
        let len = u32::try_from(used).expect("a group's size fits 32 bits");
        let contents = GroupContents {
            fid: job.request.id.fid,
            epoch: job.request.epoch,
            stage: job.request.op,
            packed: Vec::new(),
            fragments: vec![Fragment { offset: range.start, pg_offset: 0, len }],
        };
        self.groups
            .write_group(&self.groups.io().background, partition, &sealed, &contents)
            .await?;
        Ok(used as u64)
    }

    /// Reads up to `wanted` bytes of the file into a block and pads it with zeros.
    async fn read_block(
        &self,
        job: &RegionJob,
        at: u64,
        mut buffer: BufMut,
        block: usize,
        wanted: usize,
    ) -> Result<(BufMut, usize), Failure> {
        let mut got = 0;
        if wanted > 0 {
            buffer.set_len(wanted);
            let read = self.ctx.bfs.read(&job.request.bfs_handle, at, buffer).await;
            let (filled, count) = error::confirm(&*self.ctx.bfs, read, "read").await?;
            (buffer, got) = (filled, count.min(wanted));
        }
        buffer.set_len(block);
        buffer[got..].fill(0);
        Ok((buffer, got))
    }
}

/// The bytes of a range that go into its first group of one block. The size of a block is a power
/// of two, so the range takes two groups if that saves a quarter of the space.
const fn first_group_bytes(len: u64) -> u64 {
    let half = len.next_power_of_two() / 2;
    if len > SPLIT_BYTES_MIN && len - half <= half / 2 { half } else { len }
}

/// Maximum number of data bytes in a group.
pub(crate) fn window_of(geometry: Geometry) -> u64 {
    PgLayout::full(geometry, 14).data_bytes().min(PG_DATA_BYTES_MAX) as u64
}

/// Splits the ranges under the job's placeholders at multiples of the group size. Separate ranges
/// share one group, including the data between them, if that takes at most twice the space of one
/// group per range.
fn windows(job: &RegionJob, partition: &Partition, window: u64) -> Vec<Range> {
    let state = partition.state();
    let Some(region) = state.regions.get(job.request.id) else { return Vec::new() };
    let Some(stage) = region.stages().get(&job.request.op) else { return Vec::new() };
    let Range { start, end } = job.request.range;
    let placeholders = region
        .fragments()
        .extents(start, end)
        .filter(|extent| extent.location == ExtentLocation::Placeholder(stage.local));
    let mut ranges: Vec<Range> = Vec::new();
    let mut separate_bytes = 0;
    for extent in placeholders {
        let mut at = extent.offset;
        while at < extent.end() {
            let to = extent.end().min((at / window + 1) * window);
            let bytes = (to - at).max(GROUP_BYTES_MIN);
            separate_bytes += bytes;
            match ranges.last_mut() {
                Some(last)
                    if last.start / window == at / window
                        && to - last.start <= 2 * separate_bytes =>
                {
                    last.end = to;
                }
                _ => {
                    ranges.push(Range { start: at, end: to });
                    separate_bytes = bytes;
                }
            }
            at = to;
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_split_only_if_that_saves_a_quarter_of_its_block() {
        let kib = [40, 64, 65, 96, 100, 175, 256, 769, 1024];
        let first = kib.map(|kib| first_group_bytes(kib << 10) >> 10);
        assert_eq!(first, [40, 64, 64, 64, 100, 128, 256, 769, 1024]);
    }
}
