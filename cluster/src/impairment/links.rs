//! Resolves broken links. Every server needs every other one for replication, sync and rebuild, so
//! one end of each broken link is *excluded*: it is marked down, and may not rejoin while impaired.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bb_proto::NodeId;
use bb_proto::observations::BROKEN_LINKS_MAX;

use super::Round;
use crate::annex::{ImpairmentCause, UnresolvedLink};
use crate::command::NewReplicas;
use crate::failure_detector::may_mark_down;
use crate::map::NodeState;
use crate::rendezvous::{HashPurpose, weight};
use crate::reports::FaultyLink;

/// A node whose exclusion has ended gets this many ticks to rejoin.
const REJOIN_TICKS: u64 = 10;
/// Keeps the command far below the maximum size of a log entry.
const REDIRECTIONS_MAX: usize = 1024;

impl Round<'_> {
    /// The nodes to which `node` has a faulty link. Unconfirmed links count too, so that a node
    /// with a bad adapter stands out when the first of its links is confirmed.
    pub(super) fn bad_peers(&self, node: u32) -> BTreeSet<u32> {
        self.links.iter().filter_map(|link| link.other_end(node)).collect()
    }

    fn is_excluded(&self, node: u32) -> bool {
        self.cause_of(node) == Some(ImpairmentCause::Link)
    }

    /// The confirmed links between members.
    fn blocking_links(&self) -> impl Iterator<Item = &FaultyLink> {
        self.links
            .iter()
            .filter(|link| link.is_confirmed && link.ends().iter().all(|end| self.is_member(*end)))
    }

    fn exclude(&mut self, node: u32) {
        let own = self.links.iter().filter_map(|link| Some((link.other_end(node)?, link.fault)));
        let Some((peer, fault)) = own.min() else { return };
        let peer = if self.bad_peers(node).len() == 1 { peer } else { 0 };
        self.impair(node, ImpairmentCause::Link, peer, fault.text());
    }

    /// Excludes a node that the failure detector has marked down because of its links, since it
    /// would rejoin and fail again. Ends an exclusion if the cluster needs the node's data.
    pub(super) fn hold_or_release_down_nodes(&mut self) {
        let (map, reports, now) = (self.map, self.input.reports, self.input.view.now);
        let down = map.nodes.iter().filter(|node| node.state() == NodeState::Down);
        for node in down.map(|node| node.id).filter(|id| reports.is_in_contact(map, *id, now)) {
            let is_needed =
                self.has_last_replica(node) || self.failed_nodes(node).len() >= self.tolerated();
            let is_rejoining = self.all.iter().any(|one| {
                one.node == node
                    && one.cleared != 0
                    && self.state.tick.0 < one.cleared.saturating_add(REJOIN_TICKS)
            });
            let is_cut_off = self.links.iter().any(|link| {
                link.reporter == node
                    && self.is_member(link.peer)
                    && (link.is_confirmed || reports.was_steady(map, link.peer, now))
            });
            match (self.is_excluded(node), is_needed) {
                (true, true) => self.clear(node),
                (false, false)
                    if is_cut_off
                        && !is_rejoining
                        && self.make_room(node, ImpairmentCause::Link) =>
                {
                    self.exclude(node);
                }
                _ => {}
            }
        }
    }

    /// Takes the next step towards excluding the node that causes the most trouble.
    pub(super) fn resolve_a_broken_link(&mut self) {
        let view = self.input.view;
        let can_leave = |node: u32| !self.has_last_replica(node);
        let blame = |&node: &u32| {
            let primaries = self.map.partitions.iter().filter(|entry| entry.primary == node);
            (
                self.is_excluded(node),
                self.bad_peers(node).into_iter().filter(|peer| !self.is_excluded(*peer)).count(),
                self.bad_peers(node).len(),
                can_leave(node),
                self.cause_of(node).is_some(),
                node != view.leader.0,
                self.map.node(NodeId(node)).is_some_and(|entry| entry.voter == 0),
                Reverse(primaries.count()),
                node,
            )
        };
        let ends: BTreeSet<u32> = self.blocking_links().flat_map(FaultyLink::ends).collect();
        let own = self.bad_peers(view.leader.0).len();
        let successor = self.successor().filter(|next| self.bad_peers(next.0).len() < own);
        let eligible = ends.into_iter().filter(|end| *end != view.leader.0 || successor.is_some());
        let Some(loser) = eligible.max_by_key(blame) else { return };
        if loser == view.leader.0 {
            self.decision.successor = successor;
            return;
        }
        if self.has_last_replica(loser) {
            return;
        }
        if self.is_excluded(loser) {
            self.mark_down(loser);
        } else if may_mark_down(self.state, NodeId(loser), view)
            && self.make_room(loser, ImpairmentCause::Link)
        {
            self.exclude(loser);
        } else if let Some(victim) = self.excluded_because_of(loser) {
            self.clear(victim);
        }
    }

    /// An excluded node that could rejoin if `culprit` were excluded instead. The first broken link
    /// does not show which of its ends is at fault.
    fn excluded_because_of(&self, culprit: u32) -> Option<u32> {
        self.bad_peers(culprit).into_iter().find(|&node| {
            self.is_excluded(node)
                && !self.map.is_active(node)
                && self
                    .bad_peers(node)
                    .iter()
                    .all(|peer| *peer == culprit || self.is_excluded(*peer))
        })
    }

    /// A backfill across a broken link never ends, and its source could then never be excluded.
    pub(super) fn redirect_backfills(&mut self) {
        let ends: BTreeSet<u32> = self.blocking_links().flat_map(FaultyLink::ends).collect();
        let bad_peers: BTreeMap<u32, BTreeSet<u32>> =
            ends.into_iter().map(|node| (node, self.bad_peers(node))).collect();
        let map = self.map;
        let changes = map.numbered().filter_map(|(partition, entry)| {
            let bad = bad_peers.get(&entry.primary).filter(|_| entry.backups.is_empty())?;
            let at = entry.filling.iter().position(|target| bad.contains(target))?;
            let free =
                map.data_nodes().filter(|node| !bad.contains(&node.id) && !entry.includes(node.id));
            let target = free.max_by_key(|node| {
                (!node.draining, weight(HashPurpose::Partition, partition, node.id))
            })?;
            let mut entry = entry.clone();
            entry.filling[at] = target.id;
            Some(NewReplicas { partition, entry })
        });
        self.decision.backfills = changes.take(REDIRECTIONS_MAX).collect();
    }

    /// The broken links of which neither end is excluded, for the status.
    pub(super) fn unresolved_links(&self) -> Vec<UnresolvedLink> {
        let open = self
            .blocking_links()
            .filter(|link| !link.ends().iter().any(|end| self.is_excluded(*end)));
        let pairs: BTreeSet<(u32, u32)> =
            open.map(|link| (link.reporter.min(link.peer), link.reporter.max(link.peer))).collect();
        pairs
            .into_iter()
            .take(BROKEN_LINKS_MAX)
            .map(|(node, peer)| UnresolvedLink { node, peer })
            .collect()
    }
}
