//! Per-node replica counts, projected to when all backfills in progress have finished.

use std::collections::{BTreeMap, BTreeSet};

use bb_proto::NodeId;

use crate::domains::Domains;
use crate::map::{ClusterMap, NodeEntry, PartitionEntry};

/// How suitable a node is for roles, from best to worst.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    #[default]
    Healthy,
    Draining,
    Impaired,
}

impl Condition {
    pub(super) fn of(node: &NodeEntry, impaired: &BTreeSet<NodeId>) -> Self {
        match (impaired.contains(&node.node_id()), node.draining) {
            (true, _) => Self::Impaired,
            (false, true) => Self::Draining,
            (false, false) => Self::Healthy,
        }
    }

    pub(super) fn sheds_roles(self) -> bool {
        self != Self::Healthy
    }
}

/// Counts of one node.
#[derive(Clone, Copy, Default)]
pub(super) struct NodeCounts {
    pub(super) replicas: u32,
    pub(super) primaries: u32,
    /// Backfills that the node receives, and that it sends as a primary.
    pub(super) backfills_in: u32,
    pub(super) backfills_out: u32,
    pub(super) condition: Condition,
}

/// Counts of the active nodes that hold data.
pub(super) struct Tally {
    nodes: BTreeMap<u32, NodeCounts>,
}

impl Tally {
    pub(super) fn new(map: &ClusterMap, impaired: &BTreeSet<NodeId>) -> Self {
        let empty = |condition| NodeCounts { condition, ..NodeCounts::default() };
        let nodes =
            map.data_nodes().map(|node| (node.id, empty(Condition::of(node, impaired)))).collect();
        let mut tally = Self { nodes };
        for entry in map.partitions.iter().filter(|entry| map.is_active(entry.primary)) {
            entry.all_nodes().for_each(|id| tally.add(id));
            tally.change(entry.primary, |load| load.primaries += 1);
            entry.filling.iter().for_each(|to| tally.count_backfill(entry.primary, *to));
        }
        tally
    }

    fn change(&mut self, node: u32, with: impl FnOnce(&mut NodeCounts)) {
        if let Some(load) = self.nodes.get_mut(&node) {
            with(load);
        }
    }

    fn count_backfill(&mut self, from: u32, to: u32) {
        self.change(from, |load| load.backfills_out += 1);
        self.change(to, |load| load.backfills_in += 1);
    }

    fn add(&mut self, node: u32) {
        self.change(node, |load| load.replicas += 1);
    }

    fn remove(&mut self, node: u32) {
        self.change(node, |load| load.replicas = load.replicas.saturating_sub(1));
    }

    /// Counts a new backfill.
    pub(super) fn start_backfill(&mut self, from: u32, to: u32) {
        self.add(to);
        self.count_backfill(from, to);
    }

    /// Counts a replica that will leave `node` when its replacement has been backfilled.
    pub(super) fn leaves(&mut self, node: u32) {
        self.remove(node);
    }

    pub(super) fn primary_moves(&mut self, from: u32, to: u32) {
        self.change(from, |load| load.primaries = load.primaries.saturating_sub(1));
        self.change(to, |load| load.primaries += 1);
    }

    pub(super) fn get(&self, node: u32) -> NodeCounts {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = (u32, NodeCounts)> + '_ {
        self.nodes.iter().map(|(id, load)| (*id, *load))
    }

    /// For each partition with more replicas and backfill targets than `wanted`, discounts the one
    /// in the worst condition, or else the fullest one in the most crowded domain. Returns those
    /// nodes by partition. On a tie, a backup goes before a backfill target, whose work would be
    /// lost, and the primary goes last.
    pub(super) fn project(
        &mut self,
        map: &ClusterMap,
        domains: &Domains,
        wanted: usize,
    ) -> BTreeMap<u32, u32> {
        let mut surplus = BTreeMap::new();
        for (id, entry) in map.numbered().filter(|(_, entry)| map.is_active(entry.primary)) {
            if entry.all_nodes().count() > wanted
                && let Some(node) = self.fullest(entry, domains)
            {
                self.remove(node);
                surplus.insert(id, node);
            }
        }
        surplus
    }

    fn fullest(&self, entry: &PartitionEntry, domains: &Domains) -> Option<u32> {
        let backups = entry.backups.iter().map(|id| (*id, 2));
        let filling = entry.filling.iter().map(|id| (*id, 1));
        backups
            .chain(filling)
            .chain([(entry.primary, 0)])
            .max_by_key(|(id, kind)| {
                let crowding = domains.count_beside(*id, entry.all_nodes());
                (self.get(*id).condition, crowding, self.get(*id).replicas, *kind, *id)
            })
            .map(|(id, _)| id)
    }
}
