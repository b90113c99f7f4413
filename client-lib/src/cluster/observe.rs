//! Queries a cluster's state without a session, so that it works even if no partition is available.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{ClusterMap, NodeEntry};
use bb_proto::connections::ConnectionStatus;
use bb_proto::meta::{self, GetMap, GetMapReply};
use bb_proto::needs::PinnedSpace;
use bb_proto::{Kind, ServiceClass};
use bb_runtime::uring::Uring;
use bb_runtime::{BufPool, Executor};
use bb_transport::server_list::{self, MixedClusters};
use bb_transport::{
    Address, CallError, CallReply, Caller, ClientConfig, Identity, Outgoing, Role, Tcp, auth,
};
use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::status::NodeReport;
use crate::config::NetworkSettings;
use crate::error::{Error, Result};

/// A small pool is enough, because the replies are small.
const POOL_BYTES: usize = 4 << 20;

/// How long to wait for a seed that the map does not list.
const UNLISTED_WAIT: Duration = Duration::from_millis(500);

/// Queries servers for the cluster map and their status.
pub struct Observer {
    caller: Rc<dyn Caller>,
    seeds: Vec<Address>,
    /// Kept once it is found, because a later poll could miss a seed that is in its backoff.
    mixed: OnceCell<MixedClusters>,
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
        Self::with_authentication(executor, ring, addresses, host, &auth::Choice::default())
    }

    /// Like [`Self::over_tcp`], with settings for authentication.
    ///
    /// # Errors
    /// Out of memory.
    pub fn with_authentication(
        executor: &Executor,
        ring: &Uring,
        addresses: &[String],
        host: &str,
        auth: &auth::Choice,
    ) -> Result<Self> {
        Self::with_settings(executor, ring, addresses, host, auth, &NetworkSettings::default())
    }

    /// Like [`Self::with_authentication`], with the key of `network` if it has one.
    ///
    /// # Errors
    /// Out of memory.
    pub fn with_settings(
        executor: &Executor,
        ring: &Uring,
        addresses: &[String],
        host: &str,
        auth: &auth::Choice,
        network: &NetworkSettings,
    ) -> Result<Self> {
        let failed = |error: std::io::Error| Error::errno_of(libc::ENOMEM, error.to_string());
        let pool = BufPool::new(POOL_BYTES, false).map_err(failed)?;
        let identity = Identity {
            role: Role::Client,
            host: host.into(),
            cluster: Vec::new(),
            incarnation: 0,
            auth: network.method(auth),
        };
        let config = ClientConfig { is_admin: true, ..ClientConfig::new(identity, pool) };
        let caller = bb_transport::Client::new(&executor.rt(), Tcp::network(ring), config);
        let seeds = addresses.iter().map(|a| Address::from(a.as_str())).collect();
        Ok(Self { seeds, ..Self::over(Rc::new(caller)) })
    }

    /// An observer on existing connections. It has no seeds, so it cannot poll.
    pub(crate) fn over(caller: Rc<dyn Caller>) -> Self {
        Self { caller, seeds: Vec::new(), mixed: OnceCell::new() }
    }

    /// Polls the cluster once. A server that does not reply within `timeout` counts as unreachable.
    /// One reply is enough.
    ///
    /// # Errors
    /// The last error, if no server returned a map. [`Error::Rejected`] if the addresses belong to
    /// more than one cluster.
    pub async fn poll(&self, timeout: Duration) -> Result<ClusterView> {
        let (source, first) = self.first_map(timeout).await?;
        self.caller.set_cluster(first.cluster.clone());
        let present = first.nodes.iter().filter(|node| !node.has_left());
        let replies = present.map(async |node| {
            let address = Address::from(node.address.as_str());
            let (report, map) =
                join(self.report(node, timeout), self.map_of(&address, timeout)).await;
            (report, map.ok())
        });
        let (replies, checked) =
            join(join_all(replies), self.check_seeds(source, &first, timeout)).await;
        checked?;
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

    /// Polls the nodes of `map`, which an earlier poll returned. This works while the servers that
    /// the observer was created with are down, and fetches a map only if a node has a newer one.
    pub async fn poll_again(&self, map: ClusterMap, timeout: Duration) -> ClusterView {
        let present = map.nodes.iter().filter(|node| !node.has_left());
        let reports = join_all(present.map(|node| self.report(node, timeout))).await;
        let epochs =
            reports.iter().filter_map(|report| Some((report.status.as_ref().ok()?.epoch, report)));
        let newer = match epochs.max_by_key(|(epoch, _)| *epoch) {
            Some((epoch, report)) if epoch > map.epoch => {
                self.map_of(&Address::from(report.address.as_str()), timeout).await.ok()
            }
            _ => None,
        };
        ClusterView { map: newer.unwrap_or(map), reports }
    }

    /// Fetches the cluster map, without the status of any node.
    ///
    /// # Errors
    /// As for [`Self::poll`].
    pub async fn map(&self, timeout: Duration) -> Result<ClusterMap> {
        let (source, map) = self.first_map(timeout).await?;
        self.caller.set_cluster(map.cluster.clone());
        self.check_seeds(source, &map, timeout).await?;
        Ok(map)
    }

    /// Queries the status of one node.
    pub async fn report(&self, node: &NodeEntry, timeout: Duration) -> NodeReport {
        let address = Address::from(node.address.as_str());
        NodeReport::new(node, self.call(&address, Kind::NodeStatus, Vec::new(), timeout).await)
    }

    /// Queries the connections of the nodes that replied in `view`, by node id.
    pub async fn connections(
        &self,
        view: &ClusterView,
        timeout: Duration,
    ) -> BTreeMap<u32, ConnectionStatus> {
        let reachable = view.reports.iter().filter(|report| report.status.is_ok());
        let replies = reachable.map(async |report| {
            let address = Address::from(report.address.as_str());
            let reply = self.call(&address, Kind::Connections, Vec::new(), timeout).await.ok()?;
            Some((report.node, meta::decode::<ConnectionStatus>(&reply.body).ok()?))
        });
        join_all(replies).await.into_iter().flatten().collect()
    }

    /// Sums the device space of pinned files over the nodes that replied in `view`.
    pub async fn pinned_space(&self, view: &ClusterView, timeout: Duration) -> PinnedSpace {
        let reachable = view.reports.iter().filter(|report| report.status.is_ok());
        let replies = reachable.map(async |report| {
            let address = Address::from(report.address.as_str());
            let reply = self.call(&address, Kind::PinnedSpace, Vec::new(), timeout).await.ok()?;
            meta::decode::<PinnedSpace>(&reply.body).ok()
        });
        PinnedSpace::sum(join_all(replies).await.into_iter().flatten().collect())
    }

    /// True if a poll has found that the addresses belong to more than one cluster. All later polls
    /// then fail.
    pub fn spans_clusters(&self) -> bool {
        self.mixed.get().is_some()
    }

    /// Checks that no seed belongs to another cluster than `source`, which supplied `map`.
    async fn check_seeds(
        &self,
        source: &Address,
        map: &ClusterMap,
        timeout: Duration,
    ) -> Result<()> {
        let results = self.seeds.iter().map(async |seed| {
            // The poll waits for the nodes of the map anyway.
            let is_polled = map.nodes.iter().any(|n| *n.address == *seed.0 && !n.has_left());
            let wait = if is_polled { timeout } else { timeout.min(UNLISTED_WAIT) };
            server_list::is_foreign(&*self.caller, seed, wait).await.then(|| seed.0.to_string())
        });
        let others: Vec<String> = join_all(results).await.into_iter().flatten().collect();
        if !others.is_empty() {
            self.mixed.get_or_init(|| MixedClusters { member: source.0.to_string(), others });
        }
        self.mixed.get().map_or(Ok(()), |mixed| Err(Error::Rejected(mixed.to_string())))
    }

    /// Queries all seeds in parallel, so that a dead one adds no delay. Returns the first that
    /// replies, and its map.
    async fn first_map(&self, timeout: Duration) -> Result<(&Address, ClusterMap)> {
        let mut replies: FuturesUnordered<_> =
            self.seeds.iter().map(async |seed| (seed, self.map_of(seed, timeout).await)).collect();
        let mut last = Error::Rejected("no server address was given".to_owned());
        while let Some((seed, reply)) = replies.next().await {
            match reply {
                Ok(map) => return Ok((seed, map)),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn map_of(&self, address: &Address, timeout: Duration) -> Result<ClusterMap> {
        let body = meta::encode(&GetMap { epoch: 0, deltas: false, annex_epoch: None });
        let response = self.call(address, Kind::GetMap, body, timeout).await?;
        let reply: GetMapReply = meta::decode(&response.body)?;
        ClusterMap::decode_map(&reply.map).map_err(|error| Error::Rejected(error.to_string()))
    }

    pub(crate) async fn call(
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
            Err(CallError::Disconnected { .. }) => {
                Err(Error::not_connected(self.caller.connect_error(address).as_deref()))
            }
        }
    }
}
