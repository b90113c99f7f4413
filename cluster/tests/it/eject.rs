//! The decisions about ejection, and the `Eject` command.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::common::*;
use bb_cluster::*;
use bb_proto::NodeId;
use bb_proto::rebuild::RiskReply;

/// Five nodes, of which 1 to 3 vote. All partitions are on nodes 1 and 2.
fn five_nodes() -> ClusterState {
    let mut state = cluster(5, 4, 1);
    let voters = [2, 3].map(|node| VoterChange { node, seen: 0, votes: true }).to_vec();
    assert_eq!(run(&mut state, Change::Voters(Voters { voters })).rejection, "");
    state.map.partitions.iter_mut().for_each(|entry| entry.backups = vec![2]);
    state
}

fn apply(state: &mut ClusterState, change: fn(NodeIncarnation) -> Change, node: u32) {
    let change = change(name(state, node));
    assert_eq!(run(state, change).rejection, "");
}

/// A survey in which all active nodes have replied, and nothing is at risk.
fn survey(map: &ClusterMap) -> EjectSurvey {
    EjectSurvey {
        checking: BTreeSet::new(),
        reachable: map.nodes.iter().filter(|n| n.is_active()).map(|n| n.id).collect(),
        raft_voters: vec![map.nodes.iter().map(|n| n.voter).filter(|id| *id != 0).collect()],
        risk: RiskReply { partitions: (0..map.partition_count()).collect(), ..Default::default() },
        lacks_space: false,
    }
}

/// The verdicts on an automatic, a requested and a forced ejection.
fn verdicts(
    map: &ClusterMap,
    node: usize,
    change: impl FnOnce(&mut EjectSurvey),
) -> [Option<EjectRefusal>; 3] {
    let mut survey = survey(map);
    change(&mut survey);
    [EjectMode::Automatic, EjectMode::Requested, EjectMode::Forced]
        .map(|mode| survey.judge(map, &map.nodes[node - 1], mode).err())
}

fn unless_forced(refusal: EjectRefusal) -> [Option<EjectRefusal>; 3] {
    [Some(refusal.clone()), Some(refusal), None]
}

#[test]
fn only_force_accepts_a_loss_or_an_unknown_risk() {
    let mut state = five_nodes();
    let map = &state.map;
    assert_eq!(verdicts(map, 4, |_| {}), [None, None, None]);
    assert_eq!(
        verdicts(map, 4, |s| s.risk.lost_groups = 2),
        unless_forced(EjectRefusal::DataLoss(2))
    );
    let incomplete = verdicts(map, 4, |s| s.risk.partitions.truncate(3));
    assert_eq!(incomplete, unless_forced(EjectRefusal::UnknownRisk(1)));
    let silent = verdicts(map, 4, |s| s.reachable.retain(|node| *node != 5));
    assert_eq!(silent, unless_forced(EjectRefusal::Unreachable(5)));
    let checking = verdicts(map, 4, |survey| survey.checking = [4, 5].into());
    assert_eq!(checking, unless_forced(EjectRefusal::Checking(5)));
    state.map.partitions[0].backups.clear();
    assert_eq!(verdicts(&state.map, 1, |_| {}), unless_forced(EjectRefusal::LastReplicas(1)));
}

#[test]
fn no_ejection_breaks_the_quorum() {
    let map = five_nodes().map;
    let refused =
        |remaining, voters| [(); 3].map(|()| Some(EjectRefusal::Quorum { remaining, voters }));
    assert_eq!(verdicts(&map, 2, |s| s.reachable.retain(|node| *node != 3)), refused(1, 3));
    // Raft has not added the third voter yet.
    assert_eq!(verdicts(&map, 2, |s| s.raft_voters = vec![[1, 2].into()]), refused(1, 2));
}

#[test]
fn automatic_ejection_needs_a_spare_node_unless_the_node_cannot_return() {
    let mut state = five_nodes();
    apply(&mut state, Change::Down, 4);
    let crowded = |survey: &mut EjectSurvey| survey.risk.unplaceable_groups = 1;
    assert_eq!(verdicts(&state.map, 4, crowded), [Some(EjectRefusal::NoSpareNode), None, None]);
    let full = |survey: &mut EjectSurvey| survey.lacks_space = true;
    assert_eq!(verdicts(&state.map, 4, full), [Some(EjectRefusal::NoSpace), None, None]);
    apply(&mut state, Change::Damaged, 4);
    assert_eq!(verdicts(&state.map, 4, crowded), [None, None, None]);
    assert_eq!(verdicts(&state.map, 4, full), [None, None, None]);
}

#[test]
fn witness_is_ejected_without_a_survey_of_groups() {
    let mut state = five_nodes();
    let witness = run(&mut state, join(9, 0, true)).node;
    let start = started(&state, witness);
    run(&mut state, start);
    assert_eq!(verdicts(&state.map, 6, |s| s.risk.partitions.clear()), [None, None, None]);
    apply(&mut state, Change::Suspend, witness);
    let command = ejection(&state, witness);
    assert_eq!(run(&mut state, command).rejection, "");
}

fn ejection(state: &ClusterState, node: u32) -> Change {
    let membership = membership_digest(&state.map);
    Change::Eject(Ejection { node, membership, abandon_partitions: false })
}

#[test]
fn ejection_is_rejected_after_any_change_of_a_node_or_device() {
    let mut state = five_nodes();
    let while_active = ejection(&state, 4);
    assert!(run(&mut state, while_active).rejection.contains("may hold a lease"));
    apply(&mut state, Change::Down, 4);
    let judged = ejection(&state, 4);
    for other in [
        Change::Suspend(name(&state, 5)),
        started(&state, 5),
        Change::DeviceFailed(DeviceIncarnation { device: 1, incarnation: 1 }),
        Change::Drain(Drain { node: 5, device: None, draining: true }),
    ] {
        let mut overtaken = state.clone();
        assert_eq!(run(&mut overtaken, other).rejection, "");
        assert!(run(&mut overtaken, judged.clone()).rejection.contains("has changed"));
    }
    let entry = PartitionEntry { filling: vec![3], ..state.map.partitions[0].clone() };
    let changes = vec![NewReplicas { partition: 0, entry }];
    assert_eq!(run(&mut state, Change::Reconfigure(Reconfigure { changes })).rejection, "");
    for _ in 0..2 {
        assert_eq!(run(&mut state, judged.clone()).rejection, "");
        assert!(state.map.nodes[3].has_left());
    }
}

#[test]
fn grace_period_survives_an_election_and_restarts_after_an_outage() {
    let mut state = five_nodes();
    state.tick.0 = 100;
    apply(&mut state, Change::Down, 4);
    let seconds = Duration::from_secs;
    state.tick.0 = 699;
    assert_eq!(overdue_nodes(&state, seconds(9_999), None), []);
    state.tick.0 = 700;
    assert_eq!(overdue_nodes(&state, seconds(59), None), []);
    assert_eq!(overdue_nodes(&state, seconds(60), None), [NodeId(4)]);
    assert_eq!(overdue_nodes(&state, seconds(9_999), Some(seconds(599))), []);
    assert_eq!(overdue_nodes(&state, seconds(9_999), Some(seconds(600))), [NodeId(4)]);
    run(&mut state, Change::Policy(Policy { eject_after_s: Some(-1), ..Policy::default() }));
    assert_eq!(overdue_nodes(&state, seconds(9_999), None), []);
}
