//! Tests of the failure detector, with explicit times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::common::*;
use bb_cluster::*;
use bb_proto::{Incarnation, NodeId};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn suspicion(state: &ClusterState, reporter: u32, node: u32, at: u64) -> Suspicion {
    let incarnation = Incarnation(name(state, node).incarnation);
    let (reporter, node) = (NodeId(reporter), NodeId(node));
    Suspicion { reporter, node, incarnation, at: ms(at) }
}

struct Leader {
    state: ClusterState,
    leases: BTreeMap<NodeId, LeaseHistory>,
    suspicions: Vec<Suspicion>,
    going: BTreeSet<NodeId>,
}

impl Leader {
    /// A leader elected at 10 s. `node` renewed at 20 s and was granted a 3 s lease.
    fn of(nodes: u32, node: u32) -> Self {
        let seen = LeaseHistory {
            renewed_at: Some(ms(20_000)),
            granted: Some((ms(20_000), ms(3_000))),
            ..LeaseHistory::default()
        };
        Self {
            state: cluster(nodes, 8, 1),
            leases: BTreeMap::from([(NodeId(node), seen)]),
            suspicions: Vec::new(),
            going: BTreeSet::new(),
        }
    }

    fn decide(&self, node: u32, now: u64) -> DownDecision {
        let view = LivenessView {
            now: ms(now),
            leader: NodeId(1),
            elected_at: ms(10_000),
            suspicions: &self.suspicions,
            leases: &self.leases,
            going_down: &self.going,
        };
        decide_down(&self.state, NodeId(node), &view)
    }
}

#[test]
fn two_reporters_and_silence_mark_down_after_lease_expiry() {
    let mut leader = Leader::of(5, 3);
    assert_eq!(leader.decide(3, 22_500), DownDecision::Keep);
    leader.suspicions = vec![suspicion(&leader.state, 2, 3, 22_400)];
    assert_eq!(leader.decide(3, 22_500), DownDecision::Keep, "one reporter is not enough");
    leader.suspicions.push(suspicion(&leader.state, 4, 3, 22_400));
    assert_eq!(leader.decide(3, 21_900), DownDecision::Keep, "the node renewed recently");
    assert_eq!(leader.decide(3, 22_500), DownDecision::DownAt(ms(23_130)));
    assert_eq!(leader.decide(3, 23_129), DownDecision::DownAt(ms(23_130)));
    assert_eq!(leader.decide(3, 23_130), DownDecision::DownNow);
}

#[test]
fn lease_granted_before_a_restart_is_noticed_is_honored() {
    let mut leader = Leader::of(5, 3);
    let seen = leader.leases[&NodeId(3)].for_new_incarnation(Some(ms(20_010)));
    assert_eq!(seen.renewed_at, None, "that was another process");
    leader.leases.insert(NodeId(3), seen);
    leader.suspicions =
        vec![suspicion(&leader.state, 2, 3, 22_400), suspicion(&leader.state, 4, 3, 22_400)];
    assert_eq!(leader.decide(3, 22_500), DownDecision::DownAt(ms(23_130)));
    assert_eq!(leader.decide(3, 23_130), DownDecision::DownNow);
}

#[test]
fn long_silence_needs_no_reporter_and_counts_from_election_and_start() {
    let mut leader = Leader::of(5, 3);
    assert_eq!(leader.decide(3, 25_999), DownDecision::Keep);
    assert_eq!(leader.decide(3, 26_000), DownDecision::DownNow);
    assert_eq!(leader.decide(4, 15_999), DownDecision::Keep, "the leader is new");
    assert_eq!(leader.decide(4, 16_000), DownDecision::DownNow);
    leader.leases.entry(NodeId(4)).or_default().started_at = Some(ms(15_000));
    assert_eq!(leader.decide(4, 16_000), DownDecision::Keep, "its process is new");
}

#[test]
fn only_one_node_goes_down_when_k_is_one() {
    let mut leader = Leader::of(5, 3);
    leader.going.insert(NodeId(3));
    assert_eq!(leader.decide(3, 22_000), DownDecision::DownAt(ms(23_130)));
    assert_eq!(leader.decide(4, 90_000), DownDecision::Keep);
    assert_eq!(leader.decide(1, 90_000), DownDecision::Keep, "the leader never marks itself down");
}

#[test]
fn each_node_has_three_monitors_and_a_join_changes_few() {
    let four = cluster(4, 8, 1).map;
    let many = cluster(30, 8, 1).map;
    assert_eq!(monitors_of(&four, NodeId(2)), [NodeId(1), NodeId(3), NodeId(4)]);
    assert_eq!(monitors_of(&cluster(2, 8, 1).map, NodeId(2)), [NodeId(1)]);
    let load: Vec<usize> = (1..=30).map(|id| monitored_by(&many, NodeId(id)).len()).collect();
    assert_eq!(load.iter().sum::<usize>(), 30 * MONITORS_PER_NODE);
    let more = cluster(31, 8, 1).map;
    let same =
        (1..=30).filter(|id| monitors_of(&many, NodeId(*id)) == monitors_of(&more, NodeId(*id)));
    assert!(same.count() >= 20);
}
