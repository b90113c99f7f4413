//! The rails that a node announces when it starts.

use crate::common::{cluster, run, started};
use bb_cluster::{Audience, Change, ClusterMap, ClusterState, MapHistory, MapUpdate, Started};
use bb_proto::{Rail, RailProtocol, RailTraffic};

fn rail(address: &str) -> Rail {
    Rail::new(address, RailProtocol::Verbs, RailTraffic::Clients)
}

/// Restarts node 2 with `rails`. Returns why the command was rejected, or an empty string.
fn restart(state: &mut ClusterState, rails: &[Rail]) -> String {
    let Change::Started(started) = started(state, 2) else { unreachable!() };
    run(state, Change::Started(Started { rails: rails.to_vec(), ..started })).rejection
}

#[test]
fn each_start_replaces_the_rails_of_its_node() {
    let mut state = cluster(2, 4, 1);
    for rails in [&[rail("a"), rail("b")][..], &[rail("c")], &[]] {
        let before = state.map.clone();
        let mut history = MapHistory::new(&before);
        assert_eq!(restart(&mut state, rails), "");
        assert_eq!(state.map.rails(), [("n1", &[][..]), ("n2", rails)]);
        history.changed(&before, &state.map);
        let received = match history.update(&state.map, before.epoch, Audience::Trusted) {
            MapUpdate::Delta(bytes) => {
                bb_cluster::MapDelta::decode_delta(&bytes).and_then(|delta| delta.apply(&before))
            }
            MapUpdate::Whole(bytes) => ClusterMap::decode_map(&bytes),
            MapUpdate::Current => panic!("the map has changed"),
        };
        assert_eq!(received.unwrap().rails(), state.map.rails());
    }
}

#[test]
fn rail_that_two_nodes_claim_is_not_used() {
    let mut state = cluster(2, 4, 1);
    state.map.nodes[0].rails = vec![rail("a")];
    assert_eq!(restart(&mut state, &[rail("a")]), "");
    assert_eq!(state.map.rails(), [("n1", &[][..]), ("n2", &[])]);
}

#[test]
fn a_start_with_invalid_rails_changes_nothing() {
    let mut state = cluster(2, 4, 1);
    assert_eq!(restart(&mut state, &vec![rail("a"); Rail::PER_NODE_MAX]), "");
    let before = state.clone();
    let too_many = vec![rail("a"); Rail::PER_NODE_MAX + 1];
    for rails in [too_many, vec![rail("a"), rail("")], vec![rail(&"a".repeat(5000))]] {
        assert!(restart(&mut state, &rails).contains("rail"));
        assert_eq!(state, before);
    }
}

#[test]
fn a_map_encoded_without_the_rails_field_decodes() {
    let map = ClusterMap::decode_map(include_bytes!("../../fuzz/corpus/maps/good-four")).unwrap();
    assert_eq!(map.rails(), [("127.0.0.1:7000", &[][..])]);
}
