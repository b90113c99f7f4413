//! The replicated state of rebuild and repair. See invariant 5 (member identity).
//!
//! Only groups with known corruption or with a change in progress have an entry. The queue is not
//! stored, because it follows from the cluster map and the group records.

use std::ops::Bound;

use bb_proto::{DecodeError, DeviceId, PgBody, PgDescriptor, PgId, Reader, Writer};

use super::PgTable;
use crate::table::{Encoded, put_list, put_u8, put_u32, take_bool, take_list, take_u8, take_u32};

/// Memory of an entry, with its share of the tree and a short list.
pub(super) const REPAIR_BYTES: u64 = 160;

/// A block of a group on one device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockPlace {
    /// Index of the block in the group.
    pub index: u8,
    /// The device.
    pub device: DeviceId,
}

/// The unfinished repairs of one group, at its home.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Repair {
    /// Bitmap of the members whose block is corrupt or absent.
    pub corrupt: u32,
    /// The subset of `corrupt` that matches its checksums, but is not the parity of the data.
    pub wrong_parity: u32,
    /// The spare that is obtaining a block. It must keep that block although it is not a member.
    pub assigned: Option<BlockPlace>,
    /// Former members that may still hold their block. They outlive the group's record.
    pub retired: Vec<BlockPlace>,
    /// Some participant's stub may name a former member.
    pub stale_stubs: bool,
    /// Counts the replacements, so that an acknowledgement does not cover a later one.
    pub version: u32,
}

impl Repair {
    /// Whether former members or participants have yet to learn of a replacement.
    pub fn has_notices(&self) -> bool {
        self.stale_stubs || !self.retired.is_empty()
    }

    fn is_finished(&self) -> bool {
        self.corrupt == 0 && self.assigned.is_none() && !self.has_notices()
    }
}

/// The parties that have learned of a group's replacements.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Notified {
    /// The group.
    pub pg: PgId,
    /// [`Repair::version`] from before they were told.
    pub version: u32,
    /// Former members that have rechecked their block, or will when they start.
    pub retired: Vec<BlockPlace>,
    /// All participants have updated their stubs.
    pub stubs: bool,
}

/// A step of rebuild or repair. A step whose condition no longer holds has no effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RepairMutation {
    /// Marks a member's block as corrupt.
    Corrupt {
        /// The group.
        pg: PgId,
        /// The member.
        place: BlockPlace,
        /// See [`Repair::wrong_parity`].
        wrong_parity: bool,
    },
    /// Assigns a block to a spare, or withdraws the assignment. The spare may be the member itself.
    Assign {
        /// The group.
        pg: PgId,
        /// The spare.
        spare: Option<BlockPlace>,
    },
    /// Makes the spare a member, if it is still assigned.
    Replace {
        /// The group.
        pg: PgId,
        /// The spare, whose block is durable.
        spare: BlockPlace,
        /// The member checksum of that block.
        crc: u32,
        /// The former member has not failed, so it must be told to free its block.
        retire: bool,
    },
    /// Records who has learned of replacements.
    Notified(Vec<Notified>),
    /// At a participant: replaces the members in these stubs.
    Stubs(Vec<PgDescriptor>),
}

impl PgTable {
    /// The unfinished repairs of a group whose home is here.
    pub fn repair(&self, id: PgId) -> Option<&Repair> {
        self.repairs.get(&id)
    }

    /// All unfinished repairs, in id order.
    pub fn repairs(&self) -> impl Iterator<Item = (PgId, &Repair)> {
        self.repairs_after(None)
    }

    /// The unfinished repairs of the groups after `last`, in id order.
    pub fn repairs_after(&self, last: Option<PgId>) -> impl Iterator<Item = (PgId, &Repair)> {
        let start = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.repairs.range((start, Bound::Unbounded)).map(|(id, repair)| (*id, repair))
    }

    /// Bitmap of a group's members that are known to be corrupt.
    pub fn corrupt_members(&self, id: PgId) -> u32 {
        self.repair(id).map_or(0, |repair| repair.corrupt)
    }

