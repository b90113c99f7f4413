//! Routes each request of a shard to its handler. A kind that concerns all shards of the node must
//! also be listed in the [router](crate::node::shards).

use std::rc::Rc;

use bb_proto::{Code, DeviceId, Failure, Kind, PartitionId, meta};
use bb_runtime::boxed;
use bb_transport::{HandleFuture, Incoming, LoadReport, Peer, Response, Service};

use super::Shard;
use crate::files::WHOLE_NODE;
use crate::partition::Partition;

impl Service for Shard {
    fn handle(self: Rc<Self>, request: Incoming) -> HandleFuture {
        boxed(|| async move {
            let (kind, began) = (request.header.kind, self.ctx.rt.cached_now());
            let leased = needs_lease(kind);
            if leased && let Err(failure) = self.lost.check_examined(&request.header) {
                self.requests.borrow_mut().count_failure(&failure);
                return Err(failure);
            }
            let addressed = if leased { self.tenure_of(&request) } else { None };
            let mut reply = self.route(request).await;
            // Check the lease after computing the reply, with no await before it is sent. The reply
            // then cannot miss a change made by a later primary.
            if leased && !self.has_lease() {
                reply = Err(Failure::new(Code::Fenced, "this node has no valid lease"));
            } else if addressed.is_some_and(|(partition, tenure)| {
                !partition.serves() || partition.tenure() != Some(tenure)
            }) {
                reply = Err(Failure::new(Code::Fenced, "the partition's primary has changed"));
            }
            let mut requests = self.requests.borrow_mut();
            requests.record(kind, self.ctx.rt.cached_now().as_nanos() - began.as_nanos());
            if let Err(failure) = &reply {
                requests.count_failure(failure);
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

/// What a request's target names.
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    Device,
    Partition,
    /// Nothing: the request concerns the node, or its body names the partitions.
    Node,
}

pub(crate) const fn scope_of(kind: Kind) -> Scope {
    match kind {
        Kind::PutBlock
        | Kind::GetBlock
        | Kind::FreeBlocks
        | Kind::VerifyBlock
        | Kind::NoteDefect
        | Kind::RebuildBlock
        | Kind::RecheckBlocks => Scope::Device,
        Kind::RemovalQuery | Kind::Risk => Scope::Node,
        Kind::FilePath => Scope::Partition,
        _ if needs_lease(kind) => Scope::Partition,
        _ => Scope::Node,
    }
}

/// Whether only a primary with a valid lease may reply to this kind of request.
const fn needs_lease(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Commit
            | Kind::Append
            | Kind::RegionEnd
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
            | Kind::RegionSlices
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
            | Kind::AutoOperation
            | Kind::ReadThrough
            | Kind::BufferedList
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

impl Shard {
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
    async fn route(self: &Rc<Self>, request: Incoming) -> Result<Response, Failure> {
        match request.header.kind {
            Kind::Ping => Ok(Response::default()),
            Kind::NodeStatus => boxed(|| self.serve_status(&request)).await,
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
            Kind::Commit => {
                if let Some(delay) = self.residency.commit_delay(&request) {
                    self.ctx.rt.sleep(delay).await;
                }
                boxed(|| self.files.commit(&self.partitions, request)).await
            }
            Kind::Append => {
                if let Some(delay) = self.residency.commit_delay(&request) {
                    self.ctx.rt.sleep(delay).await;
                }
                boxed(|| self.files.serve_append(&self.partitions, request)).await
            }
            Kind::RegionEnd => {
                boxed(|| self.files.serve_region_end(&self.partitions, &request)).await
            }
            Kind::CommitBatch => boxed(|| super::commit_batch::serve(self.clone(), request)).await,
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
            | Kind::RegionSlices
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
            | Kind::HandOver => boxed(|| self.membership().handle(request)).await,
            Kind::RestoreQuorum | Kind::QuorumSurvey => {
                boxed(|| self.membership().handle_restore(&*self.ctx.bfs, request)).await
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
            | Kind::AutoOperation
            | Kind::UsageReport
            | Kind::GroupUsage
            | Kind::OperationList
            | Kind::Flush
            | Kind::ReadThrough => boxed(|| self.residency.serve(request)).await,
            Kind::LostList
            | Kind::GroupDamage
            | Kind::DropClean
            | Kind::FilePaths
            | Kind::Survey => boxed(|| self.lost.handle(request)).await,
            Kind::StrandedList | Kind::StrandedDiscard | Kind::RemovalQuery => {
                boxed(|| self.stranded.handle(request)).await
            }
            Kind::BufferedList => {
                let partition = self.partitions.addressed(&request.header)?;
                boxed(|| self.files.list_buffered(partition, request)).await
            }
            Kind::SetLogLevel => {
                boxed(|| crate::log_level::serve(&self.ctx.shared, &request)).await
            }
            Kind::Accounting => {
                boxed(|| self.sessions.ledger().serve(&self.ctx.shared, &request)).await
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
}
