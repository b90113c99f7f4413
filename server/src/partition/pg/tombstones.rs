//! Tombstones of removed and cancelled parity groups, kept until the horizon passes them. They are
//! grouped by slot, so a slot expires without a scan and its entries need not store it.

use std::collections::BTreeMap;

use bb_proto::{PartitionId, PgId, SessionId, Tick};
use rustc_hash::FxHashSet;

use super::Fate;

/// Memory per tombstone in a slot that has many.
const ID_BYTES: u64 = 40;
/// Memory overhead per slot. `tests/metadata_bytes.rs` measures both values.
const SLOT_BYTES: u64 = 240;

/// The tombstones of a partition.
#[derive(Default, Debug)]
pub(crate) struct Remembered {
    slots: BTreeMap<Tick, Slot>,
    len: usize,
}

#[derive(Default, Debug)]
struct Slot {
    gone: FxHashSet<Rest>,
    cancelled: FxHashSet<Rest>,
}

/// An id without its slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Rest {
    session: SessionId,
    sequence: u32,
    home: PartitionId,
}

impl Rest {
    const fn of(id: PgId) -> Self {
        Self { session: id.session, sequence: id.sequence, home: id.home }
    }

    const fn at(self, slot: Tick) -> PgId {
        PgId { slot, session: self.session, sequence: self.sequence, home: self.home }
    }
}

impl Remembered {
    /// Adds a tombstone. An existing one for the same id is kept.
    pub(crate) fn insert(&mut self, id: PgId, fate: Fate) {
        let (slot, rest) = (self.slots.entry(id.slot).or_default(), Rest::of(id));
        let (all, others) = match fate {
            Fate::Gone => (&mut slot.gone, &slot.cancelled),
            Fate::Cancelled => (&mut slot.cancelled, &slot.gone),
        };
        if !others.contains(&rest) && all.insert(rest) {
            self.len += 1;
        }
    }

    /// Returns a group's tombstone, if it has one.
    pub(crate) fn get(&self, id: PgId) -> Option<Fate> {
        let (slot, rest) = (self.slots.get(&id.slot)?, Rest::of(id));
        if slot.gone.contains(&rest) {
            return Some(Fate::Gone);
        }
        slot.cancelled.contains(&rest).then_some(Fate::Cancelled)
    }

    /// Expires all slots up to and including `horizon`.
    pub(crate) fn forget_through(&mut self, horizon: Tick) {
        while let Some(first) = self.slots.first_entry().filter(|first| *first.key() <= horizon) {
            let slot = first.remove();
            self.len -= slot.gone.len() + slot.cancelled.len();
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
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.len as u64 * ID_BYTES + self.slots.len() as u64 * SLOT_BYTES
    }

    /// All tombstones, in id order.
    pub(crate) fn in_order(&self) -> impl Iterator<Item = (PgId, Fate)> {
        self.slots.iter().flat_map(|(tick, slot)| {
            let gone = slot.gone.iter().map(|rest| (*rest, Fate::Gone));
            let cancelled = slot.cancelled.iter().map(|rest| (*rest, Fate::Cancelled));
            let mut all: Vec<(Rest, Fate)> = gone.chain(cancelled).collect();
            all.sort_unstable_by_key(|(rest, _)| *rest);
            all.into_iter().map(|(rest, fate)| (rest.at(*tick), fate))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_remembers_what_a_sorted_table_does() {
        let mut rng = fastrand::Rng::with_seed(5);
        let (mut remembered, mut expected) = (Remembered::default(), BTreeMap::new());
        let mut most = 0;
        for step in 0..20_000_u64 {
            let id = PgId {
                slot: Tick(step / 100 + rng.u64(1..8)),
                session: SessionId(rng.u64(..3)),
                sequence: rng.u32(..20),
                home: PartitionId(rng.u32(..2)),
            };
            assert_eq!(remembered.get(id), expected.get(&id).copied());
            let fate = if rng.bool() { Fate::Gone } else { Fate::Cancelled };
            remembered.insert(id, fate);
            expected.entry(id).or_insert(fate);
            if rng.u32(..50) == 0 {
                let horizon = Tick((step / 100).saturating_sub(5));
                remembered.forget_through(horizon);
                expected.retain(|id, _| id.slot > horizon);
                let all: Vec<_> = expected.iter().map(|(id, fate)| (*id, *fate)).collect();
                assert_eq!(remembered.in_order().collect::<Vec<_>>(), all);
            }
            assert_eq!(remembered.len(), expected.len());
            most = most.max(remembered.len());
        }
        assert!(most > 500, "{most}");
    }
}
