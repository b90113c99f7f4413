//! Sync of a region, in rounds:
//!
//! ```text
//! log the intent -> read groups, write the file (in parallel batches) -> fsync -> log the end
//! ```
//!
//! A round covers as many fragments as one log record can list. Once the intent is logged, the
//! round is never abandoned. Every BFS call is awaited however long it takes, because a late write
//! could overwrite newer data. See invariant 10 (fencing).
//!
//! Data that is overwritten during a round must still reach the BFS, in either version. A round
//! therefore also writes the dirty data in its range, which stays dirty. If a group is freed before
//! the round has read it, the next round starts there.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_bfs::WriterRegistration;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::region::Region;
use bb_partition::region::fragment_map::{ExtentLocation, MappedExtent, PgRef};
use bb_partition::region::mutation::{
    Range, RegionMutation, RegionOutcome, RegionRejection, Written,
};
use bb_partition::rollback;
use bb_partition::state::PartitionState;
use bb_pgio::{ReadError, ReadOptions};
use bb_proto::meta::{
    FragmentState, PgStatus, PgStatusReply, RegionOperationReply, decode, encode,
};
use bb_proto::{Code, Failure, Fragment, Kind, PgDescriptor, Reader, RegionIndex, ServiceClass};
use bb_runtime::{Buf, BufMut};
use bb_transport::Outgoing;
use futures_util::stream::{self, StreamExt};

use super::RegionRunner;
use crate::batch::{ExtentBatch, PgRead, SyncExtent, SyncRound, runs, written};
use crate::error;
use crate::partitions::{change, change_with_retry};
use crate::region_request::RegionJob;

/// Maximum number of fragments per round. Each takes 40 bytes in the end record, which is limited
/// to 256 KiB.
pub(crate) const ROUND_EXTENTS_MAX: usize = 4_096;
/// Maximum number of bytes per round. Larger rounds need fewer fsyncs but log their progress less
/// often.
const ROUND_BYTES: u64 = 256 << 20;
/// A sync fails after this many consecutive rounds whose first data was freed before it was read.
const OVERTAKEN_ROUNDS_MAX: u32 = 100;
/// Maximum number of batches in flight per region.
const BATCHES_IN_FLIGHT: usize = 3;
/// Maximum number of reads in flight per batch.
const READS_IN_FLIGHT: usize = 8;
/// Timeout of a request to a parity group's home partition.
const HOME_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// The progress of a round.
pub(crate) struct RoundProgress {
    stop: Cell<bool>,
    /// The first error that stopped the round, such as a BFS error. No data of the round becomes
    /// clean.
    failure: RefCell<Option<Failure>>,
    /// The first error in reading a parity group. That data stays dirty, and the rest of the round
    /// continues.
    read_failure: RefCell<Option<Failure>>,
    written: RefCell<Vec<SyncExtent>>,
    /// The offsets of the fragments that were replaced before they could be read.
    skipped: RefCell<Vec<u64>>,
}

impl RegionRunner {
    pub(super) async fn sync(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
    ) -> Result<RegionOperationReply, Failure> {
        rollback::check_region(&self.ctx.shared, &partition.state(), job.request.id)?;
        let result = self.sync_rounds(job, partition).await;
        // The descriptor for region 0 is still needed at the end of the sync session.
        if job.request.id.region != RegionIndex(0) {
            // If this fails, no descriptor is open.
            let _ = self.ctx.bfs.release(&job.request.bfs_handle).await;
        }
        result
    }

