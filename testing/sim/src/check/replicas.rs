//! Replication checks. At any time, at most one node serves each partition and no replica
//! regresses. At the end, all replicas of a partition are identical.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_proto::{ConfigNumber, NodeId, PartitionId, Tick};

use super::accounting::check_partitions;
use crate::workload::RunContext;

/// Time for backups to learn the commit position.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks all nodes periodically during a run.
#[derive(Default)]
pub struct ReplicaChecker {
    seen: RefCell<Option<Rc<ClusterMap>>>,
    positions: RefCell<BTreeMap<ReplicaOfProcess, ReplicaPosition>>,
}

/// The position of a replica.
#[derive(Clone, Copy, Debug)]
struct ReplicaPosition {
    /// The configuration and sequence number of its last applied mutation.
    applied: (ConfigNumber, u64),
    horizon: Tick,
}

/// Node, incarnation, partition.
type ReplicaOfProcess = (NodeId, u64, PartitionId);

impl ReplicaChecker {
    /// Runs the checks once.
    pub fn check(&self, ctx: &RunContext) {
        for node in ctx.world.nodes() {
            check_partitions(ctx, &node);
        }
        if ctx.scenario.is_multi_node() {
            check_single_primary(ctx);
            self.check_no_regression(ctx);
            self.count_roles(ctx);
        }
    }

    /// Checks that no replica regresses within one process. Applied mutations are committed, so not
    /// even a backfill may undo them. The horizon of invariant 1 (orphan blocks) must not regress
    /// either. The final comparison would miss that, because the next horizon makes the replicas
    /// equal again.
    fn check_no_regression(&self, ctx: &RunContext) {
        let (map, mut positions) = (ctx.world.map(), self.positions.borrow_mut());
        for node in ctx.world.nodes() {
            let shared = &node.context().shared;
            for replica in node.replicas() {
                let id = replica.id();
                let now = {
                    let state = replica.state();
                    ReplicaPosition {
                        applied: (state.applied_config(), state.applied()),
                        horizon: state.horizon(),
                    }
                };
                let key = (shared.node, shared.incarnation.0, id);
                let before = positions.insert(key, now).unwrap_or(now);
                let entry = map.as_ref().and_then(|map| map.partition(id));
                let never_reset = entry.is_some_and(|entry| entry.born == 0);
                if now.applied < before.applied || never_reset && now.horizon < before.horizon {
                    ctx.violation(format!(
                        "the replica of partition {id} on node {} regressed from {before:?} to \
                         {now:?}",
                        shared.node
                    ));
                }
            }
        }
    }

    /// Counts the failovers, handovers and backfills in the map since the last check.
    fn count_roles(&self, ctx: &RunContext) {
        let Some(map) = ctx.world.map() else { return };
        let Some(before) = self.seen.replace(Some(map.clone())) else { return };
        let mut tally = ctx.world.tally.borrow_mut();
        for (now, then) in map.partitions.iter().zip(&before.partitions) {
            if now.primary != then.primary {
                let is_alive = map.is_active(then.primary)
                    && map.node(NodeId(then.primary)).map(|node| node.incarnation)
                        == before.node(NodeId(then.primary)).map(|node| node.incarnation);
                *(if is_alive { &mut tally.handovers } else { &mut tally.failovers }) += 1;
            }
            let filled = now.backups.iter().filter(|node| then.filling.contains(node));
            tally.backfills += filled.count() as u64;
        }
    }
}

/// Checks that at most one node with a lease serves each partition.
fn check_single_primary(ctx: &RunContext) {
    let mut serving: BTreeMap<PartitionId, (NodeId, Option<u64>)> = BTreeMap::new();
    for node in ctx.world.nodes() {
        let id = node.context().shared.node;
        for partition in node.leased_partitions() {
            let tenure = partition.tenure();
            if let Some((other, other_tenure)) = serving.insert(partition.id(), (id, tenure)) {
                ctx.violation(format!(
                    "partition {} is served by node {other} in tenure {other_tenure:?} and by \
                     node {id} in tenure {tenure:?}",
                    partition.id()
                ));
            }
        }
    }
}

/// Checks that all replicas of each partition are identical. The cluster must be idle.
pub async fn check_replicas(ctx: &RunContext) {
    let deadline = ctx.rt().now() + CONVERGENCE_TIMEOUT;
    loop {
        let different = different_replicas(ctx);
        if different.is_empty() {
            return;
        }
        if ctx.rt().now() >= deadline {
            return ctx.violation(format!("replicas differ: {different}"));
        }
        ctx.rt().sleep(Duration::from_millis(200)).await;
    }
}

fn different_replicas(ctx: &RunContext) -> String {
    let Some(map) = ctx.world.map() else {
        return "no running node has a cluster map".to_owned();
    };
    let nodes = ctx.world.nodes();
    let mut different = Vec::new();
    for (id, entry) in (0..).map(PartitionId).zip(&map.partitions) {
        let states: Vec<(u32, Option<Vec<u8>>)> = entry
            .replicas()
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
