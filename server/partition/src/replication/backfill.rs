//! Backfill: the primary sends a snapshot and the records after it to a node that will become a
//! backup.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::cluster::{InstallSnapshot, InstallSnapshotReply};
use bb_proto::meta::decode;
use bb_proto::{Kind, NodeId};

use super::engine::{Partition, ReplicationOutbox};
use super::role::{Follower, Phase};
use crate::host::PartitionHost;

/// Size of one snapshot chunk.
const CHUNK_BYTES: usize = 512 << 10;
/// Maximum bytes of records retained for a backfill target. Beyond this, its backfill restarts.
const RETAINED_BYTES_MAX: usize = 64 << 20;
/// Maximum lag, in records, at which commits start to wait for a backfill target. It allows for the
/// records that arrive during one round trip.
const CATCH_UP_LAG_RECORDS: u64 = 1_000;
/// Maximum number of snapshots that a node sends, and so holds in memory, at a time.
pub(crate) const SNAPSHOTS_MAX: u64 = 4;
/// Delay before a failed chunk or snapshot is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl PartitionHost {
    /// Starts a backfill for each target in the map that has none yet.
    pub(crate) fn start_backfills(self: &Rc<Self>, partition: &Rc<Partition>) {
        if partition.phase() != Some(Phase::Serving) {
            return;
        }
        for node in self.backfill_targets(partition.id()) {
            let known = partition.with_primary(|primary| primary.followers.contains_key(&node));
            if known == Some(false) && self.backfills.borrow_mut().insert((partition.id(), node)) {
                let (this, partition) = (self.clone(), partition.clone());
                self.env.rt.spawn(async move {
                    this.backfill(&partition, node).await;
                    this.backfills.borrow_mut().remove(&(partition.id(), node));
                });
            }
        }
    }

    /// Restarts the backfill of a target that has lost its state or needs records that are no
    /// longer retained.
    pub(crate) fn restart_backfill(self: &Rc<Self>, partition: &Rc<Partition>, node: NodeId) {
        let restart = partition.with_primary(|primary| {
            // A target that commits already wait for may be promoted at any time, so it must stay.
            let can_restart = |follower: &Follower| follower.backfilling && !follower.required;
            let restarts = primary.followers.get(&node).is_some_and(can_restart);
            restarts.then(|| primary.followers.remove(&node)).is_some()
        });
        if restart == Some(true) {
            partition.trim_retained();
            self.start_backfills(partition);
        } else {
            // A backup without a replica reports that itself when it processes the map.
            partition.resend(node);
        }
    }

    /// Sends a snapshot, then registers the node as a follower so that records follow.
    async fn backfill(self: &Rc<Self>, partition: &Rc<Partition>, node: NodeId) {
        let Some(since) = partition.tenure() else { return };
        // Data sent to one incarnation does not count for the next.
        let process = |host: &Self| host.env.shared.map().node(node).map(|entry| entry.incarnation);
        let incarnation = process(self);
        let is_current = |host: &Self| {
            partition.tenure() == Some(since)
                && process(host) == incarnation
                && host.backfill_targets(partition.id()).contains(&node)
        };
        while is_current(self) {
            // Many backfills may be pending, but only a few hold a snapshot in memory.
            let _permit = self.snapshot_permits.acquire(1).await;
            if !is_current(self) {
                break;
            }
            let retain_the_rest = |snapshot| {
                let end = partition.tail.borrow().end();
                is_current(self).then(|| {
                    partition.tail.borrow_mut().start_retaining();
                    partition.with_primary(|primary| primary.snapshots.insert(node, end));
                    (snapshot, end)
                })
            };
            let taken = partition.with_snapshot(self.config.snapshot_pieces, retain_the_rest).await;
            let Ok(Some((snapshot, end))) = taken else { break };
            let number = self.next_snapshot();
            if self.send_snapshot(partition, node, since, number, &snapshot, &is_current).await {
                let joined = is_current(self)
                    && partition.tail.borrow().retained_bytes() <= RETAINED_BYTES_MAX
                    && partition
                        .with_primary(|primary| {
                            primary.followers.insert(node, Follower::backfill_target(end));
                        })
                        .is_some();
                partition.with_primary(|primary| primary.snapshots.remove(&node));
                if joined {
                    self.outbox.ready_for(partition.id(), node);
                    self.outbox.committed(partition.id(), node);
                    return;
                }
            }
            self.env.rt.sleep(RETRY_DELAY).await;
        }
        partition.with_primary(|primary| primary.snapshots.remove(&node));
        partition.trim_retained();
    }

    async fn send_snapshot(
        &self,
        partition: &Partition,
        node: NodeId,
        since: u64,
        number: u64,
        snapshot: &[u8],
        is_current: &impl Fn(&Self) -> bool,
    ) -> bool {
        let total = snapshot.len() as u64;
        let mut have: usize = 0;
        loop {
            let end = (have + CHUNK_BYTES).min(snapshot.len());
            let chunk = InstallSnapshot {
                partition: partition.id().0,
                config: partition.config().0,
                since,
                snapshot: number,
                total,
                offset: have as u64,
                bytes: snapshot[have..end].to_vec(),
            };
            match self.call_node(node, Kind::InstallSnapshot, &chunk).await {
                Ok(body) => {
                    let reply: InstallSnapshotReply = decode(&body).unwrap_or_default();
                    have = usize::try_from(reply.received).unwrap_or(0).min(snapshot.len());
                    if reply.received >= total {
                        return true;
                    }
                }
                Err(why) => {
                    tracing::debug!(
                        node = node.0,
                        why,
                        "failed to send a snapshot chunk; will retry"
                    );
                    self.env.rt.sleep(RETRY_DELAY).await;
                }
            }
            if !is_current(self) || partition.tail.borrow().retained_bytes() > RETAINED_BYTES_MAX {
                return false;
            }
        }
    }

    /// Called after an acknowledgement. Reports a backfill target that has caught up.
    pub(crate) fn check_caught_up(self: &Rc<Self>, partition: &Rc<Partition>, node: NodeId) {
        if partition.phase() != Some(Phase::Serving) {
            return;
        }
        let end = partition.tail.borrow().end();
        let caught_up = partition.with_primary(|primary| {
            let follower =
                primary.followers.get_mut(&node).filter(|f| f.backfilling && f.acked_in_config)?;
            match follower.target {
                // Under load the lag never reaches zero, because records are always in flight.
                None if follower.acked + CATCH_UP_LAG_RECORDS >= end
                    || Mutant::FillHalf.is_active() =>
                {
                    // From now on, commits wait for this node.
                    follower.required = !Mutant::FillHalf.is_active();
                    follower.target = Some(end);
                }
                _ => {}
            }
            let is_full = |target| follower.acked >= target || Mutant::FillHalf.is_active();
            follower.target.is_some_and(is_full).then_some(())
        });
        if caught_up.flatten().is_some() {
            let config = partition.config().0;
            tracing::debug!(
                partition = partition.id().0,
                config,
                node = node.0,
                "backfill complete"
            );
            self.membership().backfilled(partition.id(), partition.config(), node);
        }
    }

    /// Periodic upkeep: starts backfills, restarts those that lag too far, and reports completed
    /// ones again.
    pub(crate) fn maintain_backfills(self: &Rc<Self>) {
        for partition in self.partitions() {
            let targets = self.backfill_targets(partition.id());
            if targets.is_empty() {
                continue;
            }
            partition.drop_slow_backfills(RETAINED_BYTES_MAX);
            self.start_backfills(&partition);
            targets.iter().for_each(|node| self.check_caught_up(&partition, *node));
        }
    }

    pub(crate) fn backfill_targets(&self, id: bb_proto::PartitionId) -> BTreeSet<NodeId> {
        let map = self.env.shared.map();
        map.partition(id)
            .map(|entry| entry.filling.iter().copied().map(NodeId).collect())
            .unwrap_or_default()
    }
}
