//! Handlers for region requests: lookup, truncate, evict, drop and byte counts.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{ByteCounts, Done, Lookup, RegionName, RegionTruncate, decode, encode};
use bb_proto::{
    Capability, Code, Failure, Fid, Fragment, LookupReply, Permission, PgBody, PgId, RegionIndex,
    Rights, TruncateEpoch,
};
use bb_transport::{Incoming, Response};

use crate::authorize::{check_capability, check_server, group_permission};
use crate::partition::host::{PartitionHost, class_of};
use crate::partition::mutation::Mutation;
use crate::partition::region::Region;
use crate::partition::region::fragment_map::{ExtentLocation, PgRef};
use crate::partition::region::mutation::{
    RegionId, RegionMutation, RegionOutcome, RegionRejection,
};
use crate::partition::replication::engine::Partition;
use crate::partition::state::PartitionState;

/// Size of one page of a lookup reply, well below the maximum body size.
const PAGE_BYTES: usize = 512 << 10;
/// Reply size up to which fragments past the requested range are added. More would take longer than
/// a second request.
const AHEAD_BYTES: usize = 24 << 10;
/// Encoded size of a group without its members, and of one member.
const GROUP_BYTES: usize = 57;
const MEMBER_BYTES: usize = 8;

impl PartitionHost {
    pub(crate) fn serve_lookup(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let lookup: Lookup = decode(&request.body)?;
        let capability = Capability::from(&lookup.capability);
        check_capability(&self.env.shared, &capability, Rights::READ, &request.peer)?;
        let end = lookup.offset.checked_add(lookup.len).filter(|_| lookup.len > 0);
        let end =
            end.ok_or_else(|| Failure::new(Code::Invalid, "the range is empty or overflows"))?;
        let user = request.peer.proven.map(|proven| proven.uid);
        let permit = |pg| group_permission(&self.env.shared, pg, capability.fid, user);
        let reply = lookup_fragments(
            &partition.state(),
            capability.fid,
            lookup.offset,
            end,
            lookup.readahead,
            permit,
        )?;
        Ok(Response::body(reply.encode()))
    }

    /// Applies a truncate and waits until the region has no sync in flight, or records that a
    /// truncate is complete. See invariant 7 (truncate).
    pub(crate) async fn serve_truncate(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        check_server(&request.peer)?;
        let wanted: RegionTruncate = decode(&request.body)?;
        let id = self.region_here(partition, wanted.fid.into(), wanted.region)?;
        let epoch = TruncateEpoch(wanted.epoch);
        let region_log2 = u8::try_from(wanted.region_log2).ok().filter(|l| (20..=40).contains(l));
        let region_log2 = region_log2
            .ok_or_else(|| Failure::new(Code::Invalid, "the region size is out of range"))?;
        let known = {
            let state = partition.state();
            match state.regions.get(id) {
                Some(region) => {
                    region.epoch() > epoch
                        || (region.epoch() == epoch
                            && !(wanted.done && region.truncating().is_some()))
                }
                // The truncate is complete and the region is not open, so there is nothing to do.
                None => wanted.done,
            }
        };
        let mut fetch = None;
        if !known && partition.state().regions.get(id).is_none() {
            // The region may have been evicted since this request was sent. A delayed duplicate
            // would open it with a truncate that never completes.
            fetch = Some(self.truncate_fetches.start((partition.id(), id.fid)));
            let owner = self.partition_of(id.fid, RegionIndex(0));
            let file = self.file_state(owner, id.fid, epoch, class_of(request)).await?;
            if !(file.known && file.truncating && file.epoch == epoch.0) {
                return Ok(Response::body(encode(&Done {})));
            }
        }
        if !known {
            let (size, done) = (wanted.size, wanted.done);
            let mutation = RegionMutation::Truncate { id, region_log2, epoch, size, done };
            let outcome = partition.submit(class_of(request), Mutation::Region(mutation)).await?;
            match outcome.region()? {
                RegionOutcome::Rejected(RegionRejection::Dropped) => {
                    return Err(Failure::new(Code::StaleFile, "the file was dropped"));
                }
                RegionOutcome::Rejected(rejection) => {
                    return Err(Failure::new(Code::Invalid, format!("{rejection:?}")));
                }
                _ => {}
            }
        }
        drop(fetch);
        if !wanted.done {
            self.drain_syncs(partition, id, request.header.deadline_ms).await?;
        }
        Ok(Response::body(encode(&Done {})))
    }

    async fn drain_syncs(
        &self,
        partition: &Rc<Partition>,
        id: RegionId,
        deadline_ms: u32,
    ) -> Result<(), Failure> {
        let limit = match deadline_ms {
            0 => self.config.call_deadline,
            ms => Duration::from_millis(u64::from(ms)),
        };
        let drained = async {
            loop {
                let changed = partition.changed().notified();
                let busy = |region: &Region| !region.intents().is_empty();
                if !partition.state().regions.get(id).is_some_and(busy) {
                    return;
                }
                changed.await;
            }
        };
        let elapsed = |_| Failure::new(Code::Busy, "a sync of the region has not ended yet");
        self.env.rt.timeout(limit, drained).await.map_err(elapsed)
    }

