//! Answers lookups with pages of a region's fragment map.

use std::collections::BTreeMap;
use std::rc::Rc;

use bb_context::authorize::{check_capability, group_permission};
use bb_proto::meta::{Lookup, decode};
use bb_proto::{
    Capability, Code, Failure, Fid, Fragment, LookupReply, Permission, PgId, Records, RegionIndex,
    Rights,
};
use bb_transport::{Incoming, Response};

use crate::host::PartitionHost;
use crate::region::Region;
use crate::region::fragment_map::{ExtentLocation, MappedExtent, PgRef};
use crate::region::mutation::RegionId;
use crate::replication::engine::Partition;
use crate::rollback::{self, OutdatedGroups};
use crate::state::PartitionState;

/// Size of one page of a lookup reply, well below the maximum body size.
const PAGE_BYTES: usize = 512 << 10;
/// Reply size up to which fragments past the requested range are added. More would take longer than
/// a second request.
const AHEAD_BYTES: usize = 24 << 10;
/// Encoded size of a group without its members, and of one member.
const GROUP_BYTES: usize = 57;
const MEMBER_BYTES: usize = 8;
/// The search for the rest of a group examines this many fragments. That covers a default region of
/// 16 KiB records, and costs less than the requests that it saves.
const REST_EXAMINED_MAX: usize = 4096;
/// The most fragments that the search returns. The client caches each as a page of its own.
const REST_FRAGMENTS_MAX: usize = 64;
/// The most records of a strided reader that one reply describes.
const RECORDS_MAX: usize = 1024;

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
        let (fid, user) = (capability.fid, request.peer.proven.map(|proven| proven.uid));
        let permit = |pg| group_permission(&self.env.shared, pg, fid, user);
        partition.state.borrow_mut().regions.note_read(fid, lookup.offset, self.env.shared.tick());
        let state = partition.state();
        let mut page = Page::new(&state, permit);
        let region = page.describe(fid, lookup.offset, end, lookup.readahead)?;
        match (lookup.records, region.zip(lookup.rest_of_group)) {
            _ if page.reply.end < end => {}
            (Some(records), _) => page.add_records(fid, region, records),
            (None, Some((region, at))) => page.add_rest_of_group(region, at),
            (None, None) => {}
        }
        if let Some(outdated) = OutdatedGroups::of(&self.env.shared, partition.id())
            && page.reply.groups.iter().any(|(group, _)| outdated.contain(group.pg))
        {
            return Err(rollback::refusal());
        }
        Ok(Response::body(page.reply.encode()))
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
    let mut page = Page::new(state, permit);
    page.describe(fid, offset, end, ahead)?;
    Ok(page.reply)
}

/// A reply that is being built.
struct Page<'a, F> {
    state: &'a PartitionState,
    permit: F,
    reply: LookupReply,
    /// The position of each group in the reply.
    groups: BTreeMap<PgRef, u32>,
    bytes: usize,
}

impl<'a, F: Fn(PgId) -> Permission> Page<'a, F> {
    const fn new(state: &'a PartitionState, permit: F) -> Self {
        Self { state, permit, reply: LookupReply::empty(0), groups: BTreeMap::new(), bytes: 0 }
    }

    /// Returns the range's region, if it is open.
    fn describe(
        &mut self,
        fid: Fid,
        offset: u64,
        wanted: u64,
        ahead: u64,
    ) -> Result<Option<&'a Region>, Failure> {
        self.reply.end = wanted;
        let Some(region_log2) = self.state.regions.region_log2(fid) else { return Ok(None) };
        let number = offset >> region_log2;
        if number != (wanted - 1) >> region_log2 {
            return Err(Failure::new(Code::Invalid, "the range crosses a region boundary"));
        }
        let end = wanted.saturating_add(ahead).min((number + 1) << region_log2);
        self.reply.end = end;
        let region = u32::try_from(number).ok().map(RegionIndex);
        let region = region.and_then(|region| self.state.regions.get(RegionId { fid, region }));
        let Some(region) = region else { return Ok(None) };
        self.reply.epoch = region.epoch().0;
        self.reply.zeros_from = region.truncating().unwrap_or(u64::MAX);
        for extent in region.fragments().extents(offset, end).filter(|e| group_of(e).is_some()) {
            if self.bytes > PAGE_BYTES || extent.offset >= wanted && self.bytes > AHEAD_BYTES {
                self.reply.end = extent.offset;
                break;
            }
            self.add(&extent);
        }
        Ok(Some(region))
    }

    /// Extends the reply by the fragments of the following records in its region. The fragments of
    /// other ranks are not even examined.
    fn add_records(&mut self, fid: Fid, region: Option<&Region>, mut records: Records) {
        if let Some(log2) = self.state.regions.region_log2(fid) {
            let last = (self.reply.end - 1) | ((1 << log2) - 1);
            records.end = records.end.min(last.saturating_add(1));
        }
        for _ in 0..RECORDS_MAX {
            let Some((region, record)) = region.zip(records.at_or_after(self.reply.end)) else {
                self.reply.end = self.reply.end.max(records.end);
                return;
            };
            for extent in region.fragments().extents(record.start, record.end) {
                if self.bytes > AHEAD_BYTES {
                    self.reply.end = extent.offset;
                    return;
                }
                self.add(&extent);
            }
            self.reply.end = record.end;
        }
    }

    /// Adds the later fragments of the group at offset `at`, and of its writer's later groups. A
    /// reader that follows one rank's records needs exactly those.
    fn add_rest_of_group(&mut self, region: &Region, at: u64) {
        let (pgs, fragments) = (&self.state.pgs, region.fragments());
        let id_of = |extent: &MappedExtent| group_of(extent).map(|pg| pgs.id(pg));
        let Some(first) = fragments.extents(at, at.saturating_add(1)).find_map(|e| id_of(&e))
        else {
            return;
        };
        let follows = |pg: PgId| pg.session == first.session && pg.sequence >= first.sequence;
        let examined = fragments.extents(self.reply.end, u64::MAX).take(REST_EXAMINED_MAX);
        let rest = examined.filter(|extent| id_of(extent).is_some_and(follows));
        rest.take(REST_FRAGMENTS_MAX).for_each(|extent| self.add(&extent));
    }

    fn add(&mut self, extent: &MappedExtent) {
        let ExtentLocation::Pg { pg, pg_offset, .. } = extent.location else { return };
        let next = u32::try_from(self.reply.groups.len()).expect("a page is small");
        let group = *self.groups.entry(pg).or_insert(next);
        if group == next {
            let found = self.state.pgs.descriptor(pg);
            self.bytes += GROUP_BYTES + found.members().len() * MEMBER_BYTES;
            let permission = (self.permit)(found.pg);
            self.reply.groups.push((found, permission));
        }
        self.bytes += LookupReply::FRAGMENT_BYTES;
        let fragment = Fragment { offset: extent.offset, pg_offset, len: extent.len };
        self.reply.fragments.push((fragment, group));
    }
}

const fn group_of(extent: &MappedExtent) -> Option<PgRef> {
    match extent.location {
        ExtentLocation::Pg { pg, .. } => Some(pg),
        ExtentLocation::Placeholder(_) => None,
    }
}
