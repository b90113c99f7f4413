//! The leader collects the nodes' observations, and carries out [`decide_impairments`].

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{
    AnnexChange, Change, Command, ImpairmentCause, ImpairmentDecision, ImpairmentInput,
    Reconfigure, decide_impairments, diagnose, probe_interval,
};
use bb_consensus::VoterNumber;
use bb_mutants::Mutant;
use bb_proto::observations::{Observations, Report};
use bb_proto::{Code, Failure, Kind, NodeId};

use crate::leader::Leader;
use crate::raft::voter::Voter;

/// Raft accepts no proposal during a transfer, which can take a second to fail.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(3);
/// The failure detector waits at most this many probe intervals for the verdict on a link.
const VERDICT_INTERVALS: u32 = 15;
/// An excluded node is safe from automatic ejection for this long after a report.
const CONTACT_GRACE: Duration = Duration::from_secs(60);

impl Leader {
    pub(crate) fn record_report(
        &self,
        node: u32,
        incarnation: u64,
        mut observations: Observations,
    ) {
        if Mutant::IgnoreBrokenLinks.is_active() {
            observations.broken_links.clear();
        }
        let (map, now) = (self.env.shared.map(), self.env.now());
        self.leading.borrow_mut().reports.record(&map, node, incarnation, observations, now);
    }

    /// Runs one round. Returns the command that changes the impairments, for the caller to propose.
    pub(super) fn judge_impairments(&self, voter: &Rc<Voter>) -> Option<Command> {
        let term = voter.consensus.term();
        if self.leading.borrow().term != term {
            return None;
        }
        self.survey_faulty_links();
        let ImpairmentDecision { change, mark_down, successor, backfills } =
            self.impairment_decision(voter);
        if let Some(node) = mark_down {
            self.leading.borrow_mut().going_down.insert(node);
            tracing::warn!(
                node = node.0,
                cause = self.down_cause(node),
                "marking an impaired node down"
            );
        }
        if !backfills.is_empty() {
            let change = Change::Reconfigure(Reconfigure { changes: backfills });
            self.spawn_proposal(voter, Command::in_term(change, term));
        }
        if let Some(successor) = successor {
            self.step_down_for(voter, successor);
        }
        change.map(|change| Command { term, ..Command::annex(AnnexChange::Impairments(change)) })
    }

    /// Probes both ends of each faulty link between members, to learn which one has the fault.
    fn survey_faulty_links(&self) {
        let map = self.env.shared.map();
        let links = self.leading.borrow().reports.faulty_links(&map, self.env.now());
        let pairs = links.iter().map(|link| link.ends());
        for end in pairs.filter(|ends| ends.iter().all(|end| map.is_active(*end))).flatten() {
            if end == self.env.shared.node.0 {
                self.env.survey_own_links();
            } else {
                self.env.shared.process_wide.observations.request_probe(NodeId(end));
            }
        }
    }

    /// Whether `node` is silent because of its link to this leader, which may be the faulty end.
    pub(super) fn awaits_link_verdict(&self, voter: &Voter, node: NodeId) -> bool {
        let (map, leading) = (self.env.shared.map(), self.leading.borrow());
        let elected_at = self.with_liveness_view(voter, |_, view| view.elected_at);
        let renewed_at = leading.leases.get(&node).and_then(|lease| lease.renewed_at);
        let links = leading.reports.faulty_links(&map, self.env.now());
        !leading.going_down.contains(&node)
            && self.env.now()
                < renewed_at.unwrap_or(elected_at) + probe_interval(&map) * VERDICT_INTERVALS
            && links.iter().any(|link| link.other_end(node.0) == Some(self.env.shared.node.0))
    }

    fn impairment_decision(&self, voter: &Voter) -> ImpairmentDecision {
        let (map, now) = (self.env.shared.map(), self.env.now());
        let diagnoses = {
            let reports = &mut self.leading.borrow_mut().reports;
            let health = reports.current(&map, now).map(|(node, own)| (node, own.local)).collect();
            let diagnoses = diagnose(&map, &health);
            reports.record_diagnoses(&diagnoses, now);
            diagnoses
        };
        let (leading, unix_ms) =
            (self.leading.borrow(), bb_context::event_queue::unix_ms(&self.env.rt));
        self.with_liveness_view(voter, |state, view| {
            let reports = &leading.reports;
            decide_impairments(
                state,
                ImpairmentInput { view, reports, diagnoses: &diagnoses, unix_ms },
            )
        })
    }

