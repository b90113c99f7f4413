//! The failure detector: decides when the Raft leader marks a node down. It is a pure function of
//! the lease renewals and suspicions that the leader has received. Times are on the leader's clock,
//! from an arbitrary origin.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bb_proto::{Incarnation, NodeId};

use crate::execute::nodes::is_mass_failure;
use crate::heartbeat_graph::monitors_of;
use crate::map::ClusterMap;
use crate::state::ClusterState;

/// A report that a node does not reply to heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Suspicion {
    /// The reporting node.
    pub reporter: NodeId,
    /// The suspected node.
    pub node: NodeId,
    /// The suspected node's incarnation.
    pub incarnation: Incarnation,
    /// When the latest report arrived. A report is valid for `suspect_ms`, and is repeated while
    /// the suspicion lasts.
    pub at: Duration,
}

/// The lease history of one node since the leader's election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseHistory {
    /// When the `Started` command of the node's current incarnation was applied.
    pub started_at: Option<Duration>,
    /// When a lease request last acknowledged the latest grant. A node that can send but not
    /// receive does not count as alive.
    pub renewed_at: Option<Duration>,
    /// The time and length of the latest grant.
    pub granted: Option<(Duration, Duration)>,
}

impl LeaseHistory {
    /// Resets the history after a change of the node's state or incarnation, noticed at
    /// `started_at`. The grant is kept: a new process may get a lease before the leader notices its
    /// `Started`, and that lease must expire before the node loses its roles.
    #[must_use]
    pub const fn for_new_incarnation(self, started_at: Option<Duration>) -> Self {
        Self { started_at, renewed_at: None, granted: self.granted }
    }
}

/// The leader's input to the failure detector.
#[derive(Clone, Copy, Debug)]
pub struct LivenessView<'a> {
    /// The current time.
    pub now: Duration,
    /// The leader.
    pub leader: NodeId,
    /// When the leader was elected.
    pub elected_at: Duration,
    /// All suspicions, including expired ones.
    pub suspicions: &'a [Suspicion],
    /// Leases by node.
    pub leases: &'a BTreeMap<NodeId, LeaseHistory>,
    /// Nodes that are being marked down. They get no lease for the rest of this term.
    pub going_down: &'a BTreeSet<NodeId>,
}

/// The failure detector's decision about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownDecision {
    /// Keep the node, and keep granting it leases.
    Keep,
    /// Stop granting leases. Propose `Down` at this time if the decision still holds.
    DownAt(Duration),
    /// Every lease of the node has expired: propose `Down`.
    DownNow,
}

/// Decides whether to mark a node down. On any result other than [`DownDecision::Keep`], the leader
/// stops granting the node leases for the rest of its term ([`LivenessView::going_down`]).
pub fn decide_down(
    state: &ClusterState,
    candidate: NodeId,
    view: &LivenessView<'_>,
) -> DownDecision {
    let map = &state.map;
    let Some(node) = map.node(candidate).filter(|n| n.is_active()) else {
        return DownDecision::Keep;
    };
    let lease = view.leases.get(&candidate).copied().unwrap_or_default();
    let free = leases_expire_at(state, lease, view.elected_at);
    let down = if view.now >= free { DownDecision::DownNow } else { DownDecision::DownAt(free) };
    if view.going_down.contains(&candidate) {
        return down;
    }
    let suspect = Duration::from_millis(map.suspect_ms.into());
    // Silence counts only from the election or the process's start: no renewal could arrive
    // earlier.
    let last_contact = [lease.started_at, lease.renewed_at].into_iter().flatten().max();
    let silent = view.now.saturating_sub(last_contact.unwrap_or_default().max(view.elected_at));
    let incarnation = Incarnation(node.incarnation);
    let agreed = reporters(map, candidate, incarnation, view, suspect).len()
        >= monitors_of(map, candidate).len().clamp(1, 2);
    let dead = silent >= 3 * suspect || (silent >= suspect && agreed);
    // Do not withhold the lease if `Down` would be rejected.
    if dead && may_mark_down(state, candidate, view) { down } else { DownDecision::Keep }
}

/// Whether a `Down` command for `node` would be accepted.
pub(crate) fn may_mark_down(state: &ClusterState, node: NodeId, view: &LivenessView<'_>) -> bool {
    let map = &state.map;
    let leaving = view.going_down.iter().map(|other| other.0).filter(|id| map.is_active(*id));
    node != view.leader
        && !is_mass_failure(map, state.annex.domains(), state.tick, leaving.chain([node.0]))
        && leaves_majority(map, node, view.going_down)
}

/// Returns the time by which all leases of the node have expired, if it gets no new one. A
/// `Reconfigure` that demotes a primary without its consent must also wait until then.
pub fn leases_expire_at(
    state: &ClusterState,
    lease: LeaseHistory,
    elected_at: Duration,
) -> Duration {
    // Leases granted by earlier leaders, under any settings, count from this leader's election.
    let inherited = elected_at + Duration::from_millis(state.longest_lease_ms());
    let drift = Duration::from_millis(state.map.drift_ms.into());
    lease.granted.map_or(inherited, |(at, length)| inherited.max(at + length + drift))
}

/// Returns the active nodes that suspect this incarnation of `node`.
fn reporters(
    map: &ClusterMap,
    node: NodeId,
    incarnation: Incarnation,
    view: &LivenessView<'_>,
    suspect: Duration,
) -> BTreeSet<NodeId> {
    view.suspicions
        .iter()
        .filter(|s| s.node == node && s.incarnation == incarnation && s.reporter != node)
        .filter(|s| view.now.saturating_sub(s.at) < suspect && map.is_active(s.reporter.0))
        .map(|s| s.reporter)
        .collect()
}

/// Whether a majority of voters stays active without `node` and the nodes already going down.
fn leaves_majority(map: &ClusterMap, node: NodeId, going_down: &BTreeSet<NodeId>) -> bool {
    let voters = map.nodes.iter().filter(|n| n.voter != 0).count();
    let stay = map.nodes.iter().filter(|n| {
        n.voter != 0 && n.is_active() && n.id != node.0 && !going_down.contains(&NodeId(n.id))
    });
    2 * stay.count() > voters || map.node(node).is_some_and(|n| n.voter == 0)
}
