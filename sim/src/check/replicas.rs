//! Replication checks. At any time, at most one node serves each partition and no replica
//! regresses. At the end, all replicas of a partition are identical.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_proto::{ConfigNumber, NodeId, PartitionId, Tick};

use super::accounting::check_partitions;
use crate::workload::Bench;

/// Time for backups to learn the commit position.
const SAME_WITHIN: Duration = Duration::from_secs(10);

/// Checks all nodes periodically during a run.
#[derive(Default)]
pub struct Watch {
    seen: RefCell<Option<Rc<ClusterMap>>>,
    reached: RefCell<BTreeMap<ReplicaOfProcess, Reached>>,
}

/// The position of a replica.
#[derive(Clone, Copy, Debug)]
struct Reached {
    /// The configuration and sequence number of its last applied mutation.
    applied: (ConfigNumber, u64),
    horizon: Tick,
}

/// Node, incarnation, partition.
type ReplicaOfProcess = (NodeId, u64, PartitionId);

impl Watch {
    /// Runs the checks once.
    pub fn look(&self, bench: &Bench) {
        for node in bench.world.nodes() {
            check_partitions(bench, &node);
        }
        if bench.family.has_nodes() {
            one_serves(bench);
            self.none_goes_back(bench);
            self.count_roles(bench);
        }
    }

    /// Checks that no replica regresses within one process. Applied mutations are committed, so not
    /// even a backfill may undo them. The horizon of invariant 1 (orphan blocks) must not regress
    /// either. The final comparison would miss that, because the next horizon makes the replicas
    /// equal again.
    fn none_goes_back(&self, bench: &Bench) {
        let (map, mut reached) = (bench.world.map(), self.reached.borrow_mut());
        for node in bench.world.nodes() {
            let shared = &node.context().shared;
            for replica in node.replicas() {
                let id = replica.id();
                let now = {
                    let state = replica.state();
                    Reached {
                        applied: (state.applied_config(), state.applied()),
                        horizon: state.horizon(),
                    }
                };
                let key = (shared.node, shared.incarnation.0, id);
                let before = reached.insert(key, now).unwrap_or(now);
                let entry = map.as_ref().and_then(|map| map.partition(id));
                let never_began_anew = entry.is_some_and(|entry| entry.born == 0);
                if now.applied < before.applied || never_began_anew && now.horizon < before.horizon
                {
                    bench.violation(format!(
                        "the replica of partition {id} on node {} regressed from {before:?} to \
                         {now:?}",
                        shared.node
                    ));
                }
            }
        }
    }

    /// Counts the failovers, handovers and backfills in the map since the last check.
    fn count_roles(&self, bench: &Bench) {
        let Some(map) = bench.world.map() else { return };
        let Some(before) = self.seen.replace(Some(map.clone())) else { return };
        let mut tally = bench.world.tally.borrow_mut();
        for (now, then) in map.partitions.iter().zip(&before.partitions) {
            if now.primary != then.primary {
                let lives = map.is_active(then.primary)
                    && map.node(NodeId(then.primary)).map(|node| node.incarnation)
                        == before.node(NodeId(then.primary)).map(|node| node.incarnation);
                *(if lives { &mut tally.hand_overs } else { &mut tally.take_overs }) += 1;
            }
            let filled = now.backups.iter().filter(|node| then.filling.contains(node));
            tally.fillings += filled.count() as u64;
        }
    }
}

/// Checks that at most one node with a lease serves each partition.
fn one_serves(bench: &Bench) {
    let mut serving: BTreeMap<PartitionId, (NodeId, Option<u64>)> = BTreeMap::new();
    for node in bench.world.nodes().iter().filter(|node| node.has_lease()) {
        let id = node.context().shared.node;
        for partition in node.partitions() {
            let tenure = partition.tenure();
            if let Some((other, other_tenure)) = serving.insert(partition.id(), (id, tenure)) {
                bench.violation(format!(
                    "partition {} is served by node {other} in tenure {other_tenure:?} and by \
                     node {id} in tenure {tenure:?}",
                    partition.id()
                ));
            }
        }
    }
}

/// Checks that all replicas of each partition are identical. The cluster must be idle.
pub async fn check_replicas(bench: &Bench) {
    let deadline = bench.rt().now() + SAME_WITHIN;
    loop {
        let different = different_replicas(bench);
        if different.is_empty() {
            return;
        }
        if bench.rt().now() >= deadline {
            return bench.violation(format!("replicas differ: {different}"));
        }
        bench.rt().sleep(Duration::from_millis(200)).await;
    }
}

fn different_replicas(bench: &Bench) -> String {
    let Some(map) = bench.world.map() else {
        return "no running node has a cluster map".to_owned();
    };
    let nodes = bench.world.nodes();
    let mut different = Vec::new();
    for (id, entry) in (0..).map(PartitionId).zip(&map.partitions) {
        let states: Vec<(u32, Option<Vec<u8>>)> = entry
            .members()
            .map(|member| {
                let node = nodes.iter().find(|node| node.context().shared.node.0 == member);
                let replicas = node.map(|node| node.replicas()).unwrap_or_default();
                let replica = replicas.into_iter().find(|replica| replica.id() == id);
                (member, replica.map(|replica| replica.state_bytes()))
            })
            .collect();
        let odd = states.iter().filter(|(_, state)| state.is_none() || *state != states[0].1);
        let odd: Vec<String> = odd
            .map(|(node, state)| format!("{node} ({:?} bytes)", state.as_ref().map(Vec::len)))
            .collect();
        if !odd.is_empty() {
            let (primary, state) = &states[0];
            let len = state.as_ref().map(Vec::len);
            let odd = odd.join(", ");
            different.push(format!("partition {id}: primary {primary} ({len:?} bytes), {odd}"));
        }
    }
    different.join("; ")
}
