//! Lists, awaits and cancels residency operations, whichever client started them.

use std::time::Duration;

use bb_proto::engine::{OperationEntry, OperationList, OperationListReply};
use bb_proto::meta::{self, OperationState, OperationStatus};
use bb_proto::{Fid, Kind, OpId};
use futures_util::future::join_all;

use crate::client::Client;
use crate::connection::rpc::Request;
use crate::error::{Error, Result};

/// The operations of a cluster.
#[derive(Default, Debug)]
pub struct OperationListing {
    /// The operations, by node and in the order of their requests.
    pub operations: Vec<OperationEntry>,
    /// The nodes that did not reply, and why.
    pub unreachable: Vec<(u32, Error)>,
}

impl Client {
    /// Lists the operations that wait or run and, with `ended`, those that ended recently. With
    /// authentication, only root sees those of other users and of the engine.
    pub async fn operations(&self, ended: bool) -> OperationListing {
        let rpc = &self.inner.rpc;
        rpc.refresh_map().await;
        let map = rpc.map();
        let lists = map
            .data_nodes()
            .map(async |node| (node.id, self.operations_of(&node.address, ended).await));
        let mut listing = OperationListing::default();
        for (node, list) in join_all(lists).await {
            match list {
                Ok(operations) => listing.operations.extend(operations),
                Err(error) => listing.unreachable.push((node, error)),
            }
        }
        // A former primary remembers the operations that it gave up.
        listing
            .operations
            .retain(|entry| !entry.state.failure.as_ref().is_some_and(super::is_lost));
        listing
    }

    async fn operations_of(&self, address: &str, ended: bool) -> Result<Vec<OperationEntry>> {
        let mut operations: Vec<OperationEntry> = Vec::new();
        loop {
            let after = operations.last().map_or(0, |last| last.state.op);
            let body = meta::encode(&OperationList { after, ended });
            let reply = self.inner.rpc.call_node(address, Kind::OperationList, body).await?;
            let page: OperationListReply = meta::decode(&reply.body)?;
            let is_last = !page.more || page.operations.is_empty();
            operations.extend(page.operations);
            if is_last {
                return Ok(operations);
            }
        }
    }

    /// Returns the state of an operation on the file `fid`, as soon as it ends or after `wait`.
    /// With `cancel`, its remaining work is cancelled first.
    ///
    /// # Errors
    /// [`Error`] of the query, not of the operation.
    pub async fn query_operation(
        &self,
        fid: Fid,
        op: OpId,
        wait: Duration,
        cancel: bool,
    ) -> Result<OperationState> {
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let body = meta::encode(&OperationStatus { op: op.0, wait_ms, cancel });
        let mut request = Request::new(Kind::OperationStatus, body);
        request.server_wait = wait;
        let reply = self.inner.rpc.call(self.inner.rpc.record_partition(fid), &request).await?;
        Ok(meta::decode(&reply.body)?)
    }
}