    /// The groups with corrupt members, and their bitmaps, in id order.
    pub fn corrupt(&self) -> impl Iterator<Item = (PgId, u32)> + '_ {
        self.repairs().map(|(id, repair)| (id, repair.corrupt)).filter(|(_, bits)| *bits != 0)
    }

    /// The device that holds a block of a live group whose home is here.
    pub fn member(&self, id: PgId, index: u8) -> Option<DeviceId> {
        let pg = self.find_at_home(id).filter(|pg| pg.is_live_at_home())?;
        pg.descriptor.members().get(usize::from(index)).map(|member| member.device)
    }

    /// Applies a step.
    pub fn apply_repair(&mut self, mutation: &RepairMutation) {
        match *mutation {
            RepairMutation::Corrupt { pg, place, wrong_parity } => {
                if self.member(pg, place.index) == Some(place.device) {
                    self.change_repair(pg, |repair| {
                        repair.corrupt |= 1 << place.index;
                        repair.wrong_parity |= u32::from(wrong_parity) << place.index;
                    });
                }
            }
            RepairMutation::Assign { pg, spare } => {
                let spare = spare.filter(|spare| self.member(pg, spare.index).is_some());
                self.change_repair(pg, |repair| repair.assigned = spare);
            }
            RepairMutation::Replace { pg, spare, crc, retire } => {
                self.replace(pg, spare, crc, retire);
            }
            RepairMutation::Notified(ref groups) => {
                for group in groups {
                    self.change_repair(group.pg, |repair| {
                        if repair.version == group.version {
                            repair.retired.retain(|place| !group.retired.contains(place));
                            repair.stale_stubs &= !group.stubs;
                        }
                    });
                }
            }
            RepairMutation::Stubs(ref descriptors) => {
                descriptors.iter().for_each(|descriptor| self.update_stub(descriptor));
            }
        }
    }

    /// Ends the repairs of a group that has died. A spare frees its block as an orphan.
    pub(super) fn end_repair(&mut self, id: PgId) {
        if self.repairs.contains_key(&id) {
            self.change_repair(id, |repair| {
                let retired = std::mem::take(&mut repair.retired);
                *repair = Repair { retired, version: repair.version, ..Repair::default() };
            });
        }
    }

    fn change_repair(&mut self, id: PgId, change: impl FnOnce(&mut Repair)) {
        let repair = self.repairs.entry(id).or_default();
        change(repair);
        if repair.is_finished() {
            self.repairs.remove(&id);
        }
    }

    fn replace(&mut self, id: PgId, spare: BlockPlace, crc: u32, retire: bool) {
        let is_assigned = self.repair(id).is_some_and(|repair| repair.assigned == Some(spare));
        let Some(at) = self.reference(id).filter(|_| is_assigned) else { return };
        let Some(pg) = self.slab.record_mut(at) else { return };
        let (PgBody::Blocks { members, .. }, Some(home)) = (&mut pg.descriptor.body, &mut pg.home)
        else {
            return;
        };
        let Some(member) = members.get_mut(usize::from(spare.index)) else { return };
        let new = bb_proto::Member { device: spare.device, crc };
        let old = std::mem::replace(member, new);
        let others = !(1 << spare.index);
        home.absent_members &= others;
        let has_stubs = home.participants.iter().any(|participant| !participant.released);
        self.change_repair(id, |repair| {
            repair.assigned = None;
            repair.corrupt &= others;
            repair.wrong_parity &= others;
            repair.version = repair.version.wrapping_add(1);
            repair.stale_stubs |= has_stubs && old != new;
            let former = BlockPlace { device: old.device, ..spare };
            if retire && former != spare && !repair.retired.contains(&former) {
                repair.retired.push(former);
            }
        });
    }

    fn update_stub(&mut self, descriptor: &PgDescriptor) {
        let Some(at) = self.reference(descriptor.pg) else { return };
        // The running totals depend on the number of members.
        self.change(at, |pg| {
            if let (None, PgBody::Blocks { members, .. }, PgBody::Blocks { members: new, .. }) =
                (&pg.home, &mut pg.descriptor.body, &descriptor.body)
                && members.len() == new.len()
            {
                members.copy_from_slice(new);
            }
        });
    }
}

