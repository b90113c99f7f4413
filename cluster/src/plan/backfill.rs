//! Promotes completed backfills, removes surplus replicas, and starts backfills for missing ones.

use bb_proto::{NodeId, PartitionId};

use super::Round;
use crate::map::PartitionEntry;
use crate::rendezvous::{HashPurpose, weight};

fn without(list: &[u32], node: u32) -> Vec<u32> {
    list.iter().copied().filter(|id| *id != node).collect()
}

impl Round<'_> {
    /// Promotes completed backfill targets to backups, and removes surplus replicas.
    pub(super) fn finish_backfills(&mut self) {
        let all: Vec<(u32, &PartitionEntry)> = self.unchanged().collect();
        for (id, entry) in all {
            let is_full =
                |node: &&u32| self.input.backfilled.contains(&(PartitionId(id), NodeId(**node)));
            let full = entry.filling.iter().find(is_full).copied();
            let surplus = self.surplus.get(&id).copied();
            let mut next = entry.clone();
            match (surplus, full) {
                // This backfill is no longer needed.
                (Some(surplus), _) if entry.filling.contains(&surplus) => {
                    next.filling = without(&entry.filling, surplus);
                }
                (surplus, Some(full)) => {
                    next.filling = without(&entry.filling, full);
                    next.backups.push(full);
                    next.backups.sort_unstable();
                    if let Some(surplus) =
                        surplus.filter(|_| entry.replica_count() >= self.target_replicas)
                    {
                        next.backups = without(&next.backups, surplus);
                    }
                }
                (Some(surplus), None) if entry.replica_count() > self.target_replicas => {
                    if surplus == entry.primary {
                        let best = self.backup_with_fewest_primaries(entry);
                        best.into_iter().for_each(|to| self.hand_over(id, entry, to));
                        continue;
                    }
                    next.backups = without(&entry.backups, surplus);
                }
                _ => continue,
            }
            self.changes.insert(id, next);
        }
    }

    /// Returns the backup whose node has the fewest primaries. Healthy nodes come first.
    pub(super) fn backup_with_fewest_primaries(&self, entry: &PartitionEntry) -> Option<u32> {
        let rank = |id: &u32| (self.tally.get(*id).condition, self.tally.get(*id).primaries, *id);
        entry.backups.iter().copied().min_by_key(rank)
    }

    /// Starts backfills for missing replicas. Returns true if no replica is missing; one that is
    /// still being backfilled counts as missing.
    pub(super) fn start_backfills(&mut self) -> bool {
        let mut complete = true;
        let missing: Vec<(u32, &PartitionEntry)> = self
            .map
            .numbered()
            .filter(|(_, p)| {
                self.map.is_active(p.primary) && p.replica_count() < self.target_replicas
            })
            .collect();
        for (id, entry) in missing {
            complete = false;
            if self.changes.contains_key(&id) {
                continue;
            }
            let mut next = entry.clone();
            while next.all_nodes().count() < self.target_replicas {
                // A replica on a draining or impaired node is better than none.
                let is_last_resort = self
                    .tally
                    .nodes()
                    .all(|(node, load)| load.condition.sheds_roles() || next.includes(node));
                let Some(to) = self.target(id, &next, is_last_resort) else { break };
                self.tally.start_backfill(next.primary, to);
                next.filling.push(to);
                next.filling.sort_unstable();
            }
            if next != *entry {
                self.changes.insert(id, next);
            }
        }
        complete
    }

    /// Returns the emptiest node that the entry does not list and that can accept another backfill,
    /// in a domain with the fewest of its replicas.
    pub(super) fn target(
        &self,
        id: u32,
        entry: &PartitionEntry,
        is_last_resort: bool,
    ) -> Option<u32> {
        let most = self.limits.backfills_per_node;
        if self.tally.get(entry.primary).backfills_out >= most {
            return None;
        }
        let staying: Vec<u32> = entry
            .all_nodes()
            .filter(|node| !self.tally.get(*node).condition.sheds_roles())
            .collect();
        self.tally
            .nodes()
            .filter(|(node, load)| load.backfills_in < most && !entry.includes(*node))
            .filter(|(_, load)| is_last_resort || !load.condition.sheds_roles())
            .min_by_key(|(node, load)| {
                let busy = self.input.load.get(&NodeId(*node)).copied().unwrap_or(0) / 100;
                let weight = weight(HashPurpose::Partition, id, *node);
                let crowding = self.input.domains.count_beside(*node, staying.iter().copied());
                (load.condition, crowding, load.replicas, busy, std::cmp::Reverse(weight))
            })
            .map(|(node, _)| node)
    }
}
