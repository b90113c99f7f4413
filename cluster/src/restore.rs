//! Computes the map from which a cluster continues after it has lost its Raft majority.
//!
//! The lost voters may have committed changes that no survivor has seen. A restore therefore starts
//! a new *generation*: epochs, ticks, configuration numbers, terms and voter ids all continue from
//! the next multiple of [`GENERATION_STRIDE`], above any that the old group can have used.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bb_proto::quorum::{QuorumSurvey, RestorePlan};
use bb_proto::{NodeId, PartitionId, Tick};
use prost::Message;

use crate::annex::Annex;
use crate::check;
use crate::command::CommandResult;
use crate::event::{Event, EventKind, EventLog};
use crate::execute::Consequences;
use crate::failover::fail_over;
use crate::map::{ClusterMap, MapError, NodeEntry, NodeState, PartitionEntry};
use crate::state::ClusterState;

/// The distance between the first numbers of two generations. It is 317 years of ticks.
pub const GENERATION_STRIDE: u64 = 10_000_000_000;
/// Node ids that a restore skips, because a join that no survivor saw may have taken them.
const NODE_IDS_SKIPPED: u32 = 100;
/// Device ids that a restore skips for the same reason.
const DEVICE_IDS_SKIPPED: u32 = 10_000;

impl ClusterMap {
    /// The number of restores that the cluster has had.
    pub const fn generation(&self) -> u64 {
        self.epoch / GENERATION_STRIDE
    }

    /// The first epoch, tick, term and voter id of this map's generation, or 0 before any restore.
    pub const fn generation_start(&self) -> u64 {
        self.generation() * GENERATION_STRIDE
    }
}

/// Why a restore is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The group can elect a leader by itself.
    #[error("a majority of the Raft voters is running; there is nothing to restore")]
    MajorityExists,
    /// A survivor has had recent contact with a leader. If that is gone, this passes in seconds.
    #[error("node {0} still holds a lease or follows a Raft leader")]
    LeaderExists(u32),
    /// A survivor is about to restart with the map of an earlier restore.
    #[error("node {0} has not adopted the previous restore yet")]
    InProgress(u32),
    /// A node that was named as lost has replied.
    #[error("node {0} is running, so it cannot be declared lost")]
    Running(u32),
    /// A node that was named as lost does not exist.
    #[error("node {0} is not a member of the cluster")]
    Unknown(u32),
    /// An active node is neither a survivor nor named as lost.
    #[error("node {0} does not reply; start it, or name it as lost too")]
    Unnamed(u32),
    /// No member has replied.
    #[error("no member of the cluster replies")]
    NoSurvivor,
    /// A survivor's map is invalid.
    #[error(transparent)]
    Map(#[from] MapError),
}

type Survivors<'a> = BTreeMap<u32, &'a QuorumSurvey>;

/// Returns the survey with the newest state. A log's uncommitted entries only break ties, because
/// they may belong to a deposed leader.
pub fn newest_survey(surveys: &[QuorumSurvey]) -> Option<&QuorumSurvey> {
    surveys.iter().max_by_key(|s| (s.committed_epoch, s.last_term, s.last_index, Reverse(s.node)))
}

/// Computes the restored map from the surveys of all nodes that replied. If `named` is given, it
/// must cover the active nodes that did not reply, and no node that did.
///
/// # Errors
/// [`RestoreError`].
pub fn plan_restore(
    surveys: &[QuorumSurvey],
    named: Option<&[u32]>,
) -> Result<(ClusterMap, RestorePlan), RestoreError> {
    let source = newest_survey(surveys).ok_or(RestoreError::NoSurvivor)?;
    let old = ClusterMap::decode_map(&source.map)?;
    let is_usable = |id| old.node(NodeId(id)).is_some_and(|n| !n.has_left() && !n.damaged);
    let survivors: Survivors<'_> =
        surveys.iter().filter(|s| is_usable(s.node)).map(|s| (s.node, s)).collect();
    check_quorum_is_lost(&old, &survivors)?;
    if let Some(named) = named {
        check_named(&old, &survivors, named)?;
    }
    let founder = (old.nodes.iter().filter(|node| survivors.contains_key(&node.id)))
        .min_by_key(|node| (!node.is_active(), node.id != source.node, node.id))
        .ok_or(RestoreError::NoSurvivor)?;
    let start = old.generation_start() + GENERATION_STRIDE;
    let is_lost = |node: &&NodeEntry| !node.has_left() && !survivors.contains_key(&node.id);
    let mut plan = RestorePlan {
        survivors: survivors.keys().copied().collect(),
        lost: old.nodes.iter().filter(is_lost).map(|node| node.id).collect(),
        source: source.node,
        source_epoch: old.epoch,
        epoch: start,
        founder: founder.id,
        ..RestorePlan::default()
    };
    let mut map = ClusterMap {
        epoch: start,
        next_voter: start + 1,
        next_node: old.next_node.saturating_add(NODE_IDS_SKIPPED),
        next_device: old.next_device.saturating_add(DEVICE_IDS_SKIPPED),
        ..old.clone()
    };
    for node in &mut map.nodes {
        node.voter = if node.id == plan.founder { start } else { 0 };
        match survivors.get(&node.id) {
            Some(survivor) => node.address.clone_from(&survivor.address),
            None if node.is_active() => node.set_state(NodeState::Down),
            None => {}
        }
        if node.state() == NodeState::Down {
            // Otherwise the jump of the tick would end the node's grace period.
            node.down_since = start;
        }
    }
    let mut keepers = BTreeSet::new();
    for (id, entry) in (0..).zip(&mut map.partitions) {
        let (next, is_outdated) = surviving_replicas(id, entry, &survivors);
        *entry = PartitionEntry { config: start, since: start, ..next };
        plan.outdated_partitions += u32::from(is_outdated);
        if survivors.contains_key(&entry.primary) {
            plan.available_partitions += 1;
        } else {
            plan.down_partitions += 1;
            keepers.insert(entry.primary);
        }
    }
    plan.keepers = keepers.into_iter().collect();
    check::check(&map)?;
    Ok((map, plan))
}

