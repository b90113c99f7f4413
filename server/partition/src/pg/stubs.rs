//! Compact storage for the stubs of groups with blocks. A shared file has about one stub for each
//! fragment, so their size decides how much of it fits into the metadata budget.
//!
//! The stubs of one file and geometry share a record of both. A stub itself has its id, its counts
//! and the position of its members, and needs no allocation.

use std::collections::BTreeMap;

use bb_proto::{Fid, Member, PgBody, PgDescriptor, PgId};

use super::Pg;
use super::mutation::InlineBytes;

/// Memory of a stub without its members: the entry, its index entry and their slabs. It also
/// covers the stub's size in a snapshot. `tests/metadata_bytes.rs` measures both values.
pub(super) const STUB_BYTES: u64 = 64;
/// Memory of a shared record.
const SHARED_BYTES: u64 = 192;
/// Entries per slab. Only the last slab grows.
const PER_SLAB: usize = 64;

/// What the stubs of a file have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Shared {
    fid: Fid,
    /// N, K, the codec, and the logarithms of the block size and the chunk size.
    geometry: [u8; 5],
    members: u8,
}

#[derive(Clone, Copy, Debug)]
struct Stub {
    id: PgId,
    /// The index of the shared record, or [`UNUSED`].
    shared: u32,
    /// The index in the pool for that number of members.
    members: u32,
    /// The referenced bytes, and above them their peak.
    counts: u64,
}

const UNUSED: u32 = u32::MAX;
/// The referenced bytes of a group fit into this many bits.
pub(super) const LIVE_BITS: u32 = 40;
const _: () = assert!(size_of::<Stub>() == 40);

/// Entries of a fixed number of items each. An entry keeps its index until it is freed.
#[derive(Debug)]
struct Pool<T> {
    width: usize,
    slabs: Vec<Vec<T>>,
    end: u32,
    free: Vec<u32>,
}

impl<T: Copy> Pool<T> {
    const fn new(width: usize) -> Self {
        Self { width, slabs: Vec::new(), end: 0, free: Vec::new() }
    }

    fn put(&mut self, items: &[T]) -> u32 {
        if let Some(at) = self.free.pop() {
            self.get_mut(at).copy_from_slice(items);
            return at;
        }
        match self.slabs.last_mut() {
            Some(slab) if slab.len() < PER_SLAB * self.width => slab.extend_from_slice(items),
            _ => self.slabs.push(items.to_vec()),
        }
        self.end += 1;
        self.end - 1
    }

    fn get(&self, at: u32) -> &[T] {
        let at = at as usize;
        &self.slabs[at / PER_SLAB][at % PER_SLAB * self.width..][..self.width]
    }

    fn get_mut(&mut self, at: u32) -> &mut [T] {
        let at = at as usize;
        &mut self.slabs[at / PER_SLAB][at % PER_SLAB * self.width..][..self.width]
    }
}

/// The stubs of a partition.
#[derive(Debug)]
pub(super) struct Stubs {
    stubs: Pool<Stub>,
    /// Each shared record, with the number of its stubs.
    shared: Pool<(Shared, u32)>,
    shared_index: BTreeMap<Shared, u32>,
    members: Vec<Pool<Member>>,
}

impl Default for Stubs {
    fn default() -> Self {
        let (stubs, shared) = (Pool::new(1), Pool::new(1));
        Self { stubs, shared, shared_index: BTreeMap::new(), members: Vec::new() }
    }
}

impl Stub {
    /// A commit has under 2^16 fragments of at most 2^24 bytes, so the referenced bytes fit into 40
    /// bits. The peak only guides compaction, and saturates in the other 24.
    fn counts_of(pg: &Pg) -> u64 {
        assert!(pg.live_bytes >> LIVE_BITS == 0, "a group is referenced by one commit");
        u64::from(pg.peak_bytes).min(u64::MAX >> LIVE_BITS) << LIVE_BITS | pg.live_bytes
    }

    const fn live_bytes(&self) -> u64 {
        self.counts & ((1 << LIVE_BITS) - 1)
    }

    const fn peak_bytes(&self) -> u32 {
        (self.counts >> LIVE_BITS) as u32
    }
}

impl Stubs {
    /// Stores `pg` if it is the stub of a group with blocks, and returns its index.
    pub fn put(&mut self, pg: &Pg) -> Option<u32> {
        let PgBody::Blocks { data, parity, codec, block_log2, chunk_log2, ref members } =
            pg.descriptor.body
        else {
            return None;
        };
        let count = u8::try_from(members.len()).ok().filter(|n| *n > 0 && pg.home.is_none())?;
        let geometry = [data, parity, codec, block_log2, chunk_log2];
        let record = Shared { fid: pg.fid, geometry, members: count };
        let shared =
            *self.shared_index.entry(record).or_insert_with(|| self.shared.put(&[(record, 0)]));
        self.shared.get_mut(shared)[0].1 += 1;
        let members = self.pool_mut(members.len()).put(members);
        let (id, counts) = (pg.descriptor.pg, Stub::counts_of(pg));
        Some(self.stubs.put(&[Stub { id, shared, members, counts }]))
    }

