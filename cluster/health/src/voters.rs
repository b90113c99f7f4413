//! How many more failures the Raft quorum can take.

use bb_cluster::NodeState;
use bb_cluster::voter_target;

use super::evaluate::{Health, NodeHealth};
use super::warning::Warning;

/// The voters that are up, and the number of all voters.
fn live_voters(health: &Health<'_>) -> (Vec<u32>, usize) {
    // The Raft group's own membership follows the map with a delay, and decides the quorum.
    let leader = health.nodes.iter().find(|node| Some(node.entry.id) == health.leader);
    let group = leader.and_then(|node| node.status).map(|status| &status.voters);
    let group = group.filter(|group| !group.is_empty());
    let votes = |node: &&NodeHealth<'_>| {
        group.map_or(node.entry.voter != 0, |group| group.contains(&node.entry.voter))
    };
    let live = health.nodes.iter().filter(votes).filter(|node| node.state() == "active");
    (live.map(|node| node.entry.id).collect(), group.map_or(health.voters.len(), Vec::len))
}

/// The number of voters that can fail without the loss of the majority.
pub fn spare(health: &Health<'_>) -> usize {
    let (live, all) = live_voters(health);
    live.len().saturating_sub(all / 2 + 1)
}

/// Whether the cluster has enough nodes for a spare voter. A node that has never started does not
/// count, because its start may be waiting for the caller.
pub fn can_have_spare(health: &Health<'_>) -> bool {
    let nodes = health.map.nodes.iter();
    nodes.filter(|node| matches!(node.state(), NodeState::Active | NodeState::Down)).count() >= 3
}

/// Whether the leader is going to add voters.
pub fn are_too_few(health: &Health<'_>) -> bool {
    let eligible = (health.map.nodes.iter())
        .filter(|node| node.is_active() || (node.voter != 0 && !node.has_left() && !node.damaged));
    health.voters.len() < voter_target(health.map, eligible.count())
}

/// Whether the voters are as the leader wants them, and the Raft group has followed the map.
pub fn are_settled(health: &Health<'_>) -> bool {
    let leader = health.nodes.iter().find(|node| Some(node.entry.id) == health.leader);
    let mut wanted: Vec<u64> = health.map.nodes.iter().map(|node| node.voter).collect();
    wanted.retain(|voter| *voter != 0);
    wanted.sort_unstable();
    let group = leader.and_then(|node| node.status).map(|status| &status.voters);
    let keeps_vote = health.map.nodes.iter().any(|node| node.has_left() && node.voter != 0);
    group == Some(&wanted) && !keeps_vote && !are_too_few(health)
}

/// A warning if the failure of one more voter would stop the cluster. It has already stopped if it
/// has no leader, which is reported as a problem.
pub fn warning(health: &Health<'_>) -> Option<Warning> {
    if health.leader.is_none() || spare(health) > 0 {
        return None;
    }
    let (nodes, all) = live_voters(health);
    let remedy = if nodes.len() < all {
        "start or replace the voters that are down"
    } else if are_too_few(health) || all < health.voters.len() {
        "the leader is adding voters"
    } else {
        "a spare needs three nodes, of which one may be a witness"
    };
    let message = format!(
        "the Raft quorum has no spare voter ({} of {all} up), so one more failure stops the \
         cluster; {remedy}",
        nodes.len()
    );
    Some(Warning { kind: "no_spare_voter", nodes, message })
}
