//! The duties of the Raft leader: advancing the tick, granting leases, detecting failures and
//! running the planner.

mod blockers;
mod eject;
mod impairments;
mod starting;
mod voter_changes;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{
    Change, ClusterState, Command, DownDecision, LeaseHistory, LivenessView, NodeIncarnation,
    NodeState, PlanInput, PlanLimits, RebuildWatch, Reconfigure, StartWatch, Suspicion, Tick,
    decide_down, plan,
};
use bb_mutants::Mutant;
use bb_proto::cluster::{FilledReplica, HandOver, Lease as LeaseRequest, LeaseReply, Suspect};
use bb_proto::{Code, ConfigNumber, Failure, Incarnation, Kind, NodeId, PartitionId};
use prost::Message;

use crate::env::Env;
use crate::leader::voter_changes::is_changing_voters;
use crate::outcome;
use crate::raft::group::RaftGroup;
use crate::raft::voter::Voter;

/// How often the leader looks at the reported rebuild.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the leader's main loop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Iterations of the main loop per planning round.
const POLLS_PER_PLAN: u32 = 5;
/// Iterations of the main loop between two attempts of a draining leader to step down.
const POLLS_PER_TRANSFER: u32 = 20;
/// Time before a handover that did not happen is requested again in the same configuration. It is
/// several times the drain timeout, because each attempt blocks requests for up to two seconds.
const HANDOVER_RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// The same for a primary whose backing mount hangs, which blocks its requests anyway.
const URGENT_HANDOVER_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Length of a tick.
const TICK: Duration = Duration::from_secs(1);

/// The duties of this node while it leads. It changes the map only through Raft.
pub(crate) struct Leader {
    env: Rc<Env>,
    group: Rc<RaftGroup>,
    limits: PlanLimits,
    leading: RefCell<LeaderState>,
}

/// The leader's state for its term. Empty on other nodes.
#[derive(Default)]
struct LeaderState {
    term: u64,
    grants: u64,
    last_grants: BTreeMap<NodeId, u64>,
    /// Nodes that have a corrupt log and may still hold a lease.
    corrupt: BTreeSet<NodeId>,
    leases: BTreeMap<NodeId, LeaseHistory>,
    suspicions: Vec<Suspicion>,
    reports: bb_cluster::Reports,
    /// The earliest time at which an impaired leader tries again to step down.
    next_transfer_at: Duration,
    going_down: BTreeSet<NodeId>,
    backfilled: BTreeSet<FilledReplica>,
    states: BTreeMap<NodeId, (i32, u64, Duration)>,
    /// The configuration and time of the last handover request for each partition.
    handover_requests: BTreeMap<PartitionId, (ConfigNumber, Duration)>,
    ejections: eject::Ejections,
    /// The voters of the Raft group after this term's last change, once that is durable.
    confirmed_voters: Option<BTreeSet<bb_consensus::VoterNumber>>,
    /// The starts of nodes that are down, by node and by the tick at which it went down.
    starts: BTreeMap<(u32, u64), StartWatch>,
}

impl LeaderState {
    /// Forgets an earlier term. The leader enters a term again if it could not confirm its
    /// leadership, and an ejection may have begun meanwhile.
    fn enter(&mut self, term: u64) {
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
    }
}

fn is_current_backfill(state: &ClusterState, replica: &FilledReplica) -> bool {
    state.map.partition(PartitionId(replica.partition)).is_some_and(|entry| {
        entry.config == replica.config && entry.filling.contains(&replica.node)
    })
}

impl Leader {
    pub(crate) fn new(env: Rc<Env>, group: Rc<RaftGroup>, limits: PlanLimits) -> Rc<Self> {
        Rc::new(Self { env, group, limits, leading: RefCell::default() })
    }

    pub(crate) async fn lead_when_elected(self: Rc<Self>, voter: Rc<Voter>) {
        loop {
            let changed = voter.consensus.changed().notified();
            if voter.consensus.stopped().is_some() || self.env.lifecycle.is_stopped() {
                return;
            }
            if voter.is_leader() {
                self.lead(&voter).await;
                // If leadership could not be confirmed, the group resolves it within an election
                // timeout.
                self.env.rt.sleep(POLL_INTERVAL).await;
            } else {
                changed.await;
            }
        }
    }

