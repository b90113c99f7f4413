//! Tombstones of removed and cancelled parity groups, kept until the horizon passes them. They are
//! grouped by slot, so a slot expires without a scan and its entries need not store it.

use std::collections::BTreeMap;
use std::ops::Bound;

use bb_proto::{PartitionId, PgId, SessionId, Tick};
use rustc_hash::FxHashSet;

use super::Tombstone;

/// Memory per tombstone in a slot that has many.
const ID_BYTES: u64 = 40;
/// Memory overhead per slot. `tests/metadata_bytes.rs` measures both values.
const SLOT_BYTES: u64 = 240;

/// The tombstones of a partition.
#[derive(Default, Debug)]
pub(crate) struct Tombstones {
    slots: BTreeMap<Tick, SlotTombstones>,
    len: usize,
}

#[derive(Default, Debug)]
struct SlotTombstones {
    removed: FxHashSet<IdInSlot>,
    cancelled: FxHashSet<IdInSlot>,
}

/// An id without its slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct IdInSlot {
    session: SessionId,
    sequence: u32,
    home: PartitionId,
}

impl IdInSlot {
    const fn of(id: PgId) -> Self {
        Self { session: id.session, sequence: id.sequence, home: id.home }
    }

    const fn at(self, slot: Tick) -> PgId {
        PgId { slot, session: self.session, sequence: self.sequence, home: self.home }
    }
}

impl Tombstones {
    /// Adds a tombstone. An existing one for the same id is kept.
    pub(crate) fn insert(&mut self, id: PgId, tombstone: Tombstone) {
        let (slot, key) = (self.slots.entry(id.slot).or_default(), IdInSlot::of(id));
        let (all, others) = match tombstone {
            Tombstone::Removed => (&mut slot.removed, &slot.cancelled),
            Tombstone::Cancelled => (&mut slot.cancelled, &slot.removed),
        };
        if !others.contains(&key) && all.insert(key) {
            self.len += 1;
        }
    }

    /// Returns a group's tombstone, if it has one.
    pub(crate) fn get(&self, id: PgId) -> Option<Tombstone> {
        let (slot, key) = (self.slots.get(&id.slot)?, IdInSlot::of(id));
        if slot.removed.contains(&key) {
            return Some(Tombstone::Removed);
        }
        slot.cancelled.contains(&key).then_some(Tombstone::Cancelled)
    }

    /// Expires all slots up to and including `horizon`.
    pub(crate) fn expire_through(&mut self, horizon: Tick) {
        while let Some(first) = self.slots.first_entry().filter(|first| *first.key() <= horizon) {
            let slot = first.remove();
            self.len -= slot.removed.len() + slot.cancelled.len();
        }
    }

    /// The oldest slot that has tombstones.
    pub(crate) fn oldest(&self) -> Option<Tick> {
        self.slots.keys().next().copied()
    }

    /// Number of tombstones.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Accounted memory, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.len as u64 * ID_BYTES + self.slots.len() as u64 * SLOT_BYTES
    }

    /// The tombstones of the first slot after `after`, in id order. Empty if there is none.
    pub(crate) fn next_slot(&self, after: Option<Tick>) -> Vec<(PgId, Tombstone)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let Some((tick, slot)) = self.slots.range((from, Bound::Unbounded)).next() else {
            return Vec::new();
        };
        let removed = slot.removed.iter().map(|key| (key.at(*tick), Tombstone::Removed));
        let cancelled = slot.cancelled.iter().map(|key| (key.at(*tick), Tombstone::Cancelled));
        let mut all: Vec<(PgId, Tombstone)> = removed.chain(cancelled).collect();
        all.sort_unstable_by_key(|(id, _)| *id);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstones_match_a_sorted_map() {
        let mut rng = fastrand::Rng::with_seed(5);
        let (mut tombstones, mut expected) = (Tombstones::default(), BTreeMap::new());
        let mut most = 0;
        for step in 0..20_000_u64 {
            let id = PgId {
                slot: Tick(step / 100 + rng.u64(1..8)),
                session: SessionId(rng.u64(..3)),
                sequence: rng.u32(..20),
                home: PartitionId(rng.u32(..2)),
            };
            assert_eq!(tombstones.get(id), expected.get(&id).copied());
            let tombstone = if rng.bool() { Tombstone::Removed } else { Tombstone::Cancelled };
            tombstones.insert(id, tombstone);
            expected.entry(id).or_insert(tombstone);
            if rng.u32(..50) == 0 {
                let horizon = Tick((step / 100).saturating_sub(5));
                tombstones.expire_through(horizon);
                expected.retain(|id, _| id.slot > horizon);
                let all: Vec<_> =
                    expected.iter().map(|(id, tombstone)| (*id, *tombstone)).collect();
                let next =
                    |slot: &Vec<(PgId, _)>| Some(tombstones.next_slot(Some(slot.first()?.0.slot)));
                let slots = std::iter::successors(Some(tombstones.next_slot(None)), next);
                assert_eq!(slots.flatten().collect::<Vec<_>>(), all);
            }
            assert_eq!(tombstones.len(), expected.len());
            most = most.max(tombstones.len());
        }
        assert!(most > 500, "{most}");
    }
}