    /// Removes an unused region. See `crate::files::eviction`.
    pub(crate) async fn serve_evict(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        check_server(&request.peer)?;
        let name: RegionName = decode(&request.body)?;
        let id = self.region_here(partition, name.fid.into(), name.region)?;
        let in_use = || Failure::errno(libc::EBUSY, "the region is in use");
        let is_used = partition.state().regions.get(id).is_some_and(|region| !region.is_unused());
        // A commit that has fetched the file's state may be about to open the region.
        if is_used || self.truncate_fetches.is_in_flight((partition.id(), id.fid)) {
            return Err(in_use());
        }
        // Log the eviction even if the region is not open, because the log may already hold a
        // commit that opens it.
        let evict = Mutation::Region(RegionMutation::Evict { id });
        match partition.submit(class_of(request), evict).await?.region()? {
            RegionOutcome::Rejected(_) => Err(in_use()),
            _ => Ok(Response::body(encode(&Done {}))),
        }
    }

    pub(crate) async fn serve_drop(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        check_server(&request.peer)?;
        let name: RegionName = decode(&request.body)?;
        let id = self.region_here(partition, name.fid.into(), name.region)?;
        let mutation = RegionMutation::Drop { id, tick: self.env.shared.tick() };
        partition.submit(class_of(request), Mutation::Region(mutation)).await?;
        Ok(Response::body(encode(&Done {})))
    }

    pub(crate) fn serve_region_stat(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        check_server(&request.peer)?;
        let name: RegionName = decode(&request.body)?;
        let id = self.region_here(partition, name.fid.into(), name.region)?;
        let state = partition.state();
        let counts = state.regions.get(id).map(byte_counts).unwrap_or_default();
        Ok(Response::body(encode(&counts)))
    }

    fn region_here(
        &self,
        partition: &Partition,
        fid: Fid,
        region: u32,
    ) -> Result<RegionId, Failure> {
        let region = RegionIndex(region);
        if self.partition_of(fid, region) == partition.id() {
            Ok(RegionId { fid, region })
        } else {
            Err(Failure::new(Code::Invalid, "the region belongs to another partition"))
        }
    }
}

/// Bytes of a region by state.
pub fn byte_counts(region: &Region) -> ByteCounts {
    let counts = region.fragments().counts();
    let groups: BTreeSet<PgRef> = region
        .fragments()
        .extents(0, u64::MAX)
        .filter_map(|extent| match extent.location {
            ExtentLocation::Pg { pg, .. } => Some(pg),
            ExtentLocation::Placeholder(_) => None,
        })
        .collect();
    ByteCounts {
        dirty: counts.dirty + region.unknown_bytes(),
        unknown: region.unknown_bytes(),
        pending: counts.pending,
        clean: counts.clean,
        deletable: counts.deletable,
        end: region.fragments().end(),
        fragments: counts.fragments,
        groups: groups.len() as u64,
    }
}

/// Returns one page of the fragments in `offset .. end`, with a read permission for each group.
/// Fragments in the next `ahead` bytes are added while the reply stays small.
///
/// # Errors
/// [`Code::Invalid`] if the range crosses a region boundary.
pub fn lookup_fragments(
    state: &PartitionState,
    fid: Fid,
    offset: u64,
    end: u64,
    ahead: u64,
    permit: impl Fn(PgId) -> Permission,
) -> Result<LookupReply, Failure> {
    let mut reply = LookupReply::empty(end);
    let Some(region_log2) = state.regions.region_log2(fid) else { return Ok(reply) };
    let number = offset >> region_log2;
    if number != (end - 1) >> region_log2 {
        return Err(Failure::new(Code::Invalid, "the range crosses a region boundary"));
    }
    let wanted = end;
    let end = end.saturating_add(ahead).min((number + 1) << region_log2);
    reply.end = end;
    let region = u32::try_from(number).ok().map(RegionIndex);
    let region = region.and_then(|region| state.regions.get(RegionId { fid, region }));
    let Some(region) = region else { return Ok(reply) };
    reply.epoch = region.epoch().0;
    reply.zeros_from = region.truncating().unwrap_or(u64::MAX);
    let (mut bytes, mut groups) = (0, BTreeMap::new());
    for extent in region.fragments().extents(offset, end) {
        let ExtentLocation::Pg { pg, pg_offset, .. } = extent.location else { continue };
        if bytes > PAGE_BYTES || extent.offset >= wanted && bytes > AHEAD_BYTES {
            reply.end = extent.offset;
            break;
        }
        let next = u32::try_from(reply.groups.len()).expect("a page is small");
        let group = *groups.entry(pg).or_insert(next);
        if group == next {
            let found = &state.pgs.get(pg).descriptor;
            let members = match &found.body {
                PgBody::Blocks { members, .. } => members.len(),
                PgBody::Inline { .. } => 0,
            };
            bytes += GROUP_BYTES + members * MEMBER_BYTES;
            reply.groups.push((found.clone(), permit(found.pg)));
        }
        bytes += LookupReply::FRAGMENT_BYTES;
        let fragment = Fragment { offset: extent.offset, pg_offset, len: extent.len };
        reply.fragments.push((fragment, group));
    }
    Ok(reply)
}
