//! The snapshot encoding of parity groups. It is canonical: groups are sorted by id. Referenced
//! bytes are not stored, because they follow from the regions.

use bb_proto::{DecodeError, Fid, PartitionId, PgBody, PgDescriptor, PgId, Reader, Tick, Writer};

use super::mutation::InlineBytes;
use super::repair::Repair;
use super::{HomeRecord, Participant, PgTable, Tombstone};
use crate::partition::region::fragment_map::PgRef;
use crate::partition::table::{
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

impl PgTable {
    /// Encodes the table. `order` must come from [`PgTable::in_order`].
    pub fn encode(&self, order: &[PgRef], out: &mut Writer) {
        put_u64(out, self.horizon().0);
        put_len(out, order.len());
        for pg in order.iter().map(|at| self.get(*at)) {
            pg.fid.encode(out);
            pg.descriptor.encode(out);
            put_u8(out, u8::from(pg.home.is_some()));
            if let Some(home) = &pg.home {
                home.encode(out);
            }
            put_bytes(out, &pg.inline);
        }
        put_len(out, self.tombstones.len());
        for (id, tombstone) in self.tombstones.in_order() {
            id.encode(out);
            put_u8(out, tombstone as u8);
        }
        put_list(out, &self.unreported_releases().collect::<Vec<PgId>>());
        // The repairs fill the rest of the table, so a snapshot of version 2 has none.
        for (id, repair) in self.repairs() {
            id.encode(out);
            repair.encode(out);
        }
    }

    /// Decodes the table. Groups get the indexes 0, 1, 2, ... in id order. Referenced bytes are
    /// zero until the regions are decoded.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut table = Self { horizon: Tick(take_u64(reader)?), ..Self::default() };
        let mut last = None;
        for _ in 0..take_len(reader)? {
            let fid = Fid::decode(reader)?;
            let descriptor = PgDescriptor::decode(reader)?;
            let home = take_bool(reader)?.then(|| HomeRecord::decode(reader)).transpose()?;
            let inline = InlineBytes::from(take_bytes(reader)?);
            if !inline.is_empty() && !matches!(descriptor.body, PgBody::Inline { .. }) {
                return Err(DecodeError::Field("inline"));
            }
            if last.replace(descriptor.pg).is_some_and(|last| last >= descriptor.pg) {
                return Err(DecodeError::Field("order of groups"));
            }
            let (id, dead) = (descriptor.pg, home.as_ref().is_some_and(|home| home.dead));
            table.insert(fid, descriptor, home, inline);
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
        }
        table.unreported_releases = take_list(reader)?.into_iter().collect();
        while !reader.is_empty() {
            let id = PgId::decode(reader)?;
            if table.repairs.last_key_value().is_some_and(|(last, _)| *last >= id) {
                return Err(DecodeError::Field("order of repairs"));
            }
            table.repairs.insert(id, Repair::decode(reader)?);
        }
        Ok(table)
    }
}
