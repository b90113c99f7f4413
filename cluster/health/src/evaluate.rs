//! Derives the health of a cluster from its map and its nodes' status replies.

use std::collections::{BTreeMap, BTreeSet};

use bb_cluster::{
    Annex, ClusterMap, DeviceEntry, DeviceState, FailureDomain, ImpairmentCause, NodeEntry,
    NodeState, PartitionEntry, Redundancy, StartProgress, candidates, layout_over, redundancy,
};
use bb_proto::NodeId;
use bb_proto::connections::ConnectionStatus;
use bb_proto::meta::{ByteCounts, NodeStatus};
use bb_proto::needs::PinnedSpace;
use bb_proto::rebalance::RebalanceStatus;
use bb_proto::stranded::StrandedTotals;

use super::problem::Problem;
use super::rebuild::Rebuild;

/// The overall state of a cluster. It determines the exit status of `bbadm cluster status`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum HealthState {
    /// All data and metadata are fully redundant, and every node is active and reachable.
    Healthy,
    /// Everything is served, but redundancy is reduced or a node is missing.
    Degraded,
    /// Some data or metadata cannot be served.
    Unavailable,
}

impl HealthState {
    /// The exit status. 1 and 2 are reserved for failures of the command itself.
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Healthy => 0,
            Self::Degraded => 3,
            Self::Unavailable => 4,
        }
    }

    /// The name in text output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

/// A node in the cluster map, with its status reply.
pub struct NodeHealth<'a> {
    /// The node's entry in the map.
    pub entry: &'a NodeEntry,
    /// The node's reply, if it sent one.
    pub status: Option<&'a NodeStatus>,
    /// Why the node did not reply. Empty if it replied or was not queried. This is a JSON value.
    pub error: String,
    /// Partitions of which the node is the primary, according to the map.
    pub primaries: u32,
    /// Partitions of which the node is the primary or a backup, according to the map.
    pub replicas: u32,
    /// Replicas that are being backfilled on the node, according to the map.
    pub backfilling: u32,
    /// The cause of the node's impairment, after [`Health::add_annex`].
    pub impairment: Option<ImpairmentCause>,
}

impl NodeHealth<'_> {
    /// The node's state, in both text and JSON output.
    pub fn state(&self) -> &'static str {
        let state = NodeState::try_from(self.entry.state).unwrap_or(NodeState::Down);
        match (state, self.status) {
            (NodeState::Left, _) => "left",
            (NodeState::Down, _) if self.entry.damaged => "damaged",
            (NodeState::Down, Some(_)) => "restarting",
            (NodeState::Down, None) => "down",
            (NodeState::Joining, _) => "joining",
            (NodeState::Active, None) => "unreachable",
            (NodeState::Active, Some(status)) if !status.has_joined && !status.has_lease => {
                "restarting"
            }
            (NodeState::Active, Some(status)) if !status.has_lease => "no lease",
            (NodeState::Active, Some(_)) => "active",
        }
    }

    /// The progress of the server at the node's address, if it is starting.
    pub fn starting(&self) -> Option<StartProgress> {
        StartProgress::from_refusal(&self.error)
    }

    /// The node's state in text output. JSON has separate keys for draining and starting.
    pub fn state_text(&self) -> &'static str {
        match self.state() {
            "active" if self.entry.draining => "draining",
            "active" if self.impairment.is_some() => "impaired",
            "restarting" if self.impairment == Some(ImpairmentCause::Link) => "excluded",
            "down" | "unreachable" if self.starting().is_some() => "restarting",
            state => state,
        }
    }

    /// The partitions that the node does not serve, although it is their active primary in the map.
    pub(crate) fn waiting_partitions(&self) -> u32 {
        let serving = self.status.filter(|status| status.has_lease);
        let served = serving.map_or(0, |status| status.replicas.serving);
        if self.entry.is_active() { self.primaries.saturating_sub(served) } else { 0 }
    }

    fn is_healthy(&self) -> bool {
        matches!(self.state(), "active" | "left")
    }

    /// The node's role in the Raft group, in both text and JSON output.
    pub fn role(&self, leader: Option<u32>) -> &'static str {
        match (leader == Some(self.entry.id), self.entry.voter != 0, self.entry.witness) {
            (true, _, true) => "leader, witness",
            (true, _, false) => "leader",
            (false, true, true) => "witness",
            (false, true, false) => "voter",
            (false, false, _) => "-",
        }
    }
}

/// How the blocks of a new parity group are distributed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Spread {
    /// There is no parity.
    Unprotected,
    /// One block per node.
    OverNodes,
    /// One block per node, with only this many data blocks because there are too few nodes.
    OverFewNodes(u32),
    /// One block per device. There are too few nodes to survive a node failure.
    OverDevices,
    /// There are too few devices to write anything.
    Nowhere,
}

