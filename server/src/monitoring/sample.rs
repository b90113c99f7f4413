//! Takes samples on the first reactor, for the monitoring thread.

use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bb_cluster::{Annex, ClusterMap, Event, EventQuery, NodeEntry};
use bb_context::pacing::Waited;
use bb_context::tree_counters::TreeCounters;
use bb_health::Health;
use bb_nvme::DeviceStats;
use bb_proto::activity::{ActivityRequest, Counters, NodeActivity};
use bb_proto::connections::ConnectionStatus;
use bb_proto::meta::{self, NodeStatus, StatusRequest};
use bb_proto::needs::PinnedSpace;
use bb_proto::quota::{GroupUsageReply, GroupUsageRequest};
use bb_proto::rebalance::RebalanceStatus;
use bb_proto::usage::{UsageBy, UsageQuery, UsageRow};
use bb_proto::{DeviceId, Kind, NodeId, ServiceClass};
use bb_runtime::mailbox::Receiver;
use bb_transport::{Address, CallError, ConnectionTable, Outgoing};
use futures_channel::oneshot;
use futures_util::future::{join, join_all};
use prost::Message;

use crate::node::request_stats::RequestStats;
use crate::node::{BlockTables, Figures, Shard};

/// As in `bbadm cluster status`.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
const PASSIVE: StatusRequest = StatusRequest { passive: true };
/// More than the page shows, because a job's clients are spread over the nodes.
pub(super) const JOBS_PER_NODE: u32 = 32;
const EVENTS_SHOWN: u32 = 100;

/// What the monitoring thread asks for, and where the answer goes.
pub(super) enum Query {
    /// Only the Raft leader polls the cluster, so the requests of a scrape grow with N, not N².
    Metrics {
        /// Whether the leader also has the data counted by user, group and directory.
        with_usage: bool,
        reply: oneshot::Sender<Sample>,
    },
    Status(oneshot::Sender<(Sample, Details)>),
    History(oneshot::Sender<Vec<NodeActivity>>),
    Quotas(oneshot::Sender<(ClusterMap, Vec<GroupUsageReply>)>),
}

/// The figures that only the page needs.
#[derive(Default)]
pub(super) struct Details {
    pub served_by: u32,
    pub time_ms: i64,
    pub activity: BTreeMap<u32, NodeActivity>,
    /// The latest, oldest first. `None` if no voter replied.
    pub events: Option<Vec<Event>>,
}

/// The figures of this node at one time.
pub(super) struct Sample {
    pub cluster_id: Vec<u8>,
    pub address: String,
    pub status: NodeStatus,
    pub requests: RequestStats,
    pub activity: Counters,
    pub unsynced_seconds: u64,
    /// The whole cluster's data.
    pub usage: Vec<(UsageBy, Vec<UsageRow>)>,
    pub log: DeviceStats,
    pub devices: Vec<(DeviceId, DeviceStats)>,
    pub block_tables: BlockTables,
    pub trees: Arc<TreeCounters>,
    pub waited: Vec<Waited>,
    pub throttled: Vec<bb_proto::qos::Throttled>,
    pub connections: ConnectionStatus,
    pub cluster: Option<ClusterSample>,
}

/// The map, and the replies of the other nodes.
pub(super) struct ClusterSample {
    map: ClusterMap,
    annex: Annex,
    pinned: PinnedSpace,
    rebalance: Option<RebalanceStatus>,
    replies: BTreeMap<u32, Result<NodeStatus, String>>,
    connections: BTreeMap<u32, ConnectionStatus>,
}

impl Sample {
    /// `None` if the cluster was not polled.
    pub fn health(&self) -> Option<Health<'_>> {
        let ClusterSample { map, annex, pinned, rebalance, replies, connections } =
            self.cluster.as_ref()?;
        let mut health = bb_health::evaluate(map, |node| match replies.get(&node.0) {
            _ if node.0 == self.status.node => Ok(&self.status),
            reply => reply.ok_or_else(String::new)?.as_ref().map_err(String::clone),
        });
        health.add_annex(annex.clone());
        health.pinned = pinned.clone();
        Some(Health { connections: connections.clone(), rebalance: rebalance.clone(), ..health })
    }
}

