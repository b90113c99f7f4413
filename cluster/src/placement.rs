//! Chooses the devices that store the blocks of a parity group.

use std::collections::BTreeMap;

use bb_proto::{DeviceId, PgId, SessionId};

use crate::domains::{DomainId, Domains};
use crate::geometry::FailureDomain;
use crate::rendezvous::mix;

/// The policy for choosing members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Placement {
    /// Rendezvous hash of the group id over the nodes, then over the node's devices. Every client
    /// computes the same result, and removing a node moves only that node's blocks.
    Deterministic,
    /// Power of two choices: each member is the less loaded of two random candidates, drawn from
    /// different nodes if possible.
    LeastLoaded,
}

/// Constraints on a placement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlacementRules {
    /// The policy for choosing members.
    pub placement: Placement,
    /// The failure domain: see [`crate::layout`].
    pub failure_domain: FailureDomain,
}

/// A device that can accept a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// The device.
    pub device: DeviceId,
    /// The node that owns the device.
    pub node: u32,
    /// Load from 0 (idle) to 1000 (saturated), or higher for an unusually slow device. The caller
    /// derives it from load reports and its own measurements.
    pub load: u32,
}

/// The places that a group's other blocks have.
#[derive(Clone, Copy, Debug)]
pub struct Occupied<'a> {
    /// The cluster's domains.
    pub table: &'a Domains,
    /// The node of each block.
    pub nodes: &'a [u32],
    /// The domain of each block. It is not used if `table` is empty.
    pub domains: &'a [DomainId],
    /// A domain with this many blocks gets no further one.
    pub per_domain_max: usize,
}

impl<'a> Occupied<'a> {
    /// Blocks on `nodes`, without regard to domains.
    pub fn on(nodes: &'a [u32]) -> Self {
        static NONE: Domains = Domains { by_node: Vec::new() };
        Self { table: &NONE, nodes, domains: &[], per_domain_max: usize::MAX }
    }

    /// Keeps the indexes in `open` whose domain has the fewest blocks, including the `chosen` ones.
    fn keep_emptiest_domains(
        &self,
        left: &[Candidate],
        chosen: &[Candidate],
        open: &mut Vec<usize>,
    ) {
        let mut used = self.domains.to_vec();
        used.extend(chosen.iter().map(|member| self.table.of(member.node)));
        let blocks = |at: &usize| {
            let domain = self.table.of(left[*at].node);
            used.iter().filter(|other| **other == domain).count()
        };
        let fewest = open.iter().map(blocks).min().unwrap_or(0);
        open.retain(|at| fewest < self.per_domain_max && blocks(at) == fewest);
    }
}

/// A random source that returns a number below its argument.
pub type RandomBelow<'a> = &'a mut dyn FnMut(u64) -> u64;

/// Chooses `count` distinct devices, each on a different node ([`FailureDomain::Nodes`]) or with as
/// few per node as possible ([`FailureDomain::Devices`]). Returns fewer if there are not enough.
pub fn choose_members(
    rules: PlacementRules,
    pg: PgId,
    candidates: &[Candidate],
    count: usize,
    random: RandomBelow<'_>,
) -> Vec<DeviceId> {
    choose_additional_members(rules, pg, candidates, Occupied::on(&[]), count, random)
}

