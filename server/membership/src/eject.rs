//! Passes a request to eject a node on to the leader.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::eject::{DeferredEjection, Eject, EjectReply};
use bb_proto::meta::{decode, encode};
use bb_proto::{Code, Failure, Kind, NodeId, ServiceClass};
use bb_runtime::boxed;
use bb_transport::{CallError, Incoming, Outgoing, Role};
use futures_util::future::{Either, LocalBoxFuture, select};

use crate::{Membership, RETRY_DELAY};

/// How long a node waits for the leader's reply.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a node looks for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

impl Membership {
    /// Ejects a node, or previews that, through the leader. A refusal is part of the reply.
    ///
    /// # Errors
    /// [`Code::Invalid`] if there is no such node. [`Code::Busy`] if there is no leader, or if the
    /// cluster did not settle; the node may have been ejected, and the call can be repeated.
    #[inline(never)]
    pub fn eject(
        self: &Rc<Self>,
        request: Eject,
    ) -> LocalBoxFuture<'_, Result<EjectReply, Failure>> {
        boxed(|| async move {
            let mut deadline = self.env.rt.now() + LEADER_TIMEOUT;
            loop {
                let began = self.env.rt.now();
                let result = match self.group.leader() {
                    Some(leader) if leader != self.env.shared.node => {
                        self.forward(leader, request).await
                    }
                    _ => self.eject_as_leader(request).await,
                };
                match result {
                    Err(failure) if failure.kind() == Code::NotLeader => {}
                    result => return result,
                }
                // The time that a former leader has worked on the request does not count.
                deadline = deadline + self.env.rt.now().since(began);
                if self.env.rt.now() >= deadline {
                    return Err(Failure::new(Code::Busy, "the cluster has no Raft leader"));
                }
                self.env.rt.sleep(RETRY_DELAY).await;
            }
        })
    }

    pub(super) async fn handle_eject(
        self: &Rc<Self>,
        incoming: &Incoming,
    ) -> Result<EjectReply, Failure> {
        let request: Eject = decode(&incoming.body)?;
        if incoming.peer.role == Role::Server {
            return self.eject_as_leader(request).await;
        }
        self.eject(request).await
    }

    /// Fails with [`Code::NotLeader`] if `leader` is unreachable or is replaced meanwhile.
    async fn forward(&self, leader: NodeId, request: Eject) -> Result<EjectReply, Failure> {
        let lost = || Failure::new(Code::NotLeader, "");
        let address = self.env.shared.address_of(leader).ok_or_else(lost)?;
        let outgoing =
            Outgoing::new(Kind::Eject, ServiceClass::Control, FORWARD_TIMEOUT, encode(&request));
        let replaced = async {
            while self.group.leader() == Some(leader) {
                self.env.rt.sleep(RETRY_DELAY).await;
            }
        };
        match select(self.env.caller.call(&address, outgoing), pin!(replaced)).await {
            Either::Left((Ok(reply), _)) => decode(&reply.body),
            Either::Left((Err(CallError::Refused(failure, _)), _)) => Err(failure),
            Either::Left((Err(CallError::TimedOut), _)) => {
                Err(Failure::new(Code::Busy, "the Raft leader did not reply"))
            }
            _ => Err(lost()),
        }
    }

    async fn eject_as_leader(self: &Rc<Self>, request: Eject) -> Result<EjectReply, Failure> {
        let voter = self.group.leading_voter()?;
        let reply = self.leader.eject_on_request(voter.clone(), request).await?;
        if reply.ejected {
            self.follower.sync_from_raft(&voter);
        }
        Ok(reply)
    }

    /// The overdue nodes that this node, as the leader, does not eject.
    pub fn deferred_ejections(&self) -> Vec<DeferredEjection> {
        self.leader.deferred_ejections()
    }
}
