//! Measures how full this node is, and sums the reports of all nodes.
//!
//! A region's blocks are on other nodes than its metadata, so no node can judge by its own devices.
//! Each node therefore reports to the *coordinator*, the active data node with the lowest id, and
//! gets the sum in the reply. The coordinator stores nothing, so any node can take over. The first
//! shard of a node reports the sum of its shards.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_files::FileContext;
use bb_proto::engine::Usage;
use bb_proto::meta::{decode, encode};
use bb_proto::needs::{Levels, Need, NeedId, UsageDetail};
use bb_proto::{Code, DeviceId, Failure, Kind, NodeId, ServiceClass};
use bb_runtime::{Instant, boxed};
use bb_transport::{Incoming, Outgoing, Response};
use futures_util::future::LocalBoxFuture;

use super::BUSY_INTERVAL;
use super::pressure::{TIGHT, Thresholds, WHOLE, share};
use super::schedule::Schedule;
use super::targets::Target;
use crate::{Partitions, ResidencyService};

/// A report counts for this long. A node renews it every second.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// How long a new coordinator waits for missing reports before it replies with a partial sum.
const COLLECTION_TIME: Duration = Duration::from_secs(3);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// What a shard has, apart from its partitions.
pub struct NodeSpace {
    /// Each working device, with its capacity and its free bytes, without its reserve.
    pub devices: Vec<(DeviceId, (u64, u64))>,
    /// The used and the available bytes of metadata memory.
    pub metadata: (u64, u64),
    /// The used and the available bytes of memory for the entries of block tables.
    pub block_tables: (u64, u64),
    /// The bytes that checkpoints of all streams take in the log, and the limit for them.
    pub log: (u64, u64),
}

impl NodeSpace {
    /// Whether any of the limits for metadata is nearly reached.
    pub(super) fn is_metadata_tight(&self) -> bool {
        let limits = [self.metadata, self.block_tables, self.log];
        limits.iter().any(|(used, all)| WHOLE - share(*used, *all) < TIGHT)
    }

    fn levels(&self, thresholds: Thresholds) -> Levels {
        // Partitions and block tables share the log. It counts for the one that takes more of it,
        // and for both once it is tight.
        let log = share(self.log.0, self.log.1);
        let log_if = |is_larger: bool| if is_larger || WHOLE - log < TIGHT { log } else { 0 };
        let has_more_tables = self.metadata.0 < self.log.0 / 2;
        let low =
            self.devices.iter().filter(|(_, (all, free))| thresholds.is_low(share(*free, *all)));
        Levels {
            low_devices: low.map(|(device, _)| device.0).collect(),
            partitions_ppm: share(self.metadata.0, self.metadata.1).max(log_if(!has_more_tables)),
            block_tables_ppm: share(self.block_tables.0, self.block_tables.1)
                .max(log_if(has_more_tables)),
        }
    }
}

/// The usage of a shard, a node or the cluster.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Report {
    pub(super) usage: Usage,
    pub(super) detail: UsageDetail,
}

impl Report {
    /// The sender's data that may help with a need. That is all of it, until it knows the need.
    pub(super) fn usage_for(&self, id: &NeedId) -> &Usage {
        self.detail.needs.iter().find(|need| need.id == *id).map_or(&self.usage, |need| &need.usage)
    }

    fn encode(&self) -> Vec<u8> {
        [encode(&self.usage), encode(&self.detail)].concat()
    }

    fn decode(body: &[u8]) -> Result<Self, Failure> {
        Ok(Self { usage: decode(body)?, detail: decode(body)? })
    }
}

/// A shard's part of its node's report.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ShardUsage {
    shard: u32,
    report: Report,
    /// The free share of each working device.
    free_shares: Vec<u64>,
}

/// The tables of a first shard.
pub(crate) struct Reports {
    ctx: FileContext,
    by_shard: RefCell<BTreeMap<u32, ShardUsage>>,
    /// When this node last reported, and the last reply.
    reported: Cell<Option<Instant>>,
    cluster: RefCell<Option<Report>>,
    /// The coordinator's table.
    by_node: RefCell<BTreeMap<u32, (Instant, Report)>>,
    /// When the table last became non-empty.
    since: Cell<Instant>,
}

