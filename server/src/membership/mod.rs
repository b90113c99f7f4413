//! Cluster membership: a node votes on the cluster map, follows it, holds a lease and monitors its
//! peers.
//!
//! | module | responsibility |
//! |---|---|
//! | `local` | the node's own persistent state |
//! | `raft` | a voter: Raft storage, state machine and network |
//! | `follower` | joining, lease renewal and map updates |
//! | `propose` | sending commands to the leader |
//! | `leader` | the tick, lease grants, failure detection and planning |
//! | `handover` | moving the primary role to a backup |
//! | `shutdown` | handing over all roles before a clean exit |
//! | `heartbeat` | monitoring peers |
//! | `serve` | request handlers |
//!
//! `docs/replication.md` is the specification.

mod follower;
mod handover;
mod heartbeat;
mod leader;
mod local;
mod propose;
mod raft;
mod serve;
mod shutdown;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_cluster::{ClusterMap, Executed, LeaseSeen, MapHistory, PlanLimits, Suspicion};
use bb_commitlog::Log;
use bb_proto::cluster::FilledReplica;
use bb_proto::{ConfigNumber, NodeId, PartitionId};
use bb_runtime::Rt;
use bb_runtime::sync::Notify;
use bb_transport::Caller;

use crate::context::{Context, Shared};
use crate::partition::PartitionHost;

pub use local::{Local, LocalState};
pub use raft::state_machine::Replicated;
pub use raft::storage::{Ballots, LogStore};
pub use raft::voter::{VoterError, found};

use raft::voter::Voter;

/// Timeout of one request between nodes.
const ASK: Duration = Duration::from_secs(1);
/// The error for a node that may not rejoin with its current log.
const GIVEN_UP: &str = "this node was removed from the cluster or its commit log is corrupt";
/// Delay before a retry.
const AGAIN: Duration = Duration::from_millis(100);

/// The membership service of one node.
pub struct Council {
    rt: Rt,
    log: Rc<Log>,
    caller: Rc<dyn Caller>,
    shared: Rc<Shared>,
    local: Rc<Local>,
    voter: RefCell<Option<Rc<Voter>>>,
    /// Computes deltas up to this node's current map.
    history: RefCell<MapHistory>,
    partitions: RefCell<Weak<PartitionHost>>,
    /// This process's `Started` command was applied, and the current map shows it.
    joined: Cell<bool>,
    changed: Notify,
    /// Why this process must exit, if it must.
    ending: RefCell<Option<String>>,
    /// The node was removed from the cluster or its log is corrupt, so a restart would not help.
    given_up: Cell<bool>,
    /// The last known leader.
    leader: Cell<Option<NodeId>>,
    /// Completed backfills to report to the leader.
    filled: RefCell<BTreeSet<FilledReplica>>,
    leading: RefCell<Leading>,
    limits: PlanLimits,
    stopping: Cell<bool>,
    /// Nodes whose corrupt logs are being reported.
    reporting: RefCell<BTreeSet<NodeId>>,
    fetching: Cell<bool>,
}

/// The leader's state for its term. Empty on other nodes.
#[derive(Default)]
struct Leading {
    term: u64,
    grants: u64,
    last_grants: BTreeMap<NodeId, u64>,
    /// Nodes that have a corrupt log and may still hold a lease.
    damaged: BTreeSet<NodeId>,
    leases: BTreeMap<NodeId, LeaseSeen>,
    suspicions: Vec<Suspicion>,
    going: BTreeSet<NodeId>,
    filled: BTreeSet<FilledReplica>,
    states: BTreeMap<NodeId, (i32, u64, Duration)>,
    /// The configuration and time of the last handover request for each partition.
    handed: BTreeMap<PartitionId, (ConfigNumber, Duration)>,
}

/// The inputs of [`Membership::new`].
pub struct Begin {
    /// The node's local state.
    pub local: Rc<Local>,
    /// The replayed Raft log.
    pub ballots: Ballots,
    /// Rate limits of the planner, used while this node is the leader.
    pub limits: PlanLimits,
}

impl Council {
    /// Creates the service. It does not announce the node until [`Membership::start`].
    pub fn new(ctx: &Context, begin: Begin) -> Result<Rc<Self>, VoterError> {
        let map = ctx.shared.map();
        let council = Rc::new(Self {
            rt: ctx.rt.clone(),
            log: ctx.log.clone(),
            caller: ctx.caller.clone(),
            shared: ctx.shared.clone(),
            local: begin.local,
            voter: RefCell::default(),
            history: RefCell::new(MapHistory::new(&map)),
            partitions: RefCell::default(),
            joined: Cell::new(false),
            changed: Notify::new(),
            ending: RefCell::default(),
            given_up: Cell::new(false),
            leader: Cell::new(None),
            filled: RefCell::default(),
            leading: RefCell::default(),
            limits: begin.limits,
            stopping: Cell::new(false),
            reporting: RefCell::default(),
            fetching: Cell::new(false),
        });
        council.begin_voting(begin.ballots)?;
        Ok(council)
    }

