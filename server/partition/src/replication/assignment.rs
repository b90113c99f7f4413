//! Applies the cluster map: decides which replicas this node holds, and their roles.

use std::collections::BTreeSet;
use std::rc::Rc;

use bb_cluster::{ClusterMap, FormerReplicas, PartitionEntry};
use bb_commitlog::Pace;
use bb_mutants::Mutant;
use bb_proto::meta::ReplicaCounts;
use bb_proto::{ConfigNumber, NodeId, PartitionId};

use super::engine::Partition;
use super::role::{Phase, ReplicaRole};
use crate::host::PartitionHost;
use crate::replay::Replica;
use crate::rollback;

/// What the annex and the lease add to a partition's entry in the map.
#[derive(Clone, Copy)]
struct Standing {
    /// See [`PartitionHost::follow_map`].
    authoritative: bool,
    /// The partition may have former replicas.
    has_former: bool,
    /// This node may be a former or an outdated replica.
    keeps_copy: bool,
    /// Whether an abandoned partition continues from this node's copy, if that is known.
    is_rolled_back: Option<bool>,
}

impl Standing {
    /// `former` is `None` if the former replicas under `map` are unknown.
    fn of(
        map: &ClusterMap,
        id: PartitionId,
        me: NodeId,
        former: Option<&FormerReplicas>,
        authoritative: bool,
    ) -> Self {
        let lacks_replicas = map.partitions[id.0 as usize].replica_count() <= map.backups as usize;
        let has_former = lacks_replicas && former.is_none_or(|former| former.exist_for(id.0));
        let is_listed = lacks_replicas && former.is_none_or(|former| former.has_copy(id.0, me.0));
        Self {
            authoritative,
            has_former: has_former && !Mutant::CommitBesideFormerReplicas.is_active(),
            keeps_copy: is_listed && !Mutant::DeleteFormerReplicas.is_active(),
            is_rolled_back: former.map(|former| former.rollback(id.0).is_some()),
        }
    }
}

impl PartitionHost {
    /// Updates all replicas to match the current map. `authoritative` means that this process is
    /// active in the map, and the map is at least as new as its first lease. Only then are unlisted
    /// replicas removed, unless they are former or outdated replicas.
    pub fn follow_map(self: &Rc<Self>, authoritative: bool) {
        let map = self.env.shared.map();
        let annex = self.env.shared.annex();
        // The annex is installed first. If its map has not followed, it tells nothing about this one.
        let former = (annex.epoch <= map.epoch).then(|| annex.former_replicas());
        let restarted = self.restarted(&map);
        let entries = (0..).map(PartitionId).zip(&map.partitions);
        for (id, entry) in entries.filter(|(id, _)| self.env.shared.shard.has(*id)) {
            self.reset_backfills(id, entry, &restarted);
            let standing = Standing::of(&map, id, self.env.shared.node, former, authoritative);
            self.follow_entry(id, entry, standing);
            for node in entry.backups.iter().copied().map(NodeId) {
                if restarted.contains(&node)
                    && let Some(partition) = self.replica(id).filter(|p| p.tenure().is_some())
                {
                    self.env.rt.spawn(self.clone().verify_backup(partition, node));
                }
            }
        }
        self.outbox.retain(|node| map.node(node).is_some());
    }

    /// Returns the nodes whose incarnation has changed since the last call.
    fn restarted(&self, map: &ClusterMap) -> BTreeSet<NodeId> {
        let mut known = self.incarnations.borrow_mut();
        let now = map.nodes.iter().map(|node| (NodeId(node.id), node.incarnation));
        now.filter(|(node, now)| known.insert(*node, *now).is_some_and(|then| then != *now))
            .map(|(node, _)| node)
            .collect()
    }

    /// Restarts the backfills of restarted nodes, even if no map without them was seen. A new
    /// incarnation does not have what the previous one was sent.
    fn reset_backfills(
        &self,
        id: PartitionId,
        entry: &PartitionEntry,
        restarted: &BTreeSet<NodeId>,
    ) {
        let Some(partition) = self.replica(id).filter(|_| !restarted.is_empty()) else { return };
        let must_restart =
            |node: &NodeId| restarted.contains(node) && entry.filling.contains(&node.0);
        partition.with_primary(|primary| {
            primary.followers.retain(|node, f| !(f.backfilling && must_restart(node)));
        });
    }

