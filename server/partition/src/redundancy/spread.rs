//! Judges how a group's blocks are spread over the failure domains.

use std::collections::{BTreeMap, BTreeSet};

use bb_cluster::{Candidate, ClusterMap, DomainId, Domains};

use super::{Assessment, Availability, Group, Need, REBUILD_URGENCIES, Reason};

/// The domains and slices of a cluster. It is empty if no node has a domain.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Topology {
    domains: Domains,
    /// A number for the slice of each node.
    slices: BTreeMap<u32, u32>,
    /// The nodes with spares, by slice and domain. A survey cannot afford to look at every device
    /// for each group.
    open: BTreeMap<u32, BTreeMap<DomainId, BTreeSet<u32>>>,
}

impl Topology {
    pub(super) fn new(map: &ClusterMap, domains: Domains, spares: &[Candidate]) -> Self {
        let mut topology = Self { domains, ..Self::default() };
        if topology.domains.is_empty() {
            return topology;
        }
        let mut numbers = BTreeMap::new();
        for node in &map.nodes {
            topology.slices.insert(node.id, *numbers.entry(&node.slice).or_insert(node.id));
        }
        for spare in spares {
            let slice = topology.open.entry(topology.slices[&spare.node]).or_default();
            slice.entry(topology.domains.of(spare.node)).or_default().insert(spare.node);
        }
        topology
    }
}

impl Group<'_> {
    /// The number of blocks in the domain of `node`, without failed ones and block `except`.
    pub fn others_beside(&self, node: u32, except: usize) -> usize {
        let others = self.members.iter().enumerate().filter(|(index, member)| {
            *index != except && member.availability != Availability::Failed
        });
        self.devices.topology.domains.count_beside(node, others.map(|(_, member)| member.node))
    }

    fn crowding(&self, index: usize) -> usize {
        self.others_beside(self.members[index].node, index)
    }

    /// Whether the domains allow a block to go to `node`. They restrict only optional moves.
    pub(super) fn domain_admits(&self, need: Need, node: u32) -> bool {
        let Topology { domains, slices, .. } = &self.devices.topology;
        let index = usize::from(need.index);
        match need.reason {
            Reason::Rebalance if self.parity > 0 && !domains.is_empty() => {
                self.others_beside(node, index) <= self.crowding(index)
            }
            Reason::Uneven => {
                self.others_beside(node, index) < self.crowding(index)
                    && slices.get(&node) == slices.get(&self.members[index].node)
            }
            _ => true,
        }
    }

    /// Whether a less crowded domain of its slice has a free node for a block.
    fn can_spread(&self, index: usize) -> bool {
        let Topology { slices, open, .. } = &self.devices.topology;
        let crowding = self.crowding(index);
        if crowding == 0 {
            return false;
        }
        let by_domain = slices.get(&self.members[index].node).and_then(|slice| open.get(slice));
        by_domain.into_iter().flat_map(BTreeMap::values).any(|nodes| {
            let free = nodes.iter().find(|node| self.others_on(**node, index) == 0);
            free.is_some_and(|node| self.others_beside(*node, index) < crowding)
        })
    }

    /// Completes an assessment. `missing` is the bitmap of the unavailable members.
    pub(super) fn assess_spread(&self, missing: u32, assessment: &mut Assessment) {
        let domains = &self.devices.topology.domains;
        if domains.is_empty() || self.parity == 0 {
            return;
        }
        let indexes = || (0..self.members.len()).filter(|index| missing & 1 << index == 0);
        let nodes = || indexes().map(|index| self.members[index].node);
        let most = nodes().map(|node| domains.count_beside(node, nodes())).max().unwrap_or(0);
        assessment.needs_a_domain = most + assessment.missing as usize > self.parity as usize;
        if most < 2 || missing != 0 || assessment.next.is_some() {
            return;
        }
        let movable = indexes().filter(|index| self.can_spread(*index));
        if let Some(index) = movable.max_by_key(|index| self.crowding(*index)) {
            let index = u8::try_from(index).unwrap_or(u8::MAX);
            assessment.next = Some(Need { index, reason: Reason::Uneven });
            assessment.urgency = REBUILD_URGENCIES + usize::from(!assessment.needs_a_domain);
        }
    }
}
