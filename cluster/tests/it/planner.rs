//! The planner converges from any state, and then plans nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::common::*;
use bb_cluster::*;
use bb_proto::{NodeId, PartitionId};
use proptest::prelude::*;

/// Plans and applies until the plan is empty, and returns the number of rounds. `seed` selects
/// which backfills complete in each round.
pub fn converge(state: &mut ClusterState, seed: u64) -> usize {
    converge_without(state, seed, &BTreeSet::new())
}

fn converge_without(state: &mut ClusterState, seed: u64, impaired: &BTreeSet<NodeId>) -> usize {
    let long: BTreeMap<NodeId, Duration> =
        state.map.nodes.iter().map(|n| (NodeId(n.id), Duration::from_secs(3600))).collect();
    let leader = state.map.nodes.iter().find(|n| n.is_active() && n.voter != 0).map_or(1, |n| n.id);
    let domains = &state.annex.domains().table();
    for round in 0..3000 {
        let filling = |part: u64| -> BTreeSet<(PartitionId, NodeId)> {
            let all = (0_u32..).zip(&state.map.partitions);
            all.flat_map(|(id, p)| p.filling.iter().map(move |f| (PartitionId(id), NodeId(*f))))
                .filter(|(p, n)| (u64::from(p.0 * 31 + n.0) + seed + round) % 3 < part)
                .collect()
        };
        let none = BTreeMap::new();
        let filled = filling(1 + seed % 2);
        let leader = NodeId(leader);
        let mut next = plan(
            &state.map,
            &PlanInput {
                leader,
                time_in_state: &long,
                backfilled: &filled,
                load: &none,
                impaired,
                domains,
            },
            &PlanLimits::default(),
        );
        if next.is_empty() {
            let all = filling(3);
            next = plan(
                &state.map,
                &PlanInput {
                    leader,
                    time_in_state: &long,
                    backfilled: &all,
                    load: &none,
                    impaired,
                    domains,
                },
                &PlanLimits::default(),
            );
            if next.is_empty() {
                return usize::try_from(round).expect("small");
            }
        }
        for command in next.commands {
            let before = state.clone();
            let executed = state.execute(TERM, &command);
            assert!(
                executed.rejection.is_empty() && executed.not_changed.is_empty(),
                "{executed:?}"
            );
            check_step(&before, state, &command);
            check_voters(&before.map, &state.map);
            let full = (1 + state.map.backups as usize).min(state.map.data_nodes().count());
            for (old, new) in before.map.partitions.iter().zip(&state.map.partitions) {
                assert!(new.replica_count() >= old.replica_count().min(full), "{old:?} to {new:?}");
            }
        }
        if !next.handovers.is_empty() {
            let executed = run(state, Change::Reconfigure(Reconfigure { changes: next.handovers }));
            assert!(executed.not_changed.is_empty(), "{executed:?}");
        }
    }
    panic!("the planner does not converge");
}

/// Checks that a majority stays active if voters are added one by one and then removed.
fn check_voters(before: &ClusterMap, after: &ClusterMap) {
    let votes = |map: &ClusterMap| -> BTreeSet<u32> {
        map.nodes.iter().filter(|n| n.voter != 0).map(|n| n.id).collect()
    };
    let (old, new) = (votes(before), votes(after));
    if old == new {
        return;
    }
    let staying = old.intersection(&new).filter(|id| after.is_active(**id)).count();
    assert!(2 * staying > old.len(), "the change from {old:?} to {new:?} needs a dropped voter");
    let mut now = old.clone();
    let mut steps: Vec<(u32, bool)> = new.difference(&old).map(|id| (*id, true)).collect();
    let mut gone: Vec<u32> = old.difference(&new).copied().collect();
    gone.sort_by_key(|id| after.is_active(*id));
    steps.extend(gone.into_iter().map(|id| (id, false)));
    for (id, comes) in steps {
        if comes {
            now.insert(id)
        } else {
            now.remove(&id)
        };
        let alive = now.iter().filter(|id| after.is_active(**id)).count();
        assert!(2 * alive > now.len(), "no majority on the way from {old:?} to {new:?}");
    }
}

fn spread(map: &ClusterMap, count: impl Fn(&PartitionEntry, u32) -> bool) -> (usize, usize) {
    let counts: Vec<usize> = map
        .data_nodes()
        .map(|n| map.partitions.iter().filter(|p| count(p, n.id)).count())
        .collect();
    (counts.iter().copied().min().unwrap_or(0), counts.iter().copied().max().unwrap_or(0))
}

