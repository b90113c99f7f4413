//! Read-through by a server that is not the region's primary, so that one large region does not
//! limit a reader to one server.
//!
//! Only the primary writes the region to the BFS, and only its cache is sure to show those writes.
//! Another server therefore reads only while it sees the same version of the file as the primary,
//! and while any further change would alter that version. After a refusal, the client asks the
//! primary.

use std::rc::Rc;
use std::time::Duration;

use bb_context::authorize::check_capability;
use bb_partition::Partition;
use bb_proto::meta::{Attributes, BackingVersion, ReadPermit, ReadThrough, decode, encode};
use bb_proto::{Capability, Code, Failure, Kind, PAYLOAD_BYTES_MAX, Rights, ServiceClass};
use bb_transport::{Incoming, Outgoing, Response};

use super::{BackingReader, ReadRange, check_backed};
use crate::error;

/// This is shorter than the client's timeout.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);

fn refusal(why: &str) -> Failure {
    Failure::new(Code::Busy, format!("only the region's primary can serve this read: {why}"))
}

const fn version_of(found: &Attributes) -> BackingVersion {
    BackingVersion { size: found.size, mtime_ns: found.mtime_ns, ctime_ns: found.ctime_ns }
}

impl BackingReader {
    /// Reads a range in place of the primary of `region`.
    pub(super) async fn read_for_primary(
        &self,
        request: &Incoming,
        capability: &Capability,
        range: ReadRange,
        region: u32,
    ) -> Result<Response, Failure> {
        let own = Capability { rights: Rights::SERVER, signature: [0; 16], ..*capability };
        let question = ReadThrough {
            capability: (&own).into(),
            offset: range.offset,
            permit_len: range.len,
            ..ReadThrough::default()
        };
        let question = Outgoing::new(
            Kind::ReadThrough,
            ServiceClass::Client,
            PERMIT_TIMEOUT,
            encode(&question),
        );
        let ctx = &self.ctx;
        let primary = self.ctx.partition_of(capability.fid, bb_proto::RegionIndex(region));
        let answer = ctx.shared.call_primary(&ctx.rt, &*ctx.caller, primary, question).await;
        let permit: ReadPermit =
            decode(&answer.map_err(|error| refusal(&error.to_string()))?.body)?;
        let found =
            error::confirm(&*ctx.bfs, ctx.bfs.stat(&permit.bfs_handle).await, "stat").await?;
        if version_of(&found) != permit.version {
            return Err(refusal("this server sees another version of the file"));
        }
        let (mut buffer, got) = self.read_backing(request, &permit.bfs_handle, range).await?;
        buffer[got..].fill(0);
        Ok(super::reply_with(buffer, false))
    }

    /// On the region's primary: allows another server to read a range.
    pub(super) async fn serve_read_permit(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
        message: &ReadThrough,
    ) -> Result<Response, Failure> {
        let capability = Capability::from(&message.capability);
        check_capability(&self.ctx.shared, &capability, Rights::SERVER, &request.peer)?;
        let range = ReadRange::new(message.offset, message.permit_len.min(PAYLOAD_BYTES_MAX))?;
        let file_state = self.read_through_state(capability.fid).await?;
        let id = self.region_of(partition, capability.fid, range, &file_state)?;
        let bfs = &self.ctx.bfs;
        let found = error::confirm(&**bfs, bfs.stat(&file_state.bfs_handle).await, "stat").await?;
        check_backed(&partition.state(), id.fid, range, false)?;
        let here = partition.state().regions.get(id).and_then(|region| region.truncating());
        if here.is_some() || file_state.zeros_from != u64::MAX {
            return Err(refusal("the file is being truncated"));
        }
        if !self.ctx.is_settled(self.ctx.last_change_ns(found.mtime_ns, found.ctime_ns)) {
            return Err(refusal("the file has just changed"));
        }
        self.fills.note_miss(&file_state.miss(partition, request, id, range.len.into()));
        let permit = ReadPermit { bfs_handle: file_state.bfs_handle, version: version_of(&found) };
        Ok(Response::body(encode(&permit)))
    }
}