/// Counts of parity groups with reduced redundancy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Groups {
    /// Groups with at least one missing block.
    pub degraded: u64,
    /// Degraded groups that are missing more blocks than they have parity blocks.
    pub unreadable: u64,
    /// Groups with two blocks on one node.
    pub colocated: u64,
}

impl Groups {
    const fn with(self, status: &NodeStatus) -> Self {
        Self {
            degraded: self.degraded + status.degraded_groups,
            unreadable: self.unreadable + status.unreadable_groups,
            colocated: self.colocated + status.crowded_groups,
        }
    }
}

/// Everything that `bbadm cluster status` reports.
pub struct Health<'a> {
    /// The cluster map.
    pub map: &'a ClusterMap,
    /// The nodes, in map order.
    pub nodes: Vec<NodeHealth<'a>>,
    /// Replica counts of the partitions.
    pub redundancy: Redundancy,
    /// The distribution of new parity groups.
    pub spread: Spread,
    /// The Raft leader, according to the voters that replied.
    pub leader: Option<u32>,
    /// That leader's Raft term.
    pub term: u64,
    /// The Raft voters, according to the map.
    pub voters: Vec<u32>,
    /// The highest tick that any node reported.
    pub tick: u64,
    /// Bytes by state, summed over the partitions that are served.
    pub bytes: ByteCounts,
    /// Parity group counts, summed over the partitions that are served.
    pub groups: Groups,
    /// The state of the rebuild.
    pub rebuild: Rebuild,
    /// Stranded files, summed over the partitions that are served.
    pub stranded: StrandedTotals,
    /// The connections of each node. They need a request of their own, so the caller adds them.
    pub connections: BTreeMap<u32, ConnectionStatus>,
    /// The space of pinned files, which the caller adds if [`crate::pins::are_wanted`].
    pub pinned: PinnedSpace,
    /// The state of the rebalance, which the caller adds too.
    pub rebalance: Option<RebalanceStatus>,
    /// The annex of the map, after [`Health::add_annex`].
    pub annex: Annex,
    /// The problems found, most severe first.
    pub problems: Vec<Problem>,
}

impl Health<'_> {
    /// The names in write-back trees that differ on the backing file system.
    pub fn unpublished_names(&self) -> u64 {
        self.nodes
            .iter()
            .flat_map(|node| node.status)
            .map(|status| status.unpublished_names())
            .sum()
    }

    /// The state that the most severe problem implies.
    pub fn state(&self) -> HealthState {
        self.problems.iter().map(Problem::severity).max().unwrap_or(HealthState::Healthy)
    }

    /// Whether the rebuild only has to empty draining devices, which costs no redundancy.
    pub fn only_drains(&self) -> bool {
        let mut active = self.map.devices.iter().filter(|d| d.state() == DeviceState::Active);
        self.groups == Groups::default() && active.any(|device| self.map.is_draining(device))
    }
}

/// The [`NodeHealth::error`] of a node to which connecting failed for this `cause`.
pub fn connection_error(cause: Option<&str>) -> String {
    let progress = cause.and_then(StartProgress::from_refusal);
    progress.map_or_else(|| "no connection".to_owned(), StartProgress::refusal)
}

/// Evaluates one poll of the cluster. `reply_of` returns a node's status, or why it sent none. That
/// text is empty for a node that was not queried.
pub fn evaluate<'a>(
    map: &'a ClusterMap,
    reply_of: impl Fn(NodeId) -> Result<&'a NodeStatus, String>,
) -> Health<'a> {
    let nodes = map.nodes.iter().map(|entry| node(map, entry, reply_of(NodeId(entry.id))));
    let nodes: Vec<NodeHealth<'_>> = nodes.collect();
    let (leader, term) = leader(&nodes);
    let replies = || nodes.iter().filter_map(|node| node.status);
    let mut health = Health {
        map,
        redundancy: redundancy(map),
        spread: spread(map),
        leader,
        term,
        voters: map.nodes.iter().filter(|node| node.voter != 0).map(|node| node.id).collect(),
        tick: replies().map(|status| status.tick).max().unwrap_or(0),
        bytes: replies().fold(ByteCounts::default(), |all, status| all.plus(&status.bytes)),
        groups: replies().fold(Groups::default(), Groups::with),
        rebuild: Rebuild::of(map, &replies().collect::<Vec<_>>()),
        stranded: replies().fold(StrandedTotals::default(), |all, status| StrandedTotals {
            files: all.files + status.stranded.files,
            bytes: all.bytes + status.stranded.bytes,
        }),
        connections: BTreeMap::new(),
        pinned: PinnedSpace::default(),
        rebalance: None,
        annex: Annex::default(),
        problems: Vec::new(),
        nodes,
    };
    let mut problems = Vec::new();
    check_partitions(&health, &mut problems);
    check_nodes(&health, &mut problems);
    check_losses(&health, &mut problems);
    if let StrandedTotals { files: files @ 1.., bytes } = health.stranded {
        problems.push(Problem::FilesStranded { files, bytes });
    }
    check_rebuild(&health, &mut problems);
    check_groups(&health, &mut problems);
    check_spread(&health, &mut problems);
    if !crate::space::obstacles(&health, None).is_empty() {
        problems.push(Problem::SpaceExhausted);
    }
    if !health.rebuild.is_current && problems.iter().all(|p| p.severity() == HealthState::Healthy) {
        problems.push(Problem::Counting);
    }
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity()));
    health.problems = problems;
    health
}