    async fn sync_rounds(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
    ) -> Result<RegionOperationReply, Failure> {
        let Range { mut start, end } = job.request.range;
        let mut reply = RegionOperationReply::default();
        let mut read_failure = None;
        let mut overtaken_rounds = 0;
        loop {
            job.check_cancelled()?;
            let mut bytes_max = ROUND_BYTES;
            if let Some(most) =
                self.limits.limited_round_bytes(job).map(|most| most.min(ROUND_BYTES))
            {
                let planned =
                    |region: &Region| next_dirty_range(region, Range { start, end }, most);
                let planned = partition.state().regions.get(job.request.id).and_then(planned);
                bytes_max = planned.map_or(most, |(_, bytes)| bytes);
                Box::pin(self.limits.pay_region(job, partition, planned.map_or(0, |_| bytes_max)))
                    .await?;
            }
            self.recovery.wait_for_range(partition, job).await?;
            let next = self.next_round(job, partition, Range { start, end }, bytes_max).await?;
            let Some(range) = next else { break };
            let result = self.round(job, partition, range).await?;
            reply.bytes += result.clean;
            reply.dirty_again += result.dirty_again;
            if let Some(failure) = result.failure {
                return Err(failure);
            }
            read_failure = read_failure.or(result.read_failure);
            start = result.resume_at.unwrap_or(range.end);
            overtaken_rounds = if start == range.start { overtaken_rounds + 1 } else { 0 };
            if overtaken_rounds == OVERTAKEN_ROUNDS_MAX {
                let cause = "the data is overwritten faster than it can be synced";
                return Err(Failure::new(Code::Busy, cause));
            }
        }
        job.check_known(partition)?;
        read_failure.map_or(Ok(reply), Err)
    }

    /// Returns the next dirty range. Waits while the region is being truncated.
    async fn next_round(
        &self,
        job: &RegionJob,
        partition: &Partition,
        range: Range,
        bytes_max: u64,
    ) -> Result<Option<Range>, Failure> {
        let next = || {
            let state = partition.state();
            let Some(region) = state.regions.get(job.request.id) else { return Ok(None) };
            let Some((round, _)) = next_dirty_range(region, range, bytes_max) else {
                return Ok(None);
            };
            if region.truncating().is_some() {
                return Err(error::from_region(RegionRejection::Truncating));
            }
            job.check_epoch(region)?;
            Ok(Some(round))
        };
        self.wait_until(partition, next).await
    }

    async fn round(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
        range: Range,
    ) -> Result<RoundResult, Failure> {
        let (id, op) = (job.request.id, job.request.op);
        let writer = self.ctx.shared.process_wide.writers.begin(id.fid);
        let begin = RegionMutation::SyncBegin { id, op, process: self.ctx.shared.process(), range };
        if Mutant::SyncWithoutIntent.is_active() {
            let round = collect_round(&partition.state(), job, range);
            let progress = self.write_round(job, partition, &round).await;
            change(partition, begin).await?;
            return self.end_round(job, partition, &writer, &round, progress).await;
        }
        match change(partition, begin).await? {
            RegionOutcome::Bytes(0) => return Ok(RoundResult::default()),
            RegionOutcome::Bytes(_) => {}
            RegionOutcome::Rejected(rejection) => return Err(error::from_region(rejection)),
            _ => {
                return Err(Failure::new(
                    Code::Unknown,
                    "internal error: unexpected outcome of a sync intent",
                ));
            }
        }
        let (round, progress) = self.write_pending(job, partition, range).await;
        self.end_round(job, partition, &writer, &round, progress).await
    }

    /// Writes the fragments under the job's intent.
    pub(crate) async fn write_pending(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
        range: Range,
    ) -> (SyncRound, RoundProgress) {
        let epoch = match partition.state().regions.get(job.request.id) {
            Some(region) => job.check_epoch(region),
            None => Err(error::from_region(RegionRejection::Dropped)),
        };
        if let Err(failure) = epoch {
            // The file was truncated between planning and the intent, so the request's size is
            // stale.
            return (SyncRound::default(), RoundProgress::failed(failure));
        }
        let round = collect_round(&partition.state(), job, range);
        let progress = self.write_round(job, partition, &round).await;
        (round, progress)
    }