/// Like [`choose_members`], for a group that may have blocks already. Among equally suitable nodes,
/// those in the domains with the fewest blocks compete.
pub fn choose_additional_members(
    rules: PlacementRules,
    pg: PgId,
    candidates: &[Candidate],
    occupied: Occupied<'_>,
    count: usize,
    random: RandomBelow<'_>,
) -> Vec<DeviceId> {
    let before = |node: u32| occupied.nodes.iter().filter(|other| **other == node).count();
    let mut left: Vec<Candidate> = candidates.to_vec();
    let mut chosen: Vec<Candidate> = Vec::with_capacity(count);
    while chosen.len() < count && !left.is_empty() {
        // Only the nodes that have the fewest blocks of this group so far compete.
        let taken = |c: &Candidate| {
            before(c.node) + chosen.iter().filter(|other| other.node == c.node).count()
        };
        let fewest = left.iter().map(&taken).min().unwrap_or(0);
        if fewest > 0 && rules.failure_domain == FailureDomain::Nodes {
            break;
        }
        let mut open: Vec<usize> =
            (0..left.len()).filter(|at| taken(&left[*at]) == fewest).collect();
        if !occupied.table.is_empty() {
            occupied.keep_emptiest_domains(&left, &chosen, &mut open);
            if open.is_empty() {
                break;
            }
        }
        let at = match rules.placement {
            Placement::Deterministic => highest_weight(pg, &left, &open),
            Placement::LeastLoaded => less_loaded_of_two(&left, &open, random),
        };
        chosen.push(left.swap_remove(at));
    }
    chosen.into_iter().map(|c| c.device).collect()
}