impl Encoded for BlockPlace {
    fn encode(&self, out: &mut Writer) {
        put_u8(out, self.index);
        put_u32(out, self.device.0);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let index = take_u8(reader)?;
        if usize::from(index) >= bb_proto::MEMBERS_MAX {
            return Err(DecodeError::Field("block index"));
        }
        Ok(Self { index, device: DeviceId(take_u32(reader)?) })
    }
}

fn put_spare(out: &mut Writer, spare: Option<BlockPlace>) {
    put_u8(out, u8::from(spare.is_some()));
    if let Some(spare) = spare {
        spare.encode(out);
    }
}

fn take_spare(reader: &mut Reader<'_>) -> Result<Option<BlockPlace>, DecodeError> {
    take_bool(reader)?.then(|| BlockPlace::decode(reader)).transpose()
}

impl Encoded for Repair {
    fn encode(&self, out: &mut Writer) {
        put_u32(out, self.corrupt);
        put_u32(out, self.wrong_parity);
        put_spare(out, self.assigned);
        put_list(out, &self.retired);
        put_u8(out, u8::from(self.stale_stubs));
        put_u32(out, self.version);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            corrupt: take_u32(reader)?,
            wrong_parity: take_u32(reader)?,
            assigned: take_spare(reader)?,
            retired: take_list(reader)?,
            stale_stubs: take_bool(reader)?,
            version: take_u32(reader)?,
        })
    }
}

impl Encoded for Notified {
    fn encode(&self, out: &mut Writer) {
        self.pg.encode(out);
        put_u32(out, self.version);
        put_list(out, &self.retired);
        put_u8(out, u8::from(self.stubs));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            pg: PgId::decode(reader)?,
            version: take_u32(reader)?,
            retired: take_list(reader)?,
            stubs: take_bool(reader)?,
        })
    }
}

impl Encoded for PgDescriptor {
    fn encode(&self, out: &mut Writer) {
        Self::encode(self, out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::decode(reader)
    }
}

impl Encoded for RepairMutation {
    fn encode(&self, out: &mut Writer) {
        match self {
            Self::Corrupt { pg, place, wrong_parity } => {
                put_u8(out, 1);
                pg.encode(out);
                place.encode(out);
                put_u8(out, u8::from(*wrong_parity));
            }
            Self::Assign { pg, spare } => {
                put_u8(out, 2);
                pg.encode(out);
                put_spare(out, *spare);
            }
            Self::Replace { pg, spare, crc, retire } => {
                put_u8(out, 3);
                pg.encode(out);
                spare.encode(out);
                put_u32(out, *crc);
                put_u8(out, u8::from(*retire));
            }
            Self::Notified(groups) => {
                put_u8(out, 4);
                put_list(out, groups);
            }
            Self::Stubs(descriptors) => {
                put_u8(out, 5);
                put_list(out, descriptors);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match take_u8(reader)? {
            1 => Self::Corrupt {
                pg: PgId::decode(reader)?,
                place: BlockPlace::decode(reader)?,
                wrong_parity: take_bool(reader)?,
            },
            2 => Self::Assign { pg: PgId::decode(reader)?, spare: take_spare(reader)? },
            3 => Self::Replace {
                pg: PgId::decode(reader)?,
                spare: BlockPlace::decode(reader)?,
                crc: take_u32(reader)?,
                retire: take_bool(reader)?,
            },
            4 => Self::Notified(take_list(reader)?),
            5 => Self::Stubs(take_list(reader)?),
            _ => return Err(DecodeError::Field("repair mutation")),
        })
    }
}

#[cfg(test)]
mod tests {
    use bb_proto::{Fid, Member, PartitionId, SessionId, Tick};

    use super::*;
    use crate::pg::mutation::InlineBytes;
    use crate::pg::snapshot;
    use crate::pg::{HomeRecord, Participant};
    use crate::pieces::{Pieces, at_once};
    use crate::state::PartitionState;

    const PG: PgId =
        PgId { slot: Tick(1), session: SessionId(1), sequence: 1, home: PartitionId(0) };

    const fn place(index: u8, device: u32) -> BlockPlace {
        BlockPlace { index, device: DeviceId(device) }
    }

