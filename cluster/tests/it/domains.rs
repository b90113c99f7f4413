//! Blocks, replicas and voters spread over failure domains, and a domain fails as one.

use std::collections::BTreeSet;
use std::time::Duration;

use bb_cluster::*;
use bb_proto::{NodeId, PartitionId, PgId, SessionId};
use proptest::prelude::*;

use crate::common::*;
use crate::planner::converge;

fn apply(state: &mut ClusterState, change: AnnexChange) {
    assert_eq!(state.execute(TERM, &Command::annex(change)).rejection, "");
}

/// A balanced cluster that then gets a domain for each node, and converges again.
fn with_domains(racks: &[u8], backups: u32, seed: u64) -> ClusterState {
    let mut state = cluster(u32::try_from(racks.len()).expect("small"), 32, backups);
    converge(&mut state, seed);
    apply(&mut state, AnnexChange::Enable(()));
    for (node, rack) in (1..).zip(racks) {
        apply(&mut state, AnnexChange::SetDomain(SetDomain { node, domain: rack.to_string() }));
    }
    converge(&mut state, seed);
    state
}

/// No unused node is in a domain that has two fewer of the `chosen` than another.
fn assert_even(racks: &[u8], all: &BTreeSet<u32>, chosen: &[u32]) {
    let rack = |node: &u32| racks[*node as usize - 1];
    let count = |node: &u32| chosen.iter().filter(|other| rack(other) == rack(node)).count();
    let most = chosen.iter().map(count).max().unwrap_or(0);
    for unused in all.iter().filter(|node| !chosen.contains(node)) {
        assert!(count(unused) + 1 >= most, "{chosen:?} should use {unused} in {racks:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 100,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn replicas_voters_and_blocks_spread_as_evenly_as_possible(
        racks in prop::collection::vec(0_u8..5, 3..14),
        backups in 1_u32..4,
        width in 2_usize..11,
        seed in 0_u64..1000,
    ) {
        let state = with_domains(&racks, backups, seed);
        let map = &state.map;
        let all = map.nodes.iter().map(|node| node.id).collect();
        for entry in &map.partitions {
            assert_even(&racks, &all, &Vec::from_iter(entry.replicas()));
        }
        let voters = map.nodes.iter().filter(|node| node.voter != 0).map(|node| node.id);
        assert_even(&racks, &all, &Vec::from_iter(voters));

        let table = state.annex.domains().table();
        let devices = candidates(map, None, |device| device.0 % 3);
        let all: BTreeSet<u32> = devices.iter().map(|device| device.node).collect();
        let session = SessionId(seed);
        assert_even(&racks, &all, &preferred_nodes(session, &devices, &table, width));
        let pg = PgId { slot: bb_proto::Tick(1), session, sequence: 1, home: PartitionId(0) };
        for placement in [Placement::Deterministic, Placement::LeastLoaded] {
            let rules = PlacementRules { placement, failure_domain: FailureDomain::Nodes };
            let per_domain_max = table.even_share(&all, width);
            let occupied = Occupied { table: &table, per_domain_max, ..Occupied::on(&[]) };
            let mut random = |bound| seed % bound;
            let members = choose_additional_members(rules, pg, &devices, occupied, width, &mut random);
            let nodes = Vec::from_iter(members.iter().map(|id| map.device(*id).unwrap().node));
            assert_eq!(nodes.len(), width.min(all.len()));
            assert_even(&racks, &all, &nodes);
        }
    }
}

fn goes_down(state: &mut ClusterState, node: u32) -> bool {
    let change = Change::Down(name(state, node));
    run(state, change).rejection.is_empty()
}

fn overdue_at(state: &mut ClusterState, tick: u64) -> Vec<NodeId> {
    run(state, Change::Tick(Tick { tick }));
    let mut overdue = overdue_nodes(state, Duration::MAX, None);
    overdue.retain(|id| {
        state
            .annex
            .domains()
            .check_ejection(&state.map, state.map.node(*id).expect("known"))
            .is_ok()
    });
    overdue
}

#[test]
fn one_domain_counts_as_one_failure_unless_it_is_the_whole_cluster() {
    let mut state = with_domains(&[1, 2, 3, 3, 3, 2], 1, 0);
    assert_eq!([3, 4, 5, 6].map(|node| goes_down(&mut state, node)), [true, true, true, false]);
    let mut state = with_domains(&[1; 6], 1, 0);
    assert_eq!([5, 6].map(|node| goes_down(&mut state, node)), [true, false]);
}

#[test]
fn domain_that_is_down_stays_and_its_slow_nodes_get_a_new_grace_period() {
    let mut state = with_domains(&[1, 2, 3, 3], 1, 0);
    assert!(goes_down(&mut state, 3) && goes_down(&mut state, 4));
    assert_eq!(overdue_at(&mut state, 9_000), []);
    let change = started(&state, 3);
    run(&mut state, change);
    assert_eq!(overdue_at(&mut state, 9_599), []);
    assert_eq!(overdue_at(&mut state, 9_600), [NodeId(4)]);
}

#[test]
fn maintenance_delays_ejection_and_ends_with_a_start() {
    let mut state = with_domains(&[1, 2, 3, 3], 1, 0);
    apply(&mut state, AnnexChange::StopDomain(StopDomain { domain: "3".into(), seconds: 7_200 }));
    assert!(goes_down(&mut state, 3) && goes_down(&mut state, 4));
    let change = started(&state, 3);
    run(&mut state, change);
    assert_eq!(
        [3, 4].map(|node| state.annex.domains().maintenance_left(node, state.tick)),
        [0, 7_200]
    );
    assert_eq!(ClusterState::decode_snapshot(&state.encode_snapshot()).as_ref(), Ok(&state));
    assert_eq!(overdue_at(&mut state, 7_799), []);
    assert_eq!(overdue_at(&mut state, 7_800), [NodeId(4)]);
}
