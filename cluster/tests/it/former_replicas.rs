//! The map's side of invariant 29 (former replicas).

use bb_cluster::{AnnexChange, Change, ClusterState, Command, Leave, Outdate, Tenure};

use crate::common::{TERM, cluster, name, run, started};

/// Five nodes, of which only the first votes. The one partition was on nodes 2 and 3, and node 3 has
/// gone down.
fn without_its_backup() -> ClusterState {
    let mut state = cluster(5, 1, 1).with_sync_age(600);
    state.map.partitions[0].primary = 2;
    state.map.partitions[0].backups = vec![3];
    suspend(&mut state, 3);
    assert_eq!(former(&state), [3]);
    state
}

fn apply(state: &mut ClusterState, change: Change) {
    assert_eq!(run(state, change).rejection, "");
}

fn suspend(state: &mut ClusterState, node: u32) {
    let command = Command::in_term(Change::Suspend(name(state, node)), TERM);
    assert_eq!(state.execute(TERM, &command).rejection, "");
}

fn start(state: &mut ClusterState, node: u32) {
    apply(state, started(state, node));
}

fn outdate(state: &mut ClusterState, since: u64) {
    let tenures = vec![Tenure { partition: 0, since }];
    state.execute(TERM, &Command::annex(AnnexChange::Outdate(Outdate { tenures })));
}

fn former(state: &ClusterState) -> Vec<u32> {
    state.annex.former_replicas().nodes(0).collect()
}

#[test]
fn former_replica_takes_over_when_it_starts_or_when_the_last_replica_fails() {
    for starts_first in [true, false] {
        let mut state = without_its_backup();
        if starts_first {
            start(&mut state, 3);
            assert_eq!(state.map.partitions[0].primary, 2);
            suspend(&mut state, 2);
        } else {
            suspend(&mut state, 2);
            start(&mut state, 3);
        }
        let entry = &state.map.partitions[0];
        assert_eq!((entry.primary, entry.since), (3, entry.config));
        assert_eq!(former(&state), [2]);
        assert_eq!(state.annex.epoch, state.map.epoch);
        assert_eq!(ClusterState::decode_snapshot(&state.encode_snapshot()), Ok(state));
    }
}

#[test]
fn only_the_active_primary_can_outdate_a_former_replica() {
    let mut state = without_its_backup();
    let since = state.map.partitions[0].since;
    outdate(&mut state, since + 1);
    assert_eq!(former(&state), [3]);

    let mut down = state.clone();
    suspend(&mut down, 2);
    outdate(&mut down, since);
    assert_eq!(former(&down), [3]);

    outdate(&mut state, since);
    suspend(&mut state, 2);
    start(&mut state, 3);
    assert_eq!(state.map.partitions[0].primary, 2);
}

#[test]
fn partition_with_a_former_replica_is_neither_lost_nor_abandoned() {
    let mut damaged = without_its_backup();
    let primary = name(&damaged, 2);
    apply(&mut damaged, Change::Damaged(primary));
    let mut ejected = without_its_backup();
    suspend(&mut ejected, 2);
    let leave = Leave { node: 2, incarnation: primary.incarnation, abandon_partitions: true };
    assert_eq!(run(&mut ejected, Change::Leave(leave)).last_replicas, []);
    for state in [damaged, ejected] {
        let entry = &state.map.partitions[0];
        assert_eq!((entry.primary, entry.lost, entry.born), (3, false, 0));
        assert_eq!(former(&state), []);
    }
}

#[test]
fn forced_ejection_prefers_an_outdated_replica_to_an_empty_partition() {
    let mut state = without_its_backup();
    let since = state.map.partitions[0].since;
    outdate(&mut state, since);
    suspend(&mut state, 2);
    let mut without_a_copy = state.clone();
    let backup = name(&state, 3);
    apply(&mut without_a_copy, Change::Damaged(backup));

    for (mut state, falls_back) in [(state, true), (without_a_copy, false)] {
        let loss = state.annex.former_replicas().loss_without(&state.map, 2);
        assert_eq!((loss.rolled_back, loss.emptied), (falls_back.into(), (!falls_back).into()));
        let incarnation = name(&state, 2).incarnation;
        apply(&mut state, Change::Leave(Leave { node: 2, incarnation, abandon_partitions: true }));
        let entry = &state.map.partitions[0];
        assert!(entry.is_abandoned());
        assert_eq!(entry.primary == 3, falls_back);
        assert_eq!(state.annex.former_replicas().rollback(0).is_some(), falls_back);
        assert_eq!(ClusterState::decode_snapshot(&state.encode_snapshot()), Ok(state));
    }
}

#[test]
fn corrupt_or_superfluous_former_replica_is_forgotten() {
    let mut damaged = without_its_backup();
    let backup = name(&damaged, 3);
    apply(&mut damaged, Change::Damaged(backup));
    let mut backfilled = without_its_backup();
    backfilled.map.partitions[0].backups = vec![4];
    start(&mut backfilled, 5);
    assert_eq!([former(&damaged), former(&backfilled)], [[]; 2]);
}