/// Completes a restored map with the newest annex and event log that any survivor has, and records
/// the restore at Unix time `now_ms`.
///
/// # Errors
/// [`MapError`] if the map or a survey is invalid.
pub fn restored_state(
    map: ClusterMap,
    surveys: &[QuorumSurvey],
    now_ms: u64,
) -> Result<ClusterState, MapError> {
    let start = map.epoch;
    let mut state = ClusterState::new(map, Tick(start))?;
    if !state.map.has_annex() {
        return Ok(state);
    }
    for survey in surveys {
        let annex = Annex::decode_annex(&survey.annex)?;
        let events = EventLog::decode(&survey.events[..])
            .map_err(|error| MapError::Decode(error.to_string()))?;
        state.annex = std::cmp::max_by_key(state.annex, annex, |annex| annex.epoch);
        state.events = std::cmp::max_by_key(state.events, events, |events| events.last);
    }
    // The impairments were admitted while the lost nodes still counted as healthy.
    state.annex.impairments.clear();
    // The lost voters may have let primaries commit without their former replicas.
    if let Some(record) = &mut state.annex.former_record {
        record.outdate_if(&state.map, |_| true);
    }
    state.annex.is_stopping = false;
    (state.annex.epoch, state.events.last) = (start, start);
    let restore = Event::new(EventKind::Restore, 0, "restored the Raft majority");
    let mut events = vec![restore.because("requested by an administrator")];
    for node in state.map.nodes.iter().filter(|node| node.state() == NodeState::Down) {
        if state.annex.outage(node.id).is_none() {
            let down = Event::new(EventKind::Down, node.id, "marked down");
            events.push(down.because("declared lost in a restore"));
        }
    }
    events.iter_mut().for_each(|event| event.time_ms = now_ms);
    state.record_change(&events, &CommandResult::default(), &Consequences::default());
    Ok(state)
}

fn check_quorum_is_lost(map: &ClusterMap, survivors: &Survivors<'_>) -> Result<(), RestoreError> {
    let is_behind = |s: &&&QuorumSurvey| s.committed_epoch < map.generation_start();
    if let Some(behind) = survivors.values().find(is_behind) {
        return Err(RestoreError::InProgress(behind.node));
    }
    // A removed voter runs until its process exits, and may not know of its removal.
    let voters = survivors.values().filter(|survey| {
        survey.voter != 0 && map.node(NodeId(survey.node)).is_some_and(|n| n.voter == survey.voter)
    });
    let running: BTreeSet<u64> = voters.clone().map(|survey| survey.voter).collect();
    let has_majority =
        |all: &[u64]| 2 * all.iter().filter(|voter| running.contains(voter)).count() > all.len();
    // Raft's own configuration decides. The map has only the intended one.
    if let Some(best) = voters.max_by_key(|survey| (survey.last_term, survey.last_index))
        && has_majority(&best.voters)
        && (best.voters_outgoing.is_empty() || has_majority(&best.voters_outgoing))
    {
        return Err(RestoreError::MajorityExists);
    }
    let led = survivors.values().find(|survey| survey.has_leader);
    led.map_or(Ok(()), |survey| Err(RestoreError::LeaderExists(survey.node)))
}

fn check_named(
    map: &ClusterMap,
    survivors: &Survivors<'_>,
    named: &[u32],
) -> Result<(), RestoreError> {
    for &id in named {
        if survivors.contains_key(&id) {
            return Err(RestoreError::Running(id));
        }
        if map.node(NodeId(id)).is_none_or(NodeEntry::has_left) {
            return Err(RestoreError::Unknown(id));
        }
    }
    let mut active = map.nodes.iter().filter(|node| node.is_active());
    let unnamed = active.find(|n| !survivors.contains_key(&n.id) && !named.contains(&n.id));
    unnamed.map_or(Ok(()), |node| Err(RestoreError::Unnamed(node.id)))
}

/// Returns a partition's entry without the lost nodes, and whether `entry` was outdated.
fn surviving_replicas(
    id: u32,
    entry: &PartitionEntry,
    survivors: &Survivors<'_>,
) -> (PartitionEntry, bool) {
    let end_on = |node: u32| {
        let replicas = &survivors.get(&node)?.replicas;
        let at = replicas.binary_search_by_key(&id, |replica| replica.partition).ok()?;
        Some((replicas[at].config, replicas[at].sequence))
    };
    let newest = survivors.keys().filter_map(|node| Some((end_on(*node)?, *node))).max();
    if let Some(((config, _), primary)) = newest
        && config > entry.config
    {
        // The members of that configuration are unknown, so any other replica may lack committed
        // records. This one has all that any survivor has.
        let (backups, filling) = (Vec::new(), Vec::new());
        return (PartitionEntry { primary, backups, filling, lost: false, ..*entry }, true);
    }
    let mut next = PartitionEntry { filling: Vec::new(), ..entry.clone() };
    // The last replica stays listed. Remove the old primary last, and before it any survivor that
    // has lost its replica.
    let mut gone: Vec<u32> = entry.replicas().filter(|node| end_on(*node).is_none()).collect();
    gone.sort_by_key(|node| (!survivors.contains_key(node), *node == entry.primary));
    for node in gone {
        next = fail_over(PartitionId(id), &next, NodeId(node)).unwrap_or(next);
    }
    (next, false)
}

#[cfg(test)]
#[path = "restore_tests.rs"]
mod tests;
