//! Failure domains: sets of nodes that can fail together, such as racks. A node without a named
//! domain is a domain of its own.

mod record;

use std::collections::{BTreeMap, BTreeSet};

pub use self::record::{DomainRecord, Maintenance, SetDomain, StopDomain, parse_domain};
use crate::map::ClusterMap;

/// Identifies a domain by its lowest node id. It is valid only within one [`Domains`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DomainId(u32);

/// The domain of each node, in the form that placement uses and clients receive.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Domains {
    /// The [`DomainId`] of each node id, up to the last node with a named domain.
    pub by_node: Vec<u32>,
}

impl Domains {
    /// Whether no node has a named domain.
    pub const fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }

    /// The domain of `node`.
    pub fn of(&self, node: u32) -> DomainId {
        DomainId(self.by_node.get(node as usize).copied().unwrap_or(node))
    }

    /// How many of `nodes` are in the domain of `node`.
    pub fn count_beside(&self, node: u32, nodes: impl IntoIterator<Item = u32>) -> usize {
        let domain = self.of(node);
        nodes.into_iter().filter(|other| self.of(*other) == domain).count()
    }

    /// How many of `nodes` each domain has.
    pub fn sizes(&self, nodes: impl IntoIterator<Item = u32>) -> BTreeMap<DomainId, usize> {
        let mut sizes = BTreeMap::new();
        for node in nodes {
            *sizes.entry(self.of(node)).or_default() += 1;
        }
        sizes
    }

    /// The most that one domain gets if `width` of `nodes` are chosen as evenly as possible.
    pub fn even_share(&self, nodes: &BTreeSet<u32>, width: usize) -> usize {
        let sizes = self.sizes(nodes.iter().copied());
        let suffices =
            |share: &usize| sizes.values().map(|size| size.min(share)).sum::<usize>() >= width;
        (1..width).find(suffices).unwrap_or(width)
    }

    /// The number of failures that explain the loss of `nodes`, if at most one is a domain's.
    pub(crate) fn failures(&self, map: &ClusterMap, nodes: &BTreeSet<u32>) -> usize {
        let largest = self.sizes(nodes.iter().copied()).into_values().max().unwrap_or(1);
        let members = map.nodes.iter().filter(|node| !node.has_left()).map(|node| node.id);
        // A domain that contains the whole cluster cannot have failed.
        if largest == 1 || self.sizes(members).len() == 1 {
            return nodes.len();
        }
        nodes.len() - largest + 1
    }
}

impl ClusterMap {
    /// The number of partitions whose replicas are all on `nodes`.
    pub fn partitions_within(&self, nodes: &[u32]) -> usize {
        let partitions = self.partitions.iter();
        partitions.filter(|entry| entry.replicas().all(|node| nodes.contains(&node))).count()
    }

    /// Whether a majority of the voters is active without `nodes`.
    pub fn has_majority_without(&self, nodes: &[u32]) -> bool {
        let voters = || self.nodes.iter().filter(|node| node.voter != 0);
        let remaining = voters().filter(|node| node.is_active() && !nodes.contains(&node.id));
        2 * remaining.count() > voters().count()
    }
}
