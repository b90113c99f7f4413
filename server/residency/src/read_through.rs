//! Read-through: serves unbuffered data from the BFS. It runs on the region's primary, which is
//! also the only node that writes that region to the BFS. [`for_primary`] lets other
//! servers take a part of the reads.

mod for_primary;

use std::rc::Rc;
use std::time::Duration;

use bb_context::Context;
use bb_context::authorize::check_capability;
use bb_erasure::crc32c;
use bb_files::{FileContext, FileService};
use bb_partition::file::quarantine;
use bb_partition::region::UNKNOWN_RANGE;
use bb_partition::region::mutation::RegionId;
use bb_partition::table::FileRecords;
use bb_partition::{Partition, PartitionState};
use bb_proto::meta::{
    BfsHandle, FileStat, FileState, ReadThrough, ReadThroughReply, decode, encode,
};
use bb_proto::{
    Capability, Code, Failure, Fid, Kind, PAYLOAD_BYTES_MAX, RegionIndex, Rights, TruncateEpoch,
};
use bb_runtime::sync::Semaphore;
use bb_runtime::{BufMut, BufPool};
use bb_transport::{Incoming, Response};

use super::cache::{Fills, Miss};
use super::limits::Limits;
use super::{Partitions, error};

/// How long a read waits for buffer budget. This is shorter than the client's timeout.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(5);

/// The file state that a read-through needs.
struct ReadThroughState {
    bfs_handle: BfsHandle,
    region_log2: u32,
    size: u64,
    /// Bytes from this offset on read as zeros, because a truncate is in progress.
    zeros_from: u64,
}

impl ReadThroughState {
    /// Describes a read of `bytes` in one of the file's regions.
    fn miss(
        &self,
        partition: &Partition,
        request: &Incoming,
        id: RegionId,
        bytes: u64,
    ) -> Miss<'_> {
        let start = u64::from(id.region.0) << self.region_log2;
        let region_bytes = self.size.saturating_sub(start).min(1 << self.region_log2);
        let state = partition.state();
        let buffered =
            state.regions.get(id).map_or(0, |region| region.fragments().counts().bytes());
        Miss {
            id,
            bfs_handle: &self.bfs_handle,
            reader: bb_context::payer::payer_of(request),
            bytes,
            missing_bytes: region_bytes.saturating_sub(buffered),
            is_expected_again: false,
        }
    }
}

/// A valid range to read.
#[derive(Clone, Copy)]
struct ReadRange {
    offset: u64,
    len: u32,
}

fn invalid(why: &str) -> Failure {
    Failure::new(Code::Invalid, why)
}

impl ReadRange {
    fn new(offset: u64, len: u32) -> Result<Self, Failure> {
        if len == 0 || len > PAYLOAD_BYTES_MAX {
            return Err(invalid("the read length is zero or exceeds the maximum payload"));
        }
        let end = offset.checked_add(u64::from(len));
        if end.is_none_or(|end| end > bb_partition::file::FILE_BYTES_MAX) {
            return Err(invalid("the read extends beyond the maximum file size"));
        }
        Ok(Self { offset, len })
    }

    fn end(self) -> u64 {
        self.offset + u64::from(self.len)
    }
}

fn reply_with(buffer: BufMut, is_synced: bool) -> Response {
    let body = encode(&ReadThroughReply { crc: crc32c(&buffer), is_synced });
    Response { body, payload: vec![buffer.freeze()] }
}

/// Serves the reads of unbuffered data.
pub(super) struct BackingReader {
    ctx: FileContext,
    pool: BufPool,
    partitions: Rc<dyn Partitions>,
    files: Rc<FileService>,
    limits: Rc<Limits>,
    fills: Rc<Fills>,
    /// The bytes of the buffers that reads may hold.
    budget: Semaphore,
}

impl BackingReader {
    pub(super) fn new(
        ctx: &Context,
        partitions: Rc<dyn Partitions>,
        files: Rc<FileService>,
        limits: Rc<Limits>,
        fills: Rc<Fills>,
        budget_bytes: u64,
    ) -> Self {
        assert!(budget_bytes >= PAYLOAD_BYTES_MAX.into(), "the largest read fits in the budget");
        let budget = Semaphore::new(budget_bytes);
        Self { ctx: ctx.into(), pool: ctx.pool.clone(), partitions, files, limits, fills, budget }
    }

    pub(super) async fn serve(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let message: ReadThrough = decode(&request.body)?;
        if message.permit_len > 0 {
            return Box::pin(self.serve_read_permit(partition, request, &message)).await;
        }
        let capability = Capability::from(&message.capability);
        check_capability(&self.ctx.shared, &capability, Rights::READ, &request.peer)?;
        let range = ReadRange::new(message.offset, message.len)?;
        if let Some(region) = message.for_region {
            return Box::pin(self.read_for_primary(request, &capability, range, region)).await;
        }
        let fid = capability.fid;
        check_backed(&partition.state(), fid, range, message.only_if_synced)?;
        let file_state = self.read_through_state(fid).await?;
        let id = self.region_of(partition, fid, range, &file_state)?;
        let (mut buffer, got) = self.read_backing(request, &file_state.bfs_handle, range).await?;
        // Check after the read, so that any truncate that began before the read is seen.
        check_backed(&partition.state(), fid, range, message.only_if_synced)?;
        if !message.only_if_synced {
            let is_expected_again = capability.rights.allows(Rights::PROMOTE);
            self.fills.note_miss(&Miss {
                is_expected_again,
                ..file_state.miss(partition, request, id, got as u64)
            });
        }
        let here = partition.state().regions.get(id).and_then(|region| region.truncating());
        let zeros_from = here.unwrap_or(u64::MAX).min(file_state.zeros_from);
        let valid_len =
            usize::try_from(zeros_from.saturating_sub(message.offset)).unwrap_or(usize::MAX);
        buffer[got.min(valid_len)..].fill(0);
        Ok(reply_with(buffer, message.only_if_synced))
    }

