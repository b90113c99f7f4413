//! The Raft leader's record of what the nodes observe. Times are on the leader's clock.
//!
//! Failed probes alone do not prove that a link is broken, because the peer may be dead, paused or
//! restarting. They count only while both ends keep reporting to the leader without a pause.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_proto::NodeId;
use bb_proto::observations::{BROKEN_LINKS_MAX, LinkFault, Observations};

use crate::annex::ImpairmentCause;
use crate::diagnose::{Diagnosis, Verdict};
use crate::map::ClusterMap;

/// A node judges a link by this many probes.
pub const PROBE_WINDOW: u32 = 20;
/// A link is confirmed as broken after this many reports of a new failure.
const STRIKES_TO_CONFIRM: u32 = 3;
/// A lone faulty link is confirmed only after this many probe intervals, in which other links of
/// its ends are probed. If the wrong end were excluded, the faulty one would be left with last
/// replicas that it cannot copy to any node.
const SURVEY_INTERVALS: u32 = 5;
/// A node is in contact for this many probe intervals after a report.
const CONTACT_INTERVALS: u32 = 3;
/// A link counts as faulty for this many probe intervals after a failure.
const FAULT_INTERVALS: u32 = 8;

/// The interval and the timeout of link probes. It grows with the cluster's other timeouts.
pub fn probe_interval(map: &ClusterMap) -> Duration {
    Duration::from_millis((map.suspect_ms / 2).max(map.lease_ms / 3).max(1_000).into())
}

#[derive(Debug)]
struct Contact {
    incarnation: u64,
    observations: Observations,
    at: Duration,
    /// The process has reported without a gap or a pause since then.
    steady_since: Duration,
    /// The process has reported without a gap since then, and no probe from or to it has failed.
    clean_since: Duration,
}

#[derive(Debug, Default)]
struct Evidence {
    failures: u64,
    fault: LinkFault,
    listed_at: Duration,
    strikes: u32,
    first_struck_at: Duration,
    struck_at: Duration,
    confirmed_at: Option<Duration>,
}

/// A link between two running nodes on which probes fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultyLink {
    /// The probing node.
    pub reporter: u32,
    /// The probed node.
    pub peer: u32,
    /// How the probes fail.
    pub fault: LinkFault,
    /// The evidence suffices to exclude one of the nodes.
    pub is_confirmed: bool,
}

impl FaultyLink {
    /// Both nodes.
    pub const fn ends(&self) -> [u32; 2] {
        [self.reporter, self.peer]
    }

    /// The end opposite to `node`, if that is an end.
    pub fn other_end(&self, node: u32) -> Option<u32> {
        let other = if node == self.reporter { self.peer } else { self.reporter };
        self.ends().contains(&node).then_some(other)
    }
}

/// The reports of one Raft term.
#[derive(Debug, Default)]
pub struct Reports {
    contacts: BTreeMap<u32, Contact>,
    /// By reporter and peer.
    links: BTreeMap<(u32, u32), Evidence>,
    working_since: BTreeMap<(u32, ImpairmentCause), Duration>,
}

impl Reports {
    /// Records a report. Those of unknown nodes and of replaced processes are ignored.
    pub fn record(
        &mut self,
        map: &ClusterMap,
        node: u32,
        incarnation: u64,
        observations: Observations,
        now: Duration,
    ) {
        let known = self.contacts.get(&node);
        if map.node(NodeId(node)).is_none_or(|entry| entry.has_left())
            || known.is_some_and(|known| known.incarnation > incarnation)
        {
            return;
        }
        let same_process = known.filter(|known| known.incarnation == incarnation);
        let is_restarted = same_process.is_none();
        let unbroken = same_process.filter(|_| self.is_in_contact(map, node, now));
        let clean_since = unbroken.map_or(now, |known| known.clean_since);
        let steady_since = unbroken
            .filter(|known| known.observations.pauses >= observations.pauses)
            .map(|known| known.steady_since);
        let kept_for = probe_interval(map) * PROBE_WINDOW;
        self.links.retain(|&(reporter, peer), link| {
            if steady_since.is_none() && (reporter == node || peer == node) {
                (link.strikes, link.confirmed_at) = (0, None);
            }
            now < link.listed_at + kept_for && !(is_restarted && reporter == node)
        });
        let has_failed = self.record_links(map, node, &observations, now);
        let clean_since = if has_failed { now } else { clean_since };
        let steady_since = steady_since.unwrap_or(now);
        self.contacts.insert(
            node,
            Contact { incarnation, observations, at: now, steady_since, clean_since },
        );
    }