    /// Joins the cluster as a new incarnation, and then keeps `partitions` in step with the map.
    pub fn start(self: &Rc<Self>, partitions: &Rc<PartitionHost>) {
        *self.partitions.borrow_mut() = Rc::downgrade(partitions);
        let this = self.clone();
        self.rt.spawn(async move { this.run().await });
    }

    /// Waits until the map shows this incarnation.
    pub async fn joined(&self) {
        loop {
            let changed = self.changed.notified();
            if self.joined.get() {
                return;
            }
            changed.await;
        }
    }

    /// Whether the map shows this incarnation.
    pub fn has_joined(&self) -> bool {
        self.joined.get()
    }

    /// Waits until this process must exit, and returns the reason. The caller should restart it
    /// unless [`Membership::is_removed`].
    pub async fn must_end(&self) -> String {
        loop {
            let changed = self.changed.notified();
            if let Some(why) = &*self.ending.borrow() {
                return why.clone();
            }
            changed.await;
        }
    }

    /// Whether the cluster refuses this node with its current log. The operator must then
    /// intervene.
    pub fn is_given_up(&self) -> bool {
        self.given_up.get()
    }

    /// Exits without a restart: no process can serve with this log.
    fn end_for_good(&self, why: String) {
        self.given_up.set(true);
        self.end_process(why);
    }

    fn end_process(&self, why: String) {
        tracing::warn!(why, "this process must exit");
        self.shared.lease.end();
        self.ending.borrow_mut().get_or_insert(why);
        self.changed.notify_all();
    }

    /// Stops the service, ends the lease and shuts the voter down.
    pub fn stop(&self) {
        self.stopping.set(true);
        self.shared.lease.end();
        if let Some(voter) = &*self.voter.borrow() {
            voter.consensus.end();
        }
    }

    /// The current leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        let voter = self.voter.borrow();
        let known = voter.as_ref().and_then(|voter| voter.leader_node(&self.shared.map()));
        known.or(self.leader.get())
    }

    /// The Raft term as this node knows it, or 0 if it is not a voter.
    pub fn term(&self) -> u64 {
        self.voter.borrow().as_ref().map_or(0, |voter| voter.consensus.term())
    }

    /// The Raft voters as this node knows them. Empty if it is not a voter.
    pub fn raft_voters(&self) -> Vec<u64> {
        let voter = self.voter.borrow();
        let known = voter.as_ref().map(|voter| voter.consensus.status().voters);
        known.unwrap_or_default().into_iter().map(|number| number.0).collect()
    }

    /// Checkpoints the Raft stream. Returns `None` if this node is not a voter.
    pub(crate) fn checkpoint_votes(&self) -> Option<raft::storage::Written> {
        self.voter.borrow().as_ref().map(|voter| voter.store.checkpoint_now())
    }

    /// The node's local state.
    pub(crate) const fn local(&self) -> &Rc<Local> {
        &self.local
    }

    /// Installs `map` if it is newer than the current one, and acts on it.
    fn put_in_force(self: &Rc<Self>, map: ClusterMap) {
        let before = self.shared.map();
        if map.epoch <= before.epoch {
            return;
        }
        self.history.borrow_mut().changed(&before, &map);
        let place = map.node(self.shared.node).cloned();
        self.caller.set_rails(&map.rails());
        self.shared.set_map(map);
        self.local.note_map(&self.shared.map());
        self.follow_voting();
        if !self.joined.get() {
            return;
        }
        if self.leading_voter().is_ok() {
            self.tell_of_map();
        }
        match place {
            Some(node) if node.damaged || node.has_left() => self.end_for_good(GIVEN_UP.to_owned()),
            Some(node) if node.is_active() && node.incarnation == self.shared.incarnation.0 => {
                self.follow_replicas();
            }
            _ => self.end_process("the cluster has marked this node down".to_owned()),
        }
    }

    fn follow_replicas(&self) {
        if let Some(host) = self.partitions.borrow().upgrade() {
            host.follow_map(self.shared.lease.was_held());
        }
    }
}

impl crate::partition::Council for Rc<Council> {
    fn damaged(&self, node: NodeId, why: &str) {
        tracing::error!(node = node.0, why, "a node's commit log has lost acknowledged records");
        if self.reporting.borrow_mut().insert(node) {
            let (this, why) = (self.clone(), why.to_owned());
            self.rt.spawn(async move {
                this.report_damage(node, &why).await;
                this.reporting.borrow_mut().remove(&node);
            });
        }
    }

    fn filled(&self, partition: PartitionId, config: ConfigNumber, node: NodeId) {
        let replica = FilledReplica { partition: partition.0, config: config.0, node: node.0 };
        if self.filled.borrow_mut().insert(replica) {
            self.changed.notify_all();
        }
    }

    fn refresh_map(&self, from: Option<NodeId>) {
        let this = self.clone();
        if !self.fetching.replace(true) {
            self.rt.spawn(async move {
                this.fetch_map(from).await;
                this.fetching.set(false);
            });
        }
    }
}

/// Describes a command's result for log messages.
fn outcome(executed: &Executed) -> &str {
    if executed.void.is_empty() { "done" } else { &executed.void }
}
