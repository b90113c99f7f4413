//! The resources that every part of the service may use, and the calls to single nodes.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::NodeEntry;
use bb_context::Shared;
use bb_proto::cluster::Heartbeat;
use bb_proto::local_health::LocalHealth;
use bb_proto::meta::{NodeStatus, StatusRequest, decode, encode};
use bb_proto::observations::Observations;
use bb_proto::rebuild::{Risk, RiskReply};
use bb_proto::{Code, Failure, Kind, NodeId, ServiceClass};
use bb_runtime::Rt;
use bb_transport::{Address, CallError, Caller, Outgoing};
use prost::Message;

use crate::RPC_TIMEOUT;
use crate::parcels::Parcels;
use crate::phases::Lifecycle;

/// A status waits up to a second for the backing file system.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to scan its groups.
const RISK_TIMEOUT: Duration = Duration::from_secs(30);

/// The resources that every part of the service may use.
pub(crate) struct Env {
    pub(crate) rt: Rt,
    pub(crate) caller: Rc<dyn Caller>,
    pub(crate) shared: Rc<Shared>,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) parcels: Parcels,
}

impl Env {
    pub(crate) fn now(&self) -> Duration {
        Duration::from_nanos(self.rt.now().as_nanos())
    }

    /// The content of this node's next report.
    pub(crate) fn observations(&self) -> Observations {
        self.shared.process_wide.observations.current()
    }

    pub(crate) fn local_health(&self) -> LocalHealth {
        self.shared.process_wide.observations.current().local
    }

    pub(crate) fn random_peer(&self) -> Option<NodeId> {
        let map = self.shared.map();
        let others = map.nodes.iter().filter(|n| !n.has_left() && n.id != self.shared.node.0);
        let peers: Vec<NodeId> = others.map(bb_cluster::NodeEntry::node_id).collect();
        let at = self.rt.random_below(peers.len().max(1) as u64);
        peers.get(usize::try_from(at).ok()?).copied()
    }

    pub(crate) fn random_voter(&self) -> NodeId {
        let map = self.shared.map();
        let voters: Vec<u32> =
            map.nodes.iter().filter(|node| node.voter != 0).map(|node| node.id).collect();
        match voters.as_slice() {
            [] => self.shared.node,
            all => {
                let at = self.rt.random_below(all.len() as u64);
                NodeId(all[usize::try_from(at).unwrap_or(0)])
            }
        }
    }

    /// Calls one node.
    pub(crate) async fn call_node<M: Message>(
        &self,
        node: NodeId,
        kind: Kind,
        message: &M,
    ) -> Result<Vec<u8>, Failure> {
        let unknown = || Failure::new(Code::Busy, "the node is not in the cluster map");
        let address = self.shared.address_of(node).ok_or_else(unknown)?;
        self.call_address(&address, kind, message).await
    }

    /// Calls the node that listens at `address`.
    pub(crate) async fn call_address<M: Message>(
        &self,
        address: &Address,
        kind: Kind,
        message: &M,
    ) -> Result<Vec<u8>, Failure> {
        let request = Outgoing::new(kind, ServiceClass::Control, RPC_TIMEOUT, encode(message));
        match self.caller.call(address, request).await {
            Ok(reply) => Ok(reply.body),
            Err(CallError::Refused(failure, _)) => Err(failure),
            Err(error) => Err(Failure::new(Code::Busy, error.to_string())),
        }
    }

    pub(crate) fn heartbeat(&self, node: u32, incarnation: u64) -> Heartbeat {
        Heartbeat { from: self.shared.node.0, node, incarnation, epoch: self.shared.map().epoch }
    }

    /// Notifies all active nodes of a new map epoch. Otherwise non-voters would learn of it only
    /// with their next lease, and requests for their new roles would wait until then.
    pub(crate) fn broadcast_epoch(&self) {
        let map = self.shared.map();
        let others =
            map.nodes.iter().filter(|node| node.is_active() && node.id != self.shared.node.0);
        for node in others {
            let body = encode(&self.heartbeat(node.id, node.incarnation));
            let request = Outgoing::new(Kind::Heartbeat, ServiceClass::Control, RPC_TIMEOUT, body);
            self.rt.spawn(self.caller.call(&Address::from(node.address.as_str()), request));
        }
    }

    /// The status of `node`, if that node replies.
    pub(crate) async fn ask_status(&self, node: &NodeEntry) -> Option<NodeStatus> {
        let body = encode(&StatusRequest { passive: true });
        let request = Outgoing::new(Kind::NodeStatus, ServiceClass::Control, STATUS_TIMEOUT, body);
        let reply = self.caller.call(&Address::from(node.address.as_str()), request).await.ok()?;
        decode::<NodeStatus>(&reply.body).ok().filter(|status| status.node == node.id)
    }

    pub(crate) async fn ask_risk(&self, node: &NodeEntry, question: &Risk) -> Option<RiskReply> {
        self.ask_about(node, Kind::Risk, question).await
    }

    /// Sends a request that makes `node` scan its groups for blocks on some devices.
    pub(crate) async fn ask_about<Reply: prost::Message + Default>(
        &self,
        node: &NodeEntry,
        kind: Kind,
        question: &Risk,
    ) -> Option<Reply> {
        let request = Outgoing::new(kind, ServiceClass::Control, RISK_TIMEOUT, encode(question));
        let reply = self.caller.call(&Address::from(node.address.as_str()), request).await.ok()?;
        decode(&reply.body).ok()
    }
}