    fn follow_entry(self: &Rc<Self>, id: PartitionId, entry: &PartitionEntry, standing: Standing) {
        let Standing { authoritative, has_former, keeps_copy, is_rolled_back } = standing;
        let me = self.env.shared.node.0;
        // A former replica may be in the middle of its backfill. The installation ends with this call.
        if entry.primary == me && self.installing.borrow().contains(&id) {
            return;
        }
        let config = ConfigNumber(entry.config);
        if entry.primary == me && self.must_recreate(id, entry) {
            // Otherwise a newer map is on its way.
            if let Some(is_rolled_back) = is_rolled_back {
                self.recreate(id, entry.born, is_rolled_back);
            }
            return;
        }
        let Some(partition) = self.replica(id) else {
            // A stale map may list a replica that has since moved away.
            if authoritative && (entry.primary == me || entry.backups.contains(&me)) {
                tracing::error!(
                    partition = id.0,
                    "the cluster map assigns this node a replica that is missing from its commit \
                     log"
                );
                self.membership()
                    .report_corrupt_log(self.env.shared.node, "an assigned replica is missing");
            }
            return;
        };
        if config < partition.config() {
            return;
        }
        if Mutant::IgnoreConfiguration.is_active()
            && entry.primary != me
            && !matches!(partition.phase(), None | Some(Phase::Querying | Phase::ReplicatingTail))
        {
            partition.set_phase(Phase::Serving);
            return;
        }
        let newer = config > partition.config();
        partition.config.set(config);
        let is_held = entry.primary == me && has_former;
        if is_held {
            partition.hold_commits();
        }
        if entry.primary == me {
            self.become_primary(&partition, entry, newer);
        } else if entry.backups.contains(&me) {
            become_backup(&partition);
        } else if entry.filling.contains(&me) {
            await_backfill(&partition);
        } else if authoritative && !keeps_copy {
            return self.remove(&partition);
        } else {
            partition.set_role(ReplicaRole::Absent);
        }
        if is_held {
            partition.ask_for_release();
        } else {
            partition.release_commits();
        }
    }

    /// Whether an abandoned partition must still be recreated here, because the local replica is
    /// missing or stale. A node that crashed before its first snapshot was durable recreates it
    /// again. That is safe, because there is no other replica that could have more.
    fn must_recreate(&self, id: PartitionId, entry: &PartitionEntry) -> bool {
        if entry.born == 0 || !entry.backups.is_empty() {
            return false;
        }
        self.replica(id).is_none_or(|partition| partition.newest_config().0 < entry.born)
            || self.recreating.borrow().contains(&id)
    }

    /// Makes the empty or rolled-back partition durable, then processes the map again.
    fn recreate(self: &Rc<Self>, id: PartitionId, born: u64, is_rolled_back: bool) {
        if !self.recreating.borrow_mut().insert(id) {
            return;
        }
        let born = ConfigNumber(born);
        let replica = if let Some(outdated) = self.replica(id).filter(|_| is_rolled_back) {
            tracing::warn!(
                partition = id.0,
                "rolling an abandoned partition back to this node's outdated replica"
            );
            rollback::restore(outdated.copy(), born)
        } else {
            tracing::warn!(
                partition = id.0,
                "recreating an abandoned partition empty; its previous contents are lost"
            );
            Replica::recreated(id, born)
        };
        let snapshot = replica.snapshot();
        if let Some(stale) = self.replicas.borrow_mut().remove(&id) {
            stale.discard();
        }
        let written = self.journal.checkpoint(id, snapshot);
        let host = self.clone();
        self.env.rt.spawn(async move {
            let result = match written {
                Ok(written) => written.await,
                Err(failure) => Err(failure),
            };
            host.recreating.borrow_mut().remove(&id);
            match result {
                Ok(()) => {
                    host.adopt_replica(replica);
                    host.follow_map(false);
                }
                // This fails only if the log has failed, which stops the node.
                Err(failure) => {
                    tracing::error!(partition = id.0, %failure, "failed to recreate the partition");
                }
            }
        });
    }

