//! Answers queries for the replicated event log.

use bb_cluster::{Event, EventLog, EventQuery};
use bb_context::authorize::visible_user;
use bb_proto::meta::decode;
use bb_proto::{Code, Failure, Kind};
use bb_runtime::boxed;
use bb_transport::Peer;
use futures_util::future::LocalBoxFuture;

use crate::Membership;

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
}
