//! Moves replicas off draining nodes.

use super::Round;
use crate::map::PartitionEntry;

impl Round<'_> {
    /// Starts a backfill for each partition with a replica on a draining node. That replica is then
    /// the surplus one, so it is removed only when its replacement has caught up.
    pub(super) fn evacuate(&mut self) {
        let all: Vec<(u32, &PartitionEntry)> = self.unchanged().collect();
        for (id, entry) in all {
            if !entry.filling.is_empty() || entry.replica_count() != self.target_replicas {
                continue;
            }
            if let Some(from) = entry.replicas().find(|node| self.tally.get(*node).draining)
                && let Some(to) = self.target(id, entry, false)
            {
                self.tally.start_backfill(entry.primary, to);
                self.tally.leaves(from);
                self.changes.insert(id, PartitionEntry { filling: vec![to], ..entry.clone() });
            }
        }
    }
}