fn node<'a>(
    map: &ClusterMap,
    entry: &'a NodeEntry,
    reply: Result<&'a NodeStatus, String>,
) -> NodeHealth<'a> {
    let count = |has: &dyn Fn(&PartitionEntry) -> bool| {
        let all = map.partitions.iter().filter(|partition| has(partition)).count();
        u32::try_from(all).unwrap_or(u32::MAX)
    };
    NodeHealth {
        entry,
        status: reply.as_ref().ok().copied(),
        error: reply.err().unwrap_or_default(),
        impairment: None,
        primaries: count(&|partition| partition.primary == entry.id),
        replicas: count(&|partition| partition.replicas().any(|member| member == entry.id)),
        backfilling: count(&|partition| partition.filling.contains(&entry.id)),
    }
}

/// Returns the leader and its term. Voters can disagree briefly; the highest term wins.
fn leader(nodes: &[NodeHealth<'_>]) -> (Option<u32>, u64) {
    let reports = nodes.iter().filter_map(|node| node.status).filter(|status| status.leader != 0);
    let newest = reports.max_by_key(|status| (status.term, status.leader == status.node));
    newest.map_or((None, 0), |status| (Some(status.leader), status.term))
}

fn spread(map: &ClusterMap) -> Spread {
    let small = |count: u32| u8::try_from(count).unwrap_or(u8::MAX);
    match layout_over(small(map.data), small(map.parity), &candidates(map, None, |_| 0)) {
        None => Spread::Nowhere,
        Some(_) if map.parity == 0 => Spread::Unprotected,
        Some(layout) if layout.apart == FailureDomain::Devices => Spread::OverDevices,
        Some(layout) if u32::from(layout.data) < map.data => {
            Spread::OverFewNodes(layout.data.into())
        }
        Some(_) => Spread::OverNodes,
    }
}

fn check_partitions(health: &Health<'_>, problems: &mut Vec<Problem>) {
    let Redundancy { wanted, possible, reduced, down, lost, filling, given_up, .. } =
        health.redundancy;
    if lost > 0 {
        problems.push(Problem::PartitionsLost(lost));
    }
    if down > lost {
        problems.push(Problem::PartitionsDown(down - lost));
    }
    let waiting: u32 = health.nodes.iter().map(NodeHealth::waiting_partitions).sum();
    if waiting > 0 {
        problems.push(Problem::PartitionsWaiting(waiting));
    }
    if health.leader.is_none() {
        problems.push(Problem::NoLeader);
    }
    if reduced > 0 {
        problems.push(Problem::PartitionsDegraded {
            count: reduced,
            replicas: possible,
            backfilling: filling,
        });
    }
    if possible < wanted {
        problems.push(Problem::TooFewNodesForReplicas { wanted, possible });
    }
    if given_up > 0 {
        problems.push(Problem::PartitionsAbandoned(given_up));
    }
    if health.bytes.unknown > 0 {
        problems.push(Problem::RangesUnknown(health.bytes.unknown));
    }
}

fn check_nodes(health: &Health<'_>, problems: &mut Vec<Problem>) {
    for node in health.nodes.iter().filter(|node| !node.is_healthy()) {
        problems.push(Problem::NodeInactive {
            node: node.entry.id,
            state: node.state(),
            error: node.error.clone(),
        });
    }
    for status in health.nodes.iter().filter_map(|node| node.status) {
        let node = status.node;
        if status.is_checking_blocks() {
            problems.push(Problem::CheckingBlocks(node));
        }
        if !status.bfs_problem.is_empty() {
            problems.push(Problem::Bfs { node, error: status.bfs_problem.clone() });
        }
        let devices = status.devices.iter().map(|d| (format!("device {}", d.device), d.health));
        for (device, smart) in devices.chain([("commit log".to_owned(), status.log_health)]) {
            if let Some(smart) = smart.filter(|smart| smart.critical_warning != 0) {
                let warnings = super::smart::warnings(&smart).join(", ");
                problems.push(Problem::Smart { node, device, warnings });
            }
        }
    }
    let stopped = stopped_devices(health.map, health.nodes.iter().filter_map(|node| node.status));
    if !stopped.is_empty() {
        problems.push(Problem::DevicesStopped(device_list(&stopped)));
        let map = health.map;
        let failed = map.devices.iter().filter(|device| device.state() == DeviceState::Failed);
        let down = map.nodes.iter().filter(|node| node.state() == NodeState::Down && !node.witness);
        let mut nodes: BTreeSet<u32> = stopped.iter().map(|device| device.node).collect();
        if health.groups.degraded > 0 {
            nodes.extend(failed.map(|device| device.node).chain(down.map(|node| node.id)));
        }
        if nodes.len() > map.parity as usize && health.bytes.groups > 0 {
            problems.push(Problem::TooManyStopped);
        }
    }
}

/// The devices that report a problem, although they are active in the map.
pub fn stopped_devices<'m, 's>(
    map: &'m ClusterMap,
    nodes: impl IntoIterator<Item = &'s NodeStatus>,
) -> Vec<&'m DeviceEntry> {
    nodes
        .into_iter()
        .flat_map(|status| &status.devices)
        .filter(|device| !device.problem.is_empty())
        .filter_map(|device| map.device(bb_proto::DeviceId(device.device)))
        .filter(|entry| entry.state() == DeviceState::Active)
        .collect()
}

