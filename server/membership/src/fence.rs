//! The leader's part in fencing the processes that are marked down: down notices, and the fence
//! command for those that keep their lock. See invariant 10 (fencing).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::process_id::ProcessId;
use bb_bfs::{Bfs, LockOrigin};
use bb_cluster::{AnnexChange, Command, Event, EventKind, Fence, NodeIncarnation, NodeState};
use bb_runtime::{Instant, boxed};
use futures_util::future::LocalBoxFuture;

use crate::Membership;
use crate::env::Env;
use crate::leader::Leader;
use crate::propose::Proposer;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A permission to run the command expires after this time, in case the leader itself stalls.
const PERMISSION_LIFETIME: Duration = Duration::from_secs(5);
/// Time for the requests that a host sent just before its power-off.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// How often a node reports its waits for fencing.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// A new leader has the reports of all nodes after this many rounds.
const FIRST_ROUND: u64 = 4;
/// Each update raises the map's epoch, so a mere change of the counts waits for up to 30 s.
const ROUNDS_PER_COUNT: u64 = 60;
/// A lease request must fit into a small packet.
const REPORTED_MAX: usize = 8;

/// A run of the fence command. Dropping it ends the command.
pub type FenceFuture = LocalBoxFuture<'static, Result<(), String>>;

/// A site's means to power a host off.
pub struct FenceCommand {
    /// How long a process that is marked down may keep its lock.
    pub delay: Duration,
    /// How long a run may take.
    pub timeout: Duration,
    /// Starts a run for a node. Success means that its host has lost power.
    pub start: Box<dyn Fn(&bb_cluster::NodeEntry) -> FenceFuture>,
}

/// What this leader knows about a process that is no longer a member.
#[derive(Default)]
struct Target {
    held_since: Option<Instant>,
    has_released: bool,
    /// The last reason not to run the command, which is reported once.
    refusal: String,
}

impl Membership {
    /// Fences the processes that are marked down, whenever this node leads.
    #[inline(never)]
    pub fn fence_down_nodes(
        self: Rc<Self>,
        bfs: Rc<dyn Bfs>,
        command: Option<FenceCommand>,
    ) -> LocalBoxFuture<'static, ()> {
        boxed(|| async move {
            let fencer = Rc::new(Fencer {
                env: self.env.clone(),
                leader: self.leader.clone(),
                proposer: self.proposer.clone(),
            });
            let (command, mut targets) = (command.map(Rc::new), BTreeMap::<_, Target>::new());
            while !self.env.lifecycle.is_stopped() {
                self.env.rt.sleep(POLL_INTERVAL).await;
                let (map, leads) = (self.env.shared.map(), self.group.leading_voter().is_ok());
                let down: Vec<ProcessId> = (map.nodes.iter())
                    .filter(|node| {
                        leads && matches!(node.state(), NodeState::Down | NodeState::Left)
                    })
                    .map(|node| ProcessId::new(node.id, node.incarnation))
                    .collect();
                targets.retain(|process, _| down.contains(process));
                for process in down {
                    let target = targets.entry(process).or_default();
                    if let Some(held_for) = fencer.watch_lock(&*bfs, process, target).await
                        && let Some(command) =
                            command.as_ref().filter(|command| held_for >= command.delay)
                        && fencer.may_fence(process, command, target).await
                    {
                        self.env.rt.spawn(fencer.clone().fence(
                            bfs.clone(),
                            command.clone(),
                            process,
                        ));
                    }
                }
            }
        })
    }

    /// Ends this process's use of the backing file system for good. Once its last change has ended,
    /// it is recorded as fenced, although it remains a member.
    pub fn retire(self: &Rc<Self>, bfs: Rc<dyn Bfs>) {
        bfs.retire();
        let this = self.clone();
        self.env.rt.spawn(async move {
            bb_bfs::fencing::quiesce(&this.env.rt, &*bfs).await;
            let process = NodeIncarnation::from(this.env.shared.process());
            let event = Event::new(EventKind::Fence, process.node, "the server fenced itself")
                .because("it has stopped using the backing file system");
            let proposal = Command::annex(AnnexChange::Retired(process)).with_events(vec![event]);
            this.proposer.propose(proposal).await;
        });
    }

    /// Restarts this process if the cluster has marked it down, but cannot reach it to say so.
    #[inline(never)]
    pub fn exit_on_down_notice(self: Rc<Self>, bfs: Rc<dyn Bfs>) -> LocalBoxFuture<'static, ()> {
        boxed(|| async move {
            let shared = &self.env.shared;
            let has_lease = || shared.lease.is_valid(shared.map().epoch);
            bb_bfs::fencing::down_notice(&self.env.rt, &*bfs, shared.process(), has_lease).await;
            if self.env.lifecycle.is_running() {
                self.process.request_exit(
                    "the cluster has marked this node down, and cannot reach it".into(),
                );
            }
        })
    }

    /// Reports this node's waits for fencing until it stops. The leader also publishes all waits.
    #[inline(never)]
    pub fn report_blockers(self: Rc<Self>) -> LocalBoxFuture<'static, ()> {
        boxed(|| async move {
            let (process, mut rounds_led) = (&self.env.shared.process_wide, 0);
            while !self.env.lifecycle.is_stopped() {
                self.env.rt.sleep(ROUND_INTERVAL).await;
                let mut waits = process.fencing.waits.status(self.env.rt.now());
                waits.truncate(REPORTED_MAX);
                process.observations.update(|own| own.fencing_waits = waits);
                rounds_led = if self.group.leading_voter().is_ok() { rounds_led + 1 } else { 0 };
                if rounds_led >= FIRST_ROUND
                    && let Some(update) =
                        self.leader.blockers_update(rounds_led % ROUNDS_PER_COUNT == 0)
                    && let Err(failure) = self.proposer.propose_once(&update).await
                {
                    tracing::debug!(%failure, "failed to publish the blocking nodes; will retry");
                }
            }
        })
    }
}

