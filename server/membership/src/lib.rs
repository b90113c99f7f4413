//! Cluster membership: a node votes on the cluster map, follows it, holds a lease and monitors its
//! peers.
//!
//! [`Membership`] joins the cluster, renews the lease and dispatches requests. Its parts own the
//! state, and each uses only parts above it in this table.
//!
//! | type | module | owns |
//! |---|---|---|
//! | `Env` | `env`, `phases` | the runtime, the caller, the node's view and its phase |
//! | `Process` | `process`, `shards` | the link to the shards; the join and the exit |
//! | `RaftGroup` | `raft` | this node's voter, and the last known leader |
//! | `Leader` | `leader` | the state of a term: grants, suspicions, reports, ejections |
//! | `Proposer` | `propose` | nothing; it sends commands and events to the leader |
//! | `MapFollower` | `follower` | the map's history; it installs maps and starts voters |
//! | `Backfills`, `Outdates` | `backfills`, `outdate` | the partitions' pending requests |
//! | `Heartbeats` | `heartbeat` | the last replies of the monitored peers |
//! | `LinkMonitor` | `link_monitor` | the probes of the links on which requests get no reply |
//!
//! | other module | responsibility |
//! |---|---|
//! | `local` | the node's own persistent state |
//! | `join`, `lease_log` | joining, renewing the lease, and logging its loss |
//! | `new_commands` | enabling the stored formats before the join |
//! | `domain` | the node's slice and failure domain, and the domain's maintenance |
//! | `moved_peers` | finding peers at new addresses without a Raft leader |
//! | `report` | reporting to the leader without a lease |
//! | `serve`, `parcels`, `admin`, `annex`, `events`, `eject` | requests of peers, administrators and shards |
//! | `device_loss` | judging the loss of a stopped device |
//! | `fence` | fencing the processes that are down |
//! | `handover` | moving the primary role to a backup |
//! | `shutdown` | handing over all roles before a clean exit |
//! | `restore` | restoring a lost Raft majority |
//!
//! `docs/internals/replication.md` is the specification.
//!
//! Large futures that other crates await are boxed in non-generic `#[inline(never)]` functions. An
//! `async fn` would be compiled, with all that it awaits, in each crate that polls it.

mod admin;
mod annex;
mod backfills;
mod device_loss;
mod domain;
mod eject;
mod env;
mod events;
mod fence;
mod follower;
#[cfg(test)]
mod fuzz_tests;
mod handover;
mod heartbeat;
mod join;
mod leader;
mod lease_log;
mod link_monitor;
mod local;
mod moved_peers;
mod new_commands;
mod outdate;
mod parcels;
mod phases;
mod process;
mod propose;
mod raft;
mod report;
mod restore;
mod serve;
mod shards;
mod shutdown;
#[cfg(test)]
mod test_log;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{CommandResult, PlanLimits, Tenure};
use bb_commitlog::Log;
use bb_context::{Context, Shared};
use bb_proto::cluster::FilledReplica;
use bb_proto::{ConfigNumber, NodeId, PartitionId};
use bb_runtime::Rt;
use bb_transport::Caller;

use backfills::Backfills;
use env::Env;
use follower::MapFollower;
use leader::Leader;
use outdate::Outdates;
use phases::Lifecycle;
use process::Process;
use propose::Proposer;
use raft::group::RaftGroup;

pub use admin::describe_proposal;
pub use device_loss::DeviceLoss;
pub use fence::{FenceCommand, FenceFuture};
pub use link_monitor::sample_unresponsive_peers;
pub use local::{LocalState, LocalStore};
pub use raft::state_machine::ReplicatedState;
pub use raft::storage::{RaftReplay, RaftStorage};
pub use raft::voter::{VoterError, create_raft_group};
pub use restore::adopt_restored_map;
pub use shards::{Grant, LocalShards, ViewChange};

/// Timeout of one request between nodes.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// The error for a node that may not rejoin with its current log.
const NODE_REMOVED: &str =
    "this node was removed from the cluster (ejected) or its commit log is corrupt";
/// Delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The membership service of one node.
pub struct Membership {
    log: Rc<Log>,
    local: Rc<LocalStore>,
    /// Nodes whose corrupt logs are being reported.
    reporting: RefCell<BTreeSet<NodeId>>,
    env: Rc<Env>,
    process: Rc<Process>,
    group: Rc<RaftGroup>,
    leader: Rc<Leader>,
    proposer: Rc<Proposer>,
    follower: Rc<MapFollower>,
    backfills: Rc<Backfills>,
    outdates: Rc<Outdates>,
}

/// The inputs of [`Membership::new`].
pub struct MembershipInit {
    /// The node's local state.
    pub local: Rc<LocalStore>,
    /// The replayed Raft log.
    pub raft_log: RaftReplay,
    /// Rate limits of the planner, used while this node is the leader.
    pub limits: PlanLimits,
}

impl Membership {
    /// Creates the service. It does not announce the node until [`Membership::start`].
    pub fn new(ctx: &Context, init: MembershipInit) -> Result<Rc<Self>, VoterError> {
        let Context { rt, log, caller, shared, .. } = ctx.clone();
        let membership = Self::without_voter(rt, log, caller, shared, init.local, init.limits);
        membership.follower.start_voter(init.raft_log)?;
        Ok(membership)
    }

