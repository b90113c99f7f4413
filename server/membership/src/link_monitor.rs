//! Probes the links on which requests get no reply, and those of excluded nodes. A healthy cluster
//! sends no probes.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{NodeEntry, NodeState, PROBE_WINDOW, monitors_of, probe_interval};
use bb_context::Context;
use bb_proto::NodeId;
use bb_proto::observations::{BROKEN_LINKS_MAX, BrokenLink, LinkFault};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use crate::env::Env;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A process counts as paused while its timers are this late on average. A probe takes about a
/// dozen reactor iterations, so it can time out on a starved host without any long pause.
const LAG_MAX: Duration = Duration::from_millis(40);
/// A link is reported while this many probes of its window have failed.
const FAILURES_TO_REPORT: usize = 3;
/// The probes that follow a request without a reply, if none of them fails.
const PROBES_MIN: u32 = 3;

/// Passes the peers that do not reply to this shard on to the link monitor.
#[inline(never)]
pub fn sample_unresponsive_peers(ctx: Context) -> LocalBoxFuture<'static, ()> {
    boxed(|| async move {
        loop {
            ctx.rt.sleep(SAMPLE_INTERVAL).await;
            for address in ctx.caller.sample_unresponsive() {
                let map = ctx.shared.map();
                for node in map.nodes.iter().filter(|node| node.address == *address.0) {
                    ctx.shared.process_wide.observations.request_probe(node.node_id());
                }
            }
        }
    })
}

/// The moving average of how late the reactor's timers fire.
#[derive(Default)]
struct Lag(Duration);

impl Lag {
    /// Adds a sample, and returns whether the process counts as paused.
    fn record(&mut self, late: Duration) -> bool {
        // The cap lets the average recover soon after a long pause.
        self.0 = ((self.0 * 7 + late) / 8).min(LAG_MAX * 2);
        self.0 >= LAG_MAX
    }
}

/// The links that have a probing task.
#[derive(Default)]
struct ProbedLinks {
    by_peer: RefCell<BTreeMap<NodeId, ProbedLink>>,
    /// Counts the failures of all links, so that a link's number also rises across tasks.
    failures: Cell<u64>,
}

#[derive(Default)]
struct ProbedLink {
    probes_left: u32,
    /// The fault of each recent probe, the newest first.
    window: VecDeque<Option<LinkFault>>,
    last_failure: u64,
}

impl ProbedLink {
    fn fault(&self) -> Option<LinkFault> {
        if self.window.iter().flatten().count() < FAILURES_TO_REPORT {
            return None;
        }
        let mut recent =
            self.window.iter().skip_while(|fault| fault.is_none()).take(FAILURES_TO_REPORT);
        let last = *recent.next()?;
        if recent.all(|fault| *fault == last) { last } else { Some(LinkFault::Intermittent) }
    }
}

impl ProbedLinks {
    /// Records a probe's result, and returns whether to continue.
    fn record(&self, peer: NodeId, fault: Option<LinkFault>) -> bool {
        let mut links = self.by_peer.borrow_mut();
        let link = links.entry(peer).or_default();
        let before = link.fault();
        link.window.push_front(fault);
        link.window.truncate(PROBE_WINDOW as usize);
        link.probes_left = link.probes_left.saturating_sub(1);
        if fault.is_some() {
            self.failures.set(self.failures.get() + 1);
            (link.last_failure, link.probes_left) = (self.failures.get(), PROBE_WINDOW);
        }
        match (before, link.fault()) {
            (None, Some(fault)) => {
                tracing::warn!(
                    node = peer.0,
                    cause = fault.text(),
                    "probes of another server fail"
                );
            }
            (Some(_), None) => {
                tracing::info!(node = peer.0, "probes of another server succeed again");
            }
            _ => {}
        }
        link.probes_left > 0
    }

    /// The broken links with the latest failures.
    fn broken(&self) -> Vec<BrokenLink> {
        let links = self.by_peer.borrow();
        let broken = links.iter().filter_map(|(peer, link)| {
            Some(BrokenLink {
                peer: peer.0,
                failures: link.last_failure,
                fault: link.fault()? as i32,
            })
        });
        let mut broken: Vec<BrokenLink> = broken.collect();
        broken.sort_by_key(|link| std::cmp::Reverse(link.failures));
        broken.truncate(BROKEN_LINKS_MAX);
        broken
    }
}

