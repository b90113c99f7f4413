//! The calls between the membership service, which runs on the first shard, and all shards.

use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_cluster::{Change, ClusterMap, CommandResult};
use bb_context::Shared;
use bb_context::shard_id::shard_of;
use bb_files::lost::MapChanges;
use bb_membership::{Grant, LocalShards, ViewChange};
use bb_mutants::Mutant;
use bb_partition::MembershipHooks;
use bb_partition::replication::role::Phase;
use bb_proto::quorum::ReplicaEnd;
use bb_proto::{ConfigNumber, DeviceId, NodeId, PartitionId, Tick};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use super::Links;
use crate::node::Shard;

/// After each of these calls, the caller has the map that the first shard had at its end.
impl Links {
    /// Waits until the map shows this incarnation.
    pub(crate) async fn joined(&self) {
        self.call(0, async |first| first.membership().joined().await).await;
    }

    /// Retries a proposal until it is applied or rejected, and then tries to fetch the new map.
    pub(crate) async fn change_map(&self, change: Change) -> CommandResult {
        self.call(0, async move |first| first.membership().change_map(change).await).await
    }

    /// Tries once to fetch the leader's map.
    pub(crate) async fn update_map(&self) {
        self.call(0, async |first| first.membership().update_map().await).await;
    }

    /// Marks a device of this node as permanently failed in the map.
    pub(crate) async fn mark_device_failed(&self, id: DeviceId) {
        self.call(0, async move |first| first.membership().mark_device_failed(id).await).await;
    }
}

impl MapChanges for Links {
    fn propose(&self, change: Change) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.change_map(change).map(drop))
    }
}

impl MembershipHooks for Links {
    fn report_corrupt_log(&self, node: NodeId, why: &str) {
        let why = why.to_owned();
        self.post(0, move |first| first.membership().report_corrupt_log(node, &why));
    }

    fn backfilled(&self, partition: PartitionId, config: ConfigNumber, node: NodeId) {
        self.post(0, move |first| first.membership().backfilled(partition, config, node));
    }

    fn outdate_former_replicas(&self, tenure: bb_cluster::Tenure) {
        self.post(0, move |first| first.membership().outdate_former_replicas(tenure));
    }

    fn refresh_map(&self, from: Option<NodeId>) {
        self.post(0, move |first| first.membership().refresh_map(from));
    }
}

impl LocalShards for Links {
    fn publish(&self, change: ViewChange) {
        let Some(first) = self.own() else { return };
        let shared = &first.context().shared;
        let (tick, has_others) = (shared.tick(), self.id.count > 1);
        let map = (change.map && has_others).then(|| Arc::new((*shared.map()).clone()));
        for (to, map) in (1..self.id.count).zip(std::iter::repeat(map)) {
            let annex = change.map.then(|| bb_cluster::Annex::clone(&shared.annex()));
            self.post(to, move |shard| {
                if let Some(annex) = annex {
                    shard.context().shared.set_annex(annex);
                }
                map.iter().for_each(|map| shard.context().caller.set_rails(&map.rails()));
                change_view(&shard.context().shared, map, tick, change.grant);
                move_replicas(shard, change);
            });
        }
        move_replicas(&first, change);
    }

    fn end_lease(&self) -> LocalBoxFuture<'static, ()> {
        let end = |shard: Rc<Shard>| {
            shard.context().shared.lease.end();
            ready(())
        };
        Box::pin(self.call_all(end).map(drop))
    }

    fn drain(
        &self,
        id: PartitionId,
        config: ConfigNumber,
        successor: NodeId,
        limit: Duration,
    ) -> LocalBoxFuture<'static, bool> {
        let is_retired = self.own().is_some_and(|first| first.retire_from_faulty_mount());
        Box::pin(self.call(shard_of(id, self.id.count), async move |shard| {
            let (ctx, partition) = (shard.context(), shard.host().replica(id));
            let Some(partition) = partition.filter(|one| one.begin_hand_over(config)) else {
                return false;
            };
            if is_retired {
                // The intents can never end here. The successor recovers them as after a crash.
                partition.set_phase(Phase::HandingOver);
                return true;
            }
            let drained = ctx.rt.timeout(limit, partition.drained(config, ctx.shared.process()));
            let is_ready = drained.await.unwrap_or(false)
                && shard
                    .files()
                    .claims
                    .hand_over_claims(&partition, config, successor)
                    .await
                    .is_ok();
            if !is_ready {
                partition.end_hand_over(config);
            }
            is_ready
        }))
    }

    fn replica_ends(&self) -> LocalBoxFuture<'static, Vec<ReplicaEnd>> {
        let ends = self.call_all(async |shard| {
            let ends = shard.replicas().into_iter().map(|replica| {
                let tail = replica.tail.borrow();
                let (config, sequence) = (tail.end_config().0, tail.end());
                ReplicaEnd { partition: replica.id().0, config, sequence }
            });
            ends.collect::<Vec<_>>()
        });
        Box::pin(ends.map(|ends| {
            let mut ends = ends.concat();
            ends.sort_by_key(|end| end.partition);
            ends
        }))
    }
}

/// Repeats a change on a shard other than the first. The shard has its own copy of the lease, which
/// it checks against its own map.
fn change_view(shared: &Shared, map: Option<Arc<ClusterMap>>, tick: Tick, grant: Option<Grant>) {
    if let Some(map) = map {
        shared.set_map(Arc::unwrap_or_clone(map));
    }
    shared.set_tick(tick);
    if let Some(grant) = grant {
        let epoch = if Mutant::ShardIgnoresLeaseEpoch.is_active() { 0 } else { grant.epoch };
        shared.lease.granted(grant.requested_at, grant.length, epoch);
    }
    // This makes a grant take effect.
    shared.lease.is_valid(shared.map().epoch);
}

fn move_replicas(shard: &Shard, change: ViewChange) {
    if change.moves_replicas {
        shard.host().follow_map(shard.context().shared.lease.was_held());
    }
}

#[cfg(test)]
mod tests {
    use bb_proto::Incarnation;

    use super::*;

    /// Whether the shard holds a lease of epoch 5 with the map of epoch 4, and then of epoch 5.
    fn holds_lease() -> [bool; 2] {
        let executor = bb_runtime::Executor::simulated(1);
        let (rt, map) = (executor.rt(), |epoch| ClusterMap { epoch, ..ClusterMap::default() });
        let shared = Shared::new(&rt, NodeId(1), "n1".into(), Incarnation(1), map(4), Tick(1));
        let grant = Grant { requested_at: rt.now(), length: Duration::from_secs(3), epoch: 5 };
        [(None, Some(grant)), (Some(Arc::new(map(5))), None)].map(|(map, grant)| {
            change_view(&shared, map, Tick(2), grant);
            shared.lease.was_held()
        })
    }

    #[test]
    fn shard_uses_a_lease_only_with_the_map_of_its_epoch() {
        assert_eq!(holds_lease(), [false, true]);
    }

    #[cfg(feature = "mutants")]
    #[test]
    fn mutant_shard_ignores_lease_epoch_is_detected() {
        let _mutant = Mutant::ShardIgnoresLeaseEpoch.inject();
        assert_eq!(holds_lease(), [true, true]);
    }
}