    fn without_voter(
        rt: Rt,
        log: Rc<Log>,
        caller: Rc<dyn Caller>,
        shared: Rc<Shared>,
        local: Rc<LocalStore>,
        limits: PlanLimits,
    ) -> Rc<Self> {
        let env = Rc::new(Env {
            rt,
            caller,
            shared,
            lifecycle: Lifecycle::default(),
            parcels: Default::default(),
        });
        let process = Process::new(env.clone());
        let group = RaftGroup::new(env.clone());
        let leader = Leader::new(env.clone(), group.clone(), limits);
        let proposer = Proposer::new(env.clone(), group.clone(), leader.clone());
        let follower = MapFollower::new(
            env.clone(),
            log.clone(),
            local.clone(),
            process.clone(),
            group.clone(),
            leader.clone(),
            proposer.clone(),
        );
        let backfills = Backfills::new(env.clone(), group.clone());
        let outdates = Outdates::new(env.clone(), proposer.clone(), follower.clone());
        Rc::new(Self {
            log,
            local,
            reporting: RefCell::default(),
            env,
            process,
            group,
            leader,
            proposer,
            follower,
            backfills,
            outdates,
        })
    }

    /// Joins the cluster as a new incarnation, and then keeps `shards` in step with the map.
    /// Call it right after [`Membership::new`], so that they miss no map.
    pub fn start(self: &Rc<Self>, shards: Rc<dyn LocalShards>) {
        self.process.attach(shards);
        let this = self.clone();
        self.env.rt.spawn(async move { this.run().await });
    }

    /// Waits until the map shows this incarnation.
    pub async fn joined(&self) {
        self.process.wait_for(|| self.has_joined().then_some(())).await;
    }

    /// Whether the map shows this incarnation.
    pub fn has_joined(&self) -> bool {
        self.env.lifecycle.has_joined()
    }

    /// Waits until this process must exit, and returns the reason. The caller should restart it
    /// unless [`Membership::is_removed`].
    pub async fn wait_for_exit(&self) -> String {
        self.process.wait_for(|| self.env.lifecycle.exit_reason()).await
    }

    /// Whether the cluster refuses this node with its current log. The operator must then
    /// intervene.
    pub fn is_removed(&self) -> bool {
        self.env.lifecycle.is_removed()
    }

    /// Ends the lease and makes this process exit, so that it can restart as a new incarnation.
    pub fn request_exit(&self, why: String) {
        self.process.request_exit(why);
    }

    /// Stops the service, ends the lease and shuts the voter down.
    pub fn stop(&self) {
        self.process.stop();
        if let Some(voter) = &self.group.voter() {
            voter.consensus.shutdown();
        }
    }

    /// The current leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.group.leader()
    }

    /// The Raft term as this node knows it, or 0 if it is not a voter.
    pub fn term(&self) -> u64 {
        self.group.current_voter().map_or(0, |voter| voter.consensus.term())
    }

    /// The Raft voters as this node knows them. Empty if it is not a voter. During a change they
    /// include those being replaced, because a majority of those is still needed too.
    pub fn raft_voters(&self) -> Vec<u64> {
        let Some(voter) = self.group.current_voter() else { return Vec::new() };
        let status = voter.consensus.status();
        status.voters.union(&status.voters_outgoing).map(|number| number.0).collect()
    }

    /// Checkpoints the Raft stream. Returns `None` if this node is not a voter.
    pub fn checkpoint_raft_log(&self) -> Option<raft::storage::WriteFuture> {
        self.group.voter().map(|voter| voter.store.checkpoint_now())
    }

    /// The node's local state.
    pub const fn local(&self) -> &Rc<LocalStore> {
        &self.local
    }
}

// The shards forward the calls of `bb_partition::MembershipHooks` to these methods.
impl Membership {
    /// Reports that the log of `node` has lost acknowledged records.
    pub fn report_corrupt_log(self: &Rc<Self>, node: NodeId, why: &str) {
        tracing::error!(node = node.0, why, "a node's commit log has lost acknowledged records");
        if self.reporting.borrow_mut().insert(node) {
            let (this, why) = (self.clone(), why.to_owned());
            self.env.rt.spawn(async move {
                this.follower.report_corruption(node, &why).await;
                let was_reporting = this.reporting.borrow_mut().remove(&node);
                assert!(was_reporting, "one task reports each corrupt log");
            });
        }
    }

    /// Requests the promotion of a backfill target that has caught up.
    pub fn backfilled(&self, partition: PartitionId, config: ConfigNumber, node: NodeId) {
        let replica = FilledReplica { partition: partition.0, config: config.0, node: node.0 };
        self.backfills.add(replica);
    }

    /// Has the cluster outdate the former replicas of a partition that this node serves.
    pub fn outdate_former_replicas(&self, tenure: Tenure) {
        self.outdates.request(tenure);
    }

    /// Requests a newer map, from `from` or from the leader.
    pub fn refresh_map(&self, from: Option<NodeId>) {
        self.follower.refresh_map(from);
    }
}

/// Describes a command's result for log messages.
fn outcome(executed: &CommandResult) -> &str {
    if executed.rejection.is_empty() { "done" } else { &executed.rejection }
}
