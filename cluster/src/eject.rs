//! Decides whether a node may be ejected, and when the leader ejects one by itself. Both decisions
//! are pure functions.

use std::collections::BTreeSet;
use std::time::Duration;

use bb_proto::NodeId;
use bb_proto::rebuild::RiskReply;

use crate::map::{ClusterMap, DeviceState, NodeEntry, NodeState};
use crate::rendezvous::mix;
use crate::state::ClusterState;

/// A new leader ejects no node for this long, or for the grace period if that is shorter. Its
/// election may be the first after a power cut, and the other nodes may still be booting.
const ELECTION_DELAY: Duration = Duration::from_secs(60);

/// On whose authority a node is ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EjectMode {
    /// The cluster's own decision. The remaining nodes must be able to restore the redundancy.
    Automatic,
    /// An administrator's request. Redundancy may stay reduced, but no data may be lost.
    Requested,
    /// An administrator accepts the loss of data.
    Forced,
}

/// Why a node is not ejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EjectRefusal {
    /// The other voters that reply are no majority.
    #[error(
        "the Raft voters would lose their majority ({remaining} of {voters} would remain); start \
         the missing voters, or add a node or a witness"
    )]
    Quorum {
        /// The voters that reply, without the node.
        remaining: usize,
        /// All voters.
        voters: usize,
    },
    /// No other node can serve the partitions.
    #[error("no other active node stores data")]
    LastDataNode,
    /// The node has the last replica of this many partitions.
    #[error(
        "it has the last replica of {0} of the metadata partitions; start or drain the node, or \
         accept the loss with --force"
    )]
    LastReplicas(u32),
    /// This many groups would become unreadable.
    #[error(
        "data would be lost in {0} parity groups; start the nodes that are down or drain this \
         one, or accept the loss with --force"
    )]
    DataLoss(u64),
    /// This node is active in the map, but does not reply. Its blocks may be gone too.
    #[error(
        "node {0} does not reply, so the risk is unknown; retry, or accept a loss with --force"
    )]
    Unreachable(u32),
    /// This node has just started, and may lack some of its blocks.
    #[error("node {0} is still checking its blocks after a start, so the risk is unknown; retry")]
    Checking(u32),
    /// The groups of this many partitions could not be examined.
    #[error(
        "{0} metadata partitions are unavailable, so the risk is unknown; retry, or accept a loss \
         with --force"
    )]
    UnknownRisk(u32),
    /// Only the node's return or a new node can restore the redundancy.
    #[error("too few nodes would remain to restore the redundancy; start the node, or add one")]
    NoSpareNode,
    /// The other devices are too full for the rebuild, so the node's return is the only remedy.
    #[error(
        "its blocks would not fit on the other nodes; start the node, add one, or sync and purge \
         files"
    )]
    NoSpace,
    /// No node of this failure domain is active.
    #[error("its whole domain {0} is down; start the servers, or eject each of them")]
    DomainDown(String),
}

/// What the leader has found out about the cluster, under one map.
#[derive(Clone, Debug, Default)]
pub struct EjectSurvey {
    /// The active nodes that replied, and that are not being marked down.
    pub reachable: BTreeSet<u32>,
    /// The voter ids of each configuration in which Raft currently needs a majority. They lag
    /// behind the map while the voters change.
    pub raft_voters: Vec<BTreeSet<u64>>,
    /// The nodes that have not yet confirmed that they have all their blocks.
    pub checking: BTreeSet<u32>,
    /// The summed replies about [`devices_in_use`].
    pub risk: RiskReply,
    /// The node's blocks do not fit on the other devices. Only an automatic ejection finds that out.
    pub lacks_space: bool,
}

/// The devices of `node` that may hold blocks.
pub fn devices_in_use(map: &ClusterMap, node: &NodeEntry) -> Vec<u32> {
    let has_served = node.state() != NodeState::Joining;
    let own = map.devices.iter().filter(|device| device.node == node.id && has_served);
    own.filter(|device| device.state() != DeviceState::Failed).map(|device| device.id).collect()
}

/// The number of partitions whose only replica is on `node`.
fn last_replicas(map: &ClusterMap, node: &NodeEntry) -> u32 {
    let sole = map.partitions.iter().filter(|p| p.primary == node.id && p.backups.is_empty());
    u32::try_from(sole.count()).unwrap_or(u32::MAX)
}

impl EjectSurvey {
    /// The number of partitions that may have groups on `node`, and that were not examined.
    pub fn unknown_partitions(&self, map: &ClusterMap, node: &NodeEntry) -> u32 {
        if devices_in_use(map, node).is_empty() {
            return 0;
        }
        let known = u32::try_from(self.risk.partitions.len()).unwrap_or(u32::MAX);
        map.partition_count().saturating_sub(known)
    }

    /// Whether a repetition under the same map would find nothing more. That is not the case
    /// during a failover or a change of voters.
    pub fn is_settled(&self, map: &ClusterMap, node: &NodeEntry) -> bool {
        let down = map.partitions.iter().filter(|entry| !map.is_active(entry.primary)).count();
        let voters = map.nodes.iter().filter(|n| n.voter != 0 && !n.has_left()).map(|n| n.voter);
        let voters: BTreeSet<u64> = voters.collect();
        self.unreachable(map, node).next().is_none()
            && self.checking_other(node).is_none()
            && self.unknown_partitions(map, node) as usize <= down
            && self.raft_voters.iter().all(|in_raft| *in_raft == voters)
    }

