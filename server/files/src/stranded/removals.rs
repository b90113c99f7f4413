//! Recognizes files that are being deleted through Burstbay.
//!
//! Such a file is unreachable from its unlink until its drop. That can take minutes, because the
//! unlink must be durable first. Meanwhile only the session's partition knows of it, as an intent
//! and then as a pending removal. The entry stays until the file's partition has logged the drop.
//! An unreachable file is therefore not being deleted if no node has an entry for it, and its
//! record shows no drop afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use bb_partition::session::{OperationRecord, SessionTable};
use bb_proto::meta::{NamespaceOp, decode, encode};
use bb_proto::stranded::RemovalQuery;
use bb_proto::{Code, Failure, Fid, Kind, PartitionId, ServiceClass};
use bb_transport::{Address, Incoming, Outgoing};
use futures_util::stream::{self, StreamExt};

use super::StrandedService;
use crate::{WHOLE_NODE, fid_of};

/// Timeout of a query. A node replies from memory.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of queries in flight.
const NODES_IN_FLIGHT: usize = 64;

impl StrandedService {
    /// Returns those of `files` that a session on any node is deleting.
    ///
    /// # Errors
    /// [`Code::Busy`] if a node does not reply, or during a change of the cluster map.
    pub(super) async fn being_removed(&self, files: &[Fid]) -> Result<BTreeSet<Fid>, Failure> {
        let map = self.ctx.shared.map();
        let files = files.iter().map(|fid| (*fid).into()).collect();
        let body = encode(&RemovalQuery { epoch: map.epoch, files });
        let primaries: BTreeSet<u32> = map.partitions.iter().map(|entry| entry.primary).collect();
        let nodes = map.nodes.iter().filter(|n| n.is_active() && primaries.contains(&n.id));
        let calls = nodes.map(|node| {
            let (kind, class) = (Kind::RemovalQuery, ServiceClass::Client);
            let request = Outgoing::new(kind, class, QUERY_TIMEOUT, body.clone()).to(WHOLE_NODE, 0);
            self.ctx.caller.call(&Address::from(node.address.as_str()), request)
        });
        let mut replies = stream::iter(calls).buffer_unordered(NODES_IN_FLIGHT);
        let mut removed = BTreeSet::new();
        while let Some(reply) = replies.next().await {
            let reply = reply.map_err(|error| {
                Failure::new(Code::Busy, format!("cannot query unlinks in progress: {error}"))
            })?;
            removed.extend(decode::<RemovalQuery>(&reply.body)?.files.into_iter().map(Fid::from));
        }
        Ok(removed)
    }

    pub(super) fn serve_removal_query(&self, request: &Incoming) -> Result<RemovalQuery, Failure> {
        let query: RemovalQuery = decode(&request.body)?;
        let map = self.ctx.shared.map();
        if map.epoch != query.epoch {
            return Err(Failure::new(Code::Busy, "the cluster map is changing"));
        }
        let wanted: BTreeSet<Fid> = query.files.into_iter().map(Fid::from).collect();
        let mut found = BTreeSet::new();
        for (id, entry) in (0..).zip(&map.partitions) {
            let is_here = self.ctx.shared.shard.has(PartitionId(id));
            if !is_here || entry.primary != self.ctx.shared.node.0 || entry.lost {
                continue;
            }
            let Some(partition) = self.host.partition(PartitionId(id)) else {
                return Err(Failure::new(Code::Busy, "a partition is changing its primary"));
            };
            found.extend(removals(&partition.state().sessions).filter(|fid| wanted.contains(fid)));
        }
        Ok(RemovalQuery { epoch: map.epoch, files: found.into_iter().map(Into::into).collect() })
    }
}

/// The files that may have lost a link, and whose partitions have not been notified yet.
fn removals(sessions: &SessionTable) -> impl Iterator<Item = Fid> {
    let operations = sessions.iter().flat_map(|(_, session)| session.operations());
    let in_flight = operations.filter_map(|(_, operation)| match operation {
        OperationRecord::Begun(intent) => match intent.request.op {
            Some(NamespaceOp::Unlink(_)) => intent.source.as_ref(),
            _ => intent.victim.as_ref(),
        },
        OperationRecord::Ended(_) => None,
    });
    in_flight.map(fid_of).chain(sessions.pending_removals().map(|(fid, _)| fid))
}
