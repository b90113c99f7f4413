//! Tests of parity group members on offline nodes, and of recreated partitions.

use bb_cluster::{ClusterMap, NodeEntry, NodeState};
use bb_proto::meta::{PgHoldsReply, PgList, PgStatus, PgStatusReply, decode, encode};
use bb_proto::{Code, ConfigNumber, DeviceId, Failure, Kind, PartitionId, PgId, Tick};
use bb_transport::{Response, Role};

use super::rebuild::DegradedCounts;
use super::test_world::{EPOCH, TestNode, WINDOW, World, commit_of, far_region, pg_at, simulate};

/// Moves device 2, and so the third member of each group, to a second node.
fn two_nodes(world: &World) {
    let mut map = world.map.borrow_mut();
    let entry = NodeEntry { id: 2, address: "n2".into(), incarnation: 1, ..NodeEntry::default() };
    map.nodes.push(entry);
    map.devices[2].node = 2;
}

fn change(node: &TestNode, change: impl FnOnce(&mut ClusterMap)) {
    let mut map = (*node.shared.map()).clone();
    map.epoch += 1;
    change(&mut map);
    node.shared.set_map(map);
}

fn down(map: &mut ClusterMap) {
    map.nodes[1].state = NodeState::Down as i32;
}

fn active(map: &mut ClusterMap) {
    map.nodes[1].state = NodeState::Active as i32;
    map.nodes[1].incarnation += 1;
}

fn code(result: Result<Response, Failure>) -> Code {
    result.err().expect("refused").kind()
}

fn has_record(node: &TestNode, pg: PgId) -> bool {
    node.host.partition(pg.home).unwrap().state().pgs.find(pg).is_some()
}

#[test]
fn invariant_4_frees_for_an_offline_node_wait_without_blocking_others() {
    simulate(1, |world| async move {
        two_nodes(&world);
        let (fid, _, at) = far_region(1);
        world.add_file(fid, EPOCH);
        let node = world.start().await;
        // Commit many groups, each overwritten by the next.
        let groups: Vec<PgId> = (1..=40).map(|n| pg_at(at, 990, n)).collect();
        for pg in &groups {
            node.commit(at, &commit_of(fid, *pg, 0, 10)).await.unwrap();
            if pg.sequence == 5 {
                change(&node, down);
            }
        }
        world.wait_s(20).await;
        let free_requests = world.fake_cluster.free_requests.borrow().get(&DeviceId(2)).copied();
        for pg in &groups[5..39] {
            assert_eq!([0, 1, 2].map(|index| world.freed(*pg, index)), [1, 1, 0]);
            assert!(has_record(&node, *pg), "until every member has acked");
        }
        assert!(
            free_requests.unwrap_or(0) <= 5,
            "an offline node gets no requests: {free_requests:?}"
        );
        assert_eq!(node.host.partition(at).unwrap().state().pgs.dead().count(), 0);
        change(&node, active);
        world.wait_s(5).await;
        for pg in &groups[..39] {
            assert_eq!([0, 1, 2].map(|index| world.freed(*pg, index)), [1; 3]);
            assert!(!has_record(&node, *pg));
        }
        assert!(has_record(&node, groups[39]), "the last one lives");
    });
}

#[test]
fn invariant_4_failed_device_counts_as_freed() {
    simulate(2, |world| async move {
        two_nodes(&world);
        let (fid, _, at) = far_region(1);
        world.add_file(fid, EPOCH);
        let node = world.start().await;
        let (first, second) = (pg_at(at, 990, 1), pg_at(at, 990, 2));
        node.commit(at, &commit_of(fid, first, 0, 10)).await.unwrap();
        change(&node, down);
        node.commit(at, &commit_of(fid, second, 0, 10)).await.unwrap();
        world.wait_s(5).await;
        assert!(has_record(&node, first));
        change(&node, |map| {
            map.nodes[1].state = NodeState::Left as i32;
            map.devices[2].state = 1;
        });
        world.wait_s(5).await;
        assert!(!has_record(&node, first));
        assert_eq!(world.freed(first, 2), 0);
    });
}

#[test]
fn invariant_5_member_offline_at_commit_is_recorded_as_absent() {
    simulate(3, |world| async move {
        two_nodes(&world);
        let (fid, _, at) = far_region(1);
        world.add_file(fid, EPOCH);
        let node = world.start().await;
        change(&node, down);
        let pg = pg_at(at, 990, 1);
        node.commit(at, &commit_of(fid, pg, 0, 10)).await.unwrap();
        {
            let partition = node.host.partition(at).unwrap();
            let state = partition.state();
            let home = state.pgs.find_at_home(pg).and_then(|pg| pg.home.as_ref()).unwrap();
            assert_eq!(home.absent_members, 0b100);
        }
        // More members are absent than parity covers, so the client must rewrite the data
        // elsewhere.
        change(&node, |map| map.devices[0].state = 1);
        let second = commit_of(fid, pg_at(at, 990, 2), 0, 10);
        assert_eq!(code(node.commit(at, &second).await), Code::CommitCancelled);
    });
}

