//! Routes each request to its handler.

use std::rc::Rc;

use bb_cluster::DeviceState;
use bb_proto::meta::{self, ByteCounts, DeviceStatus, NodeStatus};
use bb_proto::{Code, DeviceId, Failure, Kind, PartitionId};
use bb_runtime::boxed;
use bb_transport::{HandleFuture, Incoming, LoadReport, Peer, Response, Service};
use futures_util::future::join;

use super::Node;
use crate::files::WHOLE_NODE;
use crate::partition::Partition;

impl Service for Node {
    fn handle(self: Rc<Self>, request: Incoming) -> HandleFuture {
        boxed(|| async move {
            let leased = needs_lease(request.header.kind);
            if leased {
                self.lost.check_examined(&request.header)?;
            }
            let addressed = if leased { self.tenure_of(&request) } else { None };
            let reply = self.route(request).await;
            // Check the lease after computing the reply, with no await before it is sent. The reply
            // then cannot miss a change made by a later primary.
            if leased && !self.has_lease() {
                return Err(Failure::new(Code::Fenced, "this node has no valid lease"));
            }
            if addressed.is_some_and(|(partition, tenure)| {
                !partition.serves() || partition.tenure() != Some(tenure)
            }) {
                return Err(Failure::new(Code::Fenced, "the partition's primary has changed"));
            }
            reply
        })
    }

    fn load_report(&self, kind: Kind, target: u32) -> LoadReport {
        let addressed = match kind {
            Kind::PutBlock | Kind::GetBlock | Kind::FreeBlocks => {
                self.stores.get(&DeviceId(target))
            }
            _ => None,
        };
        addressed.map_or_else(
            || LoadReport { tick: self.ctx.shared.tick(), ..LoadReport::default() },
            |store| store.load_report(),
        )
    }

    fn disconnected(&self, peer: &Peer) {
        tracing::debug!(connection = peer.connection, host = %peer.host, "connection closed");
    }
}

/// Whether only a primary with a valid lease may reply to this kind of request.
const fn needs_lease(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Commit
            | Kind::CancelCommit
            | Kind::PgStatus
            | Kind::PgRelease
            | Kind::PgHolds
            | Kind::UpdateStubs
            | Kind::ReportCorrupt
            | Kind::Lookup
            | Kind::GetInline
            | Kind::RegionTruncate
            | Kind::RegionEvict
            | Kind::RegionDrop
            | Kind::RegionStat
            | Kind::SessionOpen
            | Kind::SessionRenew
            | Kind::SessionClose
            | Kind::Namespace
            | Kind::FileOpen
            | Kind::FileClose
            | Kind::FileStat
            | Kind::FileRegions
            | Kind::FileSize
            | Kind::FileTruncate
            | Kind::FileCheck
            | Kind::FileRenamed
            | Kind::FileTimes
            | Kind::SetLocks
            | Kind::TestLock
            | Kind::FileDrop
            | Kind::FileOperation
            | Kind::OperationStatus
            | Kind::RegionOperation
            | Kind::ReadThrough
            | Kind::StrandedList
            | Kind::StrandedDiscard
            | Kind::GroupDamage
            | Kind::DropClean
            | Kind::FilePaths
            | Kind::Survey
            | Kind::RemovalQuery
            | Kind::Risk
    )
}

impl Node {
    /// Returns the addressed partition and this node's tenure as its primary.
    fn tenure_of(&self, request: &Incoming) -> Option<(Rc<Partition>, u64)> {
        if matches!(request.header.kind, Kind::SessionOpen | Kind::Risk) {
            return None;
        }
        let partition = self.partitions.partition(PartitionId(request.header.target))?;
        let tenure = partition.tenure()?;
        Some((partition, tenure))
    }

