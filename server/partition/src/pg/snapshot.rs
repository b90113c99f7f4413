//! The snapshot encoding of parity groups. It is canonical: groups are sorted by id. Referenced
//! bytes are not stored, because they follow from the regions.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bb_proto::{DecodeError, Fid, PartitionId, PgBody, PgDescriptor, PgId, Reader, Tick, Writer};

use super::mutation::InlineBytes;
use super::repair::Repair;
use super::{HomeRecord, Participant, PgTable, Tombstone};
use crate::pieces::{Discarded, Pieces, Source, items_of};
use crate::region::fragment_map::PgRef;
use crate::table::{
    Encoded, put_bytes, put_len, put_list, put_u8, put_u32, put_u64, take_bool, take_bytes,
    take_len, take_list, take_u8, take_u32, take_u64,
};

impl Encoded for Participant {
    fn encode(&self, out: &mut Writer) {
        put_u32(out, self.partition.0);
        put_u8(out, u8::from(self.released));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { partition: PartitionId(take_u32(reader)?), released: take_bool(reader)? })
    }
}

impl Encoded for HomeRecord {
    fn encode(&self, out: &mut Writer) {
        put_list(out, &self.participants);
        put_u32(out, self.absent_members);
        put_u32(out, self.freed_members);
        put_u8(out, u8::from(self.dead));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            participants: take_list(reader)?,
            absent_members: take_u32(reader)?,
            freed_members: take_u32(reader)?,
            dead: take_bool(reader)?,
        })
    }
}

/// The groups are sorted in runs of this many, which are then merged.
const RUN_GROUPS: u32 = 2048;

/// The position of each group in a snapshot.
pub(crate) struct Positions(Vec<u32>);

impl Positions {
    pub fn of(&self, table: &PgTable, at: PgRef) -> u32 {
        self.0[table.slab.ordinal_of(at) as usize]
    }
}

/// Encodes the table of groups.
pub(crate) async fn encode(source: &impl Source, out: &mut Writer) -> Result<Positions, Discarded> {
    let positions = encode_groups(source, out).await?;
    source.item(|state| put_len(out, state.pgs.tombstones.len())).await?;
    let mut after = None;
    while let Some(slot) = source.piece(|state| encode_tombstones(&state.pgs, after, out)).await? {
        after = Some(slot);
    }
    let rest = source.piece(|state| {
        let releases: Vec<PgId> = state.pgs.unreported_releases().collect();
        put_list(out, &releases);
        // The repairs fill the rest of the table, so a snapshot of version 2 has none.
        for (id, repair) in state.pgs.repairs() {
            id.encode(out);
            repair.encode(out);
        }
        ((), releases.len())
    });
    rest.await.map(|()| positions)
}

async fn encode_groups(source: &impl Source, out: &mut Writer) -> Result<Positions, Discarded> {
    let ordinals = source.item(|state| {
        put_u64(out, state.pgs.horizon().0);
        put_len(out, state.pgs.len());
        state.pgs.slab.ordinals()
    });
    let ordinals = ordinals.await?;
    // Each run is in descending order, and the heap has the lowest id of each.
    let (mut runs, mut heads) = (Vec::new(), BinaryHeap::new());
    for first in (0..ordinals).step_by(RUN_GROUPS as usize) {
        let sorted = source.piece(|state| {
            let (slab, range) = (&state.pgs.slab, first..ordinals.min(first + RUN_GROUPS));
            let ids =
                range.filter_map(|ordinal| Some((slab.id(slab.at_ordinal(ordinal))?, ordinal)));
            let mut run: Vec<(PgId, u32)> = ids.collect();
            run.sort_unstable_by_key(|group| Reverse(*group));
            let items = run.len();
            (run, items)
        });
        let mut run = sorted.await?;
        heads.extend(run.pop().map(|head| Reverse((head, runs.len()))));
        runs.push(run);
    }
    let (mut positions, mut position) = (vec![0; ordinals as usize], 0);
    while let Some(Reverse(((_, ordinal), run))) = heads.pop() {
        heads.extend(runs[run].pop().map(|head| Reverse((head, run))));
        positions[ordinal as usize] = position;
        position += 1;
        let encoded = source.piece(|state| {
            let pg = state.pgs.get(state.pgs.slab.at_ordinal(ordinal));
            pg.fid.encode(out);
            pg.descriptor.encode(out);
            put_u8(out, u8::from(pg.home.is_some()));
            if let Some(home) = &pg.home {
                home.encode(out);
            }
            put_bytes(out, &pg.inline);
            ((), items_of(pg.inline.len()))
        });
        encoded.await?;
    }
    Ok(Positions(positions))
}

/// Encodes the tombstones of the slot that follows `after`. Returns that slot, and their number.
fn encode_tombstones(
    table: &PgTable,
    after: Option<Tick>,
    out: &mut Writer,
) -> (Option<Tick>, usize) {
    let slot = table.tombstones.next_slot(after);
    for (id, tombstone) in &slot {
        id.encode(out);
        put_u8(out, *tombstone as u8);
    }
    (slot.first().map(|(id, _)| id.slot), slot.len())
}

impl PgTable {
    /// Decodes the table. Also returns the table index of the group at each position. Referenced
    /// bytes are zero until the regions are decoded.
    pub(crate) async fn decode(
        reader: &mut Reader<'_>,
        pieces: &Pieces,
    ) -> Result<(Self, Vec<PgRef>), DecodeError> {
        let mut table = Self { horizon: Tick(take_u64(reader)?), ..Self::default() };
        let (mut last, mut groups) = (None, Vec::new());
        for _ in 0..take_len(reader)? {
            let fid = Fid::decode(reader)?;
            let descriptor = PgDescriptor::decode(reader)?;
            let home = take_bool(reader)?.then(|| HomeRecord::decode(reader)).transpose()?;
            let inline = InlineBytes::from(take_bytes(reader)?);
            let has_data = home.is_some() && matches!(descriptor.body, PgBody::Inline { .. });
            if !inline.is_empty() && !has_data {
                return Err(DecodeError::Field("inline"));
            }
            if last.replace(descriptor.pg).is_some_and(|last| last >= descriptor.pg) {
                return Err(DecodeError::Field("order of groups"));
            }
            let (id, dead) = (descriptor.pg, home.as_ref().is_some_and(|home| home.dead));
            pieces.count(items_of(inline.len())).await;
            groups.push(table.insert(fid, descriptor, home, inline));
            if dead {
                table.mark_dead(id);
            }
        }
        for _ in 0..take_len(reader)? {
            let id = PgId::decode(reader)?;
            let tombstone = match take_u8(reader)? {
                1 => Tombstone::Removed,
                2 => Tombstone::Cancelled,
                _ => return Err(DecodeError::Field("tombstone")),
            };
            table.tombstones.insert(id, tombstone);
            pieces.count(1).await;
        }
        table.unreported_releases = take_list(reader)?.into_iter().collect();
        while !reader.is_empty() {
            let id = PgId::decode(reader)?;
            if table.repairs.last_key_value().is_some_and(|(last, _)| *last >= id) {
                return Err(DecodeError::Field("order of repairs"));
            }
            table.repairs.insert(id, Repair::decode(reader)?);
        }
        Ok((table, groups))
    }
}
