//! The snapshot encoding of regions. Fragments refer to groups and prestages by their position in
//! the snapshot, so the bytes do not depend on in-memory indexes.

use std::collections::BTreeMap;
use std::ops::Bound;

use bb_bfs::process_id::ProcessId;
use bb_proto::meta::FragmentState;
use bb_proto::{DecodeError, OpId, Reader, Tick, TruncateEpoch, Writer};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::fragment_map::{ExtentLocation, MappedExtent, PgRef, StageRef};
use super::mutation::{Range, RegionId, take_region_log2};
use super::table::RegionTable;
use super::{Prestage, Region, SyncIntent};
use crate::pg::RefChanges;
use crate::pg::snapshot::Positions;
use crate::pieces::{Discarded, Pieces, Source};
use crate::table::{
    Encoded, fill_len, put_len, put_list, put_u8, put_u64, reserve_len, take_len, take_list,
    take_u8, take_u64,
};

/// A fragment: 20 bytes.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct FragmentRecord {
    offset: U64,
    len: U32,
    /// Position of the group in the snapshot, or of the prestage in the region.
    reference: U32,
    /// Bits 0 to 2: state, 4 for a placeholder. From bit 3: offset in the group.
    tail: U32,
}

const _: () = assert!(size_of::<FragmentRecord>() == 20);
const PLACEHOLDER: u32 = 4;
/// The data of the largest group that a descriptor can describe: 16 blocks of 1 MiB.
const GROUP_BYTES_MAX: u64 = 16 << 20;

/// The flags of a region.
const TRUNCATING: u8 = 1;
/// A list of unknown ranges follows the fragments.
const HAS_UNKNOWN: u8 = 2;

/// Fragments that are encoded without a chance to pause.
const FRAGMENTS_PER_STEP: usize = 256;

/// Encodes the table of regions.
pub(crate) async fn encode(
    source: &impl Source,
    positions: &Positions,
    out: &mut Writer,
) -> Result<(), Discarded> {
    source.item(|state| put_len(out, state.regions.regions.len())).await?;
    let mut after = Bound::Unbounded;
    loop {
        let head = source.item(|state| {
            let (id, region) = state.regions.regions.range((after, Bound::Unbounded)).next()?;
            id.encode(out);
            Some((*id, encode_head(region, out)))
        });
        let Some((id, stages)) = head.await? else { break };
        after = Bound::Excluded(id);
        let (count_at, mut count, mut from) = (reserve_len(out), 0, Some(0));
        while let Some(start) = from {
            let step = source.piece(|state| {
                let region = &state.regions.regions[&id];
                let mut extents = region.fragments.extents(start, u64::MAX);
                let before = count;
                for extent in extents.by_ref().take(FRAGMENTS_PER_STEP) {
                    out.put(&record_of(&extent, |pg| positions.of(&state.pgs, pg), &stages));
                    count += 1;
                }
                let next = extents.next().map(|extent| extent.offset);
                if next.is_none() && region.unknown_bytes() > 0 {
                    put_list(out, &region.unknown(0, u64::MAX).collect::<Vec<Range>>());
                }
                (next, count - before)
            });
            from = step.await?;
        }
        fill_len(out, count_at, count);
    }
    let dropped = source.piece(|state| {
        put_len(out, state.regions.dropped.len());
        for (id, tick) in &state.regions.dropped {
            id.encode(out);
            put_u64(out, tick.0);
        }
        ((), state.regions.dropped.len())
    });
    dropped.await
}

impl RegionTable {
    /// Decodes the table. `groups` has the table index for each position in the snapshot. The
    /// fragments' references are added to `refs`.
    pub(crate) async fn decode(
        reader: &mut Reader<'_>,
        groups: &[PgRef],
        refs: &mut RefChanges,
        pieces: &Pieces,
    ) -> Result<Self, DecodeError> {
        let mut table = Self::default();
        for _ in 0..take_len(reader)? {
            let id = RegionId::decode(reader)?;
            let region = decode_region(reader, groups, refs, pieces).await?;
            pieces.count(1).await;
            if region.truncating().is_some() {
                table.truncating.insert(id);
            }
            if region.has_intents() {
                table.with_intents.insert(id);
            }
            table.totals.replace(&Default::default(), &region.fragments.counts());
            table.unknown_bytes += region.unknown_bytes();
            if table.regions.insert(id, region).is_some() {
                return Err(DecodeError::Field("region twice"));
            }
        }
        for _ in 0..take_len(reader)? {
            let id = RegionId::decode(reader)?;
            table.dropped.insert(id, Tick(take_u64(reader)?));
        }
        Ok(table)
    }
}