/// Answers queries until the monitoring thread or the node ends.
pub(super) async fn answer(
    node: Weak<Shard>,
    table: Arc<ConnectionTable>,
    mut queries: Receiver<Query>,
) {
    while let Some(query) = queries.recv().await {
        let Some(node) = node.upgrade() else { return };
        let rt = node.context().rt.clone();
        let connections = table.status(rt.now());
        // A scrape must not wait for a status page's poll of a dead node.
        rt.spawn(async move {
            match query {
                Query::Metrics { with_usage, reply } => {
                    let leads = node.membership().leader() == Some(node.context().shared.node);
                    let subjects = [UsageBy::User, UsageBy::Group, UsageBy::Directory];
                    let subjects = subjects.into_iter().filter(|_| leads && with_usage);
                    let usage = join_all(subjects.map(async |by| (by, usage(&node, by).await)));
                    let (sample, usage) =
                        Box::pin(join(take(&node, leads, connections), usage)).await;
                    drop(reply.send(Sample { usage, ..sample }));
                }
                Query::Status(reply) => {
                    let both = Box::pin(join(take(&node, true, connections), details(&node)));
                    drop(reply.send(both.await));
                }
                Query::History(reply) => {
                    let wanted = ActivityRequest { history: true, ..ActivityRequest::default() };
                    drop(reply.send(activity(&node, wanted).await.into_values().collect()));
                }
                Query::Quotas(reply) => drop(reply.send(quotas(&node).await)),
            }
        });
    }
}

async fn take(node: &Rc<Shard>, polls: bool, connections: ConnectionStatus) -> Sample {
    let shared = &node.context().shared;
    let (map, annex) = (shared.map(), shared.annex());
    let others = map.nodes.iter().filter(|n| polls && n.id != shared.node.0 && !n.has_left());
    let polled =
        ask::<ConnectionStatus>(node, others.clone().collect(), Kind::Connections, Vec::new());
    let replies = join_all(others.map(async |entry| (entry.id, poll(node, entry).await)));
    let (figures, (replies, polled)) = join(node.figures(PASSIVE), join(replies, polled)).await;
    let polled = polled.into_iter().chain([(shared.node.0, connections.clone())]);
    let Figures { status, requests, log, devices, block_tables } = figures;
    // Only the warnings about slices need to know where the pinned data is.
    let has_slices = polls && map.slices().len() > 1;
    let statuses = replies.iter().filter_map(|(_, reply)| reply.as_ref().ok()).chain([&status]);
    let with_pins = statuses
        .filter(|one| has_slices && one.engine.as_ref().is_some_and(|all| all.pinned_bytes > 0))
        .filter_map(|one| map.node(NodeId(one.node)));
    let pinned = ask::<PinnedSpace>(node, with_pins.collect(), Kind::PinnedSpace, Vec::new()).await;
    let activity = node.activity_totals().await;
    let cluster = || ClusterSample {
        map: (*map).clone(),
        annex: Annex::clone(&annex),
        pinned: PinnedSpace::sum(pinned.into_values().collect()),
        rebalance: node.rebalance_status(),
        replies: BTreeMap::from_iter(replies),
        connections: polled.collect(),
    };
    Sample {
        cluster_id: map.cluster.clone(),
        address: shared.address.0.to_string(),
        status,
        requests,
        activity,
        unsynced_seconds: node.unsynced_seconds().await,
        usage: Vec::new(),
        log,
        devices,
        block_tables,
        trees: shared.process_wide.trees.clone(),
        waited: shared.pacing().waited(),
        throttled: node.throttled(),
        connections,
        cluster: polls.then(cluster),
    }
}