    /// The returned future is as large as its largest unboxed branch. Only block I/O is unboxed, so
    /// that a small read does not pay for the two kilobytes of a commit's state.
    async fn route(&self, request: Incoming) -> Result<Response, Failure> {
        match request.header.kind {
            Kind::Ping => Ok(Response::default()),
            Kind::NodeStatus => boxed(|| self.node_status()).await,
            Kind::Unmap => boxed(|| self.serve_unmap(&request)).await,
            Kind::PutBlock
            | Kind::GetBlock
            | Kind::FreeBlocks
            | Kind::VerifyBlock
            | Kind::NoteDefect
            | Kind::RebuildBlock
            | Kind::RecheckBlocks => {
                let device = DeviceId(request.header.target);
                let store = self.stores.get(&device).ok_or_else(|| {
                    Failure::new(Code::Fenced, format!("device {device} is not on this node"))
                })?;
                store.serve(request).await
            }
            Kind::Commit => boxed(|| self.files.commit(&self.partitions, request)).await,
            Kind::CancelCommit
            | Kind::PgStatus
            | Kind::PgRelease
            | Kind::PgHolds
            | Kind::UpdateStubs
            | Kind::ReportCorrupt
            | Kind::Lookup
            | Kind::GetInline
            | Kind::RegionTruncate
            | Kind::RegionEvict
            | Kind::RegionDrop
            | Kind::RegionStat => boxed(|| self.partitions.clone().handle(request)).await,
            Kind::Replicate | Kind::ReplicaStatus | Kind::FetchTail | Kind::InstallSnapshot => {
                boxed(|| self.partitions.clone().handle_replica(request)).await
            }
            Kind::GetMap
            | Kind::Raft
            | Kind::Propose
            | Kind::AdminPropose
            | Kind::Eject
            | Kind::Lease
            | Kind::Heartbeat
            | Kind::Suspect
            | Kind::Filled
            | Kind::HandOver => boxed(|| self.membership.handle(request)).await,
            Kind::RestoreQuorum | Kind::QuorumSurvey => {
                boxed(|| self.membership.handle_restore(&*self.ctx.bfs, request)).await
            }
            Kind::StartScrub | Kind::ScrubProgress | Kind::FilePath => {
                boxed(|| self.scrubber.handle(request)).await
            }
            Kind::SessionOpen => boxed(|| self.sessions.open(&request)).await,
            // A server announces the end of a session once per node, for all of that node's
            // partitions.
            Kind::SessionClose if request.header.target == WHOLE_NODE => {
                let partitions = self.partitions.partitions();
                boxed(|| self.files.end_session_here(partitions, &request)).await
            }
            Kind::SessionRenew | Kind::SessionClose | Kind::Namespace => {
                let partition = self.partitions.addressed(&request.header)?;
                boxed(|| self.sessions.clone().handle(partition, request)).await
            }
            Kind::FileOpen
            | Kind::FileClose
            | Kind::FileStat
            | Kind::FileRegions
            | Kind::FileSize
            | Kind::FileTruncate
            | Kind::FileCheck
            | Kind::FileRenamed
            | Kind::FileTimes
            | Kind::SetLocks
            | Kind::TestLock
            | Kind::FileDrop => {
                let partition = self.partitions.addressed(&request.header)?;
                boxed(|| self.files.clone().handle(partition, request)).await
            }
            Kind::FileOperation
            | Kind::OperationStatus
            | Kind::RegionOperation
            | Kind::ReadThrough => boxed(|| self.residency.serve(request)).await,
            Kind::LostList
            | Kind::GroupDamage
            | Kind::DropClean
            | Kind::FilePaths
            | Kind::Survey => boxed(|| self.lost.handle(request)).await,
            Kind::StrandedList | Kind::StrandedDiscard | Kind::RemovalQuery => {
                boxed(|| self.stranded.handle(request)).await
            }
            Kind::Risk => boxed(|| self.risk(&request)).await,
            Kind::AddDevice | Kind::AddDeviceStatus => boxed(|| self.serve_addition(request)).await,
            Kind::Hello | Kind::Auth => {
                Err(Failure::new(Code::Invalid, "handshake frame on an established connection"))
            }
        }
    }

    async fn risk(&self, request: &Incoming) -> Result<Response, Failure> {
        let reply = self.partitions.risk(&meta::decode(&request.body)?).await;
        Ok(Response::body(meta::encode(&reply)))
    }

    async fn node_status(&self) -> Result<Response, Failure> {
        let probe = self.bfs_probe.problem(&self.ctx.rt, || self.ctx.bfs.check());
        let (bfs_problem, stranded) = join(probe, self.stranded.totals()).await;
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
        let status = NodeStatus {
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
            stranded,
            rebuild,
            unmap: Some(self.unmap_status()),
            log_free_bytes: Some(usage.client_free_bytes),
            metadata_free_bytes: Some(
                self.metadata_bytes_max.saturating_sub(self.partitions.metadata_bytes()),
            ),
        };
        Ok(Response::body(meta::encode(&status)))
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
