//! Heartbeats. Each node monitors a few peers and reports unresponsive ones to the leader.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::monitored_by;
use bb_proto::cluster::{Heartbeat, Suspect};
use bb_proto::meta::encode;
use bb_proto::{Kind, NodeId, ServiceClass};
use bb_runtime::Instant;
use bb_transport::{Address, Outgoing};

use super::Membership;

/// When each monitored process last replied, or when monitoring began.
type LastReplies = Rc<RefCell<BTreeMap<(NodeId, u64), Instant>>>;

impl Membership {
    pub(super) async fn heartbeat_loop(self: Rc<Self>) {
        let last_replies = LastReplies::default();
        let (mut epoch, mut monitored) = (None, Vec::new());
        while self.is_running() {
            let map = self.shared.map();
            self.rt.sleep(Duration::from_millis(u64::from(map.heartbeat_ms).max(1))).await;
            let now = self.rt.now();
            if epoch.replace(map.epoch) != Some(map.epoch) {
                monitored = monitored_by(&map, self.shared.node);
            }
            let processes: Vec<(NodeId, u64)> = monitored
                .iter()
                .copied()
                .filter_map(|node| Some((node, map.node(node)?.incarnation)))
                .collect();
            last_replies.borrow_mut().retain(|process, _| processes.contains(process));
            for process in processes {
                let last_reply = *last_replies.borrow_mut().entry(process).or_insert(now);
                let (this, last_replies) = (self.clone(), last_replies.clone());
                self.rt.spawn(async move { this.send_heartbeat(process, &last_replies).await });
                if now.since(last_reply) >= Duration::from_millis(map.suspect_ms.into()) {
                    let this = self.clone();
                    self.rt.spawn(async move { this.suspect(process).await });
                }
            }
        }
    }

    async fn send_heartbeat(&self, process: (NodeId, u64), last_replies: &LastReplies) {
        let (node, incarnation) = process;
        let request = self.heartbeat(node.0, incarnation);
        // A rejection means that the incarnation in the map no longer exists, so it does not count.
        if self.call_node(node, Kind::Heartbeat, &request).await.is_ok()
            && let Some(last_reply) = last_replies.borrow_mut().get_mut(&process)
        {
            *last_reply = self.rt.now();
        }
    }

    pub(super) fn heartbeat(&self, node: u32, incarnation: u64) -> Heartbeat {
        Heartbeat { from: self.shared.node.0, node, incarnation, epoch: self.shared.map().epoch }
    }

    /// Notifies all active nodes of a new map epoch. Otherwise non-voters would learn of it only
    /// with their next lease, and requests for their new roles would wait until then.
    pub(super) fn broadcast_epoch(&self) {
        let map = self.shared.map();
        let others =
            map.nodes.iter().filter(|node| node.is_active() && node.id != self.shared.node.0);
        for node in others {
            let body = encode(&self.heartbeat(node.id, node.incarnation));
            let request =
                Outgoing::new(Kind::Heartbeat, ServiceClass::Control, super::RPC_TIMEOUT, body);
            self.rt.spawn(self.caller.call(&Address::from(node.address.as_str()), request));
        }
    }

    async fn suspect(&self, (node, incarnation): (NodeId, u64)) {
        let report = Suspect { reporter: self.shared.node.0, node: node.0, incarnation };
        if let Err(failure) = self.call_leader(Kind::Suspect, &report).await {
            tracing::debug!(node = node.0, %failure, "failed to report an unresponsive node");
        }
    }
}
