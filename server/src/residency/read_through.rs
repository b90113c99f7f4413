//! Read-through: serves unbuffered data from the BFS. It runs on the region's primary, which is
//! also the only node that writes that region to the BFS.

use std::rc::Rc;
use std::time::Duration;

use crate::authorize::check_capability;
use bb_erasure::crc32c;
use bb_proto::meta::{Binding, FileStat, FileState, ReadThrough, ReadThroughReply, decode, encode};
use bb_proto::{
    Capability, Code, Failure, Fid, Kind, PAYLOAD_BYTES_MAX, RegionIndex, Rights, TruncateEpoch,
};
use bb_transport::{Incoming, Response};

use super::{Residency, error};
use crate::partition::Partition;
use crate::partition::region::mutation::RegionId;
use crate::partition::table::FileRecords;

/// How long a read waits for buffer budget. This is shorter than the client's timeout.
const ROOM_WAIT: Duration = Duration::from_secs(5);

/// The file state that a read-through needs.
struct Terms {
    binding: Binding,
    region_log2: u32,
    /// Bytes from this offset on read as zeros, because a truncate is in progress.
    zeros_from: u64,
}

impl Residency {
    pub(super) async fn serve_read_through(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let wanted: ReadThrough = decode(&request.body)?;
        let capability = Capability::from(&wanted.capability);
        check_capability(&self.ctx.shared, &capability, Rights::READ, &request.peer)?;
        let invalid = |why: &str| Failure::new(Code::Invalid, why);
        if wanted.len == 0 || wanted.len > PAYLOAD_BYTES_MAX {
            return Err(invalid("the read length is zero or exceeds the maximum payload"));
        }
        let len = usize::try_from(wanted.len).map_err(|_| invalid("invalid read length"))?;
        let end = wanted.offset.checked_add(u64::from(wanted.len));
        let end = end.filter(|end| *end <= crate::partition::file::FILE_BYTES_MAX);
        let end = end.ok_or_else(|| invalid("the read extends beyond the maximum file size"))?;
        let fid = capability.fid;
        let terms = self.terms(fid).await?;
        let region = u32::try_from(wanted.offset >> terms.region_log2).map(RegionIndex);
        let region =
            region.map_err(|_| invalid("the read offset is beyond the last possible region"))?;
        if (end - 1) >> terms.region_log2 != u64::from(region.0)
            || self.parts.partition_of(fid, region) != partition.id()
        {
            return Err(invalid(
                "the read crosses a region boundary or belongs to another partition",
            ));
        }
        // If the BFS hangs, retried reads must not take all buffers. See invariant 14 (no deadlock
        // when full).
        let room =
            self.ctx.rt.timeout(ROOM_WAIT, self.passing.acquire(u64::from(wanted.len))).await;
        let _room = room.map_err(|_| {
            Failure::new(Code::Busy, "too many reads from the backing file system are in flight")
        })?;
        let mut buffer = self.ctx.pool.alloc(len).await;
        buffer.set_len(len);
        let read = self.ctx.bfs.read(&terms.binding, wanted.offset, buffer).await;
        let (mut buffer, got) = error::confirm(&*self.ctx.bfs, read, "read").await?;
        buffer.set_len(len);
        // Check after the read, so that any truncate that began before the read is seen.
        let id = RegionId { fid, region };
        let here = partition.state().regions.get(id).and_then(|region| region.truncating());
        let zeros_from = here.unwrap_or(u64::MAX).min(terms.zeros_from);
        let kept = usize::try_from(zeros_from.saturating_sub(wanted.offset)).unwrap_or(usize::MAX);
        buffer[got.min(kept).min(len)..].fill(0);
        let body = encode(&ReadThroughReply { crc: crc32c(&buffer) });
        Ok(Response { body, payload: vec![buffer.freeze()] })
    }

    /// Reads the state from the file's record, locally or by a request to its partition.
    async fn terms(&self, fid: Fid) -> Result<Terms, Failure> {
        let stale =
            || Failure::new(Code::StaleFile, "the server has no record of the file; open it again");
        let owner = self.parts.partition_of(fid, RegionIndex(0));
        if let Some(partition) = self.partitions.get(owner) {
            let state = partition.state();
            let record = partition.file(fid).filter(|record| !record.rare().dropping);
            let record = &record.ok_or_else(stale)?;
            let truncates =
                state.files.region_terms(fid, TruncateEpoch(record.epoch.0.saturating_sub(1)));
            let cut = truncates.filter(|terms| terms.truncating).map(|terms| terms.size);
            return Ok(Terms {
                binding: self.binding(record),
                region_log2: u32::from(record.region_log2),
                zeros_from: cut.unwrap_or(u64::MAX),
            });
        }
        let ask = FileStat { fid: fid.into(), counts: false, truncates_after: None };
        let file: FileState = self.parts.ask(Kind::FileStat, owner, &ask).await?;
        let binding = file.binding.filter(|_| file.known).ok_or_else(stale)?;
        let zeros_from = if file.truncating {
            // A write beyond the truncation point may have raised the size since, so query the
            // truncate's own size.
            let after = Some(file.epoch.saturating_sub(1));
            let ask = FileStat { truncates_after: after, ..ask };
            let cut: FileState = self.parts.ask(Kind::FileStat, owner, &ask).await?;
            if cut.truncating { cut.size } else { u64::MAX }
        } else {
            u64::MAX
        };
        let region_log2 = file.region_log2.clamp(20, 40);
        Ok(Terms { binding, region_log2, zeros_from })
    }
}