/// The `count` nodes that a session writes to if it cannot stay connected to all. Sessions spread
/// evenly, and the loss of a node replaces only that node. The domains take turns.
pub fn preferred_nodes(
    session: SessionId,
    candidates: &[Candidate],
    domains: &Domains,
    count: usize,
) -> Vec<u32> {
    let mut nodes: Vec<u32> = candidates.iter().map(|c| c.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes.sort_by_cached_key(|node| rendezvous_weight(mix(session.0), FOR_NODE, *node));
    if !domains.is_empty() {
        let mut seen: BTreeMap<DomainId, usize> = BTreeMap::new();
        let mut turns: BTreeMap<usize, Vec<u32>> = BTreeMap::new();
        for node in nodes {
            let turn = seen.entry(domains.of(node)).or_default();
            turns.entry(*turn).or_default().push(node);
            *turn += 1;
        }
        nodes = turns.into_values().flatten().collect();
    }
    nodes.truncate(count);
    nodes
}

fn highest_weight(pg: PgId, left: &[Candidate], open: &[usize]) -> usize {
    let group = digest(pg);
    let weight = |c: &Candidate| (rendezvous_weight(group, FOR_NODE, c.node), c.node);
    let device = |c: &Candidate| (rendezvous_weight(group, FOR_DEVICE, c.device.0), c.device);
    let best = open.iter().copied().max_by_key(|at| (weight(&left[*at]), device(&left[*at])));
    best.unwrap_or(open[0])
}

fn less_loaded_of_two(left: &[Candidate], open: &[usize], random: RandomBelow<'_>) -> usize {
    let mut draw = |bound: usize| usize::try_from(random(bound as u64)).unwrap_or(0) % bound;
    let first = draw(open.len());
    if open.len() == 1 {
        return open[first];
    }
    // Draw two distinct devices, or a loaded device could win against itself. Prefer two distinct
    // nodes, because all devices of a slow server are slow together.
    let other_node = |at: &usize| left[open[*at]].node != left[open[first]].node;
    let others = || (0..open.len()).filter(other_node);
    let any = (first + 1) % open.len();
    let second = match others().count() {
        0 => (any + draw(open.len() - 1)) % open.len(),
        count => others().nth(draw(count)).unwrap_or(any),
    };
    let (a, b) = (open[first], open[second]);
    if left[b].load < left[a].load { b } else { a }
}

const FOR_NODE: u64 = 0x9E37_79B9_7F4A_7C15;
const FOR_DEVICE: u64 = 0xC2B2_AE3D_27D4_EB4F;

fn digest(pg: PgId) -> u64 {
    let id = u64::from(pg.sequence) << 32 | u64::from(pg.home.0);
    mix(mix(mix(pg.session.0) ^ pg.slot.0.rotate_left(17)) ^ id)
}

/// Weight of a node or device for a group.
fn rendezvous_weight(group: u64, purpose: u64, number: u32) -> u64 {
    mix(group ^ mix(u64::from(number).wrapping_add(purpose)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bb_proto::{PartitionId, SessionId, Tick};

    fn pg(sequence: u32) -> PgId {
        PgId { slot: Tick(5), session: SessionId(6), sequence, home: PartitionId(1) }
    }

    const fn rules(placement: Placement, apart: FailureDomain) -> PlacementRules {
        PlacementRules { placement, failure_domain: apart }
    }

    fn candidates(nodes: u32, per_node: u32) -> Vec<Candidate> {
        (0..nodes * per_node)
            .map(|i| Candidate { device: DeviceId(i), node: i % nodes, load: 0 })
            .collect()
    }

    #[test]
    fn preferred_nodes_are_even_and_survive_the_loss_of_one() {
        let (all, mut sessions) = (candidates(110, 2), [0_u32; 110]);
        for session in (0..2_200).map(SessionId) {
            let nodes = preferred_nodes(session, &all, &Domains::default(), 20);
            nodes.iter().for_each(|node| sessions[*node as usize] += 1);
            let rest: Vec<Candidate> = all.iter().copied().filter(|c| c.node != nodes[0]).collect();
            assert_eq!(preferred_nodes(session, &rest, &Domains::default(), 19), nodes[1..]);
        }
        assert!(sessions.iter().all(|count| (320..480).contains(count)), "{sessions:?}");
    }

    #[test]
    fn node_failure_domain_puts_one_block_per_node() {
        let all = candidates(4, 3);
        for sequence in 0..200 {
            for placement in [Placement::Deterministic, Placement::LeastLoaded] {
                let mut state = u64::from(sequence);
                let mut random = |bound: u64| {
                    state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    (state >> 33) % bound
                };
                let rules = rules(placement, FailureDomain::Nodes);
                let got = choose_members(rules, pg(sequence), &all, 5, &mut random);
                let mut nodes: Vec<u32> = got.iter().map(|d| d.0 % 4).collect();
                nodes.sort_unstable();
                assert_eq!(nodes, [0, 1, 2, 3]);
            }
        }
    }

    #[test]
    fn deterministic_placement_is_even_and_reproducible() {
        let all = candidates(1, 8);
        let mut hits = [0_u32; 8];
        for sequence in 0..8_000 {
            let mut never = |_| 0;
            let rules = rules(Placement::Deterministic, FailureDomain::Devices);
            let got = choose_members(rules, pg(sequence), &all, 3, &mut never);
            let again = choose_members(rules, pg(sequence), &all, 3, &mut never);
            assert_eq!(got, again);
            assert_eq!(got.len(), 3);
            got.iter().for_each(|d| hits[d.0 as usize] += 1);
        }
        assert!(hits.iter().all(|h| (2_700..3_300).contains(h)), "{hits:?}");
    }

    #[test]
    fn loaded_node_is_avoided_while_others_suffice() {
        // Two devices on each of four nodes; both of the last are slow.
        let mut all = candidates(4, 2);
        all.iter_mut().filter(|c| c.node == 3).for_each(|c| c.load = 900);
        let mut state = 7_u64;
        let mut random = |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % bound
        };
        let rules = rules(Placement::LeastLoaded, FailureDomain::Nodes);
        for sequence in 0..1_000 {
            let got = choose_members(rules, pg(sequence), &all, 3, &mut random);
            let mut nodes: Vec<u32> = got.iter().map(|d| d.0 % 4).collect();
            nodes.sort_unstable();
            assert_eq!(nodes, [0, 1, 2]);
        }
        let all_of_them = choose_members(rules, pg(0), &all, 4, &mut random);
        assert_eq!(all_of_them.len(), 4, "a slow one is better than none");
    }

    #[test]
    fn loaded_device_is_avoided_and_few_candidates_do_not_panic() {
        let mut all = candidates(1, 4);
        all[0].load = 900;
        let mut turn = 0;
        let mut random = |bound| {
            turn += 1;
            turn % bound
        };
        let rules = rules(Placement::LeastLoaded, FailureDomain::Devices);
        for _ in 0..20 {
            let first = choose_members(rules, pg(1), &all, 1, &mut random);
            assert_ne!(first, [DeviceId(0)]);
        }
        assert_eq!(choose_members(rules, pg(1), &all, 9, &mut random).len(), 4);
    }
}