    /// A 2+1 group on devices 1 to 3, which partition 7 keeps alive.
    fn table() -> PgTable {
        let members = (1..=3).map(|id| Member { device: DeviceId(id), crc: 0 }).collect();
        let body = PgBody::Blocks {
            data: 2,
            parity: 1,
            codec: 1,
            block_log2: 12,
            chunk_log2: 12,
            members,
        };
        let participants = vec![Participant { partition: PartitionId(7), released: false }];
        let home = HomeRecord { participants, ..HomeRecord::default() };
        let mut table = PgTable::default();
        table.insert(Fid(1), PgDescriptor { pg: PG, body }, Some(home), InlineBytes::default());
        table
    }

    /// Applies a step after a round trip through its encoding, and checks the snapshot too.
    fn apply(table: &mut PgTable, mutation: &RepairMutation) {
        let mut out = Writer::default();
        mutation.encode(&mut out);
        assert_eq!(&RepairMutation::decode(&mut Reader::new(&out.finish())).unwrap(), mutation);
        table.apply_repair(mutation);
        let (mut state, mut out) = (PartitionState::new(PG.home), Writer::default());
        std::mem::swap(&mut state.pgs, table);
        at_once(snapshot::encode(&state, &mut out)).unwrap();
        std::mem::swap(&mut state.pgs, table);
        let decoded = at_once(PgTable::decode(&mut Reader::new(&out.finish()), &Pieces::whole()));
        assert_eq!(decoded.unwrap().0.repairs, table.repairs);
    }

    fn move_block(table: &mut PgTable, spare: BlockPlace) {
        apply(table, &RepairMutation::Assign { pg: PG, spare: Some(spare) });
        apply(table, &RepairMutation::Replace { pg: PG, spare, crc: 0, retire: true });
    }

    #[test]
    fn replace_needs_the_current_assignment() {
        let mut table = table();
        apply(&mut table, &RepairMutation::Assign { pg: PG, spare: Some(place(0, 4)) });
        apply(&mut table, &RepairMutation::Assign { pg: PG, spare: Some(place(0, 5)) });
        let replace = |spare| RepairMutation::Replace { pg: PG, spare, crc: 0, retire: false };
        apply(&mut table, &replace(place(0, 4)));
        assert_eq!(table.member(PG, 0), Some(DeviceId(1)));
        apply(&mut table, &replace(place(0, 5)));
        assert_eq!(table.member(PG, 0), Some(DeviceId(5)));
    }

    #[test]
    fn corruption_applies_only_to_members_and_ends_with_the_repair() {
        let mut table = table();
        let corrupt = |place| RepairMutation::Corrupt { pg: PG, place, wrong_parity: false };
        apply(&mut table, &corrupt(place(1, 9)));
        assert_eq!(table.repairs().count(), 0);
        apply(&mut table, &corrupt(place(1, 2)));
        assert_eq!(table.corrupt_members(PG), 0b10);
        move_block(&mut table, place(1, 2));
        assert_eq!(table.repairs().count(), 0, "a repair in place needs no notices");
    }

    #[test]
    fn acknowledgement_does_not_cover_a_later_replacement() {
        let mut table = table();
        move_block(&mut table, place(0, 4));
        let notified = |version| {
            let retired = vec![place(0, 1), place(0, 4)];
            RepairMutation::Notified(vec![Notified { pg: PG, version, retired, stubs: true }])
        };
        move_block(&mut table, place(0, 5));
        apply(&mut table, &notified(1));
        assert!(table.repair(PG).is_some_and(|r| r.stale_stubs && r.retired.len() == 2));
        apply(&mut table, &notified(2));
        assert_eq!(table.repairs().count(), 0);
    }

    #[test]
    fn dead_group_keeps_only_its_former_members() {
        let mut table = table();
        move_block(&mut table, place(0, 4));
        apply(&mut table, &RepairMutation::Assign { pg: PG, spare: Some(place(1, 5)) });
        table.release(PartitionId(7), PG);
        let expected = Repair { retired: vec![place(0, 1)], version: 1, ..Repair::default() };
        assert_eq!(table.repair(PG), Some(&expected));
        move_block(&mut table, place(1, 5));
        assert_eq!(table.repair(PG), Some(&expected));
    }
}