    /// Fsyncs the file and logs which fragments became clean. If the BFS failed, none did.
    pub(crate) async fn end_round(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
        writer: &WriterRegistration,
        round: &SyncRound,
        progress: RoundProgress,
    ) -> Result<RoundResult, Failure> {
        let (id, op) = (job.request.id, job.request.op);
        let mut failure = progress.failure.into_inner();
        let late = Mutant::CleanBeforeBfsFsync.is_active();
        if failure.is_none() && !late {
            failure = self.fsync(job, writer).await.err();
        } else if failure.is_some() && !round.extents.is_empty() {
            // No write may stay in the page cache after its intent. See invariant 10 (fencing).
            let _ = self.fsync(job, writer).await;
        }
        let mut extents = progress.written.into_inner();
        extents.sort_unstable_by_key(|extent| extent.fragment.offset);
        let list: Vec<Written> =
            if failure.is_none() { written(&round.groups, &extents) } else { Vec::new() };
        let end = RegionMutation::SyncEnd { id, op, written: list };
        let outcome = change_with_retry(&self.ctx.rt, partition, end).await?;
        if failure.is_none() && late {
            failure = self.fsync(job, writer).await.err();
        }
        let read_failure = progress.read_failure.into_inner();
        match outcome {
            RegionOutcome::Synced { clean, dirty_again } => {
                // Writes since the round was planned may have pushed it over the fragment limit.
                let last =
                    round.extents.last().filter(|_| round.extents.len() >= ROUND_EXTENTS_MAX);
                let first_skipped = progress.skipped.into_inner().into_iter().min();
                let resume_at = first_skipped.or(last.map(|extent| extent.fragment.end()));
                Ok(RoundResult { clean, dirty_again, failure, read_failure, resume_at })
            }
            RegionOutcome::Rejected(rejection) => Err(error::from_region(rejection)),
            _ => Err(Failure::new(
                Code::Unknown,
                "internal error: unexpected outcome of a sync end record",
            )),
        }
    }

    pub(crate) async fn fsync(
        &self,
        job: &RegionJob,
        writer: &WriterRegistration,
    ) -> Result<(), Failure> {
        let done = writer.fsync(&*self.ctx.bfs, &job.request.bfs_handle).await;
        error::confirm(&*self.ctx.bfs, done, "fsync").await
    }

    async fn write_round(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
        round: &SyncRound,
    ) -> RoundProgress {
        let progress = RoundProgress::default();
        let batches = ExtentBatch::split(&round.extents);
        let run = |batch: ExtentBatch| {
            let progress = &progress;
            async move {
                if progress.stop.get() {
                    return;
                }
                let done = self.write_batch(job, partition, round, &batch, progress);
                if let Err(failure) = done.await {
                    progress.stop.set(true);
                    progress.failure.borrow_mut().get_or_insert(failure);
                }
            }
        };
        // Drain the stream even after a failure, so that no write is left in flight.
        stream::iter(batches).map(run).buffer_unordered(BATCHES_IN_FLIGHT).collect::<()>().await;
        progress
    }

    async fn write_batch(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
        round: &SyncRound,
        batch: &ExtentBatch,
        progress: &RoundProgress,
    ) -> Result<(), Failure> {
        job.check_cancelled()?;
        let _turn = self.limits.transfer_turn(job, batch.buffer_bytes()).await;
        let (_budget, buffers) = self.groups.batch_buffers(batch).await;
        let buffers = RefCell::new(buffers);
        let fill = |read: PgRead| {
            let buffers = &buffers;
            async move {
                let result = self.fill(job, partition, round, batch, &read, buffers).await;
                (read, result)
            }
        };
        let mut fills = stream::iter(batch.reads()).map(fill).buffer_unordered(READS_IN_FLIGHT);
        let mut extents: Vec<SyncExtent> = Vec::with_capacity(batch.extents.len());
        while let Some((read, result)) = fills.next().await {
            match result {
                Ok(true) => extents.extend(read.extents),
                Ok(false) => {
                    let offsets = read.extents.iter().map(|extent| extent.fragment.offset);
                    progress.skipped.borrow_mut().extend(offsets);
                }
                Err(failure) => {
                    progress.read_failure.borrow_mut().get_or_insert(failure);
                }
            }
        }
        drop(fills);
        extents.sort_unstable_by_key(|extent| extent.fragment.offset);
        self.check_bfs(job, partition).await?;
        let buffers: Vec<Buf> = buffers.into_inner().into_iter().map(BufMut::freeze).collect();
        let slices = |(start, end)| slice_buffers(batch, &buffers, start, end);
        let writes: Vec<_> = runs(&extents).into_iter().flat_map(slices).collect();
        if !writes.is_empty() {
            let done = self.ctx.bfs.write(&job.request.bfs_handle, writes).await;
            error::confirm(&*self.ctx.bfs, done, "write").await?;
        }
        job.note_moved(extents.iter().map(|extent| u64::from(extent.fragment.len)).sum());
        progress.written.borrow_mut().extend(extents);
        Ok(())
    }