    fn step_down_for(&self, voter: &Voter, successor: NodeId) {
        let Some(number) = self.env.shared.map().node(successor).map(|node| node.voter) else {
            return;
        };
        if self.env.now() >= self.leading.borrow().next_transfer_at
            && voter.consensus.transfer_leadership_to(VoterNumber(number))
        {
            self.leading.borrow_mut().next_transfer_at = self.env.now() + TRANSFER_INTERVAL;
            tracing::warn!(to = successor.0, "this node is impaired; transferring Raft leadership");
        }
    }

    /// Why the leader marks `node` down, for the log and the events.
    pub(super) fn down_cause(&self, node: NodeId) -> String {
        let (map, annex, leading) =
            (self.env.shared.map(), self.env.shared.annex(), self.leading.borrow());
        let (is_running, me) =
            (leading.reports.is_in_contact(&map, node.0, self.env.now()), self.env.shared.node.0);
        let links = leading.reports.faulty_links(&map, self.env.now());
        if leading.corrupt.contains(&node) {
            "its commit log is corrupt".to_owned()
        } else if leading.ejections.current == Some(node) {
            "it is being ejected".to_owned()
        } else if let Some(impairment) = annex.impairment(node.0).filter(|_| is_running) {
            impairment.reason()
        } else if links.iter().any(|link| link.other_end(node.0) == Some(me)) {
            format!("broken link to the Raft leader, node {me}")
        } else if leading.suspicions.iter().any(|suspicion| suspicion.node == node) {
            "it does not reply to heartbeats".to_owned()
        } else {
            "it has not renewed its lease".to_owned()
        }
    }

    /// Defers the `Started` command of an excluded node.
    pub(super) fn check_not_excluded(
        voter: &Voter,
        started: &bb_cluster::Started,
    ) -> Result<(), Failure> {
        let state = voter.replicated.state();
        // The peers probe the address in the map, so a node that has moved could never pass.
        let is_waiting = state
            .map
            .node(NodeId(started.node))
            .is_some_and(|node| !node.is_active() && node.address == started.address);
        if is_waiting
            && state.annex.is_excluded(started.node)
            && !Mutant::RejoinOverBrokenLink.is_active()
        {
            return Err(Failure::new(Code::Busy, "the node is excluded until its links work"));
        }
        Ok(())
    }

    /// Whether the node runs, and is down only because of its links.
    pub(super) fn is_waiting_for_links(&self, node: NodeId) -> bool {
        let Ok(voter) = self.group.leading_voter() else { return false };
        let reported_at = self.leading.borrow().reports.reported_at(node.0);
        let elected_at = self.with_liveness_view(&voter, |_, view| view.elected_at);
        let down_since = self.env.shared.map().node(node).map_or(0, |entry| entry.down_since);
        // A node that has passed its probation needs a moment to rejoin.
        let was_excluded = self.env.shared.annex().impairments.iter().any(|one| {
            one.node == node.0
                && one.cause() == ImpairmentCause::Link
                && (one.cleared == 0 || one.cleared >= down_since)
        });
        was_excluded && self.env.now() < reported_at.unwrap_or(elected_at) + CONTACT_GRACE
    }

    pub(crate) async fn handle_report(&self, report: Report) -> Result<(), Failure> {
        let Ok(voter) = self.group.leading_voter() else {
            let leader = self.group.leader().filter(|_| !report.is_forwarded);
            let leader = leader.ok_or_else(|| self.group.not_leader())?;
            let report = Report { is_forwarded: true, ..report };
            return self.env.call_node(leader, Kind::Report, &report).await.map(drop);
        };
        let may_rejoin_too_soon = !report.observations.broken_links.is_empty()
            && !self.env.shared.map().is_active(report.node)
            && !self.env.shared.annex().is_excluded(report.node);
        self.record_report(report.node, report.incarnation, report.observations);
        if may_rejoin_too_soon && let Some(proposal) = self.judge_impairments(&voter) {
            voter.propose(proposal.encode_command()).await?;
        }
        Ok(())
    }
}
