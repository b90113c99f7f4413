//! Ids of groups that are not on record, and what became of them, until the horizon has passed them.
//! By slot: those of a slot are forgotten together, without a look at any other, and need not name it.

use std::collections::BTreeMap;

use bb_proto::{PartitionId, PgId, SessionId, Tick};
use rustc_hash::FxHashSet;

use super::Fate;

/// Memory of an id, where a slot has many.
const ID_BYTES: u64 = 40;
/// Memory of a slot besides. Both are measured in `tests/metadata_bytes.rs`.
const SLOT_BYTES: u64 = 240;

/// See the module.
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
    /// One more. What is known of it already stays.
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

    /// What became of a group.
    pub(crate) fn get(&self, id: PgId) -> Option<Fate> {
        let (slot, rest) = (self.slots.get(&id.slot)?, Rest::of(id));
        if slot.gone.contains(&rest) {
            return Some(Fate::Gone);
        }
        slot.cancelled.contains(&rest).then_some(Fate::Cancelled)
    }

    /// Forgets those of this slot and all before.
    pub(crate) fn forget_through(&mut self, horizon: Tick) {
        while let Some(first) = self.slots.first_entry().filter(|first| *first.key() <= horizon) {
            let slot = first.remove();
            self.len -= slot.gone.len() + slot.cancelled.len();
        }
    }

    /// The oldest slot of which there are any.
    pub(crate) fn oldest(&self) -> Option<Tick> {
        self.slots.keys().next().copied()
    }

    /// How many there are.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Memory, as counted.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.len as u64 * ID_BYTES + self.slots.len() as u64 * SLOT_BYTES
    }

    /// All of them, in order.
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
