//! The reply to a status request.

use bb_cluster::DeviceState;
use bb_context::authorize::visible_user;
use bb_nvme::DeviceStats;
use bb_partition::PartitionState;
use bb_proto::meta::{self, ByteCounts, DeviceStatus, NodeStatus, ShardStatus, StatusRequest};
use bb_proto::traffic::NodeTraffic;
use bb_proto::{DeviceId, Failure};
use bb_transport::{Incoming, Response};
use futures_util::future::join3;

use super::Shard;
use super::request_stats::RequestStats;
use super::shards::merge;

/// The status of a node or a shard, with the counters that only the metrics show.
#[derive(Default)]
pub(crate) struct Figures {
    pub status: NodeStatus,
    pub requests: RequestStats,
    pub log: DeviceStats,
    /// The data devices that are open.
    pub devices: Vec<(DeviceId, DeviceStats)>,
    pub block_tables: BlockTables,
}

/// The memory of the block tables.
#[derive(Default)]
pub(crate) struct BlockTables {
    /// The node's budget.
    pub bytes_max: u64,
    /// The bytes that each shard uses.
    pub by_shard: Vec<u64>,
}

impl Shard {
    pub(super) async fn serve_status(&self, request: &Incoming) -> Result<Response, Failure> {
        let mut status = self.status(meta::decode(&request.body)?).await;
        // The error of a sync can quote a name in a write-back tree.
        if let Some(engine) = status.engine.as_mut().filter(|engine| !engine.paused.is_empty())
            && visible_user(&self.ctx.shared, &request.peer).await != Ok(None)
        {
            for file in &mut engine.paused {
                "only administrators see the reason".clone_into(&mut file.reason);
            }
        }
        Ok(Response::body(meta::encode(&status)))
    }

    /// The status of the whole node. Call it on the first shard.
    pub(crate) async fn status(&self, request: StatusRequest) -> NodeStatus {
        self.figures(request).await.status
    }

    /// The status and the counters of the whole node. Call it on the first shard.
    pub(crate) async fn figures(&self, request: StatusRequest) -> Figures {
        let probe = self.bfs_probe.problem(&self.ctx.rt, || self.ctx.bfs.check());
        let shards = self.links.call_all(async move |shard| shard.own_figures(request).await);
        let node = self.ctx.shared.node;
        let oldest_call = self.ctx.bfs.calls().oldest;
        let write = || self.ctx.bfs.probe_writes(node);
        let writes = self.write_probe.problem(&self.ctx.rt, oldest_call, write);
        let (mut bfs_problem, write_problem, shards) = join3(probe, writes, shards).await;
        if bfs_problem.is_empty() {
            // The probe passes through only one of the pools.
            bfs_problem = self.mount_monitor.problem().or(write_problem).unwrap_or_default();
        }
        let (mut all, mut statuses) = (Figures::default(), Vec::new());
        for Figures { status, requests, log, devices, block_tables } in shards {
            all.block_tables.bytes_max = block_tables.bytes_max;
            all.block_tables.by_shard.extend(block_tables.by_shard);
            statuses.push(status);
            all.requests.add(&requests);
            all.log.add(&log);
            all.devices.extend(devices);
        }
        let has_checked_blocks = statuses.iter().all(|status| status.has_joined);
        let (shared, membership) = (&self.ctx.shared, self.membership());
        let (log, bfs_calls) = (self.ctx.log.device(), self.ctx.bfs.calls());
        all.status = NodeStatus {
            node: shared.node.0,
            epoch: shared.map().epoch,
            tick: shared.tick().0,
            incarnation: shared.incarnation.0,
            bfs_problem,
            leader: membership.leader().map_or(0, |node| node.0),
            term: membership.term(),
            voters: membership.raft_voters(),
            deferred_ejections: membership.deferred_ejections(),
            has_joined: membership.has_joined() && has_checked_blocks,
            log_written_bytes: all.log.write.bytes,
            log_flushes: all.log.flushes(),
            log_read_bytes: all.log.read.bytes,
            log_provider: log.info().provider.name().to_owned(),
            log_health: bb_blockstore::device_health(log),
            bfs_calls: bfs_calls.count,
            bfs_us: bfs_calls.took_us,
            traffic: Some(NodeTraffic {
                sampled_ns: self.ctx.rt.now().as_nanos(),
                log_name: log.info().name.clone(),
                log: bb_blockstore::device_traffic(&all.log),
                bfs: self.ctx.bfs.traffic(),
            }),
            authenticates: Some(shared.security().is_some()),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            command_version: bb_cluster::COMMAND_VERSION,
            ..merge::status(statuses)
        };
        all
    }

