//! This node's access to the Raft group.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bb_proto::{Code, Failure, Kind, NodeId};
use prost::Message;

use crate::env::Env;
use crate::raft::voter::Voter;

/// Knows this node's voter and the leader, and sends requests to the latter.
pub(crate) struct RaftGroup {
    env: Rc<Env>,
    voter: RefCell<Option<Rc<Voter>>>,
    /// The last known leader.
    leader: Cell<Option<NodeId>>,
}

impl RaftGroup {
    pub(crate) fn new(env: Rc<Env>) -> Rc<Self> {
        Rc::new(Self { env, voter: RefCell::default(), leader: Cell::new(None) })
    }

    /// This node's latest voter, even if the map has dropped it.
    pub(crate) fn voter(&self) -> Option<Rc<Voter>> {
        self.voter.borrow().clone()
    }

    pub(crate) fn set_voter(&self, voter: Rc<Voter>) {
        let former = self.voter.replace(Some(voter));
        assert!(former.is_none_or(|former| former.store.is_idle()), "one voter writes at a time");
    }

    /// The current leader, if known.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let known =
            self.current_voter().and_then(|voter| voter.leader_node(&self.env.shared.map()));
        // A voter whose log has stalled learns of no election.
        known.filter(|_| self.env.local_health().log_stalled_s == 0).or(self.leader.get())
    }

    /// This node's voter, unless the map has dropped it. Such a voter receives no more messages.
    pub(crate) fn current_voter(&self) -> Option<Rc<Voter>> {
        let map = self.env.shared.map();
        self.voter.borrow().clone().filter(|voter| !map.is_former_voter(voter.consensus.number().0))
    }

    pub(crate) fn leading_voter(&self) -> Result<Rc<Voter>, Failure> {
        let voter = self.voter.borrow().clone().filter(|voter| voter.is_leader());
        voter.ok_or_else(|| self.not_leader())
    }

    pub(crate) fn not_leader(&self) -> Failure {
        let hint = self.leader().filter(|leader| *leader != self.env.shared.node);
        Failure::new(Code::NotLeader, "").with_value(hint.map_or(0, |node| node.0.into()))
    }

    /// Calls the leader. If it is unknown, calls a random voter and remembers the leader hint in
    /// its reply.
    pub(crate) async fn call_leader<M: Message>(
        &self,
        kind: Kind,
        message: &M,
    ) -> Result<Vec<u8>, Failure> {
        let leader = self.leader().unwrap_or_else(|| self.env.random_voter());
        let reply = self.env.call_node(leader, kind, message).await;
        match &reply {
            Ok(_) => self.leader.set(Some(leader)),
            Err(failure) if failure.kind() == Code::NotLeader => {
                let hint = u32::try_from(failure.value).unwrap_or(0);
                self.leader.set((hint != 0 && hint != leader.0).then_some(NodeId(hint)));
            }
            Err(failure) if failure.kind() == Code::Busy => self.leader.set(None),
            Err(_) => {}
        }
        reply
    }
}
