//! Former replicas: the copies of a partition that a `Down` has dropped, for as long as they have
//! every committed record. See invariant 29 (former replicas).
//!
//! Servers that stop in turn are dropped one after another, until a partition has one replica. If
//! that one is then lost, a former replica takes over.

use bb_proto::{NodeId, PartitionId};
use prost::Message;

use crate::failover::highest_weight;
use crate::map::{ClusterMap, PartitionEntry};

/// The former replicas of all partitions.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FormerReplicas {
    /// Sorted by partition, and then by node.
    #[prost(message, repeated, tag = "1")]
    all: Vec<FormerReplica>,
}

/// A node that has all committed records of a partition, although it is not one of its replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(crate) struct FormerReplica {
    #[prost(uint32, tag = "1")]
    partition: u32,
    #[prost(uint32, tag = "2")]
    node: u32,
}

/// See [`crate::AnnexChange::Outdate`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Outdate {
    /// The tenures whose primaries have a record to commit.
    #[prost(message, repeated, tag = "1")]
    pub tenures: Vec<Tenure>,
}

/// The time in which one process is the primary of a partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Tenure {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// Its [`PartitionEntry::since`].
    #[prost(uint64, tag = "2")]
    pub since: u64,
}

impl FormerReplicas {
    pub(crate) const NONE: Self = Self { all: Vec::new() };

    /// The former replicas of `partition`, in the order of their ids.
    pub fn nodes(&self, partition: u32) -> impl Iterator<Item = u32> + '_ {
        let first = self.all.partition_point(|former| former.partition < partition);
        let own = self.all[first..].iter().take_while(move |former| former.partition == partition);
        own.map(|former| former.node)
    }

    /// Whether `partition` has a former replica.
    pub fn exist_for(&self, partition: u32) -> bool {
        self.nodes(partition).next().is_some()
    }

    /// The partitions that have their only replica on `node`, and no former one.
    pub fn lost_without(&self, map: &ClusterMap, node: u32) -> usize {
        let is_sole = |entry: &PartitionEntry| entry.primary == node && entry.backups.is_empty();
        map.numbered().filter(|(id, entry)| is_sole(entry) && !self.exist_for(*id)).count()
    }

    /// The replicas that a `Down` of `node` would drop from `map`.
    pub(crate) fn dropped_with(map: &ClusterMap, node: u32) -> Vec<FormerReplica> {
        let is_dropped = |entry: &PartitionEntry| {
            !entry.backups.is_empty() && entry.replicas().any(|replica| replica == node)
        };
        let entries = map.numbered().filter(|(_, entry)| is_dropped(entry));
        entries.map(|(partition, _)| FormerReplica { partition, node }).collect()
    }

    /// Forgets the former replicas of the partitions that are still in these tenures. The primary of
    /// an earlier tenure gets no permission to commit, because a former replica may have replaced it.
    pub(crate) fn outdate(&mut self, map: &ClusterMap, command: &Outdate) {
        let is_current = |tenure: &&Tenure| {
            let entry = map.partition(PartitionId(tenure.partition));
            entry.is_some_and(|entry| entry.since == tenure.since && map.is_active(entry.primary))
        };
        let mut outdated: Vec<u32> =
            command.tenures.iter().filter(is_current).map(|tenure| tenure.partition).collect();
        outdated.sort_unstable();
        self.all.retain(|former| outdated.binary_search(&former.partition).is_err());
    }

    /// Completes a change of `map`, which has `dropped` some replicas. A partition that is down
    /// passes to a former replica that is active, or to any if its last replica is corrupt.
    pub(crate) fn follow(&mut self, map: &mut ClusterMap, dropped: &[FormerReplica]) {
        self.all.extend(dropped);
        self.tidy(map);
        let mut partitions: Vec<u32> = self.all.iter().map(|former| former.partition).collect();
        partitions.dedup();
        let mut replaced = Vec::new();
        for partition in partitions {
            let entry = &map.partitions[partition as usize];
            if map.is_active(entry.primary) {
                continue;
            }
            let next = self.take_over(map, partition);
            if let Some(next) = next.filter(|next| entry.lost || map.is_active(next.primary)) {
                replaced.push(FormerReplica { partition, node: entry.primary });
                map.partitions[partition as usize] = next;
            }
        }
        self.all.extend(replaced);
        self.tidy(map);
    }

    /// Returns the entry of a partition that is down, with a former replica as its only replica.
    /// An active one is preferred.
    pub(crate) fn take_over(&self, map: &ClusterMap, partition: u32) -> Option<PartitionEntry> {
        let entry = &map.partitions[partition as usize];
        assert!(!map.is_active(entry.primary), "only a partition that is down changes hands");
        let active = self.nodes(partition).filter(|node| map.is_active(*node));
        let primary = highest_weight(PartitionId(partition), active)
            .or_else(|| highest_weight(PartitionId(partition), self.nodes(partition)))?;
        let config = entry.config + 1;
        Some(PartitionEntry {
            config,
            primary,
            since: config,
            born: entry.born,
            recovery: entry.recovery,
            ..PartitionEntry::default()
        })
    }

    /// Sorts the list, and removes the nodes that cannot return or are no longer needed.
    fn tidy(&mut self, map: &ClusterMap) {
        self.all.retain(|former| {
            let entry = &map.partitions[former.partition as usize];
            let node = map.node(NodeId(former.node));
            node.is_some_and(|node| !node.has_left() && !node.damaged)
                && entry.replica_count() <= map.backups as usize
                && entry.replicas().all(|replica| replica != former.node)
        });
        self.all.sort_unstable();
        self.all.dedup();
    }

    /// Whether every entry names a partition of `map`, in order.
    pub(crate) fn fit(&self, map: &ClusterMap) -> bool {
        self.all.is_sorted()
            && self.all.iter().all(|former| former.partition < map.partition_count())
    }
}
