use bb_proto::quorum::ReplicaEnd;

use super::*;

/// Five nodes, of which 1 to 3 vote. Partition P is on nodes P+1 and P+2.
fn map() -> ClusterMap {
    let node = |id: u8| NodeEntry {
        id: id.into(),
        address: format!("n{id}"),
        log: vec![id; 16],
        voter: if id <= 3 { id.into() } else { 0 },
        ..NodeEntry::default()
    };
    let partition = |primary| PartitionEntry {
        config: 7,
        primary,
        backups: vec![primary + 1],
        ..PartitionEntry::default()
    };
    crate::state::with_defaults(ClusterMap {
        epoch: 20,
        cluster: vec![1; 16],
        bfs: vec![2; 16],
        nodes: (1..=5).map(node).collect(),
        partitions: (1..=4).map(partition).collect(),
        data: 2,
        parity: 1,
        region_log2: 26,
        ..ClusterMap::default()
    })
}

fn surveys(map: &ClusterMap, nodes: &[u32]) -> Vec<QuorumSurvey> {
    let survey = |&node: &u32| QuorumSurvey {
        node,
        address: format!("n{node}"),
        map: map.encode_map(),
        committed_epoch: map.epoch,
        voter: map.node(NodeId(node)).unwrap().voter,
        voters: map.nodes.iter().map(|n| n.voter).filter(|voter| *voter != 0).collect(),
        replicas: (map.numbered().filter(|(_, entry)| entry.includes(node)))
            .map(|(partition, entry)| ReplicaEnd { partition, config: entry.config, sequence: 9 })
            .collect(),
        ..QuorumSurvey::default()
    };
    nodes.iter().map(survey).collect()
}

fn replicas(map: &ClusterMap) -> Vec<Vec<u32>> {
    map.partitions.iter().map(|entry| entry.replicas().collect()).collect()
}

#[test]
fn restore_fails_over_and_continues_above_all_old_numbers() {
    let old = map();
    let (new, plan) = plan_restore(&surveys(&old, &[3, 4, 5]), Some(&[1, 2])).unwrap();
    assert_eq!(replicas(&new), [vec![1], vec![3], vec![3, 4], vec![4, 5]]);
    assert_eq!((plan.available_partitions, plan.down_partitions), (3, 1));
    assert_eq!((plan.lost, plan.keepers), (vec![1, 2], vec![1]));
    let start = GENERATION_STRIDE;
    let nodes: Vec<_> = new.nodes.iter().map(|n| (n.is_active(), n.down_since, n.voter)).collect();
    let (down, idle) = ((false, start, 0), (true, 0, 0));
    assert_eq!(nodes, [down, down, (true, 0, start), idle, idle]);
    assert!(new.partitions.iter().all(|entry| (entry.config, entry.since) == (start, start)));
    assert!(new.next_node > old.next_node && new.next_device > old.next_device);
    // The founder is lost too, before any other node votes.
    let (again, plan) = plan_restore(&surveys(&new, &[4, 5]), None).unwrap();
    assert_eq!((again.epoch, again.generation(), plan.founder), (2 * start, 2, 4));
}

#[test]
fn restore_starts_from_a_newer_map_of_a_node_that_does_not_vote() {
    let (old, mut newer) = (map(), map());
    newer.epoch += 1;
    newer.partitions[2] = PartitionEntry { config: 8, primary: 4, ..PartitionEntry::default() };
    let mut all = [surveys(&old, &[3]), surveys(&newer, &[4])].concat();
    all[0].last_term = 9;
    let (new, plan) = plan_restore(&all, None).unwrap();
    assert_eq!((plan.source, plan.source_epoch), (4, 21));
    assert_eq!(replicas(&new)[2], [4]);
}

#[test]
fn replicas_override_an_outdated_map() {
    let mut all = surveys(&map(), &[3, 4, 5]);
    // Node 3 has dropped partition 1, and node 5 has a later record of partition 3.
    all[0].replicas.remove(0);
    all[2].replicas[0].config = 8;
    let (new, plan) = plan_restore(&all, None).unwrap();
    assert_eq!(replicas(&new), [vec![1], vec![2], vec![3, 4], vec![5]]);
    assert_eq!(plan.outdated_partitions, 1);
}

#[test]
fn restore_is_refused_unless_the_majority_is_lost_and_the_names_match() {
    let old = map();
    let refusal = |all: &[QuorumSurvey], named| plan_restore(all, named).unwrap_err();
    let mut two_voters = surveys(&old, &[2, 3]);
    assert_eq!(refusal(&two_voters, None), RestoreError::MajorityExists);
    // In a joint configuration, the outgoing voters need a majority too.
    two_voters.iter_mut().for_each(|survey| survey.voters_outgoing = vec![1]);
    assert!(plan_restore(&two_voters, None).is_ok());

    let mut all = surveys(&old, &[3, 4, 5]);
    assert_eq!(refusal(&all, Some(&[1, 2, 4])), RestoreError::Running(4));
    assert_eq!(refusal(&all, Some(&[1, 2, 6])), RestoreError::Unknown(6));
    assert_eq!(refusal(&all, Some(&[1])), RestoreError::Unnamed(2));
    let (restored, _) = plan_restore(&all, None).unwrap();
    let mixed = [surveys(&restored, &[4]), surveys(&old, &[5])].concat();
    assert_eq!(refusal(&mixed, None), RestoreError::InProgress(5));
    all[1].has_leader = true;
    assert_eq!(refusal(&all, None), RestoreError::LeaderExists(4));
    assert_eq!(refusal(&[], None), RestoreError::NoSurvivor);
}
