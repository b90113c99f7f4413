//! Heartbeats. Each node monitors a few peers and reports unresponsive ones to the leader.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::watched_by;
use bb_proto::cluster::{Heartbeat, Suspect};
use bb_proto::meta::encode;
use bb_proto::{Kind, NodeId, ServiceClass};
use bb_runtime::Instant;
use bb_transport::{Address, Outgoing};

use super::Council;

/// When each monitored process last replied, or when monitoring began.
type Answers = Rc<RefCell<BTreeMap<(NodeId, u64), Instant>>>;

impl Council {
    pub(super) async fn watch_others(self: Rc<Self>) {
        let answers = Answers::default();
        while !self.stopping.get() && self.ending.borrow().is_none() {
            let map = self.shared.map();
            self.rt.sleep(Duration::from_millis(u64::from(map.heartbeat_ms).max(1))).await;
            let now = self.rt.now();
            let processes: Vec<(NodeId, u64)> = watched_by(&map, self.shared.node)
                .into_iter()
                .filter_map(|node| Some((node, map.node(node)?.incarnation)))
                .collect();
            answers.borrow_mut().retain(|process, _| processes.contains(process));
            for process in processes {
                let heard = *answers.borrow_mut().entry(process).or_insert(now);
                let (this, answers) = (self.clone(), answers.clone());
                self.rt.spawn(async move { this.beat(process, &answers).await });
                if now.since(heard) >= Duration::from_millis(map.suspect_ms.into()) {
                    let this = self.clone();
                    self.rt.spawn(async move { this.suspect(process).await });
                }
            }
        }
    }

    async fn beat(&self, process: (NodeId, u64), answers: &Answers) {
        let (node, incarnation) = process;
        let ask = self.heartbeat(node.0, incarnation);
        // A rejection means that the incarnation in the map no longer exists, so it does not count.
        if self.ask(node, Kind::Heartbeat, &ask).await.is_ok()
            && let Some(heard) = answers.borrow_mut().get_mut(&process)
        {
            *heard = self.rt.now();
        }
    }

    fn heartbeat(&self, node: u32, incarnation: u64) -> Heartbeat {
        Heartbeat { from: self.shared.node.0, node, incarnation, epoch: self.shared.map().epoch }
    }

    /// Notifies all active nodes of a new map epoch. Otherwise non-voters would learn of it only
    /// with their next lease, and requests for their new roles would wait until then.
    pub(super) fn tell_of_map(&self) {
        let map = self.shared.map();
        let others =
            map.nodes.iter().filter(|node| node.is_active() && node.id != self.shared.node.0);
        for node in others {
            let body = encode(&self.heartbeat(node.id, node.incarnation));
            let request = Outgoing::new(Kind::Heartbeat, ServiceClass::Control, super::ASK, body);
            self.rt.spawn(self.caller.call(&Address::from(node.address.as_str()), request));
        }
    }

    async fn suspect(&self, (node, incarnation): (NodeId, u64)) {
        let report = Suspect { reporter: self.shared.node.0, node: node.0, incarnation };
        if let Err(failure) = self.ask_leader(Kind::Suspect, &report).await {
            tracing::debug!(node = node.0, %failure, "failed to report an unresponsive node");
        }
    }
}
