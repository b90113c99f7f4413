//! Graceful shutdown. While the process still serves, it hands over its primary roles, transfers
//! Raft leadership, and then marks itself down in the map. Without the last step, writers would
//! wait for the missing backup until the leader detects the failure.
//!
//! If the whole cluster stops, the roles stay where they are. Only the order must reach all servers.
//!
//! Every step has a timeout. The cluster handles whatever is left as it would after a crash.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{
    Change, NewReplicas, NodeEntry, NodeIncarnation, PartitionEntry, Reconfigure, fail_over,
};
use bb_mutants::Mutant;
use bb_proto::{Kind, PartitionId};
use bb_runtime::boxed;
use futures_util::future::{FutureExt, LocalBoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::env::Env;
use crate::follower::MapFollower;
use crate::process::Process;
use crate::propose::Proposer;
use crate::raft::group::RaftGroup;
use crate::{Membership, RETRY_DELAY};

/// Timeout for handing over all partitions: the drain timeout plus two map updates.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The part of that timeout for which a partition on its way here is awaited.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(1);
const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for the leadership transfer, and again for `Down`: one election timeout each.
const MAP_UPDATE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for passing the order to stop on to the other servers.
const ORDER_TIMEOUT: Duration = Duration::from_secs(5);
/// Keeps a command far below the maximum size of a log entry.
const CHANGES_PER_COMMAND: usize = 1024;

/// A graceful shutdown.
struct Shutdown {
    env: Rc<Env>,
    process: Rc<Process>,
    group: Rc<RaftGroup>,
    proposer: Rc<Proposer>,
    follower: Rc<MapFollower>,
}

impl Shutdown {
    async fn run(&self) {
        if !self.env.lifecycle.has_joined()
            || self.env.lifecycle.exit_reason().is_some()
            || !self.has_active_peer()
        {
            return;
        }
        if self.process.is_cluster_stopping() {
            let _ = self.env.rt.timeout(ORDER_TIMEOUT, self.pass_on_stop_order()).await;
            return;
        }
        let began = self.env.rt.now();
        let given = self.env.rt.timeout(HANDOVER_TIMEOUT, self.hand_over_all()).await;
        let lead = self.env.rt.timeout(MAP_UPDATE_TIMEOUT, self.transfer_leadership()).await;
        let down = self.env.rt.timeout(MAP_UPDATE_TIMEOUT, self.mark_self_down()).await;
        tracing::info!(
            handover_finished = given.is_ok(),
            leadership_released = lead.is_ok(),
            down_proposed = down.is_ok(),
            elapsed_ms = u64::try_from(self.env.rt.now().since(began).as_millis()).unwrap_or(0),
            "handed over partitions and Raft leadership before shutdown"
        );
    }

    /// On a voter, waits until every other server has this map or has stopped. They could not learn
    /// of the order once the voters are gone.
    async fn pass_on_stop_order(&self) {
        if self.group.current_voter().is_none() {
            return;
        }
        let map = self.env.shared.map();
        let inform = async |peer: &NodeEntry| {
            // A heartbeat makes the peer fetch the map from this node.
            let heartbeat = self.env.heartbeat(peer.id, peer.incarnation);
            while self.env.call_node(peer.node_id(), Kind::Heartbeat, &heartbeat).await.is_ok()
                && self.env.ask_status(peer).await.is_some_and(|status| status.epoch < map.epoch)
            {
                self.env.rt.sleep(RETRY_DELAY).await;
            }
        };
        let peers =
            map.nodes.iter().filter(|node| node.is_active() && node.id != self.env.shared.node.0);
        join_all(peers.map(inform)).await;
    }

    /// Whether another node is active.
    fn has_active_peer(&self) -> bool {
        let map = self.env.shared.map();
        map.nodes.iter().any(|node| node.id != self.env.shared.node.0 && node.is_active())
    }

    /// Refuses further partitions, and waits until this process serves those that it has accepted.
    async fn await_arrivals(&self) {
        let handovers = &self.env.shared.process_wide.handovers;
        handovers.close();
        while handovers.is_any_pending(&self.env.shared.map(), self.env.shared.node) {
            self.env.rt.sleep(ARRIVAL_POLL_INTERVAL).await;
            self.follower.fetch_map(None).await;
        }
    }

    async fn hand_over_all(&self) {
        let _ = self.env.rt.timeout(ARRIVAL_TIMEOUT, self.await_arrivals()).await;
        let map = self.env.shared.map();
        let entries = (0..).map(PartitionId).zip(&map.partitions);
        let wanted = entries.filter_map(|(id, entry)| self.handover_change(id, entry));
        let drain = async |change| self.process.drain(&change).await.then_some(change);
        let mut drains: FuturesUnordered<_> = wanted.map(drain).collect();
        // Idle partitions go in one command. The others follow as they finish draining.
        while let Some(first) = drains.next().await {
            let mut changes: Vec<NewReplicas> = first.into_iter().collect();
            while changes.len() < CHANGES_PER_COMMAND
                && let Some(Some(next)) = drains.next().now_or_never()
            {
                changes.extend(next);
            }
            if changes.is_empty() {
                continue;
            }
            let executed =
                self.proposer.propose(Change::Reconfigure(Reconfigure { changes })).await;
            tracing::debug!(kept = executed.not_changed.len(), "handed over partitions");
            self.follower.fetch_map(None).await;
        }
    }

    /// If this node is the primary, returns the change that promotes the backup that a failover
    /// would choose.
    fn handover_change(&self, id: PartitionId, entry: &PartitionEntry) -> Option<NewReplicas> {
        let me = self.env.shared.node;
        let successor = fail_over(id, entry, me).filter(|next| next.primary != me.0)?;
        if entry.primary != me.0 {
            return None;
        }
        let mut next = entry.clone();
        next.primary = successor.primary;
        next.backups.retain(|backup| *backup != successor.primary);
        next.backups.push(me.0);
        Some(NewReplicas { partition: id.0, entry: next })
    }

    async fn transfer_leadership(&self) {
        let voter = self.group.voter();
        let Some(voter) = voter else { return };
        loop {
            let changed = voter.consensus.changed().notified();
            if !voter.is_leader() || !voter.consensus.transfer_leadership() {
                return;
            }
            let _ = self.env.rt.timeout(RETRY_DELAY, changed).await;
        }
    }

    /// Ends the lease and proposes `Down` for this process. Once every shard has confirmed, the
    /// remaining partitions no longer serve, so the map may fail them over at once.
    async fn mark_self_down(&self) {
        let confirmed = self.process.prepare_down();
        if !Mutant::DownBeforeShardsConfirm.is_active() {
            confirmed.await;
        }
        let name = NodeIncarnation {
            node: self.env.shared.node.0,
            incarnation: self.env.shared.incarnation.0,
        };
        assert!(
            self.env.shared.lease.has_ended(),
            "a process ends its lease before it proposes Down"
        );
        let executed = self.proposer.propose(Change::Down(name)).await;
        if !executed.rejection.is_empty() {
            tracing::info!(
                why = executed.rejection,
                "could not mark this node down before shutdown"
            );
        }
    }
}

impl Membership {
    /// Hands this process's roles over to other nodes as far as possible, within five seconds.
    #[inline(never)]
    pub fn shut_down_gracefully(self: &Rc<Self>) -> LocalBoxFuture<'_, ()> {
        let shutdown = Shutdown {
            env: self.env.clone(),
            process: self.process.clone(),
            group: self.group.clone(),
            proposer: self.proposer.clone(),
            follower: self.follower.clone(),
        };
        boxed(|| async move { shutdown.run().await })
    }
}
