//! In-memory storage of a partition's parity groups. Slabs let the table grow without moving
//! entries or doubling its capacity. A hash index finds groups by id, which each commit does
//! several times. The stubs of groups with blocks are [stored more compactly](super::stubs).

use std::borrow::Cow;
use std::hash::BuildHasher;

use bb_proto::PgId;
use hashbrown::HashTable;
use rustc_hash::FxBuildHasher;

use super::Pg;
use super::stubs::Stubs;
use crate::region::fragment_map::PgRef;

/// Groups per slab. Only the last slab grows, so a partition with few groups stays small.
const GROUPS_PER_SLAB: usize = 32;

/// Set in the table index of a compact stub. The other bits are its index among the stubs.
const STUB_FLAG: u32 = 1 << 31;

fn stub_index(at: PgRef) -> Option<u32> {
    at.0.checked_sub(STUB_FLAG)
}

/// Groups by table index, with an index from group id to table index.
#[derive(Default, Debug)]
pub(crate) struct PgSlab {
    slabs: Vec<Vec<Option<Pg>>>,
    /// Unused table indexes.
    free: Vec<PgRef>,
    stubs: Stubs,
    index: HashTable<IndexEntry>,
}

/// An index entry. It stores the hash, so that rehashing does not touch the groups.
#[derive(Clone, Copy, Debug)]
struct IndexEntry {
    hash: u32,
    at: PgRef,
}

impl IndexEntry {
    /// The hash table takes the bucket from the low bits and the tag from the high bits.
    const fn spread(self) -> u64 {
        spread(self.hash)
    }
}

const fn spread(hash: u32) -> u64 {
    (hash as u64) << 32 | hash as u64
}

fn hash_of(id: PgId) -> u32 {
    (FxBuildHasher.hash_one(id) >> 32) as u32
}

