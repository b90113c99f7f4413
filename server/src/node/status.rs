//! The reply to a status request.

use bb_cluster::DeviceState;
use bb_nvme::DeviceStats;
use bb_proto::meta::{self, ByteCounts, DeviceStatus, NodeStatus, StatusRequest};
use bb_proto::traffic::NodeTraffic;
use bb_proto::{DeviceId, Failure};
use bb_transport::{Incoming, Response};
use futures_util::future::join;

use super::Node;

impl Node {
    pub(super) async fn serve_status(&self, request: &Incoming) -> Result<Response, Failure> {
        Ok(Response::body(meta::encode(&self.status(meta::decode(&request.body)?).await)))
    }

    /// The statistics of the data devices that are open.
    pub(crate) fn device_stats(&self) -> Vec<(DeviceId, DeviceStats)> {
        self.stores.values().map(|store| store.device_stats()).collect()
    }

    pub(crate) async fn status(&self, request: StatusRequest) -> NodeStatus {
        let probe = self.bfs_probe.problem(&self.ctx.rt, || self.ctx.bfs.check());
        let (bfs_problem, stranded) = if request.passive {
            (probe.await, self.stranded.known_totals())
        } else {
            join(probe, self.stranded.totals()).await
        };
        let engine = self.residency.engine_status().await;
        let rebuild = self.partitions.rebuild_status().await;
        let shared = &self.ctx.shared;
        let usage = self.ctx.log.usage();
        let bfs_calls = self.ctx.bfs.calls();
        let log_done = self.ctx.log.device_stats();
        let blocks_bytes: usize = self.stores.values().map(|s| s.memory_bytes()).sum();
        let counts = self.partitions.counts();
        let unknown: u64 =
            self.partitions.partitions().map(|p| p.state().regions.unknown_bytes()).sum();
        let sessions =
            self.partitions.partitions().map(|p| p.state().sessions.iter().count() as u64).sum();
        NodeStatus {
            node: shared.node.0,
            epoch: shared.map().epoch,
            tick: shared.tick().0,
            devices: self.device_status(),
            bytes: ByteCounts {
                dirty: counts.dirty + unknown,
                unknown,
                pending: counts.pending,
                clean: counts.clean,
                deletable: counts.deletable,
                end: 0,
                fragments: counts.fragments,
                groups: self.partitions.partitions().map(|p| p.state().pgs.len() as u64).sum(),
            },
            log_bytes: usage.ring_bytes,
            log_used_bytes: usage.used_bytes,
            metadata_bytes: blocks_bytes as u64 + self.partitions.metadata_bytes(),
            metadata_bytes_max: self.metadata_bytes_max,
            incarnation: shared.incarnation.0,
            bfs_problem,
            reconstructed_blocks: self.residency.reconstructed_blocks(),
            scrub: Some(self.scrubber.status()),
            engine: Some(engine),
            sessions,
            leader: self.membership.leader().map_or(0, |node| node.0),
            term: self.membership.term(),
            voters: self.membership.raft_voters(),
            has_lease: shared.lease.is_valid(shared.map().epoch),
            deferred_ejections: self.membership.deferred_ejections(),
            has_joined: self.membership.has_joined(),
            replicas: self.partitions.replica_counts(),
            degraded_groups: self.partitions.degraded().groups,
            unreadable_groups: self.partitions.degraded().unreadable,
            crowded_groups: self.partitions.degraded().colocated,
            log_written_bytes: log_done.write.bytes,
            log_flushes: log_done.flushes(),
            log_read_bytes: log_done.read.bytes,
            log_provider: self.ctx.log.device().info().provider.name().to_owned(),
            log_health: crate::blockstore::device_health(self.ctx.log.device()),
            bfs_calls: bfs_calls.count,
            bfs_us: bfs_calls.took_us,
            traffic: Some(NodeTraffic {
                sampled_ns: self.ctx.rt.now().as_nanos(),
                log_name: self.ctx.log.device().info().name.clone(),
                log: crate::blockstore::device_traffic(&log_done),
                bfs: self.ctx.bfs.traffic(),
            }),
            stranded,
            rebuild,
            unmap: Some(self.unmap_status()),
            log_free_bytes: Some(usage.client_free_bytes),
            metadata_free_bytes: Some(
                self.metadata_bytes_max.saturating_sub(self.partitions.metadata_bytes()),
            ),
            authenticates: Some(shared.security().is_some()),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// The status of this node's devices, including those that the map lists as failed.
    fn device_status(&self) -> Vec<DeviceStatus> {
        let map = self.ctx.shared.map();
        map.devices
            .iter()
            .filter(|entry| entry.node == self.ctx.shared.node.0 && !entry.retired)
            .map(|entry| {
                let failed = entry.state() == DeviceState::Failed;
                let store = self.stores.get(&DeviceId(entry.id));
                let mut status = store.map_or_else(|| self.closed_status(entry), |s| s.status());
                if failed && status.problem.is_empty() {
                    status.problem = "given up".to_owned();
                }
                status
            })
            .collect()
    }
}
