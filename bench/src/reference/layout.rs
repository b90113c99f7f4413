//! The layout of blocks in a reference server's file: all data blocks first, without gaps, then all
//! parity blocks.
//!
//! The 4 KiB read benchmarks can therefore read only data, as they do on the other systems. The
//! preceding benchmark has just read that data, and a disk with a cache can be far slower for any
//! other range.

use bb_erasure::Geometry;

use super::GROUP_BYTES;

/// The parameters that determine the layout. All clients use the same ones.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// N+K.
    pub geometry: Geometry,
    /// Number of server processes.
    pub servers: usize,
    /// Number of client processes.
    pub ranks: u64,
    /// Data bytes per client.
    pub bytes: u64,
}

struct Block {
    rank: u64,
    server: usize,
    is_data: bool,
}

impl Layout {
    /// Returns the number of parity groups per client.
    pub(super) fn groups(self) -> u64 {
        self.bytes / GROUP_BYTES as u64
    }

    /// Returns the size in blocks that a server's file needs.
    pub fn slots(self) -> u64 {
        self.count(|_| true).into_iter().max().unwrap_or(0)
    }

    /// Returns the number of leading blocks that hold data on every server.
    pub fn data_slots(self) -> u64 {
        self.count(|block| block.is_data).into_iter().min().unwrap_or(0)
    }

    /// Returns the server and slot of each of a client's blocks, group by group.
    pub(super) fn locations(self, rank: u64) -> Vec<(usize, u64)> {
        let mut data = self.count(|block| block.is_data && block.rank < rank);
        let mut parity = self.count(|block| block.is_data || block.rank < rank);
        let locate = |Block { server, is_data, .. }| {
            let next = if is_data { &mut data[server] } else { &mut parity[server] };
            *next += 1;
            (server, *next - 1)
        };
        self.blocks_of(rank).map(locate).collect()
    }

    /// Counts the matching blocks on each server.
    fn count(self, matches: impl Fn(&Block) -> bool) -> Vec<u64> {
        let mut counts = vec![0; self.servers];
        for block in (0..self.ranks).flat_map(|rank| self.blocks_of(rank)).filter(matches) {
            counts[block.server] += 1;
        }
        counts
    }

    /// Lists a client's blocks. The first server advances by one for each group and each client.
    fn blocks_of(self, rank: u64) -> impl Iterator<Item = Block> {
        (rank..rank + self.groups()).flat_map(move |rotation| {
            let first = usize::try_from(rotation % self.servers as u64).expect("less than a usize");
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
    fn slots_are_unique_and_leading_slots_hold_only_data() {
        let geometry = Geometry::new(2, 1).expect("a geometry");
        for (ranks, groups, data_slots) in [(1, 1, 0), (4, 1, 2), (4, 128, 256), (5, 7, 17)] {
            let layout = Layout { geometry, servers: 4, ranks, bytes: groups * GROUP_BYTES as u64 };
            let locations = (0..ranks).flat_map(|rank| layout.locations(rank));
            let is_data: BTreeMap<_, _> =
                locations.zip([true, true, false].into_iter().cycle()).collect();
            assert_eq!(is_data.len() as u64, 3 * ranks * groups);
            assert_eq!(is_data.keys().map(|(_, slot)| slot + 1).max(), Some(layout.slots()));
            assert_eq!(layout.data_slots(), data_slots);
            assert!((0..4).all(|server| (0..data_slots).all(|slot| is_data[&(server, slot)])));
        }
    }
}