impl Env {
    /// Probes a few more peers, which shows whether a fault is at this node's end.
    pub(crate) fn survey_own_links(&self) {
        for peer in monitors_of(&self.shared.map(), self.shared.node) {
            self.shared.process_wide.observations.request_probe(peer);
        }
    }
}

/// Runs one probing task for each doubtful link.
pub(crate) struct LinkMonitor {
    env: Rc<Env>,
    links: ProbedLinks,
}

impl LinkMonitor {
    pub(crate) fn new(env: Rc<Env>) -> Rc<Self> {
        Rc::new(Self { env, links: ProbedLinks::default() })
    }

    pub(crate) async fn run(self: Rc<Self>) {
        let mut lag = Lag::default();
        let (observations, began) = (&self.env.shared.process_wide.observations, self.env.rt.now());
        while self.env.lifecycle.is_running() {
            let due = self.env.rt.now() + SAMPLE_INTERVAL;
            self.env.rt.sleep_until(due).await;
            observations.update(|own| {
                own.pauses += u64::from(lag.record(self.env.rt.now().since(due)));
                own.broken_links = self.links.broken();
            });
            for peer in self.peers_to_probe(self.env.rt.now().since(began)) {
                let mut by_peer = self.links.by_peer.borrow_mut();
                let link = by_peer.entry(peer).or_insert_with(|| {
                    self.env.rt.spawn(self.clone().probe_link(peer));
                    ProbedLink::default()
                });
                link.probes_left = link.probes_left.max(PROBES_MIN);
            }
        }
    }

    /// An excluded node gets no requests, so its links are probed from both ends. A firewall can
    /// block the connections of one direction only.
    fn peers_to_probe(&self, uptime: Duration) -> BTreeSet<NodeId> {
        let (map, annex) = (self.env.shared.map(), self.env.shared.annex());
        let mut peers = self.env.shared.process_wide.observations.take_probe_requests();
        let impaired = annex.impaired().map(|impairment| impairment.node);
        peers.extend(impaired.filter(|node| annex.is_excluded(*node)).map(NodeId));
        let is_down =
            map.node(self.env.shared.node).is_some_and(|me| me.state() == NodeState::Down);
        if is_down && uptime >= probe_interval(&map) {
            peers.extend(map.nodes.iter().map(NodeEntry::node_id));
        }
        peers.retain(|peer| self.needs_link_to(*peer));
        peers
    }

    fn needs_link_to(&self, peer: NodeId) -> bool {
        let map = self.env.shared.map();
        // A link between two excluded nodes must not keep both of them out.
        let is_candidate =
            self.env.lifecycle.has_joined() && self.env.shared.annex().is_excluded(peer.0);
        peer != self.env.shared.node && (map.is_active(peer.0) || is_candidate)
    }

    async fn probe_link(self: Rc<Self>, peer: NodeId) {
        let address = self.env.shared.address_of(peer);
        if let Some(probe) = address.as_ref().and_then(|to| self.env.caller.link_probe(to)) {
            while self.env.lifecycle.is_running()
                && self.needs_link_to(peer)
                && self.env.shared.address_of(peer) == address
            {
                let (began, interval) = (self.env.rt.now(), probe_interval(&self.env.shared.map()));
                let pauses = self.env.observations().pauses;
                let fault = probe.run(interval).await.err();
                if fault.is_some() && self.env.observations().pauses != pauses {
                    // This process may have caused the failure itself.
                    self.env.rt.sleep(interval).await;
                    continue;
                }
                if fault.is_some() && self.env.shared.map().is_active(peer.0) {
                    self.env.survey_own_links();
                }
                if !self.links.record(peer, fault) {
                    break;
                }
                self.env.rt.sleep_until(began + interval).await;
            }
        }
        let link = self.links.by_peer.borrow_mut().remove(&peer);
        assert!(link.is_some(), "one task probes each link");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_paused_after(samples_ms: &[u64]) -> bool {
        let mut lag = Lag::default();
        samples_ms.iter().fold(false, |_, late| lag.record(Duration::from_millis(*late)))
    }

    #[test]
    fn steady_starvation_counts_as_a_pause_and_jitter_does_not() {
        assert!(is_paused_after(&[80; 8]));
        assert!(is_paused_after(&[0, 500]));
        assert!(!is_paused_after(&[10, 20, 10, 150]));
        assert!(!is_paused_after(&[60_000, 0, 0, 0, 0, 0, 0]));
    }
}
