//! The planner: a pure function that computes the Raft leader's next commands. It restores missing
//! replicas first, then empties impaired and draining nodes, then spreads replicas over the
//! domains, then rebalances, then adjusts the voters. Repeated planning converges.

mod backfill;
mod balance;
mod evacuate;
mod spread;
mod tally;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bb_proto::{NodeId, PartitionId};

pub use self::voters::voter_target;
use crate::annex::Annex;
use crate::command::{Change, Command, NewReplicas, Reconfigure};
use crate::domains::Domains;
use crate::map::{ClusterMap, PartitionEntry};
use tally::{Condition, Tally};

/// The planner's input in addition to the map.
#[derive(Clone, Copy, Debug)]
pub struct PlanInput<'a> {
    /// The leader, which always remains a voter.
    pub leader: NodeId,
    /// How long the leader has seen each node in its current state. A missing entry means zero.
    pub time_in_state: &'a BTreeMap<NodeId, Duration>,
    /// Backfills that their primary has reported as complete.
    pub backfilled: &'a BTreeSet<(PartitionId, NodeId)>,
    /// Node load from 0 (idle) to 1000 (saturated). It breaks ties between nodes.
    pub load: &'a BTreeMap<NodeId, u32>,
    /// Nodes that run, but should hold no role.
    pub impaired: &'a BTreeSet<NodeId>,
    /// The failure domains.
    pub domains: &'a Domains,
}

impl PlanInput<'_> {
    fn since(&self, node: u32) -> Duration {
        self.time_in_state.get(&NodeId(node)).copied().unwrap_or_default()
    }

    /// Whether rebalancing may move roles to the node. It must be healthy, and not flapping.
    fn is_stable(&self, map: &ClusterMap, node: u32, limits: &PlanLimits) -> bool {
        map.node(NodeId(node)).is_some_and(|entry| {
            !Condition::of(entry, self.impaired).sheds_roles()
                && (entry.incarnation <= 1 || self.since(node) >= limits.stable_after)
        })
    }
}

/// Rate limits of the planner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanLimits {
    /// Maximum number of concurrent backfills that a node receives, and that it sends. Most are
    /// small, so the map updates dominate their cost. The sender limits the snapshots in memory
    /// separately.
    pub backfills_per_node: u32,
    /// Maximum number of rebalancing moves started in one round.
    pub moves_per_round: usize,
    /// A restarted node takes part in rebalancing only after it has been active for this long. A
    /// new node takes part at once, because the operator who added it is waiting.
    pub stable_after: Duration,
    /// A voter is replaced after it has been down for this long.
    pub voter_grace: Duration,
}

impl Default for PlanLimits {
    fn default() -> Self {
        Self {
            backfills_per_node: 64,
            moves_per_round: 64,
            stable_after: Duration::from_secs(30),
            voter_grace: Duration::from_secs(60),
        }
    }
}

/// The result of one planning round.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Commands to propose. None of them changes a primary.
    pub commands: Vec<Command>,
    /// Handovers to request. The primary stops serving the partition and then proposes the change
    /// itself.
    pub handovers: Vec<NewReplicas>,
}

impl Plan {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty() && self.handovers.is_empty()
    }
}

/// Plans the next steps, deterministically. The plan is empty for a fully replicated, balanced
/// cluster.
pub fn plan(map: &ClusterMap, input: &PlanInput<'_>, limits: &PlanLimits) -> Plan {
    let round = plan_round(map, input, limits);
    let mut plan = Plan { commands: Vec::new(), handovers: round.handovers };
    let changes: Vec<NewReplicas> = round
        .changes
        .into_iter()
        .map(|(partition, entry)| NewReplicas { partition, entry })
        .collect();
    let chunks = changes.chunks(CHANGES_PER_COMMAND);
    plan.commands.extend(
        chunks.map(|part| Change::Reconfigure(Reconfigure { changes: part.to_vec() }).into()),
    );
    plan.commands.extend(voters::plan_voters(map, input, limits));
    plan
}

fn plan_round<'a>(
    map: &'a ClusterMap,
    input: &'a PlanInput<'a>,
    limits: &'a PlanLimits,
) -> Round<'a> {
    let mut round = Round::new(map, input, limits);
    round.finish_backfills();
    let is_complete = round.start_backfills();
    round.relieve_impaired();
    if is_complete {
        // Move replicas only when none is missing.
        round.evacuate(Condition::Draining);
        round.spread_replicas();
        round.balance_replicas();
        round.balance_primaries();
    }
    round
}

/// Whether every served partition has its replicas where the planner will leave them. With unequal
/// domains, the nodes' counts can then still differ widely.
pub fn has_final_replicas(map: &ClusterMap, annex: &Annex) -> bool {
    let mut served = map.partitions.iter().filter(|entry| map.is_active(entry.primary));
    if served.any(|entry| !entry.filling.is_empty()) {
        return false;
    }
    let input = PlanInput {
        // The leader matters only for the choice of voters.
        leader: NodeId(0),
        time_in_state: &BTreeMap::new(),
        backfilled: &BTreeSet::new(),
        load: &BTreeMap::new(),
        impaired: &annex.impaired().map(|impairment| NodeId(impairment.node)).collect(),
        domains: &annex.domains().table(),
    };
    let limits = PlanLimits { stable_after: Duration::ZERO, ..PlanLimits::default() };
    plan_round(map, &input, &limits).changes.is_empty()
}

/// Keeps a command far below the maximum size of a log entry.
const CHANGES_PER_COMMAND: usize = 1024;

/// One planning round, which changes each partition at most once.
struct Round<'a> {
    map: &'a ClusterMap,
    input: &'a PlanInput<'a>,
    limits: &'a PlanLimits,
    /// Target number of replicas: 1+K, or the number of nodes if that is smaller.
    target_replicas: usize,
    tally: Tally,
    /// For each partition that will have a surplus replica after its backfill, the node to remove.
    surplus: BTreeMap<u32, u32>,
    changes: BTreeMap<u32, PartitionEntry>,
    handovers: Vec<NewReplicas>,
    handed: BTreeSet<u32>,
}

impl<'a> Round<'a> {
    fn new(map: &'a ClusterMap, input: &'a PlanInput<'a>, limits: &'a PlanLimits) -> Self {
        let wanted = (1 + map.backups as usize).min(map.data_nodes().count()).max(1);
        let mut tally = Tally::new(map, input.impaired);
        let surplus = tally.project(map, input.domains, wanted);
        Self {
            map,
            input,
            limits,
            target_replicas: wanted,
            tally,
            surplus,
            changes: BTreeMap::new(),
            handovers: Vec::new(),
            handed: BTreeSet::new(),
        }
    }

    /// The partitions that have an active primary and are unchanged in this round.
    fn unchanged(&self) -> impl Iterator<Item = (u32, &'a PartitionEntry)> + '_ {
        self.map.numbered().filter(|(id, entry)| {
            self.map.is_active(entry.primary)
                && !self.changes.contains_key(id)
                && !self.handed.contains(id)
        })
    }

    fn hand_over(&mut self, partition: u32, entry: &PartitionEntry, to: u32) {
        let mut next = entry.clone();
        next.backups.retain(|backup| *backup != to);
        next.backups.push(entry.primary);
        next.backups.sort_unstable();
        next.primary = to;
        self.tally.primary_moves(entry.primary, to);
        self.handed.insert(partition);
        self.handovers.push(NewReplicas { partition, entry: next });
    }
}
