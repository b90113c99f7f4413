//! The parity group table of a partition. It holds a full record for each group whose home is here,
//! a stub for each group in which this partition is a participant, and tombstones.
//!
//! ```text
//!          commit          no fragment is left anywhere        every member has freed
//! (none) ---------> live -------------------------------> dead -----------------------> tombstone
//!    \---- cancel ----------------------------------------------------------------------/
//! ```
//!
//! A group dies with the mutation that removes its last reference. Applied mutations are committed,
//! so its blocks can be freed from then on: see invariant 4 (block identity). A tombstone stays
//! until the horizon passes its slot: see invariant 3 (idempotent commits).

pub(crate) mod inline_counts;
pub mod mutation;
mod overwritten;
pub mod repair;
mod restore;
pub(crate) mod slab;
pub mod snapshot;
mod stubs;
pub(crate) mod tombstones;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bb_mutants::Mutant;
use bb_proto::{Fid, PartitionId, PgBody, PgDescriptor, PgId, Tick};

use super::pieces::Pieces;
use super::region::fragment_map::PgRef;
use inline_counts::InlineCounts;
use mutation::InlineBytes;
use overwritten::OverwrittenBytes;
use repair::{REPAIR_BYTES, Repair};
use slab::PgSlab;
use tombstones::Tombstones;

/// Why a group has a tombstone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Tombstone {
    /// The group was committed here and has since been removed.
    Removed = 1,
    /// The group's commit was cancelled.
    Cancelled = 2,
}

/// A partition, other than the home, that received fragments of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Participant {
    /// The partition.
    pub partition: PartitionId,
    /// The partition no longer holds any fragment. Invariant 2 (partial commits) requires a flag
    /// per participant, not a counter.
    pub released: bool,
}

/// The part of a group's record that only its home has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HomeRecord {
    /// The other partitions that received fragments, sorted.
    pub participants: Vec<Participant>,
    /// Bitmap of the members that were unavailable at commit and have not been replaced. The
    /// rebuild goes by the cluster map instead.
    pub absent_members: u32,
    /// Bitmap of the members that have freed their block.
    pub freed_members: u32,
    /// No reference is left, and the blocks are being freed.
    pub dead: bool,
}

/// A parity group's record or stub.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pg {
    /// The file that the group belongs to.
    pub fid: Fid,
    /// Where the group's data is stored.
    pub descriptor: PgDescriptor,
    /// The rest of the record at the home, or `None` in a participant's stub.
    pub home: Option<Box<HomeRecord>>,
    /// The data of an inline group, at its home.
    pub inline: InlineBytes,
    /// Bytes referenced by this partition's fragments.
    live_bytes: u64,
    /// The highest value of `live_bytes`. It is not replicated.
    peak_bytes: u32,
}

/// Running totals over the groups of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PgTotals {
    /// Bytes referenced by fragments.
    pub live_bytes: u64,
    /// Device space, including parity, of the groups whose home is here.
    pub allocated_bytes: u64,
    /// The part of `allocated_bytes` in dead groups.
    pub dead_bytes: u64,
    /// Bytes of inline groups, including the records of those that hold appends.
    pub inline_bytes: u64,
    /// Memory of records and stubs, without inline bytes.
    pub record_bytes: u64,
}

/// Memory of a record, or of the stub of an inline group, without its members: slab entry, index entry, inline count and
/// allocator overhead. `tests/metadata_bytes.rs` measures it.
const PG_BYTES: u64 = 208;
/// Memory of a [`HomeRecord`] without its participants.
const HOME_BYTES: u64 = 72;
/// Memory of an id in one of the work lists.
const LISTED_BYTES: u64 = 64;

impl Pg {
    /// Bytes referenced by this partition's fragments. See invariant 15 (space reclamation).
    pub const fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Device space of the group's blocks, in bytes.
    pub fn allocated_bytes(&self) -> u64 {
        match &self.descriptor.body {
            PgBody::Blocks { block_log2, members, .. } => (members.len() as u64) << block_log2,
            PgBody::Inline { .. } => 0,
        }
    }

    /// Number of members, 0 for an inline group.
    pub fn member_count(&self) -> u32 {
        match &self.descriptor.body {
            PgBody::Blocks { members, .. } => u32::try_from(members.len()).unwrap_or(u32::MAX),
            PgBody::Inline { .. } => 0,
        }
    }

