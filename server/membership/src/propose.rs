//! Sends commands and this node's events to the current Raft leader.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Change, Command, CommandResult, DeviceIncarnation, Event, EventKind};
use bb_context::event_queue::unix_ms;
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::meta::decode;
use bb_proto::{DeviceId, Failure, Kind, NodeId};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use crate::env::Env;
use crate::leader::Leader;
use crate::raft::group::RaftGroup;
use crate::raft::voter::Voter;
use crate::report::report_before_joining;
use crate::{Membership, RETRY_DELAY, outcome};

/// How often a node looks for events that its shards have queued.
const SEND_INTERVAL: Duration = Duration::from_millis(500);

/// Proposes commands. It does not fetch the resulting map.
pub(crate) struct Proposer {
    env: Rc<Env>,
    group: Rc<RaftGroup>,
    leader: Rc<Leader>,
}

impl Proposer {
    pub(crate) fn new(env: Rc<Env>, group: Rc<RaftGroup>, leader: Rc<Leader>) -> Rc<Self> {
        Rc::new(Self { env, group, leader })
    }

    /// Proposes a command without retrying.
    pub(crate) async fn propose_once(&self, command: &Command) -> Result<CommandResult, Failure> {
        if matches!(command.change, Some(Change::Started(_))) {
            report_before_joining(&self.env, &self.group).await?;
        }
        let own = self.group.voter().filter(|voter| voter.is_leader());
        if let Some(voter) = own {
            self.leader.check_lease_expired(&voter, command)?;
            return voter.propose(command.encode_command()).await;
        }
        let request = Propose { command: command.encode_command() };
        let reply: ProposeReply = decode(&self.group.call_leader(Kind::Propose, &request).await?)?;
        decode(&reply.outcome)
    }

    /// Retries a proposal until it is applied or rejected.
    pub(crate) async fn propose(&self, command: impl Into<Command>) -> CommandResult {
        let command = command.into();
        loop {
            match self.propose_once(&command).await {
                Ok(executed) => return executed,
                Err(failure) => {
                    tracing::debug!(%failure, "failed to propose a command; will retry");
                    self.env.rt.sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Proposes the queued events.
    pub(crate) async fn send_events(&self) {
        while !self.env.lifecycle.is_stopped() {
            let events = self.env.shared.process_wide.events.take();
            if !events.is_empty() {
                self.propose(Command::record(events)).await;
            }
            self.env.rt.sleep(SEND_INTERVAL).await;
        }
    }

    /// Records each election that this node wins, and the rebuilds while it leads.
    pub(crate) async fn record_elections(self: Rc<Self>, voter: Rc<Voter>) {
        let (mut previous, mut recorded_term) = (None, 0);
        while voter.consensus.stopped().is_none() {
            let changed = voter.consensus.changed().notified();
            let term = voter.consensus.term();
            if voter.is_leader() && std::mem::replace(&mut recorded_term, term) != term {
                let (this, voter) = (self.clone(), voter.clone());
                self.env.rt.spawn(async move {
                    this.record_election(&voter, term, previous).await;
                    this.leader.record_rebuilds(&voter, term).await;
                });
            }
            previous = voter.leader_node(&self.env.shared.map()).or(previous);
            changed.await;
        }
    }

    async fn record_election(&self, voter: &Rc<Voter>, term: u64, previous: Option<NodeId>) {
        let cause = match previous {
            Some(node) if node == self.env.shared.node => "re-elected".to_owned(),
            Some(node) => format!("node {node} stepped down or was unreachable"),
            None => "no leader since this server started".to_owned(),
        };
        let text = format!("became the Raft leader in term {term}");
        let event = Event::new(EventKind::Leader, self.env.shared.node.0, text).because(cause);
        let event = Event { time_ms: unix_ms(&self.env.rt), ..event };
        // The queue would delay the event until after this leader's first decisions.
        if voter.catch_up().await {
            self.propose(Command::record(vec![event])).await;
        }
    }
}

impl Membership {
    /// Retries a proposal until it is applied or rejected, and then tries to fetch the new map.
    pub async fn change_map(self: &Rc<Self>, change: impl Into<Command>) -> CommandResult {
        self.propose_command_and_fetch(change.into()).await
    }

    #[inline(never)]
    fn propose_command_and_fetch(
        self: &Rc<Self>,
        command: Command,
    ) -> LocalBoxFuture<'_, CommandResult> {
        boxed(|| async move {
            let executed = self.proposer.propose(command).await;
            self.update_map().await;
            executed
        })
    }

    /// Tries once to fetch the leader's map.
    #[inline(never)]
    pub fn update_map(self: &Rc<Self>) -> LocalBoxFuture<'_, ()> {
        boxed(|| async move {
            self.follower.fetch_map(None).await;
        })
    }

    /// Marks a device of this node as permanently failed in the map.
    #[inline(never)]
    pub fn mark_device_failed(self: &Rc<Self>, device: DeviceId) -> LocalBoxFuture<'_, ()> {
        boxed(|| async move {
            let incarnation = self.env.shared.map().device_incarnation(device).0;
            let name = DeviceIncarnation { device: device.0, incarnation };
            let executed = self.proposer.propose(Change::DeviceFailed(name)).await;
            tracing::warn!(%device, outcome = outcome(&executed), "marked the device as failed in the cluster map");
            self.follower.fetch_map(None).await;
        })
    }

    /// Retries a proposal until it is applied or rejected, and fetches the resulting map.
    pub async fn propose_and_fetch(self: &Rc<Self>, change: Change) -> CommandResult {
        self.change_map(change).await
    }
}
