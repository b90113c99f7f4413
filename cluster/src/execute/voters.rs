//! The `Voters` command. It sets the target voters in the map, and the Raft group's own membership
//! then follows.

use std::collections::BTreeMap;

use bb_proto::NodeId;

use super::{Effect, Outcome};
use crate::command::{VoterChange, Voters};
use crate::map::{ClusterMap, NodeEntry};

fn is_majority(
    map: &ClusterMap,
    votes: impl Fn(&NodeEntry) -> bool,
    is_alive: impl Fn(&NodeEntry) -> bool,
) -> bool {
    let voting: Vec<&NodeEntry> = map.nodes.iter().filter(|n| votes(n)).collect();
    let living = voting.iter().filter(|n| is_alive(n)).count();
    2 * living > voting.len()
}

/// Applies all changes or none. The command is rejected unless both the old and the new voters have
/// an active majority, which also guarantees one at every intermediate step.
pub(super) fn voters(map: &mut ClusterMap, wanted: &Voters) -> Outcome {
    let changes: BTreeMap<u32, &VoterChange> = wanted.voters.iter().map(|v| (v.node, v)).collect();
    if changes.len() != wanted.voters.len() {
        return Err("a node is listed twice".into());
    }
    for voter in &wanted.voters {
        let node = map.node(NodeId(voter.node)).ok_or("a node is not in the map")?;
        if node.voter != voter.seen {
            return Err(format!("node {} has voter id {}", node.id, node.voter));
        }
        if voter.votes && voter.seen == 0 && !node.is_active() {
            return Err(format!("node {} is not active", node.id));
        }
    }
    let will_vote = |n: &NodeEntry| changes.get(&n.id).map_or(n.voter != 0, |v| v.votes);
    let alive = NodeEntry::is_active;
    if !is_majority(map, will_vote, alive) || !is_majority(map, |n| n.voter != 0, alive) {
        return Err("the voters would lose quorum".into());
    }
    let mut changed = false;
    for voter in changes.values() {
        let number = match (voter.votes, voter.seen) {
            (true, 0) => map.next_voter,
            (true, seen) => seen,
            (false, _) => 0,
        };
        changed |= number != voter.seen;
        if number == map.next_voter {
            map.next_voter += 1;
        }
        if let Some(node) = map.node_mut(voter.node) {
            node.voter = number;
        }
    }
    Ok(if changed { Effect::Changed } else { Effect::Unchanged })
}
