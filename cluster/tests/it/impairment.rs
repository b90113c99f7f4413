//! Tests of the impairment decision, with a leader that runs one round per second.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::common::*;
use bb_cluster::*;
use bb_proto::NodeId;
use bb_proto::observations::{BrokenLink, Observations};

#[derive(Default)]
struct Leader {
    state: ClusterState,
    node: u32,
    reports: Reports,
    second: u64,
    elected_at: Duration,
    /// The reporter and the peer of each link whose probes fail.
    broken: Vec<(u32, u32)>,
    dead: Option<u32>,
    overloaded: Option<u32>,
    diagnoses: Vec<Diagnosis>,
}

impl Leader {
    fn of(nodes: u32, tolerated: u32) -> Self {
        let mut state = cluster(nodes, 1, tolerated);
        state.map.partitions[0].backups = vec![2, 3];
        for node in state.map.nodes.iter_mut().take(2 * tolerated as usize + 1) {
            node.voter = node.id.into();
        }
        state.execute(1, &Command::annex(AnnexChange::Enable(())));
        Self { state, node: 1, ..Self::default() }
    }

    fn report(&mut self, node: u32, now: Duration) {
        let own = self.broken.iter().filter(|(reporter, _)| *reporter == node);
        let observations = Observations {
            broken_links: own
                .map(|&(_, peer)| BrokenLink { peer, failures: self.second, fault: 0 })
                .collect(),
            pauses: if self.overloaded == Some(node) { self.second / 2 } else { 0 },
            ..Observations::default()
        };
        self.reports.record(&self.state.map, node, 1, observations, now);
    }

    fn decide(&mut self) -> ImpairmentDecision {
        self.second += 1;
        self.state.tick.0 += 1;
        let (now, dead) = (Duration::from_secs(self.second), self.dead);
        let running = (1..self.state.map.next_node).filter(|node| dead != Some(*node));
        running.for_each(|node| self.report(node, now));
        self.reports.record_diagnoses(&self.diagnoses, now);
        let view = LivenessView {
            now,
            leader: NodeId(self.node),
            elected_at: self.elected_at,
            suspicions: &[],
            leases: &BTreeMap::new(),
            going_down: &BTreeSet::new(),
        };
        let input = ImpairmentInput {
            view: &view,
            reports: &self.reports,
            diagnoses: &self.diagnoses,
            unix_ms: 0,
        };
        decide_impairments(&self.state, input)
    }

    fn mark_down(&mut self, node: u32) {
        let down = Command::in_term(Change::Down(name(&self.state, node)), 1);
        let events = down.describe(&self.state, 0);
        assert_eq!(self.state.execute(1, &down.with_events(events)).rejection, "");
    }

    /// Returns the proposal of the next round, in which only `node` has a faulty mount.
    fn propose(&mut self, node: u32) -> Command {
        self.diagnoses.clear();
        self.diagnose(node, ImpairmentCause::BackingFs, Verdict::Faulty(String::new()));
        Command::annex(AnnexChange::Impairments(self.decide().change.expect("a change")))
    }

    fn round(&mut self) {
        let (decision, dead) = (self.decide(), self.dead);
        let running = (1..self.state.map.next_node).filter(|node| dead != Some(*node));
        let mut commands =
            Vec::from_iter(decision.change.map(AnnexChange::Impairments).map(Command::annex));
        let down = decision.mark_down.map(|node| Change::Down(name(&self.state, node.0)));
        commands.extend(down.map(|change| Command::in_term(change, 1)));
        let may_rejoin =
            |node: &u32| !self.state.map.is_active(*node) && !self.state.annex.is_impaired(*node);
        commands.extend(
            running.filter(may_rejoin).map(|node| Command::new(started(&self.state, node))),
        );
        for command in commands {
            assert_eq!(self.state.execute(1, &command).rejection, "");
        }
        self.node = decision.successor.map_or(self.node, |node| node.0);
    }

    /// Returns the impaired nodes after `seconds`.
    fn after(&mut self, seconds: u64) -> Vec<u32> {
        for _ in 0..seconds {
            self.round();
            let ClusterState { map, annex, .. } = &self.state;
            let out =
                map.nodes.iter().filter(|node| !node.is_active() || annex.is_impaired(node.id));
            assert!(out.count() <= map.backups as usize, "{annex:?}");
        }
        self.state.annex.impaired().map(|impairment| impairment.node).collect()
    }

    fn diagnose(&mut self, node: u32, cause: ImpairmentCause, verdict: Verdict) {
        self.diagnoses.retain(|known| known.node.0 != node);
        self.diagnoses.push(Diagnosis { node: NodeId(node), cause, verdict });
    }
}

#[test]
fn broken_link_between_any_of_110_nodes_excludes_one_end() {
    let state = Leader::of(110, 1).state;
    for a in 1..=110 {
        for b in [1, 2, (a + 36) % 110 + 1].into_iter().filter(|b| *b != a) {
            let mut leader =
                Leader { state: state.clone(), node: 1, broken: vec![(a, b)], ..Leader::default() };
            assert_eq!(leader.after(8), [a.max(b)]);
            assert!(!leader.state.map.is_active(a.max(b)));
        }
    }
}

#[test]
fn dead_or_overloaded_node_is_not_taken_for_a_broken_link() {
    for (dead, overloaded) in [(Some(5), None), (None, Some(5)), (None, Some(4))] {
        let mut leader = Leader::of(5, 1);
        leader.after(5);
        (leader.dead, leader.overloaded, leader.broken) = (dead, overloaded, vec![(4, 5)]);
        leader.after(30);
        assert!(leader.state.annex.impairments.is_empty());
    }
}

