//! Moves replicas out of a domain that has at least two more of a partition than another domain.

use std::collections::BTreeMap;

use super::Round;
use crate::domains::DomainId;
use crate::map::PartitionEntry;

impl Round<'_> {
    /// Starts a backfill for each such partition. The crowded domain then has the surplus replica.
    pub(super) fn spread_replicas(&mut self) {
        let domains = self.input.domains;
        if domains.is_empty() {
            return;
        }
        let is_stable = |node: &u32| self.input.is_stable(self.map, *node, self.limits);
        let stable = self.tally.nodes().map(|(node, _)| node).filter(is_stable);
        // One node of each domain tells whether the search for a target can succeed.
        let samples: BTreeMap<DomainId, u32> =
            stable.map(|node| (domains.of(node), node)).collect();
        let all: Vec<(u32, &PartitionEntry)> =
            self.unchanged().filter(|(_, entry)| self.is_movable(entry)).collect();
        for (id, entry) in all {
            let crowding = |node: &u32| domains.count_beside(*node, entry.replicas());
            let from = entry.replicas().max_by_key(crowding).unwrap_or(entry.primary);
            let most = crowding(&from);
            let improves = |node: &u32| crowding(node) + 2 <= most;
            if most > 1
                && samples.values().any(improves)
                && let Some(to) = self.target(id, entry, false).filter(improves).filter(is_stable)
            {
                self.tally.start_backfill(entry.primary, to);
                self.tally.leaves(from);
                self.changes.insert(id, PartitionEntry { filling: vec![to], ..entry.clone() });
            }
        }
    }

    /// Whether the move of a replica leaves the partition at least as evenly spread.
    pub(super) fn keeps_spread(&self, entry: &PartitionEntry, from: u32, to: u32) -> bool {
        let others = || entry.replicas().filter(|node| *node != from);
        let domains = self.input.domains;
        domains.count_beside(to, others()) <= domains.count_beside(from, others())
    }
}