    /// Reads a file on the BFS, so that it gets a new access time. A file of a write-back tree has
    /// that time in its inode.
    pub(super) async fn read_first_byte(&self, fid: Fid) -> Result<(), Failure> {
        let file = self.read_through_state(fid).await?.bfs_handle;
        if bb_proto::write_back::synthetic_key(file.handle_type, &file.handle).is_some() {
            return Ok(());
        }
        let mut buffer = self.pool.alloc(1).await;
        buffer.set_len(1);
        let read = self.ctx.bfs.read(&file, 0, buffer).await;
        read.map(drop).map_err(|error| error::from_bfs(&error, "read"))
    }

    /// The region of a range, which must be one of `partition`.
    fn region_of(
        &self,
        partition: &Partition,
        fid: Fid,
        range: ReadRange,
        file_state: &ReadThroughState,
    ) -> Result<RegionId, Failure> {
        let region = u32::try_from(range.offset >> file_state.region_log2).map(RegionIndex);
        let region =
            region.map_err(|_| invalid("the read offset is beyond the last possible region"))?;
        if (range.end() - 1) >> file_state.region_log2 != u64::from(region.0)
            || self.ctx.partition_of(fid, region) != partition.id()
        {
            return Err(invalid(
                "the read crosses a region boundary or belongs to another partition",
            ));
        }
        Ok(RegionId { fid, region })
    }

    /// Returns a buffer of the range's length, and the number of bytes that the file has in it.
    async fn read_backing(
        &self,
        request: &Incoming,
        bfs_handle: &BfsHandle,
        range: ReadRange,
    ) -> Result<(BufMut, usize), Failure> {
        let len = range.len as usize;
        let _turn = self.limits.read_turn(request, range.len.into()).await;
        // If the BFS hangs, retried reads must not take all buffers. See invariant 14 (no deadlock
        // when full).
        let permit =
            self.ctx.rt.timeout(BUDGET_TIMEOUT, self.budget.acquire(u64::from(range.len))).await;
        let _permit = permit.map_err(|_| {
            Failure::new(Code::Busy, "too many reads from the backing file system are in flight")
        })?;
        let mut buffer = self.pool.alloc(len).await;
        buffer.set_len(len);
        let read = self.ctx.bfs.read(bfs_handle, range.offset, buffer).await;
        let (mut buffer, got) = error::confirm(&*self.ctx.bfs, read, "read").await?;
        buffer.set_len(len);
        Ok((buffer, got.min(len)))
    }

    /// Reads the state from the file's record, locally or by a request to its partition.
    async fn read_through_state(&self, fid: Fid) -> Result<ReadThroughState, Failure> {
        let stale =
            || Failure::new(Code::StaleFile, "the server has no record of the file; open it again");
        let owner = self.ctx.partition_of(fid, RegionIndex(0));
        if let Some(partition) = self.partitions.get(owner) {
            let state = partition.state();
            quarantine::check(&self.ctx.shared.map(), &state, fid)?;
            let record = partition
                .file(fid)
                .filter(|record| !record.rare().dropping && !record.is_unidentified());
            let record = &record.ok_or_else(stale)?;
            let truncates =
                state.files.truncate_state(fid, TruncateEpoch(record.epoch.0.saturating_sub(1)));
            let truncate = truncates.filter(|terms| terms.truncating).map(|terms| terms.size);
            return Ok(ReadThroughState {
                bfs_handle: self.files.records.bfs_handle(&record.key),
                region_log2: u32::from(record.region_log2),
                size: record.size,
                zeros_from: truncate.unwrap_or(u64::MAX),
            });
        }
        let query = FileStat { fid: fid.into(), ..FileStat::default() };
        let file: FileState = self.ctx.call(Kind::FileStat, owner, &query).await?;
        let Some(bfs_handle) = file.binding else {
            let is_quarantined = file.known || quarantine::applies(&self.ctx.shared.map(), owner);
            return Err(if is_quarantined { quarantine::refusal() } else { stale() });
        };
        let zeros_from = if file.truncating {
            // A write beyond the truncation point may have raised the size since, so query the
            // truncate's own size.
            let after = Some(file.epoch.saturating_sub(1));
            let query = FileStat { truncates_after: after, ..query };
            let truncate: FileState = self.ctx.call(Kind::FileStat, owner, &query).await?;
            if truncate.truncating { truncate.size } else { u64::MAX }
        } else {
            u64::MAX
        };
        let region_log2 = file.region_log2.clamp(20, 40);
        Ok(ReadThroughState { bfs_handle, region_log2, size: file.size, zeros_from })
    }
}

/// Fails if the BFS must not supply the range.
fn check_backed(
    state: &PartitionState,
    fid: Fid,
    range: ReadRange,
    only_if_synced: bool,
) -> Result<(), Failure> {
    // A later region has nothing in the range.
    let region = state.regions.iter_from(fid, range.offset).next();
    let Some((_, region)) = region.filter(|(id, _)| id.fid == fid) else { return Ok(()) };
    if region.unknown(range.offset, range.end()).next().is_some() {
        return Err(Failure::errno(libc::EIO, UNKNOWN_RANGE));
    }
    if only_if_synced && !region.is_synced(range.offset, range.end()) {
        return Err(Failure::errno(libc::EIO, "the range has unsynced data"));
    }
    Ok(())
}
