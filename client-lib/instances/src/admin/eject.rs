//! Asks the leader to eject a node.

use std::time::Duration;

use bb_client::{ClusterView, NodeEntry, Observer};
use bb_proto::Kind;
use bb_proto::eject::{Eject, EjectReply};
use bb_staging::error::Error;

/// How long a server may take to reply. It exceeds the servers' own limits.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(150);

/// Ejects a node without a preview, unless that would lose data.
pub async fn without_loss(observer: &Observer, view: &ClusterView, node: u32) -> Result<(), Error> {
    if view.map.node(bb_proto::NodeId(node)).is_some_and(NodeEntry::has_left) {
        return Ok(());
    }
    let request = Eject { node, force: false, preview: false, automatic: false };
    match send(observer, view, request).await?.refusal.as_str() {
        "" => Ok(()),
        why => Err(Error::new(libc::EBUSY, why)),
    }
}

/// Sends the request through the servers that replied to the poll, until one has a decision. The
/// node to eject comes last, because it stops before it could reply.
pub async fn send(
    observer: &Observer,
    view: &ClusterView,
    request: Eject,
) -> Result<EjectReply, Error> {
    let mut servers: Vec<_> = view.reports.iter().filter(|report| report.status.is_ok()).collect();
    servers.sort_by_key(|report| (report.node == request.node, !view.map.is_active(report.node)));
    let mut last = Error::new(libc::ENOTCONN, "no node replies");
    for server in servers {
        match observer.request(&server.address, Kind::Eject, &request, REQUEST_TIMEOUT).await {
            Ok(reply) => return Ok(reply),
            Err(ref error @ bb_client::Error::Refused(ref failure)) => {
                return Err(Error::new(error.errno(), failure.to_string()));
            }
            Err(error) => last = error.into(),
        }
    }
    Err(last)
}
