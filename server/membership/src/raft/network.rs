//! Transport of Raft messages between voters.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_cluster::ClusterMap;
use bb_consensus::{Net, VoterNumber};
use bb_context::Shared;
use bb_proto::cluster::RaftMessages;
use bb_proto::meta::encode;
use bb_proto::{Kind, ServiceClass};
use bb_runtime::Rt;
use bb_transport::{Address, Caller, Outgoing};

use super::state_machine::ReplicatedState;
use crate::RPC_TIMEOUT;

/// Sends Raft messages, resolving voter ids with the newest map that this node has.
pub(crate) struct RaftNetwork {
    pub(crate) rt: Rt,
    pub(crate) caller: Rc<dyn Caller>,
    pub(crate) shared: Rc<Shared>,
    pub(crate) replicated: Rc<ReplicatedState>,
    pub(crate) own: VoterNumber,
    pub(crate) address_overrides: Rc<AddressOverrides>,
}

/// Voters whose address differs from the map. Each entry holds the address in the map at the time,
/// and the actual address.
#[derive(Default)]
pub(crate) struct AddressOverrides(RefCell<BTreeMap<VoterNumber, (String, String)>>);

impl AddressOverrides {
    /// Records the address that a voter reported.
    pub(crate) fn record(&self, map: &ClusterMap, from: VoterNumber, address: &str) {
        let Some(in_map) = address_in(map, from) else { return };
        if address.is_empty() || in_map == address {
            self.0.borrow_mut().remove(&from);
        } else {
            self.0.borrow_mut().insert(from, (in_map, address.to_owned()));
        }
    }

    /// Returns the actual address of a voter whose address in the map is `in_map`.
    fn resolve(&self, voter: VoterNumber, in_map: String) -> String {
        match self.0.borrow().get(&voter) {
            Some((before, now)) if *before == in_map => now.clone(),
            _ => in_map,
        }
    }
}

fn address_in(map: &ClusterMap, voter: VoterNumber) -> Option<String> {
    map.nodes.iter().find(|node| node.voter == voter.0).map(|node| node.address.clone())
}

impl Net for RaftNetwork {
    fn send(&self, to: VoterNumber, messages: Vec<Vec<u8>>) {
        // The voter's applied state may be ahead of the current map or, on a new voter, behind it.
        let state = self.replicated.state();
        let current = self.shared.map();
        let mut maps = [&state.map, &*current];
        maps.sort_by_key(|map| std::cmp::Reverse(map.epoch));
        let Some(address) = maps.into_iter().find_map(|map| address_in(map, to)) else { return };
        let address = self.address_overrides.resolve(to, address);
        let own_address = self.shared.address.0.to_string();
        let body = encode(&RaftMessages { messages, from: self.own.0, address: own_address });
        let request = Outgoing::new(Kind::Raft, ServiceClass::Control, RPC_TIMEOUT, body);
        // Raft tolerates lost messages.
        self.rt.spawn(self.caller.call(&Address::from(address.as_str()), request));
    }
}
