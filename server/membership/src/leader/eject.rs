//! Ejection. Any node forwards a request, and the leader takes these steps:
//!
//! 1. Survey the cluster, and judge ([`EjectSurvey::judge`]).
//! 2. If the node is active, let its lease expire, mark it down, and go back to step 1. A home
//!    cancels the commit of a group that cannot do without the node from then on, so the second
//!    survey misses no such group. The node may not rejoin meanwhile.
//! 3. Propose `Eject`, which is rejected if any node or device has changed since the survey.
//!
//! Only the last step is permanent. If the leader fails before it, the node rejoins.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{
    Change, ClusterMap, Command, EjectMode, EjectRefusal, EjectSurvey, Ejection, NodeEntry,
    PartitionLoss, RebuildSpace, devices_in_use, membership_digest, overdue_nodes,
};
use bb_proto::eject::{DeferredEjection, Eject, EjectReply};
use bb_proto::meta::NodeStatus;
use bb_proto::rebuild::{RebuildDemand, Risk, RiskReply};
use bb_proto::{Code, Failure, Kind, NodeId};
use bb_runtime::Instant;
use futures_util::future::join_all;

use crate::RETRY_DELAY;
use crate::device_loss::stopped_devices;
use crate::leader::Leader;
use crate::raft::voter::Voter;

/// How long a survey is repeated while it is incomplete. It covers a failover.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The leader starts no further step of an ejection after this time.
const EJECT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the leader looks for overdue nodes.
const OVERDUE_INTERVAL: Duration = Duration::from_secs(1);
/// Seconds until a refused automatic ejection is judged again: the grace period, within these
/// bounds. Each survey scans all groups.
const RETRY_SECONDS: (u64, u64) = (2, 30);

/// The leader's ejections in its term.
#[derive(Default)]
pub(super) struct Ejections {
    /// The node that is being ejected on request. It may not rejoin, and other ejections wait.
    pub(super) current: Option<NodeId>,
    deferred: BTreeMap<NodeId, Deferral>,
    /// The overdue nodes that are kept because they are starting.
    starting: Vec<NodeId>,
}

/// A refused automatic ejection.
struct Deferral {
    refusal: EjectRefusal,
    retry_at: Instant,
}

/// A decision, with the map and the survey that it holds for.
struct Judgement {
    map: ClusterMap,
    node: NodeEntry,
    survey: EjectSurvey,
    loss: PartitionLoss,
    verdict: Result<(), EjectRefusal>,
}

impl Judgement {
    fn reply(&self) -> EjectReply {
        EjectReply {
            ejected: self.node.has_left(),
            refusal: self.verdict.as_ref().err().map(ToString::to_string).unwrap_or_default(),
            epoch: self.map.epoch,
            risk: RiskReply { partitions: Vec::new(), ..self.survey.risk },
            unknown_partitions: self.survey.unknown_partitions(&self.map, &self.node),
            last_replicas: self.loss.emptied + self.loss.rolled_back,
            rolled_back: self.loss.rolled_back,
            complete_until_ms: self.loss.complete_until_ms,
        }
    }
}

const fn mode_of(request: Eject) -> EjectMode {
    match request {
        Eject { automatic: true, .. } => EjectMode::Automatic,
        Eject { force: true, .. } => EjectMode::Forced,
        _ => EjectMode::Requested,
    }
}

impl Leader {
    /// Ejects a node on request, or previews that.
    pub(crate) async fn eject_on_request(
        self: &Rc<Self>,
        voter: Rc<Voter>,
        request: Eject,
    ) -> Result<EjectReply, Failure> {
        let term = voter.consensus.term();
        if request.preview {
            return Ok(self.judge(&voter, term, request).await?.reply());
        }
        // A task of its own, because the caller may be the node that has to stop.
        let this = self.clone();
        let task = self.env.rt.spawn(async move {
            let deadline = this.env.rt.now() + EJECT_TIMEOUT;
            while this.leading.borrow().ejections.current.is_some() {
                this.pause(&voter, term, deadline).await?;
            }
            this.check_term(&voter, term)?;
            this.leading.borrow_mut().ejections.current = Some(NodeId(request.node));
            let result = this.run_ejection(&voter, term, request, deadline).await;
            let mut leading = this.leading.borrow_mut();
            if leading.term == term {
                leading.ejections.current = None;
            }
            result
        });
        task.await.unwrap_or_else(|_| Err(Failure::new(Code::Busy, "the server is stopping")))
    }