    /// Returns true if a probe of a running peer has failed since the node's last report.
    fn record_links(
        &mut self,
        map: &ClusterMap,
        node: u32,
        observations: &Observations,
        now: Duration,
    ) -> bool {
        let mut has_failed = false;
        for listed in observations.broken_links.iter().take(BROKEN_LINKS_MAX) {
            let peer_runs = listed.peer != node && self.is_in_contact(map, listed.peer, now);
            let link = self.links.entry((node, listed.peer)).or_default();
            let is_new = listed.failures > link.failures;
            (link.failures, link.listed_at) = (link.failures.max(listed.failures), now);
            if is_new && peer_runs {
                has_failed = true;
                if link.strikes == 0 {
                    link.first_struck_at = now;
                }
                (link.fault, link.struck_at) = (listed.fault(), now);
                link.strikes = link.strikes.saturating_add(1);
                if link.strikes == STRIKES_TO_CONFIRM {
                    link.confirmed_at = Some(now);
                }
                self.contacts.entry(listed.peer).and_modify(|peer| peer.clean_since = now);
            }
        }
        has_failed
    }

    /// Notes since when each mount and log has worked.
    pub fn record_diagnoses(&mut self, diagnoses: &[Diagnosis], now: Duration) {
        for diagnosis in diagnoses {
            let part = (diagnosis.node.0, diagnosis.cause);
            if diagnosis.verdict == Verdict::Working {
                self.working_since.entry(part).or_insert(now);
            } else {
                self.working_since.remove(&part);
            }
        }
    }

    /// Whether a process of the node has reported recently. It need not be a member.
    pub fn is_in_contact(&self, map: &ClusterMap, node: u32, now: Duration) -> bool {
        self.reported_at(node).is_some_and(|at| now < at + probe_interval(map) * CONTACT_INTERVALS)
    }

    /// The time of the node's last report.
    pub fn reported_at(&self, node: u32) -> Option<Duration> {
        self.contacts.get(&node).map(|contact| contact.at)
    }

    /// The recent reports of the active nodes' current processes.
    pub fn current<'a>(
        &'a self,
        map: &'a ClusterMap,
        now: Duration,
    ) -> impl Iterator<Item = (NodeId, &'a Observations)> {
        map.nodes.iter().filter(|node| node.is_active()).filter_map(move |node| {
            let contact = self.contacts.get(&node.id)?;
            (contact.incarnation == node.incarnation && self.is_in_contact(map, node.id, now))
                .then_some((node.node_id(), &contact.observations))
        })
    }

    /// The links with recent failures. A link that both ends report appears twice.
    pub fn faulty_links(&self, map: &ClusterMap, now: Duration) -> Vec<FaultyLink> {
        let interval = probe_interval(map);
        let recent: Vec<(&(u32, u32), &Evidence)> = self
            .links
            .iter()
            .filter(|(_, link)| {
                link.strikes > 0 && now < link.struck_at + interval * FAULT_INTERVALS
            })
            .filter(|((a, b), _)| {
                self.is_in_contact(map, *a, now) && self.is_in_contact(map, *b, now)
            })
            .collect();
        let judge = |&(&(reporter, peer), link): &(&(u32, u32), &Evidence)| {
            let is_end = |node: u32| node == reporter || node == peer;
            let is_surveyed = now >= link.first_struck_at + interval * SURVEY_INTERVALS
                || recent.iter().any(|((a, b), _)| is_end(*a) != is_end(*b));
            // The peer must have outlived the failures.
            let has_persisted =
                link.confirmed_at.is_some_and(|at| self.reported_at(peer) > Some(at));
            FaultyLink {
                reporter,
                peer,
                fault: link.fault,
                is_confirmed: has_persisted && is_surveyed,
            }
        };
        recent.iter().map(judge).collect()
    }

    /// Whether the node was running during all probes that a report can cover.
    pub(crate) fn was_steady(&self, map: &ClusterMap, node: u32, now: Duration) -> bool {
        let needed = probe_interval(map) * (PROBE_WINDOW + FAULT_INTERVALS);
        self.contacts.get(&node).is_some_and(|contact| now >= contact.steady_since + needed)
    }

    /// For how long the part has worked, up to the node's last report.
    pub(crate) fn working_for(&self, node: u32, cause: ImpairmentCause) -> Option<Duration> {
        let contact = self.contacts.get(&node)?;
        let since = match cause {
            ImpairmentCause::Link => contact.clean_since,
            _ => *self.working_since.get(&(node, cause))?,
        };
        Some(contact.at.saturating_sub(since))
    }
}
