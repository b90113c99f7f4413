//! The leader asks the nodes that are down whether they are starting. Each advance of a start
//! begins the node's grace period again.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{NodeEntry, NodeState, StartProgress, StartWatch};
use bb_proto::{Kind, NodeId, ServiceClass};
use bb_transport::{Address, Outgoing};
use futures_util::future::join_all;

use crate::leader::Leader;
use crate::raft::voter::Voter;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Covers the backoff and one attempt to connect.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest grace period after an advance. It covers two rounds of probes, or the node's join.
const GRACE_SECONDS_MIN: u64 = 15;

const fn outage_of(node: &NodeEntry) -> (u32, u64) {
    (node.id, node.down_since)
}

impl Leader {
    /// Follows the starts of the nodes that are down, until the term ends.
    pub(super) async fn watch_starts(self: Rc<Self>, voter: Rc<Voter>, term: u64) {
        while self.check_term(&voter, term).is_ok() {
            let map = self.env.shared.map();
            let can_return = |node: &&NodeEntry| node.state() == NodeState::Down && !node.damaged;
            let down: Vec<&NodeEntry> = map.nodes.iter().filter(can_return).collect();
            let is_current = |outage: (u32, u64)| down.iter().any(|node| outage_of(node) == outage);
            self.leading.borrow_mut().starts.retain(|outage, _| is_current(*outage));
            join_all(down.iter().map(|node| self.probe_start(node))).await;
            self.env.rt.sleep(PROBE_INTERVAL).await;
        }
    }

    async fn probe_start(&self, node: &NodeEntry) {
        let address = Address::from(node.address.as_str());
        let ping = Outgoing::new(Kind::Ping, ServiceClass::Control, PROBE_TIMEOUT, Vec::new());
        if self.env.caller.call(&address, ping).await.is_err()
            && let Some(error) = self.env.caller.connect_error(&address)
            && let Some(progress) = StartProgress::from_refusal(&error)
        {
            let mut leading = self.leading.borrow_mut();
            let watch = leading.starts.entry(outage_of(node)).or_insert_with(|| {
                tracing::info!(node = node.id, %progress, "a node that is down is starting");
                Default::default()
            });
            watch.observe(progress, self.env.now());
        }
    }

    /// Whether the node's start has advanced within the grace period, or only waits for its links.
    pub(crate) fn is_starting(&self, node: NodeId) -> bool {
        let (map, leading) = (self.env.shared.map(), self.leading.borrow());
        let seconds = u64::try_from(map.policy().eject_after_s()).unwrap_or(0);
        let grace = Duration::from_secs(seconds.max(GRACE_SECONDS_MIN));
        let watch = map.node(node).and_then(|entry| leading.starts.get(&outage_of(entry)));
        watch.is_some_and(|watch| watch.has_advanced(grace, self.env.now()))
            || self.is_waiting_for_links(node)
    }

    /// Why a node is kept for which [`Self::is_starting`] holds.
    pub(super) fn describe_start(&self, node: NodeId) -> String {
        let map = self.env.shared.map();
        let leading = self.leading.borrow();
        let watch = map.node(node).and_then(|entry| leading.starts.get(&outage_of(entry)));
        match watch.and_then(StartWatch::progress) {
            Some(progress) if !self.is_waiting_for_links(node) => {
                format!("its server is starting ({progress})")
            }
            _ => "its server runs, and waits for its links".to_owned(),
        }
    }
}
