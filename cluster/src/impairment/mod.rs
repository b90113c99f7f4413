//! Decides which running nodes are impaired, for all causes. It is a pure function of the
//! replicated state and the leader's [`Reports`].
//!
//! An impairment is admitted only if at most K nodes are then down, silent or impaired. It is
//! cleared after a *probation* without the fault, which grows with each relapse.

mod links;

use std::collections::BTreeSet;
use std::time::Duration;

use bb_proto::NodeId;

use crate::annex::{Impairment, ImpairmentCause, Impairments};
use crate::command::NewReplicas;
use crate::diagnose::{Diagnosis, Verdict};
use crate::failure_detector::{LivenessView, may_mark_down};
use crate::map::{ClusterMap, NodeEntry, NodeState};
use crate::reports::{FaultyLink, Reports, probe_interval};
use crate::state::ClusterState;

/// An active node counts as failed after this many probe intervals without a report.
const SILENT_INTERVALS: u32 = 6;

/// The leader's input to [`decide_impairments`].
#[derive(Clone, Copy, Debug)]
pub struct ImpairmentInput<'a> {
    /// The input of the failure detector.
    pub view: &'a LivenessView<'a>,
    /// The nodes' reports.
    pub reports: &'a Reports,
    /// The current findings about mounts and logs.
    pub diagnoses: &'a [Diagnosis],
    /// Unix time in milliseconds, for display.
    pub unix_ms: u64,
}

/// The leader's next actions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ImpairmentDecision {
    /// The new impairments, if they differ from the present ones.
    pub change: Option<Impairments>,
    /// A node to mark down. Its impairment is already in force.
    pub mark_down: Option<NodeId>,
    /// The voter that should lead instead.
    pub successor: Option<NodeId>,
    /// New targets for the backfills that cross a broken link.
    pub backfills: Vec<NewReplicas>,
}

/// Makes one round of decisions.
pub fn decide_impairments(state: &ClusterState, input: ImpairmentInput<'_>) -> ImpairmentDecision {
    let mut round = Round {
        state,
        map: &state.map,
        input,
        links: input.reports.faulty_links(&state.map, input.view.now),
        all: state.annex.impairments.clone(),
        decision: ImpairmentDecision::default(),
    };
    round.clear_recovered();
    round.hold_or_release_down_nodes();
    round.resolve_a_broken_link();
    round.redirect_backfills();
    round.admit_diagnosed();
    if state.annex.is_impaired(input.view.leader.0) {
        round.decision.successor = round.successor();
    }
    let unresolved_links = round.unresolved_links();
    let Round { all, mut decision, .. } = round;
    if all != state.annex.impairments || unresolved_links != state.annex.unresolved_links {
        decision.change = Some(Impairments { seen: state.annex.epoch, all, unresolved_links });
    }
    decision
}

/// How long the part must work before its impairment is cleared.
fn probation(map: &ClusterMap, impairment: &Impairment) -> Duration {
    let relapses = impairment.relapses.min(5);
    match impairment.cause() {
        // A log can look fast until it has its load again, and the node costs no redundancy.
        ImpairmentCause::SlowLog => Duration::from_secs(30_u64 << (2 * relapses)),
        _ => probe_interval(map) * (10_u32 << relapses).min(60),
    }
}

/// A fault that returns within this many ticks is a relapse.
fn relapse_ticks(impairment: &Impairment) -> u64 {
    if impairment.cause() == ImpairmentCause::SlowLog { 86_400 } else { 3_600 }
}

struct Round<'a> {
    state: &'a ClusterState,
    map: &'a ClusterMap,
    input: ImpairmentInput<'a>,
    links: Vec<FaultyLink>,
    /// The impairments, with this round's changes.
    all: Vec<Impairment>,
    decision: ImpairmentDecision,
}

