//! Backfill: the primary sends a snapshot and the records after it to a node that will become a
//! backup.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::cluster::{InstallSnapshot, InstallSnapshotReply};
use bb_proto::meta::decode;
use bb_proto::{Kind, NodeId};

use super::engine::{Outbox, Partition};
use super::role::{Follower, Phase};
use crate::partition::host::PartitionHost;

/// Size of one snapshot chunk.
const PIECE_BYTES: usize = 512 << 10;
/// Maximum bytes of records retained for a backfill target. Beyond this, its backfill restarts.
const KEPT_BYTES_MAX: usize = 64 << 20;
/// Maximum lag, in records, at which commits start to wait for a backfill target. It allows for the
/// records that arrive during one round trip.
const ON_ITS_WAY: u64 = 1_000;
/// Maximum number of snapshots that a node sends, and so holds in memory, at a time.
pub(crate) const SNAPSHOTS_MAX: u64 = 4;
/// Delay before a failed chunk or snapshot is retried.
const AGAIN: Duration = Duration::from_millis(100);

impl PartitionHost {
    /// Starts a backfill for each target in the map that has none yet.
    pub(crate) fn fill_new(self: &Rc<Self>, partition: &Rc<Partition>) {
        if partition.phase() != Some(Phase::Serving) {
            return;
        }
        for node in self.filling_of(partition.id()) {
            let known = partition.with_primary(|primary| primary.followers.contains_key(&node));
            if known == Some(false) && self.fillings.borrow_mut().insert((partition.id(), node)) {
                let (this, partition) = (self.clone(), partition.clone());
                self.env.rt.spawn(async move {
                    this.fill(&partition, node).await;
                    this.fillings.borrow_mut().remove(&(partition.id(), node));
                });
            }
        }
    }

    /// Restarts the backfill of a target that has lost its state or needs records that are no
    /// longer retained.
    pub(crate) fn fill_again(self: &Rc<Self>, partition: &Rc<Partition>, node: NodeId) {
        let anew = partition.with_primary(|primary| {
            // A target that commits already wait for may be promoted at any time, so it must stay.
            let may_go = |follower: &Follower| follower.filling && !follower.counts;
            let goes = primary.followers.get(&node).is_some_and(may_go);
            goes.then(|| primary.followers.remove(&node)).is_some()
        });
        if anew == Some(true) {
            partition.forget_kept();
            self.fill_new(partition);
        } else {
            // A backup without a replica reports that itself when it processes the map.
            partition.send_again(node);
        }
    }

    /// Sends a snapshot, then registers the node as a follower so that records follow.
    async fn fill(self: &Rc<Self>, partition: &Rc<Partition>, node: NodeId) {
        let Some(since) = partition.tenure() else { return };
        // Data sent to one incarnation does not count for the next.
        let process = |host: &Self| host.env.shared.map().node(node).map(|entry| entry.incarnation);
        let filled = process(self);
        let still = |host: &Self| {
            partition.tenure() == Some(since)
                && process(host) == filled
                && host.filling_of(partition.id()).contains(&node)
        };
        while still(self) {
            // Many backfills may be pending, but only a few hold a snapshot in memory.
            let _room = self.snapshot_room.acquire(1).await;
            if !still(self) {
                break;
            }
            partition.tail.borrow_mut().keep();
            let (snapshot, end) = (partition.snapshot(), partition.tail.borrow().end());
            partition.with_primary(|primary| primary.snapshots.insert(node, end));
            let number = self.next_snapshot();
            if self.send_snapshot(partition, node, since, number, &snapshot, &still).await {
                let joined = still(self)
                    && partition.tail.borrow().kept_bytes() <= KEPT_BYTES_MAX
                    && partition
                        .with_primary(|primary| {
                            primary.followers.insert(node, Follower::filled(end));
                        })
                        .is_some();
                partition.with_primary(|primary| primary.snapshots.remove(&node));
                if joined {
                    self.outbox.ready_for(partition.id(), node);
                    self.outbox.committed(partition.id(), node);
                    return;
                }
            }
            self.env.rt.sleep(AGAIN).await;
        }
        partition.with_primary(|primary| primary.snapshots.remove(&node));
        partition.forget_kept();
    }

    async fn send_snapshot(
        &self,
        partition: &Partition,
        node: NodeId,
        since: u64,
        number: u64,
        snapshot: &[u8],
        still: &impl Fn(&Self) -> bool,
    ) -> bool {
        let total = snapshot.len() as u64;
        let mut have: usize = 0;
        loop {
            let end = (have + PIECE_BYTES).min(snapshot.len());
            let piece = InstallSnapshot {
                partition: partition.id().0,
                config: partition.config().0,
                since,
                snapshot: number,
                total,
                offset: have as u64,
                bytes: snapshot[have..end].to_vec(),
            };
            match self.ask_node(node, Kind::InstallSnapshot, &piece).await {
                Ok(body) => {
                    let reply: InstallSnapshotReply = decode(&body).unwrap_or_default();
                    have = usize::try_from(reply.have).unwrap_or(0).min(snapshot.len());
                    if reply.have >= total {
                        return true;
                    }
                }
                Err(why) => {
                    tracing::debug!(
                        node = node.0,
                        why,
                        "failed to send a snapshot chunk; will retry"
                    );
                    self.env.rt.sleep(AGAIN).await;
                }
            }
            if !still(self) || partition.tail.borrow().kept_bytes() > KEPT_BYTES_MAX {
                return false;
            }
        }
    }

    /// Called after an acknowledgement. Reports a backfill target that has caught up.
    pub(crate) fn follower_moved(self: &Rc<Self>, partition: &Rc<Partition>, node: NodeId) {
        if partition.phase() != Some(Phase::Serving) {
            return;
        }
        let end = partition.tail.borrow().end();
        let ask = partition.with_primary(|primary| {
            let follower = primary.followers.get_mut(&node).filter(|f| f.filling && f.answered)?;
            match follower.target {
                // Under load the lag never reaches zero, because records are always in flight.
                None if follower.acked + ON_ITS_WAY >= end || Mutant::FillHalf.is_active() => {
                    // From now on, commits wait for this node.
                    follower.counts = !Mutant::FillHalf.is_active();
                    follower.target = Some(end);
                }
                _ => {}
            }
            let is_full = |target| follower.acked >= target || Mutant::FillHalf.is_active();
            follower.target.is_some_and(is_full).then_some(())
        });
        if ask.flatten().is_some() {
            let config = partition.config().0;
            tracing::debug!(
                partition = partition.id().0,
                config,
                node = node.0,
                "backfill complete"
            );
            self.council().filled(partition.id(), partition.config(), node);
        }
    }

    /// Periodic upkeep: starts backfills, restarts those that lag too far, and reports completed
    /// ones again.
    pub(crate) fn tend_fillings(self: &Rc<Self>) {
        for partition in self.partitions() {
            let filling = self.filling_of(partition.id());
            if filling.is_empty() {
                continue;
            }
            partition.drop_slow_fillings(KEPT_BYTES_MAX);
            self.fill_new(&partition);
            filling.iter().for_each(|node| self.follower_moved(&partition, *node));
        }
    }

    pub(crate) fn filling_of(&self, id: bb_proto::PartitionId) -> BTreeSet<NodeId> {
        let map = self.env.shared.map();
        map.partition(id)
            .map(|entry| entry.filling.iter().copied().map(NodeId).collect())
            .unwrap_or_default()
    }
}