#[test]
fn broken_links_beyond_k_are_reported_and_change_nothing() {
    let mut leader = Leader { broken: vec![(4, 5), (6, 7)], ..Leader::of(7, 1) };
    assert_eq!(leader.after(10), [7]);
    assert_eq!(leader.state.annex.unresolved_links, [UnresolvedLink { node: 4, peer: 5 }]);
    let epoch = leader.state.map.epoch;
    leader.after(300);
    assert_eq!(leader.state.map.epoch, epoch);
}

#[test]
fn every_set_of_broken_links_settles_within_k() {
    let nodes = [1, 4, 6, 7, 8];
    let pairs = nodes.into_iter().flat_map(|a| nodes.map(|b| (a, b))).filter(|(a, b)| a < b);
    let (pairs, state): (Vec<(u32, u32)>, _) = (pairs.collect(), Leader::of(8, 2).state);
    for set in 0..1_u32 << pairs.len() {
        let broken: Vec<_> =
            (0..pairs.len()).filter(|at| set >> at & 1 == 1).map(|at| pairs[at]).collect();
        let covers = |(x, y): &(u32, u32)| {
            broken.iter().all(|(a, b)| [a, b].contains(&x) || [a, b].contains(&y))
        };
        let is_solvable = pairs.iter().any(covers);
        let mut leader = Leader { state: state.clone(), node: 1, broken, ..Leader::default() };
        leader.after(20);
        let settled = (leader.state.map.epoch, leader.node);
        leader.after(5);
        assert_eq!((leader.state.map.epoch, leader.node), settled, "{:?}", leader.broken);
        assert_eq!(
            leader.state.annex.unresolved_links.is_empty(),
            is_solvable,
            "{:?}",
            leader.broken
        );
    }
}

#[test]
fn probation_grows_with_each_relapse() {
    let mut leader = Leader::of(5, 1);
    for seconds in [10, 20, 40, 60, 60] {
        leader.broken = vec![(4, 5)];
        assert_eq!(leader.after(10), [5]);
        leader.broken.clear();
        assert_eq!(leader.after(seconds - 1), [5]);
        assert!(leader.after(2).is_empty() && leader.state.map.is_active(5));
    }
}

#[test]
fn node_with_the_last_replica_of_a_partition_is_not_excluded() {
    let mut leader = Leader { broken: vec![(4, 5)], ..Leader::of(5, 1) };
    leader.state.map.partitions[0].primary = 5;
    leader.state.map.partitions[0].backups.clear();
    assert_eq!(leader.after(10), [4]);
}

#[test]
fn slow_log_yields_to_a_hung_mount_and_is_cleared_only_by_evidence() {
    let mut leader = Leader::of(5, 1);
    leader.diagnose(1, ImpairmentCause::SlowLog, Verdict::Faulty(String::new()));
    assert_eq!((leader.after(3), leader.node), (vec![1], 2));
    leader.diagnose(4, ImpairmentCause::BackingFs, Verdict::Faulty(String::new()));
    assert_eq!(leader.after(3), [4]);
    leader.diagnose(4, ImpairmentCause::BackingFs, Verdict::Working);
    assert_eq!(leader.after(12), [1]);
    leader.diagnoses.clear();
    assert_eq!(leader.after(600), [1]);
    assert!(leader.state.map.is_active(1));
    leader.diagnose(1, ImpairmentCause::SlowLog, Verdict::Stalled(String::new()));
    leader.after(1);
    assert!(!leader.state.map.is_active(1));
}

#[test]
fn proposal_is_rejected_if_another_node_took_its_place_meanwhile() {
    let mut leader = Leader::of(5, 1);
    let (first, second) = (leader.propose(4), leader.propose(5));
    assert_eq!(leader.state.execute(1, &first).rejection, "");
    assert_ne!(leader.state.execute(1, &second).rejection, "");

    let mut leader = Leader::of(5, 1);
    let late = leader.propose(4);
    leader.mark_down(5);
    assert_ne!(leader.state.execute(1, &late).rejection, "");
}

#[test]
fn new_leader_counts_its_dead_predecessor_against_k() {
    let mut leader = Leader::of(6, 1);
    leader.after(10);
    (leader.node, leader.dead) = (2, Some(1));
    (leader.reports, leader.elected_at) = (Reports::default(), Duration::from_secs(10));
    leader.broken = vec![(4, 5), (6, 5)];
    assert!(leader.after(10).is_empty());
    leader.dead = None;
    assert_eq!(leader.after(2), [5]);
}

#[test]
fn down_node_is_not_excluded_beside_k_impaired_ones() {
    let mut leader = Leader { broken: vec![(5, 4)], ..Leader::of(7, 1) };
    leader.diagnose(7, ImpairmentCause::BackingFs, Verdict::Faulty(String::new()));
    assert_eq!(leader.after(10), [7]);
    leader.mark_down(5);
    assert_eq!(leader.after(2), [7]);
}

#[test]
fn pending_exclusion_yields_to_a_node_that_is_down() {
    let mut leader = Leader { broken: vec![(5, 4), (7, 6)], ..Leader::of(7, 1) };
    assert!((0..10).any(|_| leader.after(1) == [7]) && leader.state.map.is_active(7));
    leader.mark_down(5);
    assert_eq!(leader.after(10), [5]);
}