fn assert_replicated_and_balanced(map: &ClusterMap) {
    let nodes = map.data_nodes().count();
    let wanted = (1 + map.backups as usize).min(nodes);
    let served: Vec<_> = map.partitions.iter().filter(|p| map.is_active(p.primary)).collect();
    assert!(served.iter().all(|p| p.replica_count() == wanted && p.filling.is_empty()));
    let (few, many) = spread(map, |p, id| map.is_active(p.primary) && p.includes(id));
    assert!(many - few <= 1, "replicas: {few} to {many}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]
    #[test]
    fn planner_converges_to_a_balanced_map_from_any_state(
        steps in steps(), nodes in 2_u32..8, backups in 0_u32..4, seed in 0_u64..9,
    ) {
        let mut state = cluster(nodes, 40, backups);
        converge(&mut state, seed);
        for (kind, a, b, c) in steps {
            let next = change(&state, kind, a, b, c);
            run(&mut state, next);
        }
        converge(&mut state, seed);
        assert_replicated_and_balanced(&state.map);
        prop_assert_eq!(converge(&mut state, seed + 1), 0, "a converged cluster needs no plan");
    }
}

#[test]
fn planner_rebalances_after_growth_failure_and_return() {
    let mut state = cluster(5, 320, 2);
    let rounds = converge(&mut state, 1);
    assert_replicated_and_balanced(&state.map);
    assert_eq!(state.map.nodes.iter().filter(|n| n.voter != 0).count(), 5);
    let (few, many) = spread(&state.map, |p, id| p.primary == id);
    assert!(many - few <= 2, "primaries: {few} to {many}");
    let down = Change::Down(name(&state, 4));
    assert_eq!(run(&mut state, down).rejection, "");
    assert_eq!(redundancy(&state.map).down, 0);
    let backfills = converge(&mut state, 1);
    assert_replicated_and_balanced(&state.map);
    let back = started(&state, 4);
    assert_eq!(run(&mut state, back).rejection, "");
    let balance = converge(&mut state, 1);
    assert_replicated_and_balanced(&state.map);
    assert!(redundancy(&state.map).is_full());
    println!("rounds: growth {rounds}, refill {backfills}, balance after the return {balance}");
}

#[test]
fn two_nodes_both_vote_and_a_witness_holds_no_partitions() {
    let mut state = cluster(2, 16, 1);
    converge(&mut state, 0);
    assert_eq!(state.map.nodes.iter().filter(|n| n.voter != 0).count(), 2);
    let id = run(&mut state, join(7, 0, true)).node;
    let change = started(&state, id);
    run(&mut state, change);
    converge(&mut state, 0);
    assert_eq!(state.map.nodes.iter().filter(|n| n.voter != 0).count(), 3);
    assert!(state.map.partitions.iter().all(|p| !p.includes(id)));
}

#[test]
fn rebalancing_uses_a_new_node_but_not_a_restarted_one() {
    let mut state = cluster(3, 30, 1);
    converge(&mut state, 0);
    let id = run(&mut state, join(9, 1, false)).node;
    let change = started(&state, id);
    run(&mut state, change);
    let ages = BTreeMap::new();
    let none = (BTreeSet::new(), BTreeMap::new());
    let known = PlanInput {
        leader: NodeId(1),
        time_in_state: &ages,
        backfilled: &none.0,
        load: &none.1,
        impaired: &BTreeSet::new(),
        domains: &Domains::default(),
    };
    assert!(!plan(&state.map, &known, &PlanLimits::default()).is_empty());
    let change = started(&state, id);
    run(&mut state, change);
    assert!(plan(&state.map, &known, &PlanLimits::default()).is_empty());
}

fn set_draining(state: &mut ClusterState, node: u32, draining: bool) -> String {
    run(state, Change::Drain(Drain { node, device: None, draining })).rejection
}

#[test]
fn draining_nodes_lose_their_replicas_and_votes_until_the_drain_is_cancelled() {
    for (backups, seed) in [(0, 0), (1, 1), (1, 2), (2, 3)] {
        let mut state = cluster(7, 200, backups);
        converge(&mut state, seed);
        let voters = |map: &ClusterMap| map.nodes.iter().filter(|n| n.voter != 0).count();
        let before = voters(&state.map);
        for node in [2, 3] {
            assert_eq!(set_draining(&mut state, node, true), "");
        }
        converge(&mut state, seed);
        assert!(state.map.partitions.iter().all(|p| !p.includes(2) && !p.includes(3)));
        assert!(state.map.nodes.iter().all(|n| !n.draining || n.voter == 0));
        assert!(redundancy(&state.map).is_full() && voters(&state.map) == before);
        for node in [2, 3] {
            assert_eq!(set_draining(&mut state, node, false), "");
        }
        converge(&mut state, seed);
        assert_replicated_and_balanced(&state.map);
    }
}

#[test]
fn draining_node_keeps_the_roles_that_no_other_node_can_take() {
    let mut state = cluster(3, 30, 1);
    converge(&mut state, 0);
    assert_eq!(set_draining(&mut state, 3, true), "");
    assert!(set_draining(&mut state, 2, true).contains("too few nodes"));
    converge(&mut state, 0);
    assert_ne!(state.map.nodes[2].voter, 0);
    let down = Change::Down(name(&state, 2));
    assert_eq!(run(&mut state, down).rejection, "");
    converge(&mut state, 0);
    assert!(state.map.partitions.iter().all(|p| p.replica_count() == 2));
}

#[test]
fn impaired_nodes_keep_only_the_replicas_that_no_other_node_can_take() {
    for (nodes, backups, faulty) in
        [(2, 0, 1), (2, 1, 1), (3, 1, 1), (4, 1, 1), (4, 2, 2), (7, 2, 2)]
    {
        let mut state = cluster(nodes, 40, backups);
        converge(&mut state, 0);
        let impaired: BTreeSet<NodeId> = (2..2 + faulty).map(NodeId).collect();
        converge_without(&mut state, 1, &impaired);
        let is_impaired = |node: &u32| impaired.contains(&NodeId(*node));
        let needed = (1 + backups).saturating_sub(nodes - faulty) as usize;
        for entry in &state.map.partitions {
            assert!(!is_impaired(&entry.primary), "{entry:?}");
            assert_eq!(entry.replicas().filter(is_impaired).count(), needed, "{entry:?}");
        }
        let has_vote = state.map.nodes.iter().any(|n| n.voter != 0 && is_impaired(&n.id));
        assert_eq!(has_vote, voter_target(&state.map, nodes as usize) > (nodes - faulty) as usize);
        converge(&mut state, 0);
        assert_replicated_and_balanced(&state.map);
    }
}