    /// Reads one range of a group into the buffers of its extents. Returns false if the extents
    /// were replaced meanwhile.
    async fn fill(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
        round: &SyncRound,
        batch: &ExtentBatch,
        read: &PgRead,
        buffers: &RefCell<Vec<BufMut>>,
    ) -> Result<bool, Failure> {
        let descriptor = &round.groups[read.group];
        let fid = job.request.id.fid;
        let from = read.from as usize;
        let len = (read.to - read.from) as usize;
        let mut result = self.groups.read(fid, descriptor, from, len, ReadOptions::default()).await;
        if matches!(result, Err(ReadError::Stale)) {
            let Some(newer) = self.refresh_descriptor(job, partition, read, descriptor).await?
            else {
                return Ok(false);
            };
            let confirmed = ReadOptions { stale_is_missing: true, is_optional: false };
            result = self.groups.read(fid, &newer, from, len, confirmed).await;
        }
        let chunks = match result {
            Ok(chunks) => chunks,
            Err(_) if !is_current(partition, job, read, descriptor) => return Ok(false),
            Err(error) => return Err(error::from_read(&error)),
        };
        let mut buffers = buffers.borrow_mut();
        for extent in &read.extents {
            let at = batch.span_of(extent.fragment.offset);
            let skipped = extent.fragment.offset - batch.spans[at].offset;
            let skipped = usize::try_from(skipped).expect("within the span");
            let out = &mut buffers[at][skipped..][..extent.fragment.len as usize];
            copy(&chunks, extent.fragment.pg_offset as usize, out);
        }
        Ok(true)
    }

    /// Handles a `Stale` reply from a member. If the fragment is still current, fetches the group's
    /// descriptor from its home partition. See invariant 4 (block identity).
    async fn refresh_descriptor(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
        read: &PgRead,
        descriptor: &PgDescriptor,
    ) -> Result<Option<PgDescriptor>, Failure> {
        if !is_current(partition, job, read, descriptor) {
            return Ok(None);
        }
        let body = encode(&PgStatus { pgs: vec![descriptor.pg.into()], resolve: false, epoch: 0 });
        let class = ServiceClass::Reclaim;
        let request = Outgoing::new(Kind::PgStatus, class, HOME_TIMEOUT, body);
        let (rt, caller, home) = (&self.ctx.rt, &*self.ctx.caller, descriptor.pg.home);
        let response = self.ctx.shared.call_primary(rt, caller, home, request).await;
        let response = response.map_err(|error| {
            Failure::new(
                Code::Busy,
                format!("cannot query home partition {home} of a parity group: {error}"),
            )
        })?;
        let reply: PgStatusReply = decode(&response.body)?;
        let bytes = reply.entries.first().filter(|entry| entry.state == 1);
        let newer = bytes.and_then(|entry| {
            let mut reader = Reader::new(&entry.descriptor);
            PgDescriptor::decode(&mut reader).ok()
        });
        match newer {
            Some(newer) => Ok(Some(newer)),
            None if is_current(partition, job, read, descriptor) => Err(Failure::new(
                Code::Busy,
                format!("home partition {home} has no record of the parity group"),
            )),
            None => Ok(None),
        }
    }
}

/// The result of a round.
#[derive(Default)]
pub(crate) struct RoundResult {
    pub clean: u64,
    dirty_again: u64,
    pub failure: Option<Failure>,
    pub read_failure: Option<Failure>,
    /// The offset at which the next round starts, if this one did not reach the end of its range.
    resume_at: Option<u64>,
}

impl Default for RoundProgress {
    fn default() -> Self {
        Self {
            stop: Cell::new(false),
            failure: RefCell::default(),
            read_failure: RefCell::default(),
            written: RefCell::default(),
            skipped: RefCell::default(),
        }
    }
}

impl RoundProgress {
    /// True if every fragment of `round` was written, in order.
    pub(crate) fn is_complete(&self, round: &SyncRound) -> bool {
        self.failure.borrow().is_none() && runs(&self.written.borrow()) == runs(&round.extents)
    }

