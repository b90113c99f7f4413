//! The tasks of every node: joining the cluster and renewing the lease.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Change, Started};
use bb_context::lease::{DenialTimer, exit_after};
use bb_proto::cluster::{Lease as LeaseRequest, LeaseReply};
use bb_proto::meta::decode;
use bb_proto::{Code, Kind, Tick};
use futures_util::future::select;

use crate::heartbeat::Heartbeats;
use crate::lease_log::LeaseLog;
use crate::link_monitor::LinkMonitor;
use crate::report::report_loop;
use crate::shards::{Grant, ViewChange};
use crate::{Membership, NODE_REMOVED, RETRY_DELAY, outcome};

/// How often a process that cannot join or renew its lease asks a peer for the map.
const PEER_MAP_INTERVAL: Duration = Duration::from_secs(1);

impl Membership {
    pub(super) async fn run(self: Rc<Self>) {
        self.env.rt.spawn(LinkMonitor::new(self.env.clone()).run());
        self.env.rt.spawn(report_loop(self.env.clone(), self.group.clone()));
        let announced =
            select(pin!(self.wait_for_removal()), pin!(self.announce())).await.factor_first().0;
        if let Err(why) = announced {
            return self.process.exit_permanently(why);
        }
        loop {
            if self.is_removed_in_map() {
                return self.process.exit_permanently(NODE_REMOVED.to_owned());
            }
            let map = self.env.shared.map();
            let mine = map.node(self.env.shared.node);
            if mine.is_some_and(|node| node.incarnation == self.env.shared.incarnation.0) {
                break;
            }
            self.env.rt.sleep(RETRY_DELAY).await;
            self.follower.fetch_map(None).await;
        }
        self.enter_slice();
        self.enter_domain();
        let this = self.clone();
        self.env.rt.spawn(async move { this.proposer.send_events().await });
        self.process.join();
        let tasks: [std::pin::Pin<Box<dyn Future<Output = ()>>>; 3] = [
            Box::pin(self.clone().renew_lease_loop()),
            Box::pin(Heartbeats::new(self.env.clone(), self.group.clone()).run()),
            Box::pin(self.backfills.clone().report_backfills_loop()),
        ];
        for task in tasks {
            self.env.rt.spawn(task);
        }
    }

    fn is_removed_in_map(&self) -> bool {
        let map = self.env.shared.map();
        map.node(self.env.shared.node).is_some_and(|me| me.has_left() || me.damaged)
    }

    /// Fails once the map shows that this node may not rejoin. After a long absence, the node's own
    /// map may list neither the leader nor any current voter, so it asks any peer.
    async fn wait_for_removal(self: &Rc<Self>) -> Result<(), String> {
        while !self.is_removed_in_map() {
            self.env.rt.sleep(PEER_MAP_INTERVAL).await;
            self.follower.refresh_map_from_peer();
        }
        Err(NODE_REMOVED.to_owned())
    }

    pub(super) async fn renew_lease_loop(self: Rc<Self>) {
        let mut granted = (None, 0);
        let mut denials = DenialTimer::default();
        let mut ask_peer_at = self.env.rt.now();
        let mut log = LeaseLog::default();
        let has_lease = || self.env.shared.lease.is_valid(self.env.shared.map().epoch);
        while self.env.lifecycle.is_running() {
            let map = self.env.shared.map();
            let interval = Duration::from_millis(u64::from(map.lease_ms / 6).max(1));
            let requested_at = self.env.rt.now();
            let leader = self.group.leader();
            let request = LeaseRequest {
                node: self.env.shared.node.0,
                incarnation: self.env.shared.incarnation.0,
                epoch: map.epoch,
                granted: if granted.0 == leader { granted.1 } else { 0 },
                observations: self.env.observations(),
                annex_epoch: Some(self.env.shared.annex().epoch),
            };
            let result = self.group.call_leader(Kind::Lease, &request).await;
            if let Err(failure) = &result {
                log.renewal_failed(leader, failure);
            }
            if !has_lease() && !self.env.shared.lease.has_ended() {
                log.expired(self.env.rt.now());
            }
            match result {
                Ok(body) => match decode::<LeaseReply>(&body) {
                    Ok(reply) => {
                        granted = (leader, reply.grant);
                        denials = DenialTimer::default();
                        self.accept_lease(requested_at, &reply);
                        if has_lease() {
                            log.renewed(self.env.rt.now());
                        }
                        self.env.rt.sleep(interval).await;
                    }
                    Err(failure) => {
                        tracing::warn!(%failure, "cannot decode a lease reply; will retry");
                        self.env.rt.sleep(RETRY_DELAY.min(interval)).await;
                    }
                },
                Err(failure) => {
                    tracing::debug!(%failure, "lease request failed; will retry");
                    // The leader is reachable but denies this process a lease.
                    if failure.kind() == Code::Denied
                        && denials.record(self.env.rt.now()) >= exit_after(&map)
                    {
                        let why = "the leader has denied this node a lease for too long";
                        return self.process.request_exit(why.to_owned());
                    }
                    self.env.rt.sleep(RETRY_DELAY.min(interval)).await;
                    if self.env.rt.now() >= ask_peer_at {
                        ask_peer_at = self.env.rt.now() + PEER_MAP_INTERVAL;
                        self.follower.refresh_map_from_peer();
                    }
                    // The leader may have marked this node down. The map would show that.
                    self.follower.fetch_map(None).await;
                }
            }
        }
    }

    fn accept_lease(self: &Rc<Self>, requested_at: bb_runtime::Instant, reply: &LeaseReply) {
        assert!(self.env.lifecycle.has_joined(), "only a process that has joined gets a lease");
        let held = self.env.shared.lease.was_held();
        let length = Duration::from_millis(reply.lease_ms.into());
        self.env.shared.lease.granted(requested_at, length, reply.epoch);
        self.env.shared.set_tick(Tick(reply.tick));
        if let Some(update) = &reply.map {
            self.follower.apply_map_update(update);
        }
        self.env.shared.lease.is_valid(self.env.shared.map().epoch);
        // With the first lease, the map is recent enough to delete the replicas that it lacks.
        let moves_replicas = !held && self.env.shared.lease.was_held();
        let grant = Some(Grant { requested_at, length, epoch: reply.epoch });
        self.process.publish(ViewChange { map: false, grant, moves_replicas });
    }

    /// Announces this incarnation with `Started`. Fails if the node may never rejoin with this log.
    async fn announce(self: &Rc<Self>) -> Result<(), String> {
        self.enable_formats().await;
        self.enter_slice_early().await;
        self.enter_domain_early().await;
        let started = Started {
            node: self.env.shared.node.0,
            log: self.log.identity().log.0.to_vec(),
            incarnation: self.env.shared.incarnation.0,
            address: self.env.shared.address.0.to_string(),
            rails: self.env.shared.rails.clone(),
        };
        let executed = self.proposer.propose(Change::Started(started)).await;
        tracing::debug!(outcome = outcome(&executed), "announced this incarnation");
        self.follower.fetch_map(None).await;
        let map = self.env.shared.map();
        let entry = map.node(self.env.shared.node);
        match entry {
            Some(node) if node.incarnation == self.env.shared.incarnation.0 => Ok(()),
            Some(node) if node.damaged || node.has_left() => Err(NODE_REMOVED.to_owned()),
            _ if executed.rejection.is_empty() => Ok(()),
            _ => Err(executed.rejection),
        }
    }
}
