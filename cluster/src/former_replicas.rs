//! Former replicas: the copies of a partition that a `Down` has dropped, for as long as they have
//! every committed record. See invariant 29 (former replicas).
//!
//! Servers that stop in turn are dropped one after another, until a partition has one replica. If
//! that one is then lost, a former replica takes over.
//!
//! A former replica that has missed a commit is *outdated*. It takes over only if an administrator
//! ejects the last replica by force, and the partition is then *rolled back*.

use bb_proto::{NodeId, PartitionId, Tick};
use prost::Message;

use crate::failover::{highest_weight, recreate};
use crate::map::{ClusterMap, PartitionEntry};

/// The former and outdated replicas of all partitions, and the rollbacks.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FormerReplicas {
    /// Sorted by partition, and then by node.
    #[prost(message, repeated, tag = "1")]
    all: Vec<FormerReplica>,
    /// Sorted by partition.
    #[prost(message, repeated, tag = "2")]
    rollbacks: Vec<Rollback>,
}

/// A node that keeps its copy of a partition, although it is not one of its replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(crate) struct FormerReplica {
    #[prost(uint32, tag = "1")]
    partition: u32,
    #[prost(uint32, tag = "2")]
    node: u32,
    /// The configuration number under which the partition committed without the node, or 0.
    #[prost(uint64, tag = "3")]
    outdated_in: u64,
    /// The Unix time in milliseconds at which the node was dropped.
    #[prost(uint64, tag = "4")]
    dropped_ms: u64,
}

impl FormerReplica {
    const fn new(partition: u32, node: u32) -> Self {
        Self { partition, node, outdated_in: 0, dropped_ms: 0 }
    }

    const fn is_outdated(&self) -> bool {
        self.outdated_in != 0
    }
}

/// An abandoned partition that continues from an outdated replica, until its loss is accepted.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Rollback {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// Its [`PartitionEntry::born`].
    #[prost(uint64, tag = "2")]
    pub born: u64,
    /// The tick of the ejection. No parity group of the outdated replica has a later slot.
    #[prost(uint64, tag = "3")]
    pub tick: u64,
    /// The partition has lost no change from before this Unix time, in milliseconds.
    #[prost(uint64, tag = "4")]
    pub complete_until_ms: u64,
    /// From this configuration number on, the lost primary had every commit of the replica.
    #[prost(uint64, tag = "5")]
    pub outdated_in: u64,
}