    /// This shard's part. Its counters are read together, so that they agree with each other.
    async fn own_figures(&self, request: StatusRequest) -> Figures {
        let stranded = if request.passive {
            self.stranded.known_totals()
        } else {
            self.stranded.totals().await
        };
        let engine = self.residency.engine_status().await;
        let rebuild = self.partitions.rebuild_status().await;
        let (usage, requests) = (self.ctx.log.usage(), self.request_stats());
        let blocks_bytes: u64 = self.stores.values().map(|s| s.table_cost().memory_bytes).sum();
        let metadata_bytes = self.partitions.metadata_bytes();
        let (counts, degraded) = (self.partitions.counts(), self.partitions.degraded());
        let (devices, replicas) = (self.device_status(), self.partitions.replica_counts());
        let sum = |of: fn(&PartitionState) -> u64| self.partitions().map(|p| of(&p.state())).sum();
        let unknown: u64 = sum(|state| state.regions.unknown_bytes());
        let status = NodeStatus {
            shards: vec![ShardStatus {
                devices: devices.iter().map(|device| device.device).collect(),
                partitions: replicas.serving,
                requests: requests.count,
                log_used_bytes: usage.used_bytes,
                metadata_bytes: metadata_bytes + blocks_bytes,
            }],
            devices,
            bytes: ByteCounts {
                dirty: counts.dirty + unknown,
                unknown,
                pending: counts.pending,
                clean: counts.clean,
                deletable: counts.deletable,
                // See `NodeStatus::unpublished_names`.
                end: self.names.unpublished_names(),
                fragments: counts.fragments,
                groups: sum(|state| state.pgs.len() as u64),
            },
            log_bytes: usage.ring_bytes,
            log_used_bytes: usage.used_bytes,
            metadata_bytes,
            metadata_bytes_max: self.metadata_bytes_max,
            reconstructed_blocks: self.residency.reconstructed_blocks(),
            scrub: Some(self.scrubber.status()),
            engine: Some(engine),
            sessions: sum(|state| state.sessions.iter().count() as u64),
            has_lease: self.has_lease(),
            // See `NodeStatus::is_checking_blocks`. Without a lease, the check cannot run.
            has_joined: !(self.has_lease() && self.is_checking_blocks()),
            replicas,
            degraded_groups: degraded.groups,
            unreadable_groups: degraded.unreadable,
            crowded_groups: degraded.colocated,
            stranded,
            rebuild,
            unmap: Some(self.unmap_status()),
            log_free_bytes: Some(usage.client_free_bytes),
            metadata_free_bytes: Some(self.metadata_bytes_max.saturating_sub(metadata_bytes)),
            ..NodeStatus::default()
        };
        let devices = self.stores.values().map(|store| store.device_stats()).collect();
        let block_tables =
            BlockTables { bytes_max: self.block_table_bytes_max, by_shard: vec![blocks_bytes] };
        Figures { status, requests, log: self.ctx.log.device_stats(), devices, block_tables }
    }

    /// The status of this shard's devices, including those that the map lists as failed.
    fn device_status(&self) -> Vec<DeviceStatus> {
        self.listed_devices()
            .map(|entry| {
                let failed = entry.state() == DeviceState::Failed;
                let store = self.stores.get(&DeviceId(entry.id));
                let mut status = store.map_or_else(|| self.closed_status(&entry), |s| s.status());
                if failed && status.problem.is_empty() {
                    status.problem = "given up".to_owned();
                } else if status.problem.is_empty()
                    && self.failed_devices.is_stopped(DeviceId(entry.id))
                {
                    status.problem = "missing".to_owned();
                }
                status
            })
            .collect()
    }
}