async fn details(node: &Shard) -> Details {
    let rt = &node.context().rt;
    let wanted = ActivityRequest { accounts: JOBS_PER_NODE, ..ActivityRequest::default() };
    let query = EventQuery { limit: EVENTS_SHOWN, ..EventQuery::default() };
    let events = rt.timeout(POLL_TIMEOUT, node.membership().events(query));
    let (activity, events) = join(activity(node, wanted), events).await;
    Details {
        served_by: node.context().shared.node.0,
        time_ms: rt.wall().0 / 1_000_000,
        activity,
        events: events.ok().and_then(Result::ok).map(|log| log.events),
    }
}

async fn activity(node: &Shard, wanted: ActivityRequest) -> BTreeMap<u32, NodeActivity> {
    let shared = &node.context().shared;
    let map = shared.map();
    let others = map.nodes.iter().filter(|n| n.id != shared.node.0 && !n.has_left());
    let others = ask::<NodeActivity>(node, others.collect(), Kind::Activity, meta::encode(&wanted));
    let (own, others) = join(node.activity(wanted, None), others).await;
    // A node that has taken over another's address replies twice.
    others.into_values().chain([own]).map(|reply| (reply.node, reply)).collect()
}

/// Without quotas, the request would start a count that nothing else needs.
async fn quotas(node: &Shard) -> (ClusterMap, Vec<GroupUsageReply>) {
    let map = node.context().shared.map();
    let nodes = map.data_nodes().filter(|_| !map.quotas.is_empty());
    let replies = ask::<GroupUsageReply>(node, nodes.collect(), Kind::GroupUsage, Vec::new()).await;
    ((*map).clone(), replies.into_values().collect())
}

/// The rows are empty until all partitions are counted, so that a graph shows no false drop.
async fn usage(node: &Shard, by: UsageBy) -> Vec<UsageRow> {
    let map = node.context().shared.map();
    let query = UsageQuery { by: by.into(), depth: UsageQuery::DEPTH_DEFAULT };
    let body = meta::encode(&GroupUsageRequest { query: Some(query), orders: Vec::new() });
    let replies = ask(node, map.data_nodes().collect(), Kind::GroupUsage, body).await;
    let usage = GroupUsageReply::sum(replies.into_values().collect());
    if usage.queried_partitions == map.partition_count() { usage.rows } else { Vec::new() }
}

/// The replies of `nodes` to one request. A node that fails it is omitted.
async fn ask<R: Message + Default>(
    node: &Shard,
    nodes: Vec<&NodeEntry>,
    kind: Kind,
    body: Vec<u8>,
) -> BTreeMap<u32, R> {
    let replies = nodes.into_iter().map(async |entry| {
        let request = Outgoing::new(kind, ServiceClass::Control, POLL_TIMEOUT, body.clone());
        let reply =
            node.context().caller.call(&Address::from(entry.address.as_str()), request).await;
        Some((entry.id, meta::decode::<R>(&reply.ok()?.body).ok()?))
    });
    join_all(replies).await.into_iter().flatten().collect()
}

async fn poll(node: &Shard, entry: &NodeEntry) -> Result<NodeStatus, String> {
    let body = meta::encode(&PASSIVE);
    let request = Outgoing::new(Kind::NodeStatus, ServiceClass::Control, POLL_TIMEOUT, body);
    let (caller, address) = (&node.context().caller, Address::from(entry.address.as_str()));
    let reply = caller.call(&address, request).await;
    let reply = reply.map_err(|error| match error {
        CallError::TimedOut => format!("no answer for {} s", POLL_TIMEOUT.as_secs()),
        CallError::Disconnected { .. } => {
            bb_health::connection_error(caller.connect_error(&address).as_deref())
        }
        other => other.to_string(),
    })?;
    match meta::decode::<NodeStatus>(&reply.body) {
        Ok(status) if status.node == entry.id => Ok(status),
        Ok(status) => Err(format!("node {} has its address", status.node)),
        Err(failure) => Err(failure.to_string()),
    }
}
