//! Rebalances replicas and primaries once no partition is degraded. Each move narrows the gap
//! between two nodes that differ by at least two, so rebalancing terminates.

use std::collections::{BTreeMap, BTreeSet};

use super::Round;
use crate::map::PartitionEntry;

impl Round<'_> {
    /// Starts backfills on the emptiest nodes, to replace replicas on the fullest ones.
    pub(super) fn balance_replicas(&mut self) {
        let mut movable: BTreeMap<u32, Vec<(u32, &PartitionEntry)>> = BTreeMap::new();
        for (id, entry) in self.unchanged() {
            if self.is_movable(entry) {
                entry
                    .replicas()
                    .for_each(|node| movable.entry(node).or_default().push((id, entry)));
            }
        }
        for _ in 0..self.limits.moves_per_round {
            let Some((id, entry, from, to)) = self.next_move(&movable) else { return };
            self.tally.start_backfill(entry.primary, to);
            self.tally.leaves(from);
            let mut next = entry.clone();
            next.filling = vec![to];
            self.changes.insert(id, next);
        }
    }

    /// Whether the partition has its replicas, and none is moving.
    pub(super) fn is_movable(&self, entry: &PartitionEntry) -> bool {
        // A replica that is being shed would be removed instead of the one that is to move.
        let is_shedding = entry.replicas().any(|node| self.tally.get(node).condition.sheds_roles());
        entry.filling.is_empty() && entry.replica_count() == self.target_replicas && !is_shedding
    }

    fn next_move<'e>(
        &self,
        movable: &BTreeMap<u32, Vec<(u32, &'e PartitionEntry)>>,
    ) -> Option<(u32, &'e PartitionEntry, u32, u32)> {
        let most = self.limits.backfills_per_node;
        let mut by_count: Vec<(u32, u32)> =
            self.tally.nodes().map(|(node, load)| (load.replicas, node)).collect();
        by_count.sort_unstable();
        for (many, from) in by_count.iter().rev() {
            let candidates = movable.get(from).map_or(&[][..], Vec::as_slice);
            // Unequal domains stay unbalanced, so each round must rule them out quickly.
            let mut barred = BTreeSet::new();
            for (few, to) in by_count.iter().take_while(|(few, _)| few + 2 <= *many) {
                let settled = self.input.is_stable(self.map, *to, self.limits);
                if !settled || self.tally.get(*to).backfills_in >= most {
                    continue;
                }
                let domain = self.input.domains.of(*to);
                if barred.contains(&domain)
                    || !candidates.iter().any(|(_, entry)| self.keeps_spread(entry, *from, *to))
                {
                    barred.insert(domain);
                    continue;
                }
                let fits = |(id, entry): &&(u32, &PartitionEntry)| {
                    !self.changes.contains_key(id)
                        && !entry.includes(*to)
                        && self.keeps_spread(entry, *from, *to)
                        && self.tally.get(entry.primary).backfills_out < most
                };
                // Prefer moving a backup: a primary would have to hand over first.
                let found = candidates
                    .iter()
                    .filter(fits)
                    .min_by_key(|(id, entry)| (entry.primary == *from, *id));
                if let Some((id, entry)) = found {
                    debug_assert!(few < many, "a move must reduce the imbalance");
                    return Some((*id, entry, *from, *to));
                }
            }
        }
        None
    }

    /// Plans handovers from nodes with many primaries to backups on nodes with few.
    pub(super) fn balance_primaries(&mut self) {
        let all: Vec<(u32, &PartitionEntry)> = self.unchanged().collect();
        for (id, entry) in all {
            if self.handovers.len() >= self.limits.moves_per_round {
                return;
            }
            // A new primary would restart any backfill.
            if !entry.filling.is_empty() || entry.replica_count() > self.target_replicas {
                continue;
            }
            let Some(to) = self.backup_with_fewest_primaries(entry) else { continue };
            let settled = self.input.is_stable(self.map, to, self.limits);
            let few = self.tally.get(to).primaries;
            if settled && few + 2 <= self.tally.get(entry.primary).primaries {
                self.hand_over(id, entry, to);
            }
        }
    }
}
