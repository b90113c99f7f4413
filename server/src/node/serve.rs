//! Dispatches each request of a shard according to its row in the [table of kinds](bb_proto::kind).

use std::rc::Rc;

use bb_context::authorize::check_server;
use bb_files::{FileContext, WHOLE_NODE};
use bb_partition::Partition;
use bb_proto::engine::RefuseWrites;
use bb_proto::kind::{Caller, Lease, Scope, Service as Handler};
use bb_proto::{Code, DeviceId, Failure, Kind, PartitionId, meta};
use bb_runtime::boxed;
use bb_transport::{
    HandleFuture, Incoming, LoadReport, Peer, Response, Role, Service, ServiceReplyFuture,
};

use super::{Shard, admin_commands};

impl Service for Shard {
    fn handle(self: Rc<Self>, request: Incoming) -> HandleFuture {
        let reply = self.handle_with_load(request);
        Box::pin(async move { reply.await.0 })
    }

    fn handle_with_load(self: Rc<Self>, request: Incoming) -> ServiceReplyFuture {
        if self.is_limited(&request) {
            return boxed(|| self.serve_limited(request));
        }
        self.serve(request)
    }

    fn load_report(&self, kind: Kind, target: u32) -> LoadReport {
        let addressed = match kind.scope() {
            Scope::Device => self.stores.get(&DeviceId(target)),
            _ => None,
        };
        addressed.map_or_else(
            || LoadReport { tick: self.ctx.shared.tick(), ..LoadReport::default() },
            |store| match self.is_impaired_by(bb_cluster::ImpairmentCause::SlowLog) {
                true => LoadReport { load: bb_pgio::LOAD_SLOW_LOG, ..store.load_report() },
                false => store.load_report(),
            },
        )
    }

    fn disconnected(&self, peer: &Peer) {
        tracing::debug!(connection = peer.connection, host = %peer.host, "connection closed");
    }
}