/// The failed devices that still belong to a node of the cluster.
pub fn failed_devices(map: &ClusterMap) -> Vec<&DeviceEntry> {
    let is_member = |id| map.node(NodeId(id)).is_some_and(|node| !node.has_left());
    let has_failed = |d: &&DeviceEntry| d.state() == DeviceState::Failed && !d.retired;
    map.devices.iter().filter(has_failed).filter(|d| is_member(d.node)).collect()
}

/// Names devices with their nodes.
pub fn device_list(devices: &[&DeviceEntry]) -> String {
    let names: Vec<_> = devices.iter().map(|d| format!("{} (node {})", d.id, d.node)).collect();
    names.join(", ")
}

/// Failed devices and ejected nodes are problems only until their blocks are rebuilt.
fn check_losses(health: &Health<'_>, problems: &mut Vec<Problem>) {
    if health.groups.degraded == 0 || !health.rebuild.is_unfinished() {
        return;
    }
    let failed = failed_devices(health.map);
    if !failed.is_empty() {
        problems.push(Problem::DevicesFailed(device_list(&failed)));
    }
    // A node that was withdrawn before its first start never held anything.
    let removed = health.map.nodes.iter().filter(|node| node.has_left() && node.incarnation > 0);
    let all: Vec<String> = removed.map(|node| node.id.to_string()).collect();
    if !all.is_empty() {
        problems.push(Problem::NodesRemoved(all.join(", ")));
    }
}

fn check_rebuild(health: &Health<'_>, problems: &mut Vec<Problem>) {
    let counts = &health.rebuild.counts;
    let mut report = |count, problem: fn(u64) -> Problem| {
        problems.extend((count > 0).then(|| problem(count)));
    };
    report(counts.lost_groups, Problem::GroupsLost);
    report(counts.corrupt_blocks, Problem::BlocksCorrupt);
    if !health.only_drains() {
        report(counts.unplaceable_groups, Problem::GroupsUnplaceable);
        report(counts.no_space_blocks, Problem::RebuildWithoutSpace);
    }
}

/// The counts come from the primaries of the home partitions and can be a few seconds old.
fn check_groups(health: &Health<'_>, problems: &mut Vec<Problem>) {
    let Groups { degraded, unreadable, colocated: crowded } = health.groups;
    if unreadable > 0 {
        problems.push(Problem::GroupsUnreadable(unreadable));
    }
    if degraded > unreadable {
        problems.push(Problem::GroupsDegraded(degraded - unreadable));
    }
    if crowded > 0 {
        problems.push(Problem::GroupsColocated(crowded));
    }
}

fn check_spread(health: &Health<'_>, problems: &mut Vec<Problem>) {
    let (data, parity) = (health.map.data, health.map.parity);
    match health.spread {
        Spread::Unprotected | Spread::OverNodes | Spread::OverFewNodes(_) => {}
        Spread::OverDevices => problems.push(Problem::TooFewNodesForParity { data, parity }),
        Spread::Nowhere => problems.push(Problem::TooFewDevices { needed: parity + 1 }),
    }
}

/// Describes the block distribution for text output.
pub fn spread_text(health: &Health<'_>) -> String {
    match health.spread {
        Spread::Unprotected => "no parity, so a device failure loses data".to_owned(),
        Spread::OverNodes => "one block per node".to_owned(),
        Spread::OverFewNodes(data) => {
            format!("one block per node, reduced to {data}+{} (too few nodes)", health.map.parity)
        }
        Spread::OverDevices => "one block per device (too few nodes)".to_owned(),
        Spread::Nowhere => "not writable (too few devices)".to_owned(),
    }
}