/// Encodes what precedes the fragments. Returns the position of each prestage.
fn encode_head(region: &Region, out: &mut Writer) -> BTreeMap<StageRef, u32> {
    put_u8(out, region.region_log2);
    put_u64(out, region.epoch.0);
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    put_u8(
        out,
        flag(region.truncating.is_some(), TRUNCATING)
            | flag(region.unknown_bytes() > 0, HAS_UNKNOWN),
    );
    put_u64(out, region.truncating.unwrap_or(0));
    put_len(out, region.intents.len());
    for (op, intent) in &region.intents {
        put_u64(out, op.0);
        intent.process.encode(out);
        intent.range.encode(out);
    }
    put_len(out, region.stages.len());
    let mut stages = BTreeMap::new();
    for (number, (op, stage)) in (0_u32..).zip(&region.stages) {
        put_u64(out, op.0);
        stage.process.encode(out);
        stages.insert(stage.local, number);
    }
    stages
}

fn record_of(
    extent: &MappedExtent,
    position_of: impl Fn(PgRef) -> u32,
    stages: &BTreeMap<StageRef, u32>,
) -> FragmentRecord {
    let (reference, tail) = match extent.location {
        ExtentLocation::Pg { pg, pg_offset, state } => {
            (position_of(pg), pg_offset << 3 | u32::try_from(i32::from(state)).unwrap_or(0))
        }
        ExtentLocation::Placeholder(stage) => (stages[&stage], PLACEHOLDER),
    };
    FragmentRecord {
        offset: U64::new(extent.offset),
        len: U32::new(extent.len),
        reference: U32::new(reference),
        tail: U32::new(tail),
    }
}

async fn decode_region(
    reader: &mut Reader<'_>,
    groups: &[PgRef],
    refs: &mut RefChanges,
    pieces: &Pieces,
) -> Result<Region, DecodeError> {
    let region_log2 = take_region_log2(reader)?;
    let mut region = Region::new(region_log2, TruncateEpoch(take_u64(reader)?));
    let flags = take_u8(reader)?;
    if flags & !(TRUNCATING | HAS_UNKNOWN) != 0 {
        return Err(DecodeError::Field("region flags"));
    }
    let truncating = take_u64(reader)?;
    region.truncating = (flags & TRUNCATING != 0).then_some(truncating);
    for _ in 0..take_len(reader)? {
        let op = OpId(take_u64(reader)?);
        let intent =
            SyncIntent { process: ProcessId::decode(reader)?, range: Range::decode(reader)? };
        region.intents.insert(op, intent);
    }
    for number in 0..take_len(reader)? {
        let local = StageRef(u32::try_from(number).map_err(|_| DecodeError::Field("stage"))?);
        let op = OpId(take_u64(reader)?);
        region.stages.insert(op, Prestage { process: ProcessId::decode(reader)?, local });
    }
    let mut end = 0;
    for _ in 0..take_len(reader)? {
        let extent = decode_extent(reader.take()?, groups, region.stages.len())?;
        if extent.offset < end {
            return Err(DecodeError::Field("fragments overlap"));
        }
        end = extent.end();
        if let ExtentLocation::Pg { pg, .. } = extent.location {
            refs.add(pg, extent.len);
        }
        region.fragments.insert(extent);
        pieces.count(1).await;
    }
    if flags & HAS_UNKNOWN != 0 {
        for range in take_list::<Range>(reader)? {
            if range.start >= range.end || range.end - range.start > 1 << region_log2 {
                return Err(DecodeError::Field("unknown range"));
            }
            region.mark_unknown(range);
        }
    }
    Ok(region)
}

fn decode_extent(
    record: &FragmentRecord,
    groups: &[PgRef],
    stages: usize,
) -> Result<MappedExtent, DecodeError> {
    let (offset, len) = (record.offset.get(), record.len.get());
    let (reference, tail) = (record.reference.get(), record.tail.get());
    let limit = if tail & 7 == PLACEHOLDER { stages } else { groups.len() };
    if usize::try_from(reference).is_ok_and(|reference| reference >= limit) {
        return Err(DecodeError::Field("reference"));
    }
    if len == 0 || offset.checked_add(u64::from(len)).is_none() {
        return Err(DecodeError::Field("fragment"));
    }
    let location = match tail & 7 {
        PLACEHOLDER => ExtentLocation::Placeholder(StageRef(reference)),
        // A later split would advance the offset in the group beyond the bits that store it.
        _ if u64::from(tail >> 3) + u64::from(len) > GROUP_BYTES_MAX => {
            return Err(DecodeError::Field("fragment beyond its group"));
        }
        state => ExtentLocation::Pg {
            pg: groups[reference as usize],
            pg_offset: tail >> 3,
            state: i32::try_from(state)
                .ok()
                .and_then(|state| FragmentState::try_from(state).ok())
                .ok_or(DecodeError::Field("fragment state"))?,
        },
    };
    Ok(MappedExtent { offset, len, location })
}