    fn become_primary(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        entry: &PartitionEntry,
        newer: bool,
    ) {
        let same_tenure = partition.tenure() == Some(entry.since);
        match partition.phase() {
            Some(Phase::Serving | Phase::Draining | Phase::HandingOver) if same_tenure => {
                if newer {
                    // A new configuration in the same tenure cancels any handover.
                    partition.set_phase(Phase::Serving);
                    let nodes = |list: &[u32]| list.iter().copied().map(NodeId).collect();
                    let backups: BTreeSet<NodeId> = nodes(&entry.backups);
                    let targets: BTreeSet<NodeId> = nodes(&entry.filling);
                    partition.set_followers(&backups, &targets);
                }
                self.start_backfills(partition);
            }
            _ if same_tenure && !newer => {}
            _ => {
                self.incoming.borrow_mut().discard(partition.id());
                partition.begin_tenure(entry.since);
                let config = partition.config();
                self.env.rt.spawn(self.clone().take_over(partition.clone(), config));
            }
        }
    }

    /// Starts serving after a successful takeover.
    pub(crate) fn start_serving(self: &Rc<Self>, partition: &Rc<Partition>, config: ConfigNumber) {
        tracing::debug!(partition = partition.id().0, config = config.0, "takeover complete");
        if let Some(hook) = &*self.on_serve.borrow() {
            hook(partition);
        }
        partition.set_phase(Phase::Serving);
        partition.wake_replicators(Pace::AtOnce);
        // A restarted backup has lost the commit point, and there may be no record to carry it.
        partition.announce_commit_point();
        self.start_backfills(partition);
    }

    /// Counts this node's replicas by role, for status.
    pub fn replica_counts(&self) -> ReplicaCounts {
        let mut counts = ReplicaCounts::default();
        for partition in self.replicas() {
            let count = match &*partition.role.borrow() {
                ReplicaRole::Primary(primary) if primary.phase == Phase::Serving => {
                    &mut counts.serving
                }
                ReplicaRole::Primary(_) => &mut counts.changing,
                ReplicaRole::Backup(_) => &mut counts.following,
                ReplicaRole::Backfilling(_) => &mut counts.filling,
                ReplicaRole::Absent => &mut counts.absent,
            };
            *count += 1;
        }
        counts
    }

    /// Removes a replica that the map no longer lists.
    fn remove(&self, partition: &Rc<Partition>) {
        partition.discard();
        self.replicas.borrow_mut().remove(&partition.id());
        self.incoming.borrow_mut().discard(partition.id());
        match self.journal.retire(partition.id()) {
            Ok(written) => {
                self.env.rt.spawn(async move {
                    if let Err(failure) = written.await {
                        tracing::error!(%failure, "failed to remove a replica from the commit log");
                    }
                });
            }
            // The replica was never written to the log.
            Err(failure) => tracing::debug!(%failure, "nothing to remove from the log"),
        }
    }

    /// Installs a replica from a snapshot. It stays `Absent`, and accepts no records, until it is
    /// durable.
    pub(crate) fn adopt_replica(&self, replica: Replica) -> Rc<Partition> {
        let id = replica.state.id();
        if let Some(old) = self.replicas.borrow_mut().remove(&id) {
            old.discard();
        }
        let partition = self.new_partition(replica);
        partition.set_role(ReplicaRole::Absent);
        self.replicas.borrow_mut().insert(id, partition.clone());
        partition
    }
}

fn become_backup(partition: &Rc<Partition>) {
    let role = match &*partition.role.borrow() {
        ReplicaRole::Backup(_) => return,
        ReplicaRole::Backfilling(matched) => ReplicaRole::Backup(*matched),
        ReplicaRole::Primary(_) | ReplicaRole::Absent => ReplicaRole::backup(),
    };
    partition.set_role(role);
}

/// Distrusts a replica left from an earlier configuration until a backfill replaces it, or the map
/// turns out to list it as a backup.
fn await_backfill(partition: &Rc<Partition>) {
    if !matches!(&*partition.role.borrow(), ReplicaRole::Backfilling(_) | ReplicaRole::Absent) {
        partition.set_role(ReplicaRole::Absent);
    }
}
