//! Summarizes the redundancy of the partitions for `bbadm cluster status`.

use crate::map::ClusterMap;

/// Partition counts by redundancy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Redundancy {
    /// The configured number of replicas: 1+K.
    pub wanted: u32,
    /// The number of replicas that the nodes allow, counting offline nodes. It is below `wanted` if
    /// the cluster is too small for its K.
    pub possible: u32,
    /// Partitions with at least `possible` live replicas.
    pub full: u32,
    /// Degraded partitions: available, but with fewer live replicas.
    pub reduced: u32,
    /// Partitions without a live replica.
    pub down: u32,
    /// The subset of `down` whose last replica is corrupt. These need the operator.
    pub lost: u32,
    /// Replicas that are being backfilled.
    pub filling: u32,
    /// Partitions that the operator has abandoned, until their loss is accepted.
    pub given_up: u32,
}

impl Redundancy {
    /// Whether every partition has the configured number of replicas.
    pub const fn is_full(&self) -> bool {
        self.reduced == 0 && self.down == 0 && self.possible >= self.wanted
    }
}

/// Counts the partitions of `map` by redundancy.
pub fn redundancy(map: &ClusterMap) -> Redundancy {
    let data_nodes = map.nodes.iter().filter(|n| !n.witness && !n.has_left()).count();
    let wanted = 1 + map.backups;
    let possible = wanted.min(u32::try_from(data_nodes).unwrap_or(u32::MAX));
    let mut counts = Redundancy { wanted, possible, ..Redundancy::default() };
    for entry in &map.partitions {
        let live = entry.replicas().filter(|id| map.is_active(*id)).count();
        match live {
            0 => counts.down += 1,
            live if live >= possible as usize => counts.full += 1,
            _ => counts.reduced += 1,
        }
        counts.filling += u32::try_from(entry.filling.len()).unwrap_or(u32::MAX);
        counts.lost += u32::from(entry.lost);
        counts.given_up += u32::from(entry.is_abandoned());
    }
    counts
}
