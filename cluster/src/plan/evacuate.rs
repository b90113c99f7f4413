//! Moves roles off draining and impaired nodes.

use super::Round;
use super::tally::Condition;
use crate::map::PartitionEntry;

impl Round<'_> {
    /// Hands the primary roles of impaired nodes to their backups, and redirects the backfills to
    /// such nodes. Clients are waiting, so a backfill in progress does not delay a handover.
    pub(super) fn relieve_impaired(&mut self) {
        if self.input.impaired.is_empty() {
            return;
        }
        let all: Vec<(u32, &PartitionEntry)> = self.unchanged().collect();
        for (id, entry) in all {
            let is_impaired = |node: u32| self.tally.get(node).condition == Condition::Impaired;
            if is_impaired(entry.primary)
                && let Some(to) = self.backup_with_fewest_primaries(entry)
                && !is_impaired(to)
            {
                self.hand_over(id, entry, to);
            } else if let Some(at) = entry.filling.iter().position(|node| is_impaired(*node))
                && let Some(to) = self.target(id, entry, false)
            {
                self.tally.start_backfill(entry.primary, to);
                let mut next = entry.clone();
                next.filling[at] = to;
                next.filling.sort_unstable();
                self.changes.insert(id, next);
            }
        }
        self.evacuate(Condition::Impaired);
    }

    /// Starts a backfill for each partition with a replica on a node in `condition`. That replica is
    /// then the surplus one, so it is removed only when its replacement has caught up.
    pub(super) fn evacuate(&mut self, condition: Condition) {
        let all: Vec<(u32, &PartitionEntry)> = self.unchanged().collect();
        for (id, entry) in all {
            if !entry.filling.is_empty() || entry.replica_count() != self.target_replicas {
                continue;
            }
            if let Some(from) = entry.replicas().find(|n| self.tally.get(*n).condition == condition)
                && let Some(to) = self.target(id, entry, false)
            {
                self.tally.start_backfill(entry.primary, to);
                self.tally.leaves(from);
                self.changes.insert(id, PartitionEntry { filling: vec![to], ..entry.clone() });
            }
        }
    }
}