/// The `rank`-th highest of the free shares, or the lowest if there are fewer.
fn bottleneck(free_shares: impl Iterator<Item = u64>, rank: usize) -> u64 {
    let mut shares: Vec<u64> = free_shares.collect();
    shares.sort_unstable_by(|a, b| b.cmp(a));
    shares.iter().take(rank.max(1)).next_back().copied().unwrap_or(WHOLE)
}

pub(super) fn width(map: &ClusterMap) -> usize {
    (map.data + map.parity) as usize
}

pub(super) fn sum<'a>(reports: impl Iterator<Item = &'a Usage> + Clone, width: usize) -> Usage {
    let mut total = Usage::default();
    for one in reports.clone() {
        total.capacity_bytes = total.capacity_bytes.saturating_add(one.capacity_bytes);
        total.free_bytes = total.free_bytes.saturating_add(one.free_bytes);
        total.held_bytes = total.held_bytes.saturating_add(one.held_bytes);
        total.freeing_bytes = total.freeing_bytes.saturating_add(one.freeing_bytes);
        total.in_flight = total.in_flight.saturating_add(one.in_flight);
        total.buffered = total.buffered.plus(one.buffered);
        total.unsynced = total.unsynced.plus(one.unsynced);
        total.purgeable = total.purgeable.plus(one.purgeable);
        total.in_use = total.in_use.plus(one.in_use);
        total.releasable = total.releasable.plus(one.releasable);
        total.metadata_ppm = total.metadata_ppm.max(one.metadata_ppm);
    }
    let with_devices = reports.filter(|one| one.capacity_bytes > 0);
    total.bottleneck_free_ppm = bottleneck(with_devices.map(|one| one.bottleneck_free_ppm), width);
    total
}

/// The detail of a node's report, from the reports of its shards.
fn merge_details(shards: &[&Report]) -> UsageDetail {
    let (mut levels, mut needs) = (Levels::default(), Vec::<Need>::new());
    for one in shards.iter().filter_map(|one| one.detail.levels.as_ref()) {
        levels.low_devices.extend(&one.low_devices);
        levels.partitions_ppm = levels.partitions_ppm.max(one.partitions_ppm);
        levels.block_tables_ppm = levels.block_tables_ppm.max(one.block_tables_ppm);
    }
    for Need { id, .. } in shards.iter().flat_map(|one| &one.detail.needs) {
        if needs.iter().all(|need| need.id != *id) {
            let usage = sum(shards.iter().map(|one| one.usage_for(id)), 1);
            needs.push(Need { id: id.clone(), usage, ..Need::default() });
        }
    }
    UsageDetail { levels: Some(levels), needs, has_needs: false }
}

/// This shard's usage. The cost does not depend on the number of regions.
pub(super) fn measure(
    ctx: &FileContext,
    partitions: &dyn Partitions,
    schedule: &Schedule,
    space: &NodeSpace,
    thresholds: Thresholds,
) -> ShardUsage {
    let map = ctx.shared.map();
    let partitions = &partitions.all();
    let (devices, levels) = (space.devices.iter().map(|one| one.1), space.levels(thresholds));
    let mut usage = Usage {
        capacity_bytes: devices.clone().map(|(capacity, _)| capacity).sum(),
        free_bytes: devices.clone().map(|(_, free)| free).sum(),
        metadata_ppm: levels.partitions_ppm.max(levels.block_tables_ppm),
        in_flight: schedule.in_flight(),
        ..Target::default().candidates(&map, partitions, schedule.moving())
    };
    for partition in partitions {
        let state = partition.state();
        let groups = state.pgs.totals();
        usage.held_bytes += groups.allocated_bytes - groups.dead_bytes;
        usage.freeing_bytes += state.pgs.freeing_bytes();
    }
    let needs = schedule.targets().into_iter().map(|target| Need {
        id: target.id.clone(),
        usage: target.candidates(&map, partitions, schedule.moving()),
        ..Need::default()
    });
    let detail = UsageDetail { levels: Some(levels), needs: needs.collect(), has_needs: false };
    ShardUsage {
        shard: ctx.shared.shard.index,
        report: Report { usage, detail },
        free_shares: devices.map(|(capacity, free)| share(free, capacity)).collect(),
    }
}

impl Reports {
    pub(crate) fn new(ctx: FileContext) -> Rc<Self> {
        Rc::new(Self {
            ctx,
            by_shard: RefCell::default(),
            reported: Cell::default(),
            cluster: RefCell::default(),
            by_node: RefCell::default(),
            since: Cell::default(),
        })
    }