/// What the forced ejection of a node would do to the partitions whose only replica it has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionLoss {
    /// The partitions that would start again empty.
    pub emptied: u32,
    /// The partitions that would continue from an outdated replica.
    pub rolled_back: u32,
    /// The earliest [`Rollback::complete_until_ms`] of those.
    pub complete_until_ms: Option<u64>,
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
    pub(crate) const NONE: Self = Self { all: Vec::new(), rollbacks: Vec::new() };

    /// The former and outdated replicas of `partition`, in the order of their ids.
    fn copies(&self, partition: u32) -> impl Iterator<Item = &FormerReplica> + Clone {
        let first = self.all.partition_point(|former| former.partition < partition);
        self.all[first..].iter().take_while(move |former| former.partition == partition)
    }

    /// The former replicas of `partition`, in the order of their ids.
    pub fn nodes(&self, partition: u32) -> impl Iterator<Item = u32> + '_ {
        self.copies(partition).filter(|former| !former.is_outdated()).map(|former| former.node)
    }

    /// Whether `node` is a former or an outdated replica of `partition`.
    pub fn has_copy(&self, partition: u32, node: u32) -> bool {
        self.copies(partition).any(|former| former.node == node)
    }

    /// The rollbacks whose loss is not yet accepted.
    pub fn rollbacks(&self) -> &[Rollback] {
        &self.rollbacks
    }

    /// The rollback of `partition`, until its loss is accepted.
    pub fn rollback(&self, partition: u32) -> Option<Rollback> {
        let at = self.rollbacks.binary_search_by_key(&partition, |rollback| rollback.partition);
        at.ok().map(|at| self.rollbacks[at])
    }

    /// Whether `partition` has a former replica.
    pub fn exist_for(&self, partition: u32) -> bool {
        self.nodes(partition).next().is_some()
    }

    /// The cost of ejecting `node` by force.
    pub fn loss_without(&self, map: &ClusterMap, node: u32) -> PartitionLoss {
        let is_sole = |entry: &PartitionEntry| entry.primary == node && entry.backups.is_empty();
        let lost = map.numbered().filter(|(id, entry)| is_sole(entry) && !self.exist_for(*id));
        let mut loss = PartitionLoss::default();
        for (partition, _) in lost {
            let Some(copy) = self.newest_outdated(map, partition) else {
                loss.emptied += 1;
                continue;
            };
            loss.rolled_back += 1;
            let earliest = loss.complete_until_ms.get_or_insert(copy.dropped_ms);
            *earliest = copy.dropped_ms.min(*earliest);
        }
        loss
    }

    /// The outdated replica that has missed the fewest records. Among equals, an active one is
    /// preferred.
    fn newest_outdated(&self, map: &ClusterMap, partition: u32) -> Option<&FormerReplica> {
        let outdated = self.copies(partition).filter(|former| former.is_outdated());
        outdated.max_by_key(|former| (former.outdated_in, map.is_active(former.node)))
    }

    /// Returns the entry of an abandoned partition on its newest outdated replica, if it has one.
    pub(crate) fn roll_back(&self, map: &ClusterMap, partition: u32) -> Option<PartitionEntry> {
        let node = self.newest_outdated(map, partition)?.node;
        recreate(PartitionId(partition), &map.partitions[partition as usize], std::iter::once(node))
    }

    /// The replicas that a `Down` of `node` would drop from `map`.
    pub(crate) fn dropped_with(map: &ClusterMap, node: u32) -> Vec<FormerReplica> {
        let is_dropped = |entry: &PartitionEntry| {
            !entry.backups.is_empty() && entry.replicas().any(|replica| replica == node)
        };
        let entries = map.numbered().filter(|(_, entry)| is_dropped(entry));
        entries.map(|(partition, _)| FormerReplica::new(partition, node)).collect()
    }

    /// Outdates the former replicas of the partitions that are still in these tenures. The primary of
    /// an earlier tenure gets no permission to commit, because a former replica may have replaced it.
    pub(crate) fn outdate(&mut self, map: &ClusterMap, command: &Outdate) {
        let is_current = |tenure: &&Tenure| {
            let entry = map.partition(PartitionId(tenure.partition));
            entry.is_some_and(|entry| entry.since == tenure.since && map.is_active(entry.primary))
        };
        let mut outdated: Vec<u32> =
            command.tenures.iter().filter(is_current).map(|tenure| tenure.partition).collect();
        outdated.sort_unstable();
        self.outdate_if(map, |partition| outdated.binary_search(&partition).is_ok());
    }

    /// Outdates the former replicas of the partitions that meet `condition`.
    pub(crate) fn outdate_if(&mut self, map: &ClusterMap, condition: impl Fn(u32) -> bool) {
        for former in self.all.iter_mut().filter(|former| !former.is_outdated()) {
            if condition(former.partition) {
                former.outdated_in = map.partitions[former.partition as usize].config;
            }
        }
    }

    /// Completes a change of `map`, which has `dropped` some replicas at the Unix time `now_ms`. A
    /// partition that is down passes to a former replica that is active, or to any if its last
    /// replica is corrupt.
    pub(crate) fn follow(
        &mut self,
        map: &mut ClusterMap,
        dropped: &[FormerReplica],
        tick: Tick,
        now_ms: u64,
    ) {
        let dated = |former: &FormerReplica| FormerReplica { dropped_ms: now_ms, ..*former };
        self.follow_rollbacks(map, tick);
        self.all.extend(dropped.iter().map(dated));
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
                replaced.push(FormerReplica::new(partition, entry.primary));
                map.partitions[partition as usize] = next;
            }
        }
        self.all.extend(replaced.iter().map(dated));
        self.tidy(map);
    }

    /// Lists the partitions that an ejection has just given to an outdated replica, and forgets the
    /// rollbacks that were accepted or replaced.
    fn follow_rollbacks(&mut self, map: &ClusterMap, tick: Tick) {
        self.rollbacks.retain(|rollback| {
            let entry = &map.partitions[rollback.partition as usize];
            entry.born == rollback.born && entry.is_abandoned()
        });
        for former in self.all.iter().filter(|former| former.is_outdated()) {
            let entry = &map.partitions[former.partition as usize];
            if entry.primary == former.node {
                assert!(
                    entry.born > former.outdated_in,
                    "an outdated replica serves only if forced"
                );
                self.rollbacks.push(Rollback {
                    partition: former.partition,
                    born: entry.born,
                    tick: tick.0,
                    complete_until_ms: former.dropped_ms,
                    outdated_in: former.outdated_in,
                });
            }
        }
        self.rollbacks.sort_by_key(|rollback| rollback.partition);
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
            && self.rollbacks.is_sorted_by_key(|rollback| rollback.partition)
            && self.rollbacks.iter().all(|rollback| rollback.partition < map.partition_count())
    }
}