    async fn lead(self: &Rc<Self>, voter: &Rc<Voter>) {
        let term = voter.consensus.term();
        tracing::info!(term, "elected Raft leader");
        self.leading.borrow_mut().enter(term);
        // Never decide on a stale state.
        if voter.consensus.read_barrier().await.is_err() {
            return;
        }
        // The previous leader may have failed before it announced its last changes.
        self.env.broadcast_epoch();
        self.env.rt.spawn(self.clone().eject_overdue_nodes(voter.clone(), term));
        self.env.rt.spawn(self.clone().watch_starts(voter.clone(), term));
        let (mut ticked, mut polls) = (self.env.rt.now(), 0);
        while voter.is_leader()
            && voter.consensus.term() == term
            && !self.env.lifecycle.is_stopped()
        {
            self.track_node_states(voter);
            if self.env.rt.now().since(ticked) >= TICK {
                ticked = self.env.rt.now();
                let tick = voter.replicated.state().tick.0 + 1;
                self.spawn_proposal(voter, Command::new(Change::Tick(Tick { tick })));
            }
            self.detect_failures(voter, term);
            polls += 1;
            if polls % POLLS_PER_PLAN == 0 {
                if let Some(command) = self.judge_impairments(voter) {
                    self.spawn_proposal(voter, command);
                }
                self.plan(voter, term);
            }
            if polls % POLLS_PER_TRANSFER == 0 {
                self.step_down_if_draining(voter);
            }
            self.env.rt.sleep(POLL_INTERVAL).await;
        }
        *self.leading.borrow_mut() = LeaderState::default();
    }

    /// The planner never replaces the leader's vote, so a draining leader must step down first.
    fn step_down_if_draining(&self, voter: &Voter) {
        let map = self.env.shared.map();
        let must_move =
            map.node(self.env.shared.node).is_some_and(|me| me.draining && map.vote_can_move(me));
        let has_successor = map.nodes.iter().any(|n| n.voter != 0 && n.is_active() && !n.draining);
        if must_move && has_successor && !is_changing_voters(voter) {
            tracing::info!("this node is draining; transferring Raft leadership");
            voter.consensus.transfer_leadership();
        }
    }

    /// Proposes a command without waiting for the result.
    fn spawn_proposal(&self, voter: &Rc<Voter>, command: Command) {
        let voter = voter.clone();
        self.env.rt.spawn(async move {
            match voter.propose(command.encode_command()).await {
                Ok(executed) if executed.rejection.is_empty() => {}
                Ok(executed) => tracing::debug!(outcome = outcome(&executed), "command rejected"),
                Err(failure) => tracing::debug!(%failure, "failed to propose a command"),
            }
        });
    }

    /// Records when each node entered its current state and incarnation.
    fn track_node_states(&self, voter: &Voter) {
        let now = self.env.now();
        let state = voter.replicated.state();
        let mut leading = self.leading.borrow_mut();
        let leading = &mut *leading;
        // Nodes that existed at the election count from the election. A node that joined later may
        // have started before this loop noticed it.
        let are_all_new = leading.states.is_empty();
        for node in &state.map.nodes {
            let id = NodeId(node.id);
            let known =
                leading.states.get(&id).map(|(state, incarnation, _)| (*state, *incarnation));
            if known == Some((node.state, node.incarnation)) {
                continue;
            }
            leading.states.insert(id, (node.state, node.incarnation, now));
            let started_at = (!are_all_new).then_some(now);
            let before = leading.leases.get(&id).copied().unwrap_or_default();
            leading.leases.insert(id, before.for_new_incarnation(started_at));
            leading.going_down.remove(&id);
        }
    }