    async fn run_ejection(
        self: &Rc<Self>,
        voter: &Rc<Voter>,
        term: u64,
        request: Eject,
        deadline: Instant,
    ) -> Result<EjectReply, Failure> {
        let node = NodeId(request.node);
        loop {
            let judged = self.judge(voter, term, request).await?;
            if judged.node.has_left() || judged.verdict.is_err() {
                return Ok(judged.reply());
            }
            if node == self.env.shared.node {
                tracing::info!("this node is to be ejected; transferring Raft leadership");
                // Ends with `NotLeader`, and the caller turns to the successor.
                loop {
                    voter.consensus.transfer_leadership();
                    self.pause(voter, term, deadline).await?;
                }
            }
            if judged.node.is_active() {
                tracing::info!(node = node.0, "withholding the lease of a node to eject it");
                let incarnation = judged.node.incarnation;
                let is_unchanged =
                    |now: &NodeEntry| now.is_active() && now.incarnation == incarnation;
                while voter.replicated.state().map.node(node).is_some_and(is_unchanged) {
                    // The failure detector marks the node down once its lease has expired.
                    self.leading.borrow_mut().going_down.insert(node);
                    self.pause(voter, term, deadline).await?;
                }
            } else if self.propose_ejection(voter, term, &judged, mode_of(request)).await? {
                let epoch = voter.replicated.state().map.epoch;
                return Ok(EjectReply { ejected: true, epoch, ..judged.reply() });
            } else {
                self.pause(voter, term, deadline).await?;
            }
        }
    }

    /// Returns false if the command was rejected, because the judgement is outdated.
    async fn propose_ejection(
        self: &Rc<Self>,
        voter: &Rc<Voter>,
        term: u64,
        judged: &Judgement,
        mode: EjectMode,
    ) -> Result<bool, Failure> {
        assert!(judged.verdict.is_ok(), "a refused ejection is not proposed");
        assert!(!judged.node.has_left(), "a node is ejected once");
        let ejection = Ejection {
            node: judged.node.id,
            membership: membership_digest(&judged.map),
            abandon_partitions: mode == EjectMode::Forced,
        };
        let cause = match mode {
            EjectMode::Automatic => "the node stayed down, or cannot return",
            EjectMode::Requested => "requested by an administrator",
            EjectMode::Forced => "forced by an administrator",
        };
        let command =
            Command::in_term(Change::Eject(ejection), term).because(cause).encode_command();
        let executed = match voter.propose(command).await {
            Ok(executed) => executed,
            // The command is idempotent, so the next leader can finish the request.
            Err(_) => return Err(self.group.not_leader()),
        };
        if !executed.rejection.is_empty() {
            tracing::debug!(why = executed.rejection, "an ejection was overtaken; will retry");
            return Ok(false);
        }
        tracing::warn!(
            node = judged.node.id,
            address = judged.node.address,
            ?mode,
            blocks = judged.survey.risk.blocks,
            lost_groups = judged.survey.risk.lost_groups,
            abandoned_partitions = executed.last_replicas.len(),
            "ejected a node"
        );
        Ok(true)
    }

    /// Surveys the cluster until it has settled, and judges.
    async fn judge(&self, voter: &Voter, term: u64, request: Eject) -> Result<Judgement, Failure> {
        let (mode, deadline) = (mode_of(request), self.env.rt.now() + SETTLE_TIMEOUT);
        voter.consensus.read_barrier().await.map_err(|_| self.group.not_leader())?;
        loop {
            let map = voter.replicated.state().map.clone();
            let Some(node) = map.node(NodeId(request.node)).cloned() else {
                let text = format!("the cluster has no node {}", request.node);
                return Err(Failure::new(Code::Invalid, text));
            };
            let loss = voter.replicated.state().annex.former_replicas().loss_without(&map, node.id);
            let verdict = match mode {
                EjectMode::Automatic => {
                    voter.replicated.state().annex.domains().check_ejection(&map, &node)
                }
                EjectMode::Requested | EjectMode::Forced => Ok(()),
            };
            if node.has_left() || verdict.is_err() {
                return Ok(Judgement { map, node, survey: EjectSurvey::default(), loss, verdict });
            }
            let survey = self.survey_risk(voter, &map, &node, mode).await;
            self.check_term(voter, term)?;
            let verdict = survey.judge(&map, &node, mode);
            let ignores_risk = mode == EjectMode::Forced && !request.preview && verdict.is_ok();
            if ignores_risk || survey.is_settled(&map, &node) || self.env.rt.now() >= deadline {
                return Ok(Judgement { map, node, survey, loss, verdict });
            }
            self.env.rt.sleep(2 * RETRY_DELAY).await;
        }
    }