    /// Size of one block in bytes, 0 for an inline group.
    pub fn block_bytes(&self) -> u64 {
        self.allocated_bytes().checked_div(self.member_count().into()).unwrap_or(0)
    }

    /// Whether this is the group's home, and the group still has references.
    pub fn is_live_at_home(&self) -> bool {
        self.home.as_ref().is_some_and(|home| !home.dead)
    }

    fn is_dead(&self) -> bool {
        self.home.as_ref().is_some_and(|home| home.dead)
    }

    fn memory_bytes(&self) -> u64 {
        let participants = self.home.as_deref().map(|home| home.participants.len());
        record_bytes(u64::from(self.member_count()), participants)
    }
}

/// Memory of a group with `members` members: a home record if `participants` is given, otherwise a
/// stub.
pub fn record_bytes(members: u64, participants: Option<usize>) -> u64 {
    if participants.is_none() && members > 0 {
        return stubs::STUB_BYTES + members * 8;
    }
    let home = participants.map_or(0, |others| HOME_BYTES + others as u64 * 8);
    PG_BYTES + members * 8 + home
}

/// Changes to the groups' referenced bytes, collected while one mutation is applied. They take
/// effect together, so that a group that loses its last fragment and gains a new one does not die
/// in between.
#[derive(Default, Debug)]
pub struct RefChanges {
    entries: Vec<(PgRef, i64)>,
}

impl RefChanges {
    /// Adds `bytes` to the referenced bytes of `pg`. Zero only schedules a liveness check.
    pub fn add(&mut self, pg: PgRef, bytes: u32) {
        self.entries.push((pg, i64::from(bytes)));
    }

    /// Subtracts `bytes` from the referenced bytes of `pg`.
    pub fn sub(&mut self, pg: PgRef, bytes: u32) {
        self.entries.push((pg, -i64::from(bytes)));
    }
}

/// The groups of a partition.
#[derive(Default, Debug)]
pub struct PgTable {
    pub(super) horizon: Tick,
    slab: PgSlab,
    pub(super) tombstones: Tombstones,
    /// Groups released here whose home has not acknowledged the release.
    pub(super) unreported_releases: BTreeSet<PgId>,
    dead: BTreeSet<PgId>,
    /// Dead groups whose unfreed members are all on offline nodes. They wait for a new map. This
    /// set is not replicated.
    parked: BTreeSet<PgId>,
    parked_bytes: u64,
    /// Groups with their home here and no local fragment, for which a participant has not reported
    /// a release.
    silent: BTreeSet<PgId>,
    repairs: BTreeMap<PgId, Repair>,
    inline_counts: InlineCounts,
    overwritten: OverwrittenBytes,
    totals: PgTotals,
}

impl PgTable {
    /// No new group with a slot up to this one is accepted.
    pub const fn horizon(&self) -> Tick {
        self.horizon
    }

    /// For a mutant: resets the horizon.
    #[cfg(feature = "mutants")]
    pub(super) const fn drop_horizon(&mut self) {
        self.horizon = Tick(0);
    }

    /// The running totals.
    pub const fn totals(&self) -> PgTotals {
        self.totals
    }

    /// Inline group counts by file.
    pub const fn inline_counts(&self) -> &InlineCounts {
        &self.inline_counts
    }

    /// The files with mostly overwritten groups.
    pub const fn overwritten(&self) -> &OverwrittenBytes {
        &self.overwritten
    }

    /// Device space of the dead groups that can be freed now.
    pub const fn freeing_bytes(&self) -> u64 {
        self.totals.dead_bytes - self.parked_bytes
    }

    /// Number of records and stubs.
    pub fn len(&self) -> usize {
        self.slab.len()
    }

    /// Whether there are no records or stubs.
    pub fn is_empty(&self) -> bool {
        self.slab.len() == 0
    }

