//! Heartbeats. Each node monitors a few peers and reports unresponsive ones to the leader.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::monitored_by;
use bb_proto::cluster::Suspect;
use bb_proto::{Kind, NodeId};
use bb_runtime::Instant;

use crate::env::Env;
use crate::raft::group::RaftGroup;

/// Monitors the peers that the map assigns to this node.
pub(crate) struct Heartbeats {
    env: Rc<Env>,
    group: Rc<RaftGroup>,
    /// When each monitored process last replied, or when monitoring began.
    last_replies: RefCell<BTreeMap<(NodeId, u64), Instant>>,
}

impl Heartbeats {
    pub(crate) fn new(env: Rc<Env>, group: Rc<RaftGroup>) -> Rc<Self> {
        Rc::new(Self { env, group, last_replies: RefCell::default() })
    }

    pub(crate) async fn run(self: Rc<Self>) {
        let (mut epoch, mut monitored) = (None, Vec::new());
        while self.env.lifecycle.is_running() {
            let map = self.env.shared.map();
            self.env.rt.sleep(Duration::from_millis(u64::from(map.heartbeat_ms).max(1))).await;
            let now = self.env.rt.now();
            if epoch.replace(map.epoch) != Some(map.epoch) {
                monitored = monitored_by(&map, self.env.shared.node);
            }
            let processes: Vec<(NodeId, u64)> = monitored
                .iter()
                .copied()
                .filter_map(|node| Some((node, map.node(node)?.incarnation)))
                .collect();
            self.last_replies.borrow_mut().retain(|process, _| processes.contains(process));
            for process in processes {
                let last_reply = *self.last_replies.borrow_mut().entry(process).or_insert(now);
                let this = self.clone();
                self.env.rt.spawn(async move { this.send_heartbeat(process).await });
                if now.since(last_reply) >= Duration::from_millis(map.suspect_ms.into()) {
                    let this = self.clone();
                    self.env.rt.spawn(async move { this.suspect(process).await });
                }
            }
        }
    }

    async fn send_heartbeat(&self, process: (NodeId, u64)) {
        let (node, incarnation) = process;
        let request = self.env.heartbeat(node.0, incarnation);
        // A rejection means that the incarnation in the map no longer exists, so it does not count.
        if self.env.call_node(node, Kind::Heartbeat, &request).await.is_ok()
            && let Some(last_reply) = self.last_replies.borrow_mut().get_mut(&process)
        {
            *last_reply = self.env.rt.now();
        }
    }

    async fn suspect(&self, (node, incarnation): (NodeId, u64)) {
        let report = Suspect { reporter: self.env.shared.node.0, node: node.0, incarnation };
        if let Err(failure) = self.group.call_leader(Kind::Suspect, &report).await {
            tracing::debug!(node = node.0, %failure, "failed to report an unresponsive node");
        }
    }
}