    async fn survey_risk(
        &self,
        voter: &Voter,
        map: &ClusterMap,
        node: &NodeEntry,
        mode: EjectMode,
    ) -> EjectSurvey {
        let greet = async |other: &NodeEntry| {
            // The heartbeat also proves that no other node has taken the address.
            let heartbeat = self.env.heartbeat(other.id, other.incarnation);
            self.env.call_node(other.node_id(), Kind::Heartbeat, &heartbeat).await.ok()?;
            self.env.ask_status(other).await
        };
        let replies = join_all(map.nodes.iter().filter(|other| other.is_active()).map(greet)).await;
        let statuses: Vec<NodeStatus> = replies.into_iter().flatten().collect();
        let reachable: Vec<u32> = statuses.iter().map(|status| status.node).collect();
        let risk_of = async |devices: Vec<u32>| {
            let question = Risk { devices };
            let asked = map.data_nodes().filter(|other| reachable.contains(&other.id));
            let replies = join_all(asked.map(|other| self.env.ask_risk(other, &question))).await;
            // A node with an older map may not know of a failure, and may still accept commits.
            RiskReply::sum(replies.into_iter().flatten().filter(|reply| reply.epoch >= map.epoch))
        };
        let own = devices_in_use(map, node);
        let stopped: Vec<u32> =
            statuses.iter().flat_map(|status| stopped_devices(map, status)).collect();
        let risk = if own.is_empty() {
            RiskReply::default()
        } else if stopped.is_empty() {
            risk_of(own).await
        } else {
            // A rebuild could not read the stopped devices, but their blocks are not this node's.
            let RiskReply { blocks, bytes, .. } = risk_of(own.clone()).await;
            RiskReply { blocks, bytes, ..risk_of([own, stopped].concat()).await }
        };
        let lacks_space = mode == EjectMode::Automatic
            && risk.bytes > 0
            && self.lacks_space(map, node, risk.bytes, &statuses).await;
        let leading = self.leading.borrow();
        let status = voter.consensus.status();
        let configurations = [status.voters, status.voters_outgoing].into_iter();
        EjectSurvey {
            reachable: (reachable.into_iter())
                .filter(|id| !leading.going_down.contains(&NodeId(*id)))
                .collect(),
            raft_voters: configurations
                .filter(|voters| !voters.is_empty())
                .map(|voters| voters.iter().map(|voter| voter.0).collect())
                .collect(),
            checking: (statuses.iter())
                .filter(|status| status.is_checking_blocks())
                .map(|status| status.node)
                .collect(),
            risk,
            lacks_space,
        }
    }

    /// Whether the `held_bytes` of `node` would not fit on the nodes that have sent `statuses`.
    async fn lacks_space(
        &self,
        map: &ClusterMap,
        node: &NodeEntry,
        held_bytes: u64,
        statuses: &[NodeStatus],
    ) -> bool {
        // The calculation below is a lower bound, but a rebuild that waits for space is a proof.
        if statuses.iter().any(|status| status.rebuild.no_space_blocks > 0) {
            return true;
        }
        let question = Risk { devices: devices_in_use(map, node) };
        let has_replied =
            |other: &&NodeEntry| statuses.iter().any(|status| status.node == other.id);
        let asked = map.data_nodes().filter(has_replied);
        let calls = asked.map(|other| self.env.ask_about(other, Kind::RebuildDemand, &question));
        let replies: Option<Vec<RebuildDemand>> = join_all(calls).await.into_iter().collect();
        // Without all replies, only the totals are compared.
        let total = RebuildDemand { bytes: held_bytes, ..RebuildDemand::default() };
        let demand = replies.map_or(total, RebuildDemand::sum);
        RebuildSpace::of(map, node.id, &demand, statuses).shortfall_bytes > 0
    }

