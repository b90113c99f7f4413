//! Read-through: serves unbuffered data from the BFS. It runs on the region's primary, which is
//! also the only node that writes that region to the BFS.

use std::rc::Rc;
use std::time::Duration;

use bb_context::authorize::check_capability;
use bb_erasure::crc32c;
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
use bb_transport::{Incoming, Response};

use super::{ResidencyService, error};

/// How long a read waits for buffer budget. This is shorter than the client's timeout.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(5);

/// The file state that a read-through needs.
struct ReadThroughState {
    bfs_handle: BfsHandle,
    region_log2: u32,
    /// Bytes from this offset on read as zeros, because a truncate is in progress.
    zeros_from: u64,
}

impl ResidencyService {
    pub(super) async fn serve_read_through(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let message: ReadThrough = decode(&request.body)?;
        let capability = Capability::from(&message.capability);
        check_capability(&self.ctx.shared, &capability, Rights::READ, &request.peer)?;
        let invalid = |why: &str| Failure::new(Code::Invalid, why);
        if message.len == 0 || message.len > PAYLOAD_BYTES_MAX {
            return Err(invalid("the read length is zero or exceeds the maximum payload"));
        }
        let len = usize::try_from(message.len).map_err(|_| invalid("invalid read length"))?;
        let end = message.offset.checked_add(u64::from(message.len));
        let end = end.filter(|end| *end <= bb_partition::file::FILE_BYTES_MAX);
        let end = end.ok_or_else(|| invalid("the read extends beyond the maximum file size"))?;
        let fid = capability.fid;
        check_backed(&partition.state(), fid, &message, end)?;
        let file_state = self.read_through_state(fid).await?;
        let region = u32::try_from(message.offset >> file_state.region_log2).map(RegionIndex);
        let region =
            region.map_err(|_| invalid("the read offset is beyond the last possible region"))?;
        if (end - 1) >> file_state.region_log2 != u64::from(region.0)
            || self.file_ctx.partition_of(fid, region) != partition.id()
        {
            return Err(invalid(
                "the read crosses a region boundary or belongs to another partition",
            ));
        }
        let _turn = self.read_turn(request, message.len.into()).await;
        // If the BFS hangs, retried reads must not take all buffers. See invariant 14 (no deadlock
        // when full).
        let permit = self
            .ctx
            .rt
            .timeout(BUDGET_TIMEOUT, self.read_through_budget.acquire(u64::from(message.len)))
            .await;
        let _permit = permit.map_err(|_| {
            Failure::new(Code::Busy, "too many reads from the backing file system are in flight")
        })?;
        let mut buffer = self.ctx.pool.alloc(len).await;
        buffer.set_len(len);
        let read = self.ctx.bfs.read(&file_state.bfs_handle, message.offset, buffer).await;
        let (mut buffer, got) = error::confirm(&*self.ctx.bfs, read, "read").await?;
        buffer.set_len(len);
        // Check after the read, so that any truncate that began before the read is seen.
        check_backed(&partition.state(), fid, &message, end)?;
        let id = RegionId { fid, region };
        if got > 0 && capability.rights.allows(Rights::PROMOTE) {
            self.promote(id, bb_context::payer::payer_of(request));
        }
        let here = partition.state().regions.get(id).and_then(|region| region.truncating());
        let zeros_from = here.unwrap_or(u64::MAX).min(file_state.zeros_from);
        let valid_len =
            usize::try_from(zeros_from.saturating_sub(message.offset)).unwrap_or(usize::MAX);
        buffer[got.min(valid_len).min(len)..].fill(0);
        let body =
            encode(&ReadThroughReply { crc: crc32c(&buffer), is_synced: message.only_if_synced });
        Ok(Response { body, payload: vec![buffer.freeze()] })
    }

    /// Reads the state from the file's record, locally or by a request to its partition.
    async fn read_through_state(&self, fid: Fid) -> Result<ReadThroughState, Failure> {
        let stale =
            || Failure::new(Code::StaleFile, "the server has no record of the file; open it again");
        let owner = self.file_ctx.partition_of(fid, RegionIndex(0));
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
                bfs_handle: self.bfs_handle(record),
                region_log2: u32::from(record.region_log2),
                zeros_from: truncate.unwrap_or(u64::MAX),
            });
        }
        let query = FileStat { fid: fid.into(), ..FileStat::default() };
        let file: FileState = self.file_ctx.call(Kind::FileStat, owner, &query).await?;
        let Some(bfs_handle) = file.binding else {
            let is_quarantined = file.known || quarantine::applies(&self.ctx.shared.map(), owner);
            return Err(if is_quarantined { quarantine::refusal() } else { stale() });
        };
        let zeros_from = if file.truncating {
            // A write beyond the truncation point may have raised the size since, so query the
            // truncate's own size.
            let after = Some(file.epoch.saturating_sub(1));
            let query = FileStat { truncates_after: after, ..query };
            let truncate: FileState = self.file_ctx.call(Kind::FileStat, owner, &query).await?;
            if truncate.truncating { truncate.size } else { u64::MAX }
        } else {
            u64::MAX
        };
        let region_log2 = file.region_log2.clamp(20, 40);
        Ok(ReadThroughState { bfs_handle, region_log2, zeros_from })
    }
}

/// Fails if the BFS must not supply the requested range, which ends at `end`.
fn check_backed(
    state: &PartitionState,
    fid: Fid,
    request: &ReadThrough,
    end: u64,
) -> Result<(), Failure> {
    // A later region has nothing in the range.
    let region = state.regions.iter_from(fid, request.offset).next();
    let Some((_, region)) = region.filter(|(id, _)| id.fid == fid) else { return Ok(()) };
    if region.unknown(request.offset, end).next().is_some() {
        return Err(Failure::errno(libc::EIO, UNKNOWN_RANGE));
    }
    if request.only_if_synced && !region.is_synced(request.offset, end) {
        return Err(Failure::errno(libc::EIO, "the range has unsynced data"));
    }
    Ok(())
}
