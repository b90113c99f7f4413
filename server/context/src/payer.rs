//! Finds the user, job and node to which quality of service charges a request.

use std::time::Duration;

use bb_proto::Header;
use bb_proto::qos::{PACED, Payer, Share, name_hash, node_name};
use bb_transport::{Incoming, Peer};

use crate::Shared;

/// The longest wait in a fair queue. A put or get times out after 5 s.
pub const TURN_WAIT_MAX: Duration = Duration::from_secs(2);

/// True if the client has drawn the tokens for this request itself.
pub const fn is_paced(header: &Header) -> bool {
    header.node & PACED != 0
}

/// Replaces the claims of a client with the facts of its connection.
pub fn verified(claimed: Payer, peer: &Peer) -> Payer {
    Payer {
        uid: peer.user(claimed.uid),
        node: name_hash(node_name(&peer.host).as_bytes()),
        ..claimed
    }
}

/// The payer of a client's request, as far as its header tells.
pub fn payer_of(Incoming { header, peer, .. }: &Incoming) -> Payer {
    let (job, path) = if is_paced(header) { (header.job, header.node & !PACED) } else { (0, 0) };
    verified(Payer { uid: header.uid, job, node: 0, path }, peer)
}

/// The share of a request that a client sends for the user `claimed`.
#[inline]
pub fn share_of(shared: &Shared, request: &Incoming, claimed: u32) -> Share {
    let uid = request.peer.user(claimed);
    if !shared.rules_stamp().has_rules() || !shared.rules().has_weights() {
        return Share::of_user(uid);
    }
    shared.rules().share(Payer { uid, ..payer_of(request) })
}