    pub(super) fn check_term(&self, voter: &Voter, term: u64) -> Result<(), Failure> {
        let leads =
            voter.is_leader() && voter.consensus.term() == term && !self.env.lifecycle.is_stopped();
        if leads && self.leading.borrow().term == term {
            Ok(())
        } else {
            Err(self.group.not_leader())
        }
    }

    /// Waits before a retry. Fails if this node no longer leads, or if `deadline` has passed.
    async fn pause(&self, voter: &Voter, term: u64, deadline: Instant) -> Result<(), Failure> {
        self.env.rt.sleep(RETRY_DELAY).await;
        self.check_term(voter, term)?;
        if self.env.rt.now() >= deadline {
            return Err(Failure::new(Code::Busy, "the cluster has not settled; retry"));
        }
        Ok(())
    }

    /// Ejects the nodes that stay down past the grace period, until the term ends.
    pub(super) async fn eject_overdue_nodes(self: Rc<Self>, voter: Rc<Voter>, term: u64) {
        let (elected_at, mut outage_at) = (self.env.rt.now(), None);
        while self.check_term(&voter, term).is_ok() {
            let now = self.env.rt.now();
            let mut overdue = {
                let state = voter.replicated.state();
                let map = &state.map;
                if map.partitions.iter().any(|entry| !map.is_active(entry.primary)) {
                    outage_at = Some(now);
                }
                overdue_nodes(&state, now.since(elected_at), outage_at.map(|at| now.since(at)))
            };
            let starting = overdue.extract_if(.., |node| self.is_starting(*node)).collect();
            let next = {
                let ejections = &mut self.leading.borrow_mut().ejections;
                ejections.starting = starting;
                ejections.deferred.retain(|node, _| overdue.contains(node));
                let is_due = |node: &NodeId| {
                    ejections.deferred.get(node).is_none_or(|known| known.retry_at <= now)
                };
                overdue.into_iter().find(is_due).filter(|_| ejections.current.is_none())
            };
            // Nodes that are slow to start after a power cut are still active in the map.
            if let Some(node) = next
                && let Some(EjectRefusal::UnknownRisk(_)) =
                    self.eject_overdue(&voter, term, node).await
            {
                outage_at = Some(self.env.rt.now());
            }
            self.env.rt.sleep(OVERDUE_INTERVAL).await;
        }
    }

    /// Makes one attempt, and returns the refusal if there is one.
    async fn eject_overdue(
        self: &Rc<Self>,
        voter: &Rc<Voter>,
        term: u64,
        node: NodeId,
    ) -> Option<EjectRefusal> {
        let down_since = voter.replicated.state().map.node(node)?.down_since;
        let request = Eject { node: node.0, automatic: true, ..Eject::default() };
        let judged = self.judge(voter, term, request).await.ok()?;
        // The node may have returned during the survey.
        if judged.node.has_left() || judged.node.down_since != down_since || self.is_starting(node)
        {
            return None;
        }
        let Err(refusal) = judged.verdict.clone() else {
            // After a failure, the next round tries again.
            let _ = self.propose_ejection(voter, term, &judged, EjectMode::Automatic).await;
            return None;
        };
        let grace = u64::try_from(judged.map.policy().eject_after_s()).unwrap_or(0);
        let delay = Duration::from_secs(grace.clamp(RETRY_SECONDS.0, RETRY_SECONDS.1));
        let deferral = Deferral { refusal: refusal.clone(), retry_at: self.env.rt.now() + delay };
        let before = self.leading.borrow_mut().ejections.deferred.insert(node, deferral);
        let kind_before = before.map(|known| discriminant(&known.refusal));
        if kind_before != Some(discriminant(&refusal)) {
            tracing::warn!(node = node.0, %refusal, "not ejecting a node that stays down");
        }
        Some(refusal)
    }

    /// The overdue nodes that this node, as the leader, does not eject.
    pub(crate) fn deferred_ejections(&self) -> Vec<DeferredEjection> {
        let leading = self.leading.borrow();
        let deferred = leading.ejections.deferred.iter();
        let refused = deferred.map(|(node, why)| (*node, why.refusal.to_string()));
        let starting = leading.ejections.starting.iter();
        let kept = refused.chain(starting.map(|node| (*node, self.describe_start(*node))));
        kept.map(|(node, reason)| DeferredEjection { node: node.0, reason }).collect()
    }
}