/// Watches the locks of the processes that are down, and runs the fence command.
struct Fencer {
    env: Rc<Env>,
    leader: Rc<Leader>,
    proposer: Rc<Proposer>,
}

impl Fencer {
    /// If the process holds its lock, leaves a down notice and returns how long that has been so.
    async fn watch_lock(
        &self,
        bfs: &dyn Bfs,
        process: ProcessId,
        target: &mut Target,
    ) -> Option<Duration> {
        if target.has_released || !bfs.inspect_lock(process).await.ok()?.is_held {
            target.has_released = true;
            return None;
        }
        self.env.shared.process_wide.fencing.notify(bfs, process).await;
        let now = self.env.rt.now();
        Some(now.since(*target.held_since.get_or_insert(now)))
    }

    /// Commits the run through Raft. That takes a majority, and later leaders count the run too.
    async fn may_fence(&self, id: ProcessId, command: &FenceCommand, target: &mut Target) -> bool {
        let (map, tick, process) =
            (self.env.shared.map(), self.env.shared.tick(), NodeIncarnation::from(id));
        let mut record = self.env.shared.annex().fencing.clone();
        // The lock of a host that is starting again only awaits its eviction.
        if !map.is_down(process)
            || id.node == self.env.shared.node
            || self.leader.is_starting(id.node)
            || record.retired.contains(&process)
            || record.has_recent_run(process.node, tick)
        {
            return false;
        }
        let fence = Fence { process, timeout_s: command.timeout.as_secs() + 1 };
        if let Err(why) = record.admit(&map, tick, &fence) {
            if why != target.refusal {
                self.report_fence(id, "the fence command may not run", &why);
                target.refusal = why;
            }
            return false;
        }
        let event = Event::new(EventKind::Fence, process.node, "running the fence command")
            .because("the node is down, but holds its lock on the backing file system");
        let proposal = Command::annex(AnnexChange::Fence(fence)).with_events(vec![event]);
        let expiry = self.env.rt.now() + PERMISSION_LIFETIME;
        self.proposer
            .propose_once(&proposal)
            .await
            .is_ok_and(|executed| executed.rejection.is_empty())
            && self.env.rt.now() < expiry
    }

    async fn fence(
        self: Rc<Self>,
        bfs: Rc<dyn Bfs>,
        command: Rc<FenceCommand>,
        process: ProcessId,
    ) {
        let map = self.env.shared.map();
        let Some(node) =
            map.node(process.node).filter(|_| map.is_down(NodeIncarnation::from(process)))
        else {
            return self.report_fence(process, "the fence command may not run", "the node is back");
        };
        tracing::warn!(node = node.id, address = node.address, "running the fence command");
        let result = match self.env.rt.timeout(command.timeout, (command.start)(node)).await {
            Ok(Ok(())) => self.release_lock(&*bfs, process).await,
            Ok(failed) => failed,
            Err(_) => Err(format!("it timed out after {:?}", command.timeout)),
        };
        match result {
            Ok(()) => self.report_fence(process, "fenced the node", "the fence command succeeded"),
            Err(why) => self.report_fence(process, "the fence command failed", &why),
        }
    }

    /// Removes the lock of a host without power, which would otherwise last until its eviction.
    async fn release_lock(&self, bfs: &dyn Bfs, process: ProcessId) -> Result<(), String> {
        self.env.rt.sleep(SETTLE_TIME).await;
        let failed = |error| format!("cannot release the node's lock: {error}");
        let lock = bfs.inspect_lock(process).await.map_err(failed)?;
        match lock.origin {
            LockOrigin::OtherHost => bfs.remove_lock(process).await.map_err(failed),
            // The process may be on this host, which has not lost power.
            _ if lock.is_held => Err("it reported success, but the lock is still held".to_owned()),
            _ => Ok(()),
        }
    }

    fn report_fence(&self, process: ProcessId, text: &str, why: &str) {
        tracing::warn!(node = process.node.0, why, "{text}");
        let event = Event::new(EventKind::Fence, process.node.0, text).because(why);
        self.env.shared.record_event(&self.env.rt, event);
    }
}