    /// Decides whether `node` may be ejected.
    ///
    /// # Errors
    /// The most serious obstacle.
    pub fn judge(
        &self,
        map: &ClusterMap,
        node: &NodeEntry,
        mode: EjectMode,
    ) -> Result<(), EjectRefusal> {
        self.check_quorum(map, node)?;
        let others = map.data_nodes().filter(|other| other.id != node.id);
        if !node.witness && others.count() == 0 {
            return Err(EjectRefusal::LastDataNode);
        }
        if mode == EjectMode::Forced {
            return Ok(());
        }
        if let count @ 1.. = last_replicas(map, node) {
            return Err(EjectRefusal::LastReplicas(count));
        }
        if self.risk.lost_groups > 0 {
            return Err(EjectRefusal::DataLoss(self.risk.lost_groups));
        }
        let stores_data = !node.witness && node.state() != NodeState::Joining;
        if stores_data && let Some(other) = self.unreachable(map, node).find(|n| !n.witness) {
            return Err(EjectRefusal::Unreachable(other.id));
        }
        if stores_data && let Some(other) = self.checking_other(node) {
            return Err(EjectRefusal::Checking(other));
        }
        if let count @ 1.. = self.unknown_partitions(map, node) {
            return Err(EjectRefusal::UnknownRisk(count));
        }
        // An ejected node cannot return with its blocks or its vote. A damaged one cannot anyway.
        if mode != EjectMode::Automatic || node.damaged {
            return Ok(());
        }
        if !self.can_replace(map, node) {
            return Err(EjectRefusal::NoSpareNode);
        }
        if self.lacks_space {
            return Err(EjectRefusal::NoSpace);
        }
        Ok(())
    }

    fn checking_other(&self, node: &NodeEntry) -> Option<u32> {
        self.checking.iter().copied().find(|other| *other != node.id)
    }

    fn unreachable<'a>(
        &'a self,
        map: &'a ClusterMap,
        node: &'a NodeEntry,
    ) -> impl Iterator<Item = &'a NodeEntry> {
        let others = map.nodes.iter().filter(|other| other.is_active() && other.id != node.id);
        others.filter(|other| !self.reachable.contains(&other.id))
    }

    fn check_quorum(&self, map: &ClusterMap, node: &NodeEntry) -> Result<(), EjectRefusal> {
        let in_map: BTreeSet<u64> =
            map.nodes.iter().map(|n| n.voter).filter(|id| *id != 0).collect();
        let stays = |n: &&NodeEntry| n.id != node.id && self.reachable.contains(&n.id);
        for voters in std::iter::once(&in_map).chain(&self.raft_voters) {
            let remaining = map.nodes.iter().filter(stays).filter(|n| voters.contains(&n.voter));
            let (remaining, voters) = (remaining.count(), voters.len());
            if 2 * remaining <= voters {
                return Err(EjectRefusal::Quorum { remaining, voters });
            }
        }
        Ok(())
    }

    /// Whether the other nodes can take over what `node` contributes to the redundancy.
    fn can_replace(&self, map: &ClusterMap, node: &NodeEntry) -> bool {
        if node.witness {
            return node.voter == 0 || map.vote_can_move(node);
        }
        let others = map.data_nodes().filter(|other| other.id != node.id && !other.draining);
        others.count() > map.backups as usize && self.risk.unplaceable_groups == 0
    }
}

/// A hash of the state of all nodes and devices. A judgement holds while it is unchanged. Unlike
/// the epoch, it ignores the moves of replicas, which can continue for minutes after a failure.
///
/// Voters compare it when they apply [`crate::Change::Eject`], so the function must not change.
pub fn membership_digest(map: &ClusterMap) -> u64 {
    let word = |id: u32, state: i32, flags: [bool; 2]| {
        let flags = u64::from(flags[0]) << 1 | u64::from(flags[1]);
        u64::from(id) << 32 | u64::from(state.cast_unsigned()) << 2 | flags
    };
    let nodes = map.nodes.iter();
    let nodes = nodes.flat_map(|n| [word(n.id, n.state, [n.damaged, n.draining]), n.incarnation]);
    let devices = map.devices.iter().map(|d| word(d.id, d.state, [false, d.draining]));
    nodes.chain(devices).fold(map.nodes.len() as u64, |digest, word| mix(digest ^ word))
}

/// Returns the nodes that have been down for the grace period, longest first.
///
/// The grace period is counted in ticks. They are replicated, so it survives a change of leader,
/// and they stand still while the cluster has no quorum. `leading_for` is the time since the
/// leader's election. `since_outage` is the time since this leader last saw a partition
/// unavailable, as during a rolling start. Every node gets a whole grace period after that, and after
/// its maintenance.
pub fn overdue_nodes(
    state: &ClusterState,
    leading_for: Duration,
    since_outage: Option<Duration>,
) -> Vec<NodeId> {
    let Ok(seconds) = u64::try_from(state.map.policy().eject_after_s()) else { return Vec::new() };
    let grace = Duration::from_secs(seconds);
    if state.annex.is_stopping
        || leading_for < grace.min(ELECTION_DELAY)
        || since_outage.is_some_and(|time| time < grace)
    {
        return Vec::new();
    }
    let is_overdue = |node: &&NodeEntry| {
        let maintenance = state.annex.domains().maintenance.get(&node.id);
        let since = node.down_since.max(maintenance.map_or(0, |entry| entry.until));
        node.state() == NodeState::Down && state.tick.0 >= since.saturating_add(seconds)
    };
    let mut nodes: Vec<&NodeEntry> = state.map.nodes.iter().filter(is_overdue).collect();
    nodes.sort_by_key(|node| node.down_since);
    nodes.into_iter().map(NodeEntry::node_id).collect()
}
