//! Sends this node's events to the replicated log, and answers queries for that log.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Command, Event, EventKind, EventLog, EventQuery};
use bb_context::authorize::visible_user;
use bb_context::event_queue::unix_ms;
use bb_proto::meta::decode;
use bb_proto::{Code, Failure, Kind, NodeId};
use bb_runtime::boxed;
use bb_transport::Peer;
use futures_util::future::LocalBoxFuture;

use crate::Membership;
use crate::raft::voter::Voter;

/// How often a node looks for events that its shards have queued.
const SEND_INTERVAL: Duration = Duration::from_millis(500);

impl Membership {
    /// Reads the event log. A voter replies from its own copy, so the log stays readable without a
    /// Raft majority. Any other node asks the leader.
    ///
    /// # Errors
    /// This node is not a voter, and has reached none.
    #[inline(never)]
    pub fn events(&self, query: EventQuery) -> LocalBoxFuture<'_, Result<EventLog, Failure>> {
        boxed(|| async move {
            if let Some(voter) = self.group.current_voter() {
                return Ok(voter.replicated.state().events.select(query));
            }
            if query.local {
                return Err(Failure::new(Code::Busy, "this node is not a Raft voter"));
            }
            let voter = self.group.leader().unwrap_or_else(|| self.env.random_voter());
            decode(
                &self
                    .env
                    .call_node(voter, Kind::Events, &EventQuery { local: true, ..query })
                    .await?,
            )
        })
    }

    /// Reads the event log for a peer. Only administrators see paths.
    pub(super) async fn events_for(
        &self,
        query: EventQuery,
        peer: &Peer,
    ) -> Result<EventLog, Failure> {
        let mut log = self.events(query).await?;
        if visible_user(&self.env.shared, peer).await != Ok(None) {
            log.events = log.events.iter().map(Event::without_paths).collect();
        }
        Ok(log)
    }

    /// Proposes the queued events.
    pub(super) async fn send_events(&self) {
        while !self.env.lifecycle.is_stopped() {
            let events = self.env.shared.process_wide.events.take();
            if !events.is_empty() {
                self.propose(Command::record(events)).await;
            }
            self.env.rt.sleep(SEND_INTERVAL).await;
        }
    }

    /// Records each election that this node wins, and the rebuilds while it leads.
    pub(super) async fn record_elections(self: Rc<Self>, voter: Rc<Voter>) {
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