    fn with_liveness_view<T>(
        &self,
        voter: &Voter,
        decide: impl FnOnce(&ClusterState, &LivenessView<'_>) -> T,
    ) -> T {
        let state = voter.replicated.state();
        let leading = self.leading.borrow();
        let since = voter.consensus.leading_since().unwrap_or_else(|| self.env.rt.now());
        decide(
            &state,
            &LivenessView {
                now: self.env.now(),
                leader: self.env.shared.node,
                elected_at: Duration::from_nanos(since.as_nanos()),
                suspicions: &leading.suspicions,
                leases: &leading.leases,
                going_down: &leading.going_down,
            },
        )
    }

    fn detect_failures(&self, voter: &Rc<Voter>, term: u64) {
        let active: Vec<NodeIncarnation> = {
            let state = voter.replicated.state();
            let active = state.map.nodes.iter().filter(|node| node.is_active());
            active
                .map(|node| NodeIncarnation { node: node.id, incarnation: node.incarnation })
                .collect()
        };
        for name in active {
            let is_corrupt = self.leading.borrow().corrupt.contains(&NodeId(name.node));
            if is_corrupt {
                // This also denies a lease to a process that has just started.
                self.leading.borrow_mut().going_down.insert(NodeId(name.node));
            }
            // Decide one node at a time, so that no more go down than the map allows.
            let decision = self.with_liveness_view(voter, |state, view| {
                decide_down(state, NodeId(name.node), view)
            });
            if decision == DownDecision::Keep || self.awaits_link_verdict(voter, NodeId(name.node))
            {
                continue;
            }
            let cause = self.down_cause(NodeId(name.node));
            if self.leading.borrow_mut().going_down.insert(NodeId(name.node)) {
                tracing::warn!(
                    node = name.node,
                    cause,
                    "node is unresponsive or its log is corrupt; marking it down"
                );
            }
            if decision == DownDecision::DownNow || Mutant::SkipLeaseWait.is_active() {
                let is_ejected = self.leading.borrow().ejections.current == Some(NodeId(name.node));
                let change = match (is_corrupt, is_ejected) {
                    (true, _) => Change::Damaged(name),
                    (false, true) => Change::Suspend(name),
                    (false, false) => Change::Down(name),
                };
                self.spawn_proposal(voter, Command::in_term(change, term).because(cause));
            }
        }
    }

    fn plan(self: &Rc<Self>, voter: &Rc<Voter>, term: u64) {
        let now = self.env.now();
        let next = {
            let state = voter.replicated.state();
            let mut leading = self.leading.borrow_mut();
            leading.backfilled.retain(|replica| is_current_backfill(&state, replica));
            let filled: BTreeSet<(PartitionId, NodeId)> = leading
                .backfilled
                .iter()
                .map(|replica| (PartitionId(replica.partition), NodeId(replica.node)))
                .collect();
            let time_in_state: BTreeMap<NodeId, Duration> = leading
                .states
                .iter()
                .map(|(node, (_, _, since))| (*node, now.saturating_sub(*since)))
                .collect();
            let known = PlanInput {
                leader: self.env.shared.node,
                time_in_state: &time_in_state,
                backfilled: &filled,
                load: &BTreeMap::new(),
                impaired: &state.annex.impaired().map(|found| NodeId(found.node)).collect(),
                domains: &state.annex.domains().table(),
            };
            plan(&state.map, &known, &self.limits)
        };
        let mut voters = Vec::new();
        for command in next.commands {
            match command.change {
                Some(Change::Voters(wanted)) => voters = wanted.voters,
                _ => self.spawn_proposal(voter, Command { term, ..command }),
            }
        }
        // A second failure is marked down a minute late, and a voter may not be if that ends the majority.
        if !voters.iter().any(|change| change.votes && self.is_silent(NodeId(change.node))) {
            self.change_voters(voter, term, voters);
        }
        self.request_handovers(voter, next.handovers);
    }

    /// Whether a node has not renewed its lease at this leader for the time of a suspicion.
    fn is_silent(&self, node: NodeId) -> bool {
        let suspect = Duration::from_millis(self.env.shared.map().suspect_ms.into());
        let lease = self.leading.borrow().leases.get(&node).copied().unwrap_or_default();
        lease.started_at.max(lease.renewed_at).is_none_or(|seen| self.env.now() >= seen + suspect)
    }

    /// Requests each handover once per configuration, and retries later. The primary may not have
    /// drained in time, or the request may have been lost.
    fn request_handovers(&self, voter: &Rc<Voter>, wanted: Vec<bb_cluster::NewReplicas>) {
        let now = self.env.now();
        let mut by_node: BTreeMap<NodeId, Reconfigure> = BTreeMap::new();
        for change in wanted {
            let (id, config) = (PartitionId(change.partition), ConfigNumber(change.entry.config));
            let primary =
                voter.replicated.state().map.partition(id).map(|entry| NodeId(entry.primary));
            let Some(primary) = primary else { continue };
            let interval =
                match self.env.shared.annex().impairment(primary.0).map(|one| one.cause()) {
                    Some(bb_cluster::ImpairmentCause::BackingFs) => URGENT_HANDOVER_RETRY_INTERVAL,
                    _ => HANDOVER_RETRY_INTERVAL,
                };
            let handed = &mut self.leading.borrow_mut().handover_requests;
            let requested = handed.get(&id).is_some_and(|(before, at)| {
                *before == config && now.saturating_sub(*at) < interval
            });
            if !requested {
                handed.insert(id, (config, now));
                by_node.entry(primary).or_default().changes.push(change);
            }
        }
        for (node, reconfigure) in by_node {
            let Some(address) = self.env.shared.address_of(node) else { continue };
            let body = HandOver { reconfigure: reconfigure.encode_to_vec() }.encode_to_vec();
            let class = bb_proto::ServiceClass::Control;
            let request =
                bb_transport::Outgoing::new(Kind::HandOver, class, super::RPC_TIMEOUT, body);
            self.env.rt.spawn(self.env.caller.call(&address, request));
        }
    }

    /// Grants a lease, without its map. The caller has confirmed the leadership and installed the
    /// voter's map, with no await since.
    pub(crate) fn grant_lease(
        &self,
        voter: &Voter,
        request: &LeaseRequest,
    ) -> Result<LeaseReply, Failure> {
        let now = self.env.now();
        let node = NodeId(request.node);
        let mut leading = self.leading.borrow_mut();
        let leading = &mut *leading;
        if leading.term != voter.consensus.term() {
            return Err(self.group.not_leader());
        }
        let state = voter.replicated.state();
        let entry = state.map.node(node);
        let active = entry.is_some_and(|entry| {
            entry.state() == NodeState::Active && entry.incarnation == request.incarnation
        });
        if !active || leading.going_down.contains(&node) {
            return Err(Failure::new(
                Code::Denied,
                "this incarnation is down or is being marked down",
            ));
        }
        let seen = leading.leases.entry(node).or_default();
        let last = leading.last_grants.get(&node).copied();
        if request.granted != 0 && last == Some(request.granted) {
            seen.renewed_at = Some(now);
        }
        let length = Duration::from_millis(state.map.lease_ms.into());
        seen.granted = Some((now, length));
        leading.grants += 1;
        assert!(last.is_none_or(|last| last < leading.grants), "the grants of a term are ordered");
        leading.last_grants.insert(node, leading.grants);
        assert!(
            state.map.epoch <= self.env.shared.map().epoch,
            "a grant comes with a map of its epoch"
        );
        Ok(LeaseReply {
            lease_ms: state.map.lease_ms,
            epoch: state.map.epoch,
            tick: state.tick.0,
            map: None,
            grant: leading.grants,
        })
    }

    pub(crate) fn handle_suspect(&self, report: &Suspect) -> Result<(), Failure> {
        self.group.leading_voter()?;
        let now = self.env.now();
        let mut leading = self.leading.borrow_mut();
        let suspect = Duration::from_millis(self.env.shared.map().suspect_ms.into());
        leading.suspicions.retain(|known| now.saturating_sub(known.at) < suspect);
        let (reporter, node) = (NodeId(report.reporter), NodeId(report.node));
        let incarnation = Incarnation(report.incarnation);
        let known = leading.suspicions.iter_mut().find(|known| {
            (known.reporter, known.node, known.incarnation) == (reporter, node, incarnation)
        });
        match known {
            Some(known) => known.at = now,
            None => leading.suspicions.push(Suspicion { reporter, node, incarnation, at: now }),
        }
        Ok(())
    }

    pub(crate) fn handle_backfilled(&self, replicas: Vec<FilledReplica>) -> Result<(), Failure> {
        self.group.leading_voter()?;
        self.leading.borrow_mut().backfilled.extend(replicas);
        Ok(())
    }

    /// Defers a `Damaged` command for an active node, which may still be serving. The leader
    /// proposes the command itself once the node's leases have expired. Also defers the `Started`
    /// of a node that is being ejected or is excluded.
    pub(crate) fn check_lease_expired(
        &self,
        voter: &Voter,
        command: &Command,
    ) -> Result<(), Failure> {
        if let Some(Change::Started(started)) = &command.change
            && self.leading.borrow().ejections.current == Some(NodeId(started.node))
        {
            return Err(Failure::new(Code::Busy, "the node is being ejected"));
        }
        if let Some(Change::Started(started)) = &command.change {
            Self::check_not_excluded(voter, started)?;
        }
        let Some(Change::Damaged(name)) = &command.change else { return Ok(()) };
        let is_serving = voter.replicated.state().map.is_active(name.node);
        if !is_serving || Mutant::SkipLeaseWait.is_active() {
            return Ok(());
        }
        let mut leading = self.leading.borrow_mut();
        if leading.term == voter.consensus.term() {
            leading.corrupt.insert(NodeId(name.node));
        }
        Err(Failure::new(Code::Busy, "the node may still hold a lease"))
    }

    pub(crate) async fn record_rebuilds(&self, voter: &Voter, term: u64) {
        let mut watch = RebuildWatch::new(&voter.replicated.state().events, self.env.now());
        while voter.is_leader() && voter.consensus.term() == term {
            let event = {
                let (state, leading) = (voter.replicated.state(), self.leading.borrow());
                let reports = leading.reports.current(&state.map, self.env.now());
                let work: Vec<_> = reports.map(|(node, own)| (node, own.rebuild)).collect();
                watch.observe(&state, &work, self.env.now())
            };
            if let Some(event) = event {
                self.env.shared.record_event(&self.env.rt, event);
            }
            self.env.rt.sleep(WATCH_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_ejection_is_forgotten_only_in_another_term() {
        let mut leading = LeaderState::default();
        leading.enter(3);
        leading.ejections.current = Some(NodeId(2));
        leading.enter(3);
        assert_eq!(leading.ejections.current, Some(NodeId(2)));
        leading.enter(4);
        assert_eq!(leading.ejections.current, None);
    }
}