#[test]
fn degraded_counts_follow_the_current_map() {
    simulate(4, |world| async move {
        two_nodes(&world);
        let (fid, _, at) = far_region(1);
        world.add_file(fid, EPOCH);
        let node = world.start().await;
        for n in 1..=3 {
            // The commits do not overlap.
            let commit = commit_of(fid, pg_at(at, 990, n), u64::from(n) * 100, 10);
            node.commit(at, &commit).await.unwrap();
        }
        node.host.start_rebuild();
        // Groups are recounted periodically and when the map changes.
        world.wait_s(12).await;
        let counts = |groups, unreadable| (groups, unreadable);
        let counted = || {
            let DegradedCounts { groups, unreadable, .. } = node.host.degraded();
            (groups, unreadable)
        };
        assert_eq!(counted(), counts(0, 0));
        assert_eq!(node.host.degraded().colocated, 3, "two of the three devices are on one node");
        change(&node, down);
        world.wait_s(2).await;
        assert_eq!(counted(), counts(3, 0));
        change(&node, |map| map.devices[0].state = 1);
        world.wait_s(2).await;
        assert_eq!(counted(), counts(3, 3));
        assert_eq!(node.host.degraded().colocated, 0, "one of the two has failed");
        change(&node, active);
        world.wait_s(2).await;
        assert_eq!(counted(), counts(3, 0), "one is back and one has failed");
    });
}

fn abandon(map: &mut ClusterMap, id: PartitionId) {
    let entry = &mut map.partitions[id.0 as usize];
    entry.config += 1;
    (entry.since, entry.born) = (entry.config, entry.config);
}

async fn call<R: prost::Message + Default>(
    node: &TestNode,
    at: PartitionId,
    kind: Kind,
    body: Vec<u8>,
) -> R {
    let config = node.host.replica(at).unwrap().config().0;
    let response = node.send_as(config, Role::Server, kind, at, body).await.unwrap();
    decode(&response.body).unwrap()
}

#[test]
fn invariant_1_recreated_partition_never_replies_unknown() {
    simulate(5, |world| async move {
        let (fid, _, at) = far_region(1);
        world.add_file(fid, EPOCH);
        let node = world.start().await;
        let pg = pg_at(at, 900, 1);
        node.commit(at, &commit_of(fid, pg, 0, 10)).await.unwrap();
        change(&node, |map| abandon(map, at));
        node.host.follow_map(true);
        world.wait_s(1).await;
        let partition = node.host.partition(at).expect("served again");
        assert_eq!(partition.config(), ConfigNumber(4));
        assert!(partition.state().pgs.is_empty(), "the old state is discarded");
        drop(partition);
        let request = || encode(&PgStatus { pgs: vec![pg.into()], resolve: true, epoch: 0 });
        let reply: PgStatusReply = call(&node, at, Kind::PgStatus, request()).await;
        assert_eq!(reply.entries[0].state, 3, "undecided forever");
        let list = encode(&PgList { pgs: vec![pg.into()], participant: at.0 });
        let reply: PgHoldsReply = call(&node, at, Kind::PgHolds, list).await;
        assert_eq!(reply.held, [true]);
        assert!(node.shared.tick() > Tick(900 + WINDOW));
    });
}

#[test]
fn recreated_partition_survives_a_power_cut() {
    simulate(6, |world| async move {
        let (fid, _, at) = far_region(1);
        world.add_file(fid, EPOCH);
        let node = world.start().await;
        node.commit(at, &commit_of(fid, pg_at(at, 990, 1), 0, 10)).await.unwrap();
        change(&node, |map| abandon(map, at));
        node.host.follow_map(true);
        world.wait_s(1).await;
        let (new, config) = (pg_at(at, 991, 2), 4);
        let body = commit_of(fid, new, 0, 10).encode();
        node.send_as(config, Role::Client, Kind::Commit, at, body).await.unwrap();
        *world.map.borrow_mut() = (*node.shared.map()).clone();
        world.power_cut(node);
        // A restart raises the configuration number.
        world.map.borrow_mut().partitions[at.0 as usize].config = 5;
        world.map.borrow_mut().partitions[at.0 as usize].since = 5;
        let node = world.start().await;
        node.host.follow_map(true);
        world.wait_s(1).await;
        let partition = node.host.partition(at).expect("served");
        assert!(partition.state().pgs.find(new).is_some());
        assert_eq!(partition.state().pgs.len(), 1, "the old state stays discarded");
    });
}