    /// See [`ResidencyService::report_shard`].
    async fn add_shard(&self, own: ShardUsage) -> Option<Report> {
        let shared = &self.ctx.shared;
        assert!(own.shard < shared.shard.count, "the sum waits for one report of each shard");
        let now = self.ctx.rt.now();
        let node = {
            let mut by_shard = self.by_shard.borrow_mut();
            by_shard.insert(own.shard, own);
            let is_recent = self.reported.get().is_some_and(|at| now < at + BUSY_INTERVAL);
            if is_recent || by_shard.len() < shared.shard.count as usize {
                return self.cluster.borrow().clone();
            }
            let map = shared.map();
            let devices_per_group = width(&map).div_ceil(map.data_nodes().count().max(1));
            let free_shares = by_shard.values().flat_map(|one| &one.free_shares).copied();
            let shards: Vec<&Report> = by_shard.values().map(|one| &one.report).collect();
            let usage = Usage {
                node: shared.node.0,
                bottleneck_free_ppm: bottleneck(free_shares, devices_per_group),
                ..sum(shards.iter().map(|one| &one.usage), devices_per_group)
            };
            Report { usage, detail: merge_details(&shards) }
        };
        self.reported.set(Some(now));
        let cluster = self.report(&node).await;
        self.cluster.replace(cluster.clone());
        cluster
    }

    /// Reports this node's usage. Returns the cluster's, unless the coordinator cannot tell.
    async fn report(&self, own: &Report) -> Option<Report> {
        let coordinator = NodeId(self.ctx.shared.map().data_nodes().next()?.id);
        let address = self.ctx.shared.address_of(coordinator)?;
        let request =
            Outgoing::new(Kind::UsageReport, ServiceClass::Reclaim, REPORT_TIMEOUT, own.encode());
        Report::decode(&self.ctx.caller.call(&address, request).await.ok()?.body).ok()
    }

    pub(crate) fn serve(&self, request: &Incoming) -> Result<Response, Failure> {
        let report = Report::decode(&request.body)?;
        let now = self.ctx.rt.now();
        let map = self.ctx.shared.map();
        let mut by_node = self.by_node.borrow_mut();
        by_node.retain(|_, (at, _)| now < *at + REPORT_LIFETIME);
        if by_node.is_empty() {
            self.since.set(now);
        }
        by_node.insert(report.usage.node, (now, report));
        let reports: Vec<&Report> =
            map.data_nodes().filter_map(|node| Some(&by_node.get(&node.id)?.1)).collect();
        if reports.len() < map.data_nodes().count() && now < self.since.get() + COLLECTION_TIME {
            return Err(Failure::new(Code::Busy, "some nodes have not reported their usage yet"));
        }
        let usages = reports.iter().map(|one| &one.usage);
        let mut total = sum(usages.clone(), width(&map));
        // The writers of a full slice cannot use the free space of another.
        for slice in map.slices() {
            let is_member = |one: &&Usage| {
                one.capacity_bytes > 0
                    && map.node(NodeId(one.node)).is_some_and(|n| n.slice == slice)
            };
            let shares = usages.clone().filter(is_member).map(|one| one.bottleneck_free_ppm);
            total.bottleneck_free_ppm =
                total.bottleneck_free_ppm.min(bottleneck(shares, width(&map)));
        }
        let needs = super::needs::find(&map, &reports, &total);
        let detail = UsageDetail { levels: None, needs, has_needs: true };
        Ok(Response::body(Report { usage: total, detail }.encode()))
    }
}

impl ResidencyService {
    /// Takes the usage of one of this node's shards, and returns the cluster's if it is known. The
    /// coordinator gets no more reports from a node with many shards than from a node with one.
    #[inline(never)]
    pub fn report_shard(&self, own: ShardUsage) -> LocalBoxFuture<'_, Option<Report>> {
        boxed(|| self.reports.add_shard(own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_node_is_the_bottleneck_only_if_groups_cannot_avoid_it() {
        let node =
            |free| Usage { capacity_bytes: 1, bottleneck_free_ppm: free, ..Usage::default() };
        let nodes = [node(0), node(900), node(500), node(700)];
        assert_eq!(
            [3, 4, 6].map(|width| sum(nodes.iter(), width).bottleneck_free_ppm),
            [500, 0, 0]
        );
    }
}