    pub(crate) fn failed(failure: Failure) -> Self {
        Self { failure: RefCell::new(Some(failure)), ..Self::default() }
    }
}

/// The range of the next round and its dirty bytes, or `None` if nothing is dirty.
fn next_dirty_range(region: &Region, range: Range, bytes_max: u64) -> Option<(Range, u64)> {
    let dirty = |entry: &MappedExtent| {
        matches!(entry.location, ExtentLocation::Pg { state: FragmentState::Dirty, .. })
    };
    let (mut bytes, mut round) = (0, None::<Range>);
    let dirty_extents = region.fragments().extents(range.start, range.end).filter(dirty);
    for entry in dirty_extents.take(ROUND_EXTENTS_MAX) {
        let start = round.map_or(entry.offset, |round| round.start);
        round = Some(Range { start, end: entry.end() });
        bytes += u64::from(entry.len);
        if bytes >= bytes_max {
            break;
        }
    }
    round.map(|round| (round, bytes))
}

const fn is_unsynced(state: FragmentState) -> bool {
    matches!(state, FragmentState::Dirty | FragmentState::Pending)
}

/// Collects the fragments that the round must write from the region's current state, up to the
/// limit of one log record.
fn collect_round(state: &PartitionState, job: &RegionJob, range: Range) -> SyncRound {
    let mut round = SyncRound::default();
    let Some(region) = state.regions.get(job.request.id) else { return round };
    let mut known: BTreeMap<PgRef, usize> = BTreeMap::new();
    for entry in region.fragments().extents(range.start, range.end) {
        let ExtentLocation::Pg { pg, pg_offset, state: fragment } = entry.location else {
            continue;
        };
        if !is_unsynced(fragment) || round.extents.len() >= ROUND_EXTENTS_MAX {
            continue;
        }
        let group = *known.entry(pg).or_insert_with(|| {
            round.groups.push(state.pgs.descriptor(pg));
            round.groups.len() - 1
        });
        let fragment = Fragment { offset: entry.offset, pg_offset, len: entry.len };
        round.extents.push(SyncExtent { group, fragment });
    }
    round
}

/// True if the region still maps any byte of the read to this parity group.
fn is_current(
    partition: &Partition,
    job: &RegionJob,
    read: &PgRead,
    descriptor: &PgDescriptor,
) -> bool {
    let state = partition.state();
    let Some(region) = state.regions.get(job.request.id) else { return false };
    let Some(group) = state.pgs.reference(descriptor.pg) else { return false };
    read.extents.iter().any(|extent| {
        let Fragment { offset, .. } = extent.fragment;
        region.fragments().extents(offset, extent.fragment.end()).any(|entry| {
            matches!(entry.location, ExtentLocation::Pg { pg, state, .. } if pg == group && is_unsynced(state))
        })
    })
}

/// Returns the buffer slices, with their file offsets, for a contiguous range of a batch.
fn slice_buffers(batch: &ExtentBatch, buffers: &[Buf], start: u64, end: u64) -> Vec<(u64, Buf)> {
    let mut bytes = Vec::new();
    let mut at = start;
    while at < end {
        let index = batch.span_of(at);
        let span = batch.spans[index];
        let to = end.min(span.offset + span.len as u64);
        let from = usize::try_from(at - span.offset).expect("within the span");
        let until = usize::try_from(to - span.offset).expect("within the span");
        bytes.push((at, buffers[index].slice(from..until)));
        at = to;
    }
    bytes
}

/// Copies a range of a group from `chunks`, which must cover it, into `out`.
pub(crate) fn copy(chunks: &[bb_pgio::PgSlice], pg_offset: usize, out: &mut [u8]) {
    let end = pg_offset + out.len();
    for chunk in chunks {
        let chunk_end = chunk.pg_offset + chunk.bytes.len();
        let (from, to) = (pg_offset.max(chunk.pg_offset), end.min(chunk_end));
        if from < to {
            out[from - pg_offset..to - pg_offset]
                .copy_from_slice(&chunk.bytes[from - chunk.pg_offset..to - chunk.pg_offset]);
        }
    }
}