    /// Accounted memory, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        let dead = self.dead.len() + self.parked.len();
        let listed = self.unreported_releases.len() + dead + self.silent.len();
        self.totals.record_bytes
            + self.slab.shared_bytes()
            + self.totals.inline_bytes
            + self.tombstones.memory_bytes()
            + listed as u64 * LISTED_BYTES
            + self.repairs.len() as u64 * REPAIR_BYTES
    }

    /// Looks up a group by id, including dead groups. A stub is copied.
    pub fn find(&self, id: PgId) -> Option<Cow<'_, Pg>> {
        self.reference(id).map(|at| self.get(at))
    }

    /// Looks up a group whose home is here.
    pub fn find_at_home(&self, id: PgId) -> Option<&Pg> {
        self.slab.record(self.reference(id)?).filter(|pg| pg.home.is_some())
    }

    /// Returns the table index of a group.
    pub fn reference(&self, id: PgId) -> Option<PgRef> {
        self.slab.find(id)
    }

    /// Returns a group by table index. A stub is copied.
    pub fn get(&self, at: PgRef) -> Cow<'_, Pg> {
        self.slab.get(at).expect("fragments reference only existing groups")
    }

    /// The id of a group, without a copy of its stub.
    pub fn id(&self, at: PgRef) -> PgId {
        self.slab.id(at).expect("fragments reference only existing groups")
    }

    /// A copy of a group's descriptor.
    pub fn descriptor(&self, at: PgRef) -> PgDescriptor {
        match self.get(at) {
            Cow::Borrowed(pg) => pg.descriptor.clone(),
            Cow::Owned(pg) => pg.descriptor,
        }
    }

    fn change<R>(&mut self, at: PgRef, change: impl FnOnce(&mut Pg) -> R) -> R {
        self.slab.change(at, change).expect("fragments reference only existing groups")
    }

    /// Returns a group's tombstone, if it has one.
    pub fn tombstone(&self, id: PgId) -> Option<Tombstone> {
        self.tombstones.get(id)
    }

    /// All groups, in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (PgRef, Cow<'_, Pg>)> {
        self.slab.iter()
    }

    /// The groups whose table index is in `range`, without the stubs of groups with blocks. A group keeps its index while it exists.
    pub fn in_range(&self, range: std::ops::Range<u32>) -> impl Iterator<Item = &Pg> {
        let end = range.end.min(self.index_end());
        (range.start..end).filter_map(|at| self.slab.record(PgRef(at)))
    }

    /// The end of the indexes for [`Self::in_range`].
    pub fn index_end(&self) -> u32 {
        self.slab.index_end()
    }

    /// The dead groups that are not parked, in id order.
    pub fn dead(&self) -> impl Iterator<Item = &Pg> {
        self.dead.iter().filter_map(|id| self.find_at_home(*id))
    }

    /// Parks dead groups whose blocks cannot be freed under the current map.
    pub fn park(&mut self, ids: &[PgId]) {
        for id in ids {
            if self.dead.remove(id) {
                self.parked.insert(*id);
                self.parked_bytes += self.find_at_home(*id).map_or(0, Pg::allocated_bytes);
            }
        }
    }

    /// Unparks all groups after a map change.
    pub fn unpark(&mut self) {
        self.dead.append(&mut self.parked);
        self.parked_bytes = 0;
    }

    /// Groups released here whose home has not acknowledged the release.
    pub fn unreported_releases(&self) -> impl Iterator<Item = PgId> + '_ {
        self.unreported_releases.iter().copied()
    }

    /// Groups with their home here that only unreported participants keep alive.
    pub fn silent(&self) -> impl Iterator<Item = &Pg> {
        self.silent.iter().filter_map(|id| self.find_at_home(*id))
    }

    /// The first of [`Self::silent`] with an id above `after`.
    pub fn next_silent(&self, after: Option<PgId>) -> Option<&Pg> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.silent.range((from, Bound::Unbounded)).find_map(|id| self.find_at_home(*id))
    }

    pub(super) fn into_records(self) -> impl Iterator<Item = Pg> {
        self.slab.into_records()
    }

    /// Whether there are blocks to free or releases to report.
    pub fn has_work(&self) -> bool {
        !self.dead.is_empty() || !self.unreported_releases.is_empty()
    }

    /// Inserts a group, which has no fragments yet.
    pub fn insert(
        &mut self,
        fid: Fid,
        descriptor: PgDescriptor,
        home: Option<HomeRecord>,
        inline: InlineBytes,
    ) -> PgRef {
        let id = descriptor.pg;
        assert!(self.reference(id).is_none(), "{id:?} already exists");
        let home = home.map(Box::new);
        let pg = Pg { fid, descriptor, home, inline, live_bytes: 0, peak_bytes: 0 };
        self.count(&pg, true);
        self.slab.put(pg)
    }

    /// Lists a group whose blocks must be freed.
    pub(super) fn mark_dead(&mut self, id: PgId) {
        let is_new = self.dead.insert(id);
        assert!(is_new, "{id:?} died twice");
        self.totals.dead_bytes += self.find_at_home(id).map_or(0, Pg::allocated_bytes);
    }

    /// Finishes loading a snapshot: sets the referenced bytes and rebuilds the set of silent
    /// groups.
    ///
    /// # Errors
    /// The id of a group that should have died before the snapshot was taken, or that is dead and
    /// has references.
    pub(super) async fn finish_load(
        &mut self,
        refs: &RefChanges,
        pieces: &Pieces,
    ) -> Result<(), PgId> {
        for (at, change) in &refs.entries {
            self.change(*at, |pg| {
                let sum = pg.live_bytes.checked_add_signed(*change).filter(|_| !pg.is_dead());
                pg.live_bytes =
                    sum.filter(|sum| sum >> stubs::LIVE_BITS == 0).ok_or(pg.descriptor.pg)?;
                Ok::<(), PgId>(())
            })?;
            self.totals.live_bytes += change.unsigned_abs();
            pieces.count(1).await;
        }
        for ordinal in 0..self.slab.ordinals() {
            let at = self.slab.at_ordinal(ordinal);
            let (fid, overwritten) = self.change(at, |pg| {
                pg.estimate_peak();
                (pg.fid, pg.overwritten_bytes())
            });
            self.overwritten.update(fid, 0, overwritten);
            if self.slab.live_bytes(at) == Some(0) {
                let id = self.id(at);
                let home = self.slab.record(at).and_then(|pg| pg.home.as_ref()).ok_or(id)?;
                if !home.dead {
                    let silent = home.participants.iter().any(|participant| !participant.released);
                    silent.then(|| self.silent.insert(id)).ok_or(id)?;
                }
            }
            pieces.count(1).await;
        }
        Ok(())
    }

    /// Applies a mutation's reference changes. A group left without references is released or dies.
    pub fn apply_ref_changes(&mut self, refs: &RefChanges) {
        for (at, change) in &refs.entries {
            let (fid, before, after) = self.change(*at, |pg| {
                let before = pg.overwritten_bytes();
                pg.live_bytes =
                    pg.live_bytes.checked_add_signed(*change).expect("no byte is released twice");
                let id = pg.descriptor.pg;
                assert!(
                    pg.live_bytes == 0 || !pg.is_dead(),
                    "{id:?} is dead, but gained a reference"
                );
                pg.note_peak();
                (pg.fid, before, pg.overwritten_bytes())
            });
            self.overwritten.update(fid, before, after);
            self.totals.live_bytes = self
                .totals
                .live_bytes
                .checked_add_signed(*change)
                .expect("the total covers every group");
        }
        for (at, _) in &refs.entries {
            // A group listed twice may already be removed. Its index has not been reused yet.
            self.check_references(*at);
        }
    }

    fn check_references(&mut self, at: PgRef) {
        if self.slab.live_bytes(at) != Some(0) {
            return;
        }
        let id = self.id(at);
        let Some(Pg { home: Some(home), descriptor, .. }) = self.slab.record_mut(at) else {
            self.drop_record(at);
            self.unreported_releases.insert(id);
            return;
        };
        if home.dead {
            return;
        }
        if home.participants.iter().any(|participant| !participant.released) {
            self.silent.insert(id);
            return;
        }
        home.dead = true;
        let members = descriptor.members().len();
        self.silent.remove(&id);
        self.end_repair(id);
        if members == 0 {
            self.drop_record(at);
        } else {
            self.mark_dead(id);
        }
    }

    /// Removes a group and leaves a tombstone.
    fn drop_record(&mut self, at: PgRef) {
        if let Some(pg) = self.slab.take(at) {
            assert_eq!(pg.live_bytes, 0, "{:?} is removed with references", pg.descriptor.pg);
            self.count(&pg, false);
            let PgTotals { live_bytes, allocated_bytes, dead_bytes, .. } = self.totals;
            assert!(dead_bytes <= allocated_bytes, "more bytes are dead than allocated");
            assert!(
                !self.is_empty() || live_bytes + allocated_bytes == 0,
                "the totals outlast the last group"
            );
            self.add_tombstone(pg.descriptor.pg, Tombstone::Removed);
        }
    }

    fn add_tombstone(&mut self, id: PgId, tombstone: Tombstone) {
        // No commit at or below the horizon is accepted, so none needs a tombstone.
        if id.slot > self.horizon {
            self.tombstones.insert(id, tombstone);
        }
    }

    fn count(&mut self, pg: &Pg, add: bool) {
        match (pg.inline.is_empty(), add) {
            (true, _) => {}
            (false, true) => self.inline_counts.add(pg.fid),
            (false, false) => self.inline_counts.remove(pg.fid),
        }
        let allocated = if pg.home.is_some() { pg.allocated_bytes() } else { 0 };
        // A log's lines are smaller than their records, and must still trigger packing.
        let is_small_append = pg.descriptor.pg.is_append() && !pg.inline.is_empty();
        let packable = if is_small_append { PG_BYTES + HOME_BYTES } else { 0 };
        let changes = [
            (&mut self.totals.allocated_bytes, allocated),
            (&mut self.totals.inline_bytes, pg.inline.len() as u64 + packable),
            (&mut self.totals.record_bytes, pg.memory_bytes() - packable),
        ];
        for (total, bytes) in changes {
            let changed = if add { total.checked_add(bytes) } else { total.checked_sub(bytes) };
            *total = changed.expect("the totals cover every group");
        }
    }

    /// Cancels a commit. Returns true, and changes nothing, if it was already applied.
    pub fn cancel(&mut self, id: PgId) -> bool {
        if self.was_committed(id) {
            return true;
        }
        self.add_tombstone(id, Tombstone::Cancelled);
        false
    }

    /// True if the group is recorded, or was recorded and has been removed since.
    pub fn was_committed(&self, id: PgId) -> bool {
        self.reference(id).is_some() || self.tombstone(id) == Some(Tombstone::Removed)
    }

    /// Advances the horizon and expires the tombstones that it passes. It never moves back.
    pub fn move_horizon(&mut self, slot: Tick) {
        self.horizon = self.horizon.max(slot);
        self.tombstones.expire_through(self.horizon);
    }

    /// Records that `participant` no longer holds any fragment of `id`.
    pub fn release(&mut self, participant: PartitionId, id: PgId) {
        let Some(at) = self.reference(id) else { return };
        let Some(Pg { home: Some(home), .. }) = self.slab.record_mut(at) else { return };
        for entry in &mut home.participants {
            entry.released |=
                entry.partition == participant || Mutant::FreeAtFirstRelease.is_active();
        }
        self.check_references(at);
    }

    /// Records that the home has acknowledged this partition's release of `id`.
    pub fn release_acked(&mut self, id: PgId) {
        self.unreported_releases.remove(&id);
    }

    /// Records that `members` of a dead group have freed their blocks.
    pub fn freed(&mut self, id: PgId, members: u32) {
        let Some(at) = self.reference(id) else { return };
        let Some(pg) = self.slab.record_mut(at) else { return };
        let (all, bytes) = ((1 << pg.member_count()) - 1, pg.allocated_bytes());
        let Some(home) = pg.home.as_mut().filter(|home| home.dead) else { return };
        home.freed_members |= members & all;
        if home.freed_members == all {
            let (was_listed, was_parked) = (self.dead.remove(&id), self.parked.remove(&id));
            assert!(was_listed != was_parked, "the dead group {id:?} must be in exactly one list");
            self.totals.dead_bytes -= bytes;
            if was_parked {
                self.parked_bytes -= bytes;
            }
            self.drop_record(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use bb_proto::{DeviceId, Member};

    use super::*;
    use crate::pieces::at_once;

    fn reference_to_a_dead_group() -> (PgTable, RefChanges) {
        let (mut table, mut refs) = (PgTable::default(), RefChanges::default());
        let members = vec![Member { device: DeviceId(1), crc: 0 }];
        let body = PgBody::Blocks {
            data: 1,
            parity: 0,
            codec: 0,
            block_log2: 12,
            chunk_log2: 12,
            members,
        };
        let descriptor = PgDescriptor { pg: PgId::default(), body };
        let at =
            table.insert(Fid(1), descriptor, Some(HomeRecord::default()), InlineBytes::default());
        table.check_references(at);
        refs.add(at, 100);
        (table, refs)
    }

    #[test]
    #[should_panic(expected = "gained a reference")]
    fn mutation_that_references_a_dead_group_aborts() {
        let (mut table, refs) = reference_to_a_dead_group();
        table.apply_ref_changes(&refs);
    }

    #[test]
    fn snapshot_that_references_a_dead_group_is_rejected() {
        let (mut table, refs) = reference_to_a_dead_group();
        assert_eq!(at_once(table.finish_load(&refs, &Pieces::whole())), Err(PgId::default()));
    }
}
