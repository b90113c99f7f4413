//! Queries a cluster's state without a session, so that it works even if no partition is available.

use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_proto::meta::{self, GetMap, GetMapReply};
use bb_proto::{Kind, ServiceClass};
use bb_runtime::uring::Uring;
use bb_runtime::{BufPool, Executor};
use bb_transport::{
    Address, CallError, CallReply, Caller, ClientConfig, Identity, Outgoing, Role, Tcp, auth,
};
use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::error::{Error, Result};
use crate::status::NodeReport;

/// A small pool is enough, because the replies are small.
const POOL_BYTES: usize = 4 << 20;

/// Queries servers for the cluster map and their status.
pub struct Observer {
    caller: bb_transport::Client,
    seeds: Vec<Address>,
}

/// A snapshot of a cluster's state.
pub struct ClusterView {
    /// The newest map that any server returned.
    pub map: ClusterMap,
    /// One report per node, in map order. Nodes that have left are omitted.
    pub reports: Vec<NodeReport>,
}

impl Observer {
    /// Creates an observer that uses TCP. At least one server in `addresses` must be reachable.
    ///
    /// # Errors
    /// Out of memory.
    pub fn over_tcp(
        executor: &Executor,
        ring: &Uring,
        addresses: &[String],
        host: &str,
    ) -> Result<Self> {
        let failed = |error: std::io::Error| Error::errno_of(libc::ENOMEM, error.to_string());
        let pool = BufPool::new(POOL_BYTES, false).map_err(failed)?;
        let identity = Identity {
            role: Role::Client,
            host: host.into(),
            cluster: Vec::new(),
            incarnation: 0,
            auth: auth::Choice::default().method(),
        };
        let config = ClientConfig::new(identity, pool);
        let caller = bb_transport::Client::new(&executor.rt(), Tcp::network(ring), config);
        let seeds = addresses.iter().map(|a| Address::from(a.as_str())).collect();
        Ok(Self { caller, seeds })
    }

    /// Polls the cluster once. A server that does not reply within `timeout` counts as unreachable.
    /// One reply is enough.
    ///
    /// # Errors
    /// The last error, if no server returned a map.
    pub async fn poll(&self, timeout: Duration) -> Result<ClusterView> {
        let first = self.first_map(timeout).await?;
        self.caller.set_cluster(first.cluster.clone());
        let present = first.nodes.iter().filter(|node| !node.has_left());
        let replies = present.map(async |node| {
            let address = Address::from(node.address.as_str());
            let status = self.call(&address, Kind::NodeStatus, Vec::new(), timeout);
            let (status, map) = join(status, self.map_of(&address, timeout)).await;
            let status = status.and_then(|reply| Ok(meta::decode(&reply.body)?));
            (NodeReport { node: node.id, address: node.address.clone(), status }, map.ok())
        });
        let replies = join_all(replies).await;
        let mut view = ClusterView { map: first, reports: Vec::new() };
        for (report, map) in replies {
            view.reports.push(report);
            if let Some(map) = map.filter(|map| map.epoch > view.map.epoch) {
                view.map = map;
            }
        }
        // Nodes that joined since the first map appear in the next poll.
        Ok(view)
    }

    /// Former name of [`Self::poll`].
    ///
    /// # Errors
    /// As for [`Self::poll`].
    #[deprecated = "use `poll`"]
    pub async fn look(&self, timeout: Duration) -> Result<ClusterView> {
        self.poll(timeout).await
    }

    /// Queries all seeds in parallel, so that a dead one adds no delay.
    async fn first_map(&self, timeout: Duration) -> Result<ClusterMap> {
        let mut replies: FuturesUnordered<_> =
            self.seeds.iter().map(|seed| self.map_of(seed, timeout)).collect();
        let mut last = Error::Rejected("no server address was given".to_owned());
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(map) => return Ok(map),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn map_of(&self, address: &Address, timeout: Duration) -> Result<ClusterMap> {
        let body = meta::encode(&GetMap { epoch: 0, deltas: false });
        let response = self.call(address, Kind::GetMap, body, timeout).await?;
        let reply: GetMapReply = meta::decode(&response.body)?;
        ClusterMap::decode_map(&reply.map).map_err(|error| Error::Rejected(error.to_string()))
    }

    async fn call(
        &self,
        address: &Address,
        kind: Kind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<CallReply> {
        let request = Outgoing::new(kind, ServiceClass::Control, timeout, body);
        match self.caller.call(address, request).await {
            Ok(reply) => Ok(reply),
            Err(CallError::Refused(failure, _)) => Err(failure.into()),
            Err(CallError::Rejected(text)) => Err(Error::Rejected(text)),
            Err(CallError::TimedOut) => Err(Error::TimedOut { seconds: timeout.as_secs() }),
            Err(error @ CallError::Disconnected { .. }) => {
                Err(Error::errno_of(libc::ENOTCONN, error.to_string()))
            }
        }
    }
}
