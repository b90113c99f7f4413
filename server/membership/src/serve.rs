//! Handlers for membership requests from other nodes, and for map requests from clients.

use std::rc::Rc;

use bb_cluster::{Audience, Command, NodeEntry};
use bb_consensus::VoterNumber;
use bb_proto::cluster::{
    Filled, Heartbeat, Lease as LeaseRequest, LeaseReply, Propose, ProposeReply, RaftMessages,
    Suspect,
};
use bb_proto::meta::{Done, decode, encode};
use bb_proto::{Code, Failure, Kind, NodeId};
use bb_runtime::boxed;
use bb_transport::{Incoming, Response, Role};
use futures_util::future::LocalBoxFuture;

use crate::Membership;

impl Membership {
    /// Handles a membership request.
    ///
    /// # Errors
    /// The handler's failure.
    #[inline(never)]
    pub fn handle(
        self: &Rc<Self>,
        request: Incoming,
    ) -> LocalBoxFuture<'_, Result<Response, Failure>> {
        boxed(|| async move {
            let body = request.body.as_slice();
            let reply = match request.header.kind {
                Kind::GetMap => encode(&self.follower.get_map(decode(body)?, &request.peer)),
                Kind::GetParcel => self.env.part_of_parcel(decode(body)?)?,
                Kind::Events => encode(&self.events_for(decode(body)?, &request.peer).await?),
                Kind::AdminPropose => encode(&self.handle_admin_propose(&request).await?),
                Kind::Eject => encode(&self.handle_eject(&request).await?),
                Kind::Raft => {
                    self.handle_raft(&decode(body)?)?;
                    encode(&Done {})
                }
                Kind::Propose => encode(&self.handle_propose(decode(body)?).await?),
                Kind::Lease => encode(&self.handle_lease(decode(body)?).await?),
                Kind::Heartbeat => {
                    self.handle_heartbeat(decode(body)?)?;
                    encode(&Done {})
                }
                Kind::Suspect => {
                    self.leader.handle_suspect(&decode::<Suspect>(body)?)?;
                    encode(&Done {})
                }
                Kind::Report => {
                    self.leader.handle_report(decode(body)?).await?;
                    encode(&Done {})
                }
                Kind::Filled => {
                    self.leader.handle_backfilled(decode::<Filled>(body)?.replicas)?;
                    encode(&Done {})
                }
                Kind::HandOver => {
                    self.handle_handover(&decode(body)?)?;
                    encode(&Done {})
                }
                kind => return Err(Failure::unhandled(kind)),
            };
            Ok(Response::body(reply))
        })
    }

    fn handle_raft(&self, messages: &RaftMessages) -> Result<(), Failure> {
        if self.env.shared.map().is_former_voter(messages.from) {
            return Err(Failure::new(Code::Denied, "the sender is no longer a voter"));
        }
        let voter = self.group.voter();
        let Some(voter) = voter else { return Ok(()) };
        let from = VoterNumber(messages.from);
        voter.moved.record(&self.env.shared.map(), from, &messages.address);
        for message in &messages.messages {
            if let Err(error) = voter.consensus.step(from, message) {
                tracing::debug!(%error, from = messages.from, "dropped a Raft message");
            }
        }
        Ok(())
    }

    async fn handle_propose(self: &Rc<Self>, request: Propose) -> Result<ProposeReply, Failure> {
        let voter = self.group.leading_voter()?;
        // A command that cannot be decoded is rejected below, before it enters the log.
        if let Ok(command) = Command::decode_command(&request.command) {
            self.leader.check_lease_expired(&voter, &command)?;
        }
        let executed = match voter.propose(request.command).await {
            Err(failure) if failure.kind() == Code::NotLeader => {
                return Err(self.group.not_leader());
            }
            other => other?,
        };
        self.follower.sync_from_raft(&voter);
        Ok(ProposeReply { epoch: self.env.shared.map().epoch, outcome: encode(&executed) })
    }

    fn handle_heartbeat(self: &Rc<Self>, request: Heartbeat) -> Result<(), Failure> {
        if self.env.shared.map().node(NodeId(request.from)).is_some_and(NodeEntry::has_left) {
            return Err(Failure::new(Code::Denied, "the sender was ejected"));
        }
        if request.epoch > self.env.shared.map().epoch {
            self.follower.refresh_map(Some(NodeId(request.from)));
        }
        let me = (self.env.shared.node.0, self.env.shared.incarnation.0);
        if (request.node, request.incarnation) == me {
            Ok(())
        } else {
            let text = format!("this is node {} in incarnation {}", me.0, me.1);
            Err(Failure::new(Code::Fenced, text))
        }
    }

    async fn handle_lease(
        self: &Rc<Self>,
        mut request: LeaseRequest,
    ) -> Result<LeaseReply, Failure> {
        let voter = self.group.leading_voter()?;
        // Before the barrier, so that a slow Raft log does not look like a silent node.
        let observations = std::mem::take(&mut request.observations);
        self.leader.record_report(request.node, request.incarnation, observations);
        if voter.consensus.read_barrier().await.is_err() {
            return Err(self.group.not_leader());
        }
        // No await from here on: the checks and the grant must be atomic.
        self.follower.sync_from_raft(&voter);
        let grant = self.leader.grant_lease(&voter, &request)?;
        let update = self.follower.map_update(request.epoch, true, Audience::Trusted);
        let map = Some(self.follower.with_annex(update, request.annex_epoch, Role::Server));
        Ok(LeaseReply { map, ..grant })
    }
}
