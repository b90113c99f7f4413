//! A shard's position in its node, and the assignment of partitions to shards.

use bb_proto::PartitionId;

/// One shard of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardId {
    /// Its number. Shard 0, the *first* shard, also runs the membership service.
    pub index: u32,
    /// The number of shards of the node.
    pub count: u32,
}

impl ShardId {
    /// The shard of a node that has only one.
    pub const ONLY: Self = Self { index: 0, count: 1 };

    /// Whether this is shard 0.
    pub const fn is_first(self) -> bool {
        self.index == 0
    }

    /// Whether the node's replica of `partition` belongs to this shard.
    pub fn has(self, partition: PartitionId) -> bool {
        shard_of(partition, self.count) == self.index
    }
}

/// The shard that holds a node's replica of `partition`. This is part of the on-disk format.
///
/// Each run of `shards` consecutive partitions has one in every shard. A hash rotates each run,
/// because the planner often gives a node every n-th partition. The first shard gets its share:
/// only a partition's other replicas can notice that its ring, with the Raft log, has lost records.
pub fn shard_of(partition: PartitionId, shards: u32) -> u32 {
    if shards <= 1 {
        return 0;
    }
    let hash = xxhash_rust::xxh3::xxh3_64(&(partition.0 / shards).to_le_bytes());
    let rotation = if partition.0 < shards { 0 } else { hash >> 32 };
    u32::try_from((u64::from(partition.0) + rotation) % u64::from(shards)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignment_is_stable() {
        let shards: Vec<u32> = (0..12).map(|id| shard_of(PartitionId(id), 3)).collect();
        assert_eq!(shards, [0, 1, 2, 2, 0, 1, 0, 1, 2, 0, 1, 2]);
    }

    #[test]
    fn every_shard_gets_its_share_of_every_nth_partition() {
        for shards in 2..=16 {
            for stride in 1..=32 {
                let mut counts = vec![0; shards as usize];
                let ids = (0..200 * shards).map(|n| PartitionId(n * stride));
                ids.for_each(|id| counts[shard_of(id, shards) as usize] += 1);
                let allowed = if stride == 1 { 200..=200 } else { 140..=260 };
                assert!(counts.iter().all(|n| allowed.contains(n)), "{stride}: {counts:?}");
            }
        }
    }
}