impl Shard {
    #[inline]
    pub(super) fn serve(self: Rc<Self>, request: Incoming) -> ServiceReplyFuture {
        boxed(|| async move {
            let target = request.header.target;
            let (kind, began) = (request.header.kind, self.ctx.rt.cached_now());
            let lease = kind.lease();
            if lease == Lease::Examined
                && let Err(failure) = self.lost.check_examined(&request.header)
            {
                self.requests.borrow_mut().count_failure(&failure);
                return (Err(failure), self.load_report(kind, target));
            }
            let addressed = match lease {
                Lease::Primary | Lease::Examined => self.tenure_of(&request),
                Lease::None | Lease::Node => None,
            };
            let written = addressed
                .as_ref()
                .and_then(|(at, _)| self.files.written_without_open(at, &request));
            let mut reply = self.route(request).await;
            if let Some(file) = written.filter(|_| reply.is_ok()) {
                let recall =
                    boxed(|| async { FileContext::from(&self.ctx).recall_file(&file).await });
                reply = recall.await.and(reply);
            }
            // Check the lease after computing the reply, with no await before it is sent. The reply
            // then cannot miss a change made by a later primary.
            if lease != Lease::None && !self.has_lease() {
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
            (reply, self.load_report(kind, target))
        })
    }

    /// Returns the addressed partition and this node's tenure as its primary.
    fn tenure_of(&self, request: &Incoming) -> Option<(Rc<Partition>, u64)> {
        let partition = self.partitions.partition(PartitionId(request.header.target))?;
        let tenure = partition.tenure()?;
        Some((partition, tenure))
    }

    /// Every branch is boxed, so that a small read does not pay for the two kilobytes of a commit's
    /// state. The services of other crates return boxed futures (decision 20).
    async fn route(self: &Rc<Self>, request: Incoming) -> Result<Response, Failure> {
        let kind = request.header.kind;
        match kind.caller() {
            Caller::Any | Caller::Varies => {}
            Caller::Server => check_server(&request.peer)?,
            Caller::Admin => boxed(|| admin_commands::check(&self.ctx.shared, &request)).await?,
        }
        match kind.service() {
            // The echo lets a probe test large packets in both directions.
            Handler::Connection if kind == Kind::Ping => Ok(Response::body(request.body)),
            Handler::Connection => {
                Err(Failure::new(Code::Invalid, "handshake frame on an established connection"))
            }
            Handler::Node => match kind {
                Kind::NodeStatus => boxed(|| self.serve_status(&request)).await,
                Kind::Activity => boxed(|| self.serve_activity(&request)).await,
                Kind::Unmap => boxed(|| self.serve_unmap(&request)).await,
                Kind::Tree => boxed(|| self.tree_registry().serve(&request)).await,
                Kind::TreeMoved => boxed(|| self.tree_registry().serve_move(&request)).await,
                Kind::TreeBarrier => boxed(|| self.serve_tree_barrier(&request)).await,
                Kind::Keep => boxed(|| self.keep_registry().serve(&request)).await,
                Kind::KeepSurvey => self.serve_keep_survey(&request),
                Kind::QosRules => boxed(|| self.rule_registry().serve(&request)).await,
                Kind::QosTerms => self.coordinator.serve_terms(&request),
                Kind::QosDraw => boxed(|| self.coordinator.serve_draw(&request)).await,
                Kind::RefuseWrites => {
                    self.refuses_writes.set(meta::decode::<RefuseWrites>(&request.body)?.refuse);
                    Ok(Response::body(Vec::new()))
                }
                Kind::SetLogLevel => crate::log_level::serve(&request),
                Kind::AddDevice | Kind::AddDeviceStatus => self.serve_addition(&request),
                _ => Err(Failure::unhandled(kind)),
            },
            Handler::Blocks if kind == Kind::KeptTable => self.serve_kept_table(&request),
            Handler::Blocks => {
                let device = DeviceId(request.header.target);
                let store = self.stores.get(&device).ok_or_else(|| {
                    Failure::new(Code::Fenced, format!("device {device} is not on this node"))
                })?;
                store.serve(request).await
            }
            Handler::Commits => match kind {
                Kind::Commit | Kind::Append => {
                    if let Some(delay) = self.residency.commit_delay(&request) {
                        self.ctx.rt.sleep(delay).await;
                    }
                    let role = request.peer.role;
                    self.check_accepts_writes(role)?;
                    let reply = if kind == Kind::Commit {
                        self.files.commit(&self.partitions, request).await
                    } else {
                        self.files.appends.serve_append(&self.partitions, request).await
                    };
                    self.check_accepts_writes(role)?;
                    reply
                }
                Kind::RegionEnd => {
                    self.files.appends.serve_region_end(&self.partitions, &request).await
                }
                Kind::CommitBatch => {
                    boxed(|| super::commit_batch::serve(self.clone(), request)).await
                }
                _ => Err(Failure::unhandled(kind)),
            },
            Handler::Partitions if kind == Kind::Risk => boxed(|| self.risk(&request)).await,
            Handler::Partitions => self.partitions.clone().handle(request).await,
            Handler::Replication => self.partitions.clone().handle_replica(request).await,
            Handler::Membership => self.membership().handle(request).await,
            Handler::Restore => self.membership().handle_restore(&*self.ctx.bfs, request).await,
            Handler::Rebalance => {
                boxed(|| self.rebalancer.handle(&request, self.stores.values())).await
            }
            Handler::Scrub => self.scrubber.handle(&request),
            Handler::Sessions => match kind {
                Kind::SessionOpen => self.sessions.open(&request).await,
                // A server announces the end of a session once per node, for all of that node's
                // partitions.
                Kind::SessionClose if request.header.target == WHOLE_NODE => {
                    let partitions = self.partitions.partitions();
                    self.files.end_session_here(partitions, &request).await
                }
                Kind::Accounting => {
                    self.sessions.ledger().serve(self.partitions().collect(), &request).await
                }
                _ => {
                    let partition = self.partitions.addressed(&request.header)?;
                    self.sessions.clone().handle(partition, request).await
                }
            },
            Handler::Files if kind == Kind::Rotation => {
                self.files.successors.serve_rotation(&self.partitions, &request)
            }
            Handler::Files if kind == Kind::ClaimHandover => {
                self.files.claims.serve_claim_handover(&request)
            }
            Handler::Files => {
                let partition = self.partitions.addressed(&request.header)?;
                match kind {
                    Kind::BufferedList => self.files.list_buffered(partition, request).await,
                    _ => self.files.clone().handle(partition, request).await,
                }
            }
            Handler::Residency => self.residency.serve(request).await,
            Handler::Leases => {
                let partition = self.partitions.addressed(&request.header)?;
                self.leases.handle(&partition, &request).await
            }
            Handler::Transfers => boxed(|| self.transfers.serve(&self.partitions, &request)).await,
            Handler::Names if kind != Kind::Names => self.names.serve_scratch(&request).await,
            Handler::Names => {
                self.names.serve(&request, &|| self.check_accepts_writes(Role::Client)).await
            }
            Handler::Lost => self.lost.handle(request).await,
            Handler::Stranded => self.stranded.handle(request).await,
        }
    }

    fn check_accepts_writes(&self, role: Role) -> Result<(), Failure> {
        if self.refuses_writes.get() && role == Role::Client {
            return Err(Failure::errno(libc::EROFS, "the instance is ending"));
        }
        Ok(())
    }

    async fn risk(&self, request: &Incoming) -> Result<Response, Failure> {
        let reply = self.partitions.risk(&meta::decode(&request.body)?).await;
        Ok(Response::body(meta::encode(&reply)))
    }
}
