//! Where the skeleton's blocks lie in a server's file: all data first, without gaps, then all parity.
//!
//! So rows of 4 KiB reads can keep to data, as they do on the other systems. The row before has read
//! just that, and a disk with a cache can take far longer for anything else.

use bb_erasure::Geometry;

use super::GROUP_BYTES;

/// What all clients agree on.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// N+K.
    pub geometry: Geometry,
    /// Server processes.
    pub servers: usize,
    /// Client processes.
    pub ranks: u64,
    /// Of each client's data.
    pub bytes: u64,
}

struct Block {
    rank: u64,
    server: usize,
    is_data: bool,
}

impl Layout {
    /// Parity groups of each client.
    pub(super) fn groups(self) -> u64 {
        self.bytes / GROUP_BYTES as u64
    }

    /// Blocks that a server's file must have room for.
    pub fn slots(self) -> u64 {
        self.count(|_| true).into_iter().max().unwrap_or(0)
    }

    /// Blocks at the beginning of the file that are data on every server.
    pub fn data_slots(self) -> u64 {
        self.count(|block| block.is_data).into_iter().min().unwrap_or(0)
    }

    /// Server and slot of each block of a client, group by group.
    pub(super) fn places(self, rank: u64) -> Vec<(usize, u64)> {
        let mut data = self.count(|block| block.is_data && block.rank < rank);
        let mut parity = self.count(|block| block.is_data || block.rank < rank);
        let place = |Block { server, is_data, .. }| {
            let next = if is_data { &mut data[server] } else { &mut parity[server] };
            *next += 1;
            (server, *next - 1)
        };
        self.blocks_of(rank).map(place).collect()
    }

    /// How many such blocks each server has.
    fn count(self, is_such: impl Fn(&Block) -> bool) -> Vec<u64> {
        let mut counts = vec![0; self.servers];
        for block in (0..self.ranks).flat_map(|rank| self.blocks_of(rank)).filter(is_such) {
            counts[block.server] += 1;
        }
        counts
    }

    /// Each group, and each client, begins one server further.
    fn blocks_of(self, rank: u64) -> impl Iterator<Item = Block> {
        (rank..rank + self.groups()).flat_map(move |turn| {
            let first = usize::try_from(turn % self.servers as u64).expect("less than a usize");
            (0..self.geometry.total()).map(move |index| Block {
                rank,
                server: (first + index) % self.servers,
                is_data: index < self.geometry.data(),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn each_block_has_its_own_slot_and_the_first_ones_hold_nothing_but_data() {
        let geometry = Geometry::new(2, 1).expect("a geometry");
        for (ranks, groups, data_slots) in [(1, 1, 0), (4, 1, 2), (4, 128, 256), (5, 7, 17)] {
            let layout = Layout { geometry, servers: 4, ranks, bytes: groups * GROUP_BYTES as u64 };
            let places = (0..ranks).flat_map(|rank| layout.places(rank));
            let is_data: BTreeMap<_, _> =
                places.zip([true, true, false].into_iter().cycle()).collect();
            assert_eq!(is_data.len() as u64, 3 * ranks * groups);
            assert_eq!(is_data.keys().map(|(_, slot)| slot + 1).max(), Some(layout.slots()));
            assert_eq!(layout.data_slots(), data_slots);
            assert!((0..4).all(|server| (0..data_slots).all(|slot| is_data[&(server, slot)])));
        }
    }
}