impl PgSlab {
    /// Returns the group at `at`, if any. A compact stub is copied.
    pub(crate) fn get(&self, at: PgRef) -> Option<Cow<'_, Pg>> {
        match stub_index(at) {
            Some(stub) => self.stubs.get(stub).map(Cow::Owned),
            None => self.record(at).map(Cow::Borrowed),
        }
    }

    /// Returns the group at `at`, unless it is a compact stub.
    pub(crate) fn record(&self, at: PgRef) -> Option<&Pg> {
        let at = at.0 as usize;
        self.slabs.get(at / GROUPS_PER_SLAB)?.get(at % GROUPS_PER_SLAB)?.as_ref()
    }

    /// Like [`Self::record`], for modification. The group's id must not change.
    pub(crate) fn record_mut(&mut self, at: PgRef) -> Option<&mut Pg> {
        let at = at.0 as usize;
        self.slabs.get_mut(at / GROUPS_PER_SLAB)?.get_mut(at % GROUPS_PER_SLAB)?.as_mut()
    }

    /// Changes the counts or the members of any group.
    pub(crate) fn change<R>(&mut self, at: PgRef, change: impl FnOnce(&mut Pg) -> R) -> Option<R> {
        let Some(stub) = stub_index(at) else { return self.record_mut(at).map(change) };
        let mut pg = self.stubs.get(stub)?;
        let result = change(&mut pg);
        self.stubs.update(stub, &pg);
        Some(result)
    }

    /// The id of the group at `at`.
    pub(crate) fn id(&self, at: PgRef) -> Option<PgId> {
        match stub_index(at) {
            Some(stub) => self.stubs.id(stub),
            None => self.record(at).map(|pg| pg.descriptor.pg),
        }
    }

    /// The referenced bytes of the group at `at`.
    pub fn live_bytes(&self, at: PgRef) -> Option<u64> {
        match stub_index(at) {
            Some(stub) => self.stubs.live_bytes(stub),
            None => self.record(at).map(Pg::live_bytes),
        }
    }

    /// Memory of the records that stubs share, in bytes.
    pub(crate) fn shared_bytes(&self) -> u64 {
        self.stubs.shared_bytes()
    }

    /// Returns the table index of the group with this id.
    pub(crate) fn find(&self, id: PgId) -> Option<PgRef> {
        let hash = hash_of(id);
        let is_it = |entry: &IndexEntry| entry.hash == hash && self.id(entry.at) == Some(id);
        self.index.find(spread(hash), is_it).map(|entry| entry.at)
    }

    /// All groups except the compact stubs.
    pub fn into_records(self) -> impl Iterator<Item = Pg> {
        self.slabs.into_iter().flatten().flatten()
    }

    /// Number of groups.
    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    /// The table indexes of all groups except compact stubs are below this one.
    pub(crate) fn index_end(&self) -> u32 {
        let full = self.slabs.len().saturating_sub(1) * GROUPS_PER_SLAB;
        let end = full + self.slabs.last().map_or(0, Vec::len);
        u32::try_from(end).expect("the metadata budget is smaller")
    }

    /// The number of table indexes that are or were in use. They have the ordinals below it, until
    /// the next insertion.
    pub(crate) fn ordinals(&self) -> u32 {
        self.index_end() + self.stubs.index_end()
    }

    pub(crate) fn at_ordinal(&self, ordinal: u32) -> PgRef {
        PgRef(ordinal.checked_sub(self.index_end()).map_or(ordinal, |stub| stub | STUB_FLAG))
    }

    pub(crate) fn ordinal_of(&self, at: PgRef) -> u32 {
        stub_index(at).map_or(at.0, |stub| self.index_end() + stub)
    }

    /// All groups, in arbitrary order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PgRef, Cow<'_, Pg>)> {
        let all = (0..self.ordinals()).map(|ordinal| self.at_ordinal(ordinal));
        all.filter_map(|at| Some((at, self.get(at)?)))
    }

    /// Inserts a group whose id is not present. The returned index may have been used before.
    pub(crate) fn put(&mut self, pg: Pg) -> PgRef {
        let hash = hash_of(pg.descriptor.pg);
        let at =
            self.stubs.put(&pg).map_or_else(|| self.allocate(pg), |stub| PgRef(stub | STUB_FLAG));
        let entry = IndexEntry { hash, at };
        self.index.insert_unique(entry.spread(), entry, |other| other.spread());
        at
    }

    fn allocate(&mut self, pg: Pg) -> PgRef {
        if let Some(at) = self.free.pop() {
            let at_slab = at.0 as usize / GROUPS_PER_SLAB;
            self.slabs[at_slab][at.0 as usize % GROUPS_PER_SLAB] = Some(pg);
            return at;
        }
        if self.slabs.last().is_none_or(|slab| slab.len() == GROUPS_PER_SLAB) {
            self.slabs.push(Vec::new());
        }
        let before = (self.slabs.len() - 1) * GROUPS_PER_SLAB;
        let slab = self.slabs.last_mut().expect("pushed just now, or not full");
        slab.push(Some(pg));
        PgRef(u32::try_from(before + slab.len() - 1).expect("the metadata budget is smaller"))
    }

    /// Removes a group.
    pub(crate) fn take(&mut self, at: PgRef) -> Option<Pg> {
        let index = at.0 as usize;
        let pg = match stub_index(at) {
            Some(stub) => self.stubs.take(stub)?,
            None => {
                let slab = self.slabs.get_mut(index / GROUPS_PER_SLAB)?;
                let pg = slab.get_mut(index % GROUPS_PER_SLAB)?.take()?;
                self.free.push(at);
                pg
            }
        };
        let hash = hash_of(pg.descriptor.pg);
        let entry = self.index.find_entry(spread(hash), |named| named.at == at);
        entry.expect("every stored group is indexed").remove();
        Some(pg)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg::mutation::InlineBytes;
    use bb_proto::{Fid, PartitionId, PgBody, PgDescriptor, SessionId, Tick};

    use crate::pg::PgTable;

    fn id(sequence: u32) -> PgId {
        PgId { slot: Tick(1), session: SessionId(1), sequence, home: PartitionId(0) }
    }

    #[test]
    fn only_freed_indexes_are_reused() {
        let mut table = PgTable::default();
        let count = u32::try_from(3 * GROUPS_PER_SLAB + 1).expect("small");
        let mut insert = |sequence| {
            let body = PgBody::Inline { len: 1, crc: 0 };
            let descriptor = PgDescriptor { pg: id(sequence), body };
            table.insert(Fid(1), descriptor, None, InlineBytes::default())
        };
        let mut all: Vec<PgRef> = (0..=count).map(&mut insert).collect();
        assert!(all.iter().zip(0..).all(|(at, number)| at.0 == number));
        let later = all.pop().expect("the last one");
        let mut slots = PgSlab::default();
        all.iter().for_each(|at| assert_eq!(slots.put(table.get(*at).into_owned()), *at));
        let gone = [PgRef(5), PgRef(40), PgRef(count - 1)];
        for at in gone {
            assert_eq!(slots.find(id(at.0)), Some(at));
            assert_eq!(slots.take(at).as_ref(), Some(&*table.get(at)));
            assert!(slots.get(at).is_none() && slots.take(at).is_none());
            assert_eq!(slots.find(id(at.0)), None);
        }
        assert_eq!(slots.len(), all.len() - gone.len());
        assert!(slots.iter().all(|(at, pg)| slots.find(pg.descriptor.pg) == Some(at)));
        assert_eq!(slots.iter().count(), slots.len());
        let again: Vec<PgRef> =
            gone.iter().map(|at| slots.put(table.get(*at).into_owned())).collect();
        assert_eq!(again, gone.iter().rev().copied().collect::<Vec<_>>());
        assert!(gone.iter().zip(&again).all(|(old, new)| slots.find(id(old.0)) == Some(*new)));
        assert_eq!(slots.put(table.get(later).into_owned()), PgRef(count));
        assert!(slots.get(PgRef(count + 1)).is_none());
    }
}
