//! Failover of one partition. It is a pure function of the partition's entry, so a single command
//! can fail over thousands of partitions.

use bb_proto::{NodeId, PartitionId};

use crate::map::PartitionEntry;
use crate::rendezvous::{HashPurpose, weight};

/// Returns the entry without `node`, under the next configuration number, or `None` if the entry
/// does not list the node. A sole replica stays listed: the partition is down, and that replica
/// remains authoritative.
///
/// The new primary is the backup with the highest rendezvous weight. Every backup has all committed
/// records, and the weights spread a node's partitions evenly over the others.
pub fn fail_over(
    partition: PartitionId,
    entry: &PartitionEntry,
    node: NodeId,
) -> Option<PartitionEntry> {
    if !entry.includes(node.0) {
        return None;
    }
    let mut next = entry.clone();
    next.backups.retain(|backup| *backup != node.0);
    next.filling.retain(|filling| *filling != node.0);
    next.config += 1;
    if entry.primary == node.0
        && let Some(primary) = highest_weight(partition, next.backups.iter().copied())
    {
        next.primary = primary;
        next.since = next.config;
        next.backups.retain(|backup| *backup != primary);
    }
    Some(next)
}

/// Returns the entry of an abandoned partition, recreated on the node with the highest rendezvous
/// weight.
pub(crate) fn recreate(
    partition: PartitionId,
    entry: &PartitionEntry,
    nodes: impl Iterator<Item = u32>,
) -> Option<PartitionEntry> {
    let config = entry.config + 1;
    let primary = highest_weight(partition, nodes)?;
    Some(PartitionEntry {
        config,
        primary,
        since: config,
        born: config,
        ..PartitionEntry::default()
    })
}

pub(crate) fn highest_weight(
    partition: PartitionId,
    nodes: impl Iterator<Item = u32>,
) -> Option<u32> {
    nodes.max_by_key(|node| (weight(HashPurpose::Partition, partition.0, *node), *node))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(primary: u32, backups: &[u32], filling: &[u32]) -> PartitionEntry {
        PartitionEntry {
            config: 7,
            primary,
            backups: backups.to_vec(),
            filling: filling.to_vec(),
            ..PartitionEntry::default()
        }
    }

    #[test]
    fn last_replica_stays_authoritative() {
        let next = fail_over(PartitionId(1), &entry(1, &[], &[2]), NodeId(1));
        assert_eq!(next, Some(PartitionEntry { config: 8, ..entry(1, &[], &[2]) }));
        assert_eq!(fail_over(PartitionId(1), &entry(1, &[2], &[]), NodeId(3)), None);
    }

    #[test]
    fn backfill_target_never_becomes_primary() {
        for partition in 0..100 {
            let next = fail_over(PartitionId(partition), &entry(1, &[2], &[3, 4]), NodeId(1));
            assert_eq!(
                next,
                Some(PartitionEntry { config: 8, since: 8, ..entry(2, &[], &[3, 4]) })
            );
        }
    }

    #[test]
    fn primaries_of_a_dead_node_are_spread_evenly() {
        let mut got = [0_u32; 8];
        for partition in 0..7_000 {
            let backups: Vec<u32> = (1..8).collect();
            let next = fail_over(PartitionId(partition), &entry(0, &backups, &[]), NodeId(0));
            got[next.expect("seven backups").primary as usize] += 1;
        }
        // 1,000 each; five standard deviations are 146.
        assert!(got[1..].iter().all(|n| (850..1150).contains(n)), "{got:?}");
    }
}