impl Round<'_> {
    fn cause_of(&self, node: u32) -> Option<ImpairmentCause> {
        self.all.iter().find(|one| one.node == node && one.cleared == 0).map(Impairment::cause)
    }

    fn impair(&mut self, node: u32, cause: ImpairmentCause, peer: u32, detail: &str) {
        let earlier = self.all.iter().find(|one| one.node == node && one.cause() == cause);
        let relapses = earlier.map_or(0, |earlier| earlier.relapses.saturating_add(1));
        self.all.retain(|one| one.node != node);
        self.all.push(Impairment {
            node,
            cause: cause as i32,
            peer,
            since: self.state.tick.0,
            since_ms: self.input.unix_ms,
            relapses,
            cleared: 0,
            detail: detail.to_owned(),
        });
    }

    fn clear(&mut self, node: u32) {
        for one in self.all.iter_mut().filter(|one| one.node == node) {
            one.cleared = self.state.tick.0.max(1);
        }
    }

    fn clear_recovered(&mut self) {
        let (state, input) = (self.state, self.input);
        self.all.retain(|one| {
            one.cleared == 0 || state.tick.0 < one.cleared.saturating_add(relapse_ticks(one))
        });
        for one in state.annex.impaired() {
            let (node, cause) = (NodeId(one.node), one.cause());
            let is_tested = cause == ImpairmentCause::Link
                || input.diagnoses.contains(&Diagnosis { node, cause, verdict: Verdict::Working });
            if is_tested
                && input.reports.working_for(one.node, cause) >= Some(probation(self.map, one))
            {
                self.clear(one.node);
            }
        }
    }

    fn tolerated(&self) -> usize {
        self.map.backups.max(1) as usize
    }

    /// The nodes other than `except` that are down, or soon will be.
    fn failed_nodes(&self, except: u32) -> BTreeSet<u32> {
        let ImpairmentInput { view, reports, .. } = self.input;
        let limit = probe_interval(self.map) * SILENT_INTERVALS;
        let has_failed = |node: &&NodeEntry| {
            let is_silent =
                view.now >= reports.reported_at(node.id).unwrap_or(view.elected_at) + limit;
            let is_leaving = is_silent || view.going_down.contains(&node.node_id());
            node.state() == NodeState::Down || (node.is_active() && is_leaving)
        };
        self.map
            .nodes
            .iter()
            .filter(has_failed)
            .map(|node| node.id)
            .filter(|id| *id != except)
            .collect()
    }

    /// Like [`Self::failed_nodes`], plus the nodes that have not reported to this leader yet. An
    /// election often follows a failure, which must keep its place among the K.
    fn possibly_failed_nodes(&self, except: u32) -> BTreeSet<u32> {
        let active = self.map.nodes.iter().filter(|node| node.is_active() && node.id != except);
        let unheard = active.filter(|node| self.input.reports.reported_at(node.id).is_none());
        unheard.map(|node| node.id).chain(self.failed_nodes(except)).collect()
    }

    /// Whether `node` may be impaired. A slow log blocks no client, so it yields to other causes.
    /// An exclusion that has not taken effect yields to a node that is down already.
    fn make_room(&mut self, node: u32, cause: ImpairmentCause) -> bool {
        let failed = self.possibly_failed_nodes(node);
        let others: Vec<&Impairment> = self
            .all
            .iter()
            .filter(|one| one.cleared == 0 && one.node != node && !failed.contains(&one.node))
            .collect();
        let used = failed.len() + others.len();
        let with = |cause| others.iter().find(|one| one.cause() == cause).map(|one| one.node);
        let pending = with(ImpairmentCause::Link).filter(|_| !self.map.is_active(node));
        match with(ImpairmentCause::SlowLog).or(pending) {
            Some(other) if used == self.tolerated() && cause != ImpairmentCause::SlowLog => {
                self.clear(other);
                true
            }
            _ => used < self.tolerated(),
        }
    }

    fn has_last_replica(&self, node: u32) -> bool {
        self.map.partitions.iter().any(|entry| entry.primary == node && entry.backups.is_empty())
    }

    fn mark_down(&mut self, node: u32) {
        if may_mark_down(self.state, NodeId(node), self.input.view)
            && self.possibly_failed_nodes(node).len() < self.tolerated()
            && !self.input.view.going_down.contains(&NodeId(node))
        {
            self.decision.mark_down.get_or_insert(NodeId(node));
        }
    }

    fn admit_diagnosed(&mut self) {
        for Diagnosis { node, cause, verdict } in self.input.diagnoses {
            let (Verdict::Faulty(detail) | Verdict::Stalled(detail)) = verdict else { continue };
            // The causes are ordered from the most to the least severe.
            let is_worse = self.cause_of(node.0).is_none_or(|present| *cause < present);
            if is_worse && self.make_room(node.0, *cause) {
                self.impair(node.0, *cause, 0, detail);
            }
            if matches!(verdict, Verdict::Stalled(_)) && self.state.annex.is_impaired(node.0) {
                self.mark_down(node.0);
            }
        }
    }

    /// The healthy voter with the fewest faulty links.
    fn successor(&self) -> Option<NodeId> {
        let ImpairmentInput { view, reports, .. } = self.input;
        let voters = self.map.nodes.iter().filter(|node| {
            node.voter != 0
                && node.id != view.leader.0
                && self.is_member(node.id)
                && self.cause_of(node.id).is_none()
                && reports.is_in_contact(self.map, node.id, view.now)
        });
        voters
            .min_by_key(|node| (self.bad_peers(node.id).len(), node.draining))
            .map(NodeEntry::node_id)
    }

    fn is_member(&self, node: u32) -> bool {
        self.map.is_active(node) && !self.input.view.going_down.contains(&NodeId(node))
    }
}
