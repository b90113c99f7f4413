//! Chooses the voters: 2K+1 nodes, but at least three and at most seven, if there are enough.

use super::tally::Condition;
use super::{PlanInput, PlanLimits};
use crate::command::{Change, Command, VoterChange, Voters};
use crate::domains::Domains;
use crate::map::{ClusterMap, NodeEntry};

/// The worst rank of a node that may be preferred to a better one for its domain.
const RANK_HEALTHY_MAX: u32 = 4;

/// Returns the number of voters for `eligible` nodes. An even number tolerates no more failures
/// than the odd number below it. With two nodes both vote, because neither can tell alone what the
/// other did.
pub fn voter_target(map: &ClusterMap, eligible: usize) -> usize {
    let wanted = (2 * map.backups as usize + 1).clamp(3, 7).min(eligible);
    if wanted > 2 && wanted.is_multiple_of(2) { wanted - 1 } else { wanted }
}

/// Returns the next change of voters, if one is due. A voter that is down stays until its grace
/// period has ended and another node can replace it. A draining or impaired voter stays until one
/// can.
pub(super) fn plan_voters(
    map: &ClusterMap,
    known: &PlanInput<'_>,
    limits: &PlanLimits,
) -> Option<Command> {
    let sheds_roles = |n: &NodeEntry| Condition::of(n, known.impaired).sheds_roles();
    let rank = |n: &NodeEntry| match (n.is_active(), n.voter != 0) {
        (true, true) if n.id == known.leader.0 => Some(0),
        (true, true) if sheds_roles(n) => Some(5),
        (true, false) if sheds_roles(n) => Some(6),
        (true, true) => Some(1),
        (false, true) if n.has_left() || n.damaged => None,
        (false, true) if known.since(n.id) < limits.voter_grace => Some(2),
        // Prefer a witness, whose only purpose is to vote.
        (true, false) => Some(if n.witness { 3 } else { 4 }),
        (false, true) => Some(7),
        (false, false) => None,
    };
    let mut eligible: Vec<(u32, &NodeEntry)> =
        map.nodes.iter().filter_map(|n| Some((rank(n)?, n))).collect();
    eligible.sort_by_key(|(rank, n)| (*rank, n.id));
    let target = voter_target(map, eligible.len());
    let healthy = eligible.partition_point(|(rank, _)| *rank <= RANK_HEALTHY_MAX);
    spread(&mut eligible[..healthy], known.domains, target);
    let dismissed = eligible.split_off(target);
    // Raft messages no longer reach a voter that the map has dropped. The voters that stay must
    // therefore be a majority of the present ones, and the others go in a later round.
    let is_live_voter = |(_, n): &(u32, &NodeEntry)| n.voter != 0 && n.is_active();
    let needed = map.nodes.iter().filter(|n| n.voter != 0).count() / 2 + 1;
    let missing = needed.saturating_sub(eligible.iter().filter(|n| is_live_voter(n)).count());
    for kept in dismissed.into_iter().filter(is_live_voter).take(missing) {
        match eligible.iter().rposition(|(_, n)| n.voter == 0) {
            Some(newcomer) => eligible[newcomer] = kept,
            None => eligible.push(kept),
        }
    }
    let chosen = |n: &NodeEntry| eligible.iter().any(|(_, other)| other.id == n.id);
    // Do not propose a command that would be rejected.
    let majority = |votes: &dyn Fn(&NodeEntry) -> bool| {
        let all = map.nodes.iter().filter(|n| votes(n)).count();
        2 * map.nodes.iter().filter(|n| votes(n) && n.is_active()).count() > all
    };
    if !majority(&chosen) || !majority(&|n| n.voter != 0) {
        return None;
    }
    let voters: Vec<VoterChange> = map
        .nodes
        .iter()
        .filter(|n| chosen(n) != (n.voter != 0))
        .map(|n| VoterChange { node: n.id, seen: n.voter, votes: chosen(n) })
        .collect();
    (!voters.is_empty()).then(|| Change::Voters(Voters { voters }).into())
}

/// Gives each of the first `count` places to the best node in a domain with the fewest places.
fn spread(ranked: &mut [(u32, &NodeEntry)], domains: &Domains, count: usize) {
    for place in 0..count {
        let crowding = |at: &usize| {
            domains.count_beside(ranked[*at].1.id, ranked[..place].iter().map(|(_, node)| node.id))
        };
        if let Some(best) = (place..ranked.len()).min_by_key(crowding) {
            ranked[place..=best].rotate_right(1);
        }
    }
}