    fn pool_mut(&mut self, width: usize) -> &mut Pool<Member> {
        let at = self.members.iter().position(|pool| pool.width == width).unwrap_or_else(|| {
            self.members.reserve_exact(1);
            self.members.push(Pool::new(width));
            self.members.len() - 1
        });
        &mut self.members[at]
    }

    fn stub(&self, at: u32) -> Option<&Stub> {
        (at < self.stubs.end).then(|| &self.stubs.get(at)[0]).filter(|stub| stub.shared != UNUSED)
    }

    /// All indexes are below this one.
    pub const fn index_end(&self) -> u32 {
        self.stubs.end
    }

    /// Memory of the shared records, in bytes.
    pub fn shared_bytes(&self) -> u64 {
        self.shared_index.len() as u64 * SHARED_BYTES
    }

    pub fn id(&self, at: u32) -> Option<PgId> {
        self.stub(at).map(|stub| stub.id)
    }

    pub fn live_bytes(&self, at: u32) -> Option<u64> {
        self.stub(at).map(Stub::live_bytes)
    }

    /// A copy of the stub in the general form.
    pub fn get(&self, at: u32) -> Option<Pg> {
        let stub = self.stub(at)?;
        let (Shared { fid, geometry, members }, _) = self.shared.get(stub.shared)[0];
        let [data, parity, codec, block_log2, chunk_log2] = geometry;
        let pool = self.members.iter().find(|pool| pool.width == usize::from(members))?;
        let members = pool.get(stub.members).to_vec();
        let body = PgBody::Blocks { data, parity, codec, block_log2, chunk_log2, members };
        Some(Pg {
            fid,
            descriptor: PgDescriptor { pg: stub.id, body },
            home: None,
            inline: InlineBytes::default(),
            live_bytes: stub.live_bytes(),
            peak_bytes: stub.peak_bytes(),
        })
    }

    /// Stores the counts and the members of a copy. Nothing else of a stub can change.
    pub fn update(&mut self, at: u32, pg: &Pg) {
        let stub = &mut self.stubs.get_mut(at)[0];
        stub.counts = Stub::counts_of(pg);
        let (position, members) = (stub.members, pg.descriptor.members());
        self.pool_mut(members.len()).get_mut(position).copy_from_slice(members);
    }

    pub fn take(&mut self, at: u32) -> Option<Pg> {
        let (pg, stub) = (self.get(at)?, *self.stub(at)?);
        self.stubs.get_mut(at)[0].shared = UNUSED;
        self.stubs.free.push(at);
        self.pool_mut(pg.descriptor.members().len()).free.push(stub.members);
        let (record, users) = &mut self.shared.get_mut(stub.shared)[0];
        *users = users.checked_sub(1).expect("a shared record counts each of its stubs");
        if *users == 0 {
            self.shared_index.remove(record);
            self.shared.free.push(stub.shared);
        }
        Some(pg)
    }
}

#[cfg(test)]
mod tests {
    use bb_proto::DeviceId;

    use super::*;

    #[test]
    fn stubs_match_a_map_of_full_records() {
        let mut rng = fastrand::Rng::with_seed(54);
        let (mut stubs, mut model) = (Stubs::default(), BTreeMap::<u32, Pg>::new());
        for sequence in 0..3000 {
            let member = |_| Member { device: DeviceId(sequence), crc: sequence * 7 };
            let members: Vec<Member> = (0..rng.u8(3..6)).map(member).collect();
            let known = model.keys().nth(rng.usize(..=model.len())).copied();
            match (rng.u8(..4), known) {
                (0, Some(at)) => assert_eq!(stubs.take(at), model.remove(&at)),
                (1, Some(at)) => {
                    let pg = model.get_mut(&at).unwrap();
                    let PgBody::Blocks { members: old, .. } = &mut pg.descriptor.body else {
                        panic!()
                    };
                    (old[1], pg.live_bytes, pg.peak_bytes) =
                        (members[0], rng.u64(..1 << 40), rng.u32(..1 << 24));
                    stubs.update(at, pg);
                }
                _ => {
                    let (block_log2, chunk_log2) = (rng.u8(19..21), rng.u8(12..14));
                    let body = PgBody::Blocks {
                        data: 2,
                        parity: 1,
                        codec: 3,
                        block_log2,
                        chunk_log2,
                        members,
                    };
                    let descriptor =
                        PgDescriptor { pg: PgId { sequence, ..PgId::default() }, body };
                    let (fid, inline) = (Fid(rng.u128(..9)), InlineBytes::default());
                    let pg =
                        Pg { fid, descriptor, home: None, inline, live_bytes: 0, peak_bytes: 0 };
                    assert!(model.insert(stubs.put(&pg).unwrap(), pg).is_none());
                }
            }
        }
        assert!(model.len() > 2 * PER_SLAB);
        for at in 0..=stubs.index_end() {
            assert_eq!(stubs.id(at), model.get(&at).map(|pg| pg.descriptor.pg));
            assert_eq!(stubs.take(at), model.remove(&at));
        }
        assert_eq!(stubs.shared_bytes(), 0);
    }
}
