//! Sends each request to the shard that it concerns, or to all shards.
//!
//! Every reactor has a router. It calls the shards of its own reactor, and has a
//! [relay](bb_transport::relay) to each other shard. A payload thus passes from the connection's
//! reactor to the device's, and through no third one. Peers know nothing of a node's shards.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::ready;
use std::rc::Rc;

use bb_context::shard_id::shard_of;
use bb_files::WHOLE_NODE;
use bb_mutants::Mutant;
use bb_proto::cluster::{ReplicaStatus, ReplicateReply, put_replicate, take_replicate};
use bb_proto::keep::KeepSurveyReply;
use bb_proto::kind::Scope;
use bb_proto::lost::LostList;
use bb_proto::meta::{Done, decode, encode};
use bb_proto::needs::PinnedSpace;
use bb_proto::pins::Released;
use bb_proto::quota::GroupUsageReply;
use bb_proto::rebalance::RebalanceReport;
use bb_proto::rebuild::{RebuildDemand, RiskReply};
use bb_proto::scratch::SurveyReply;
use bb_proto::{Code, DeviceId, Failure, Kind, PartitionId, Writer};
use bb_runtime::{Rt, boxed};
use bb_transport::relay::{HostEnd, Relay, RelayEnd, RelayHost};
use bb_transport::{
    HandleFuture, Incoming, LoadReport, Peer, Response, Service, ServiceReply, ServiceReplyFuture,
};
use futures_util::future::join_all;
use prost::Message;

use super::{DeviceTable, merge};
use crate::node::commit_batch;

/// The mailboxes between one reactor and the others, each with its shard.
pub struct Routes {
    pub(super) relays: Vec<(u32, RelayEnd)>,
    pub(super) hosts: Vec<(u32, HostEnd)>,
    devices: DeviceTable,
}

impl Routes {
    pub(super) fn new(devices: &DeviceTable) -> Self {
        Self { relays: Vec::new(), hosts: Vec::new(), devices: devices.clone() }
    }

    /// Connects the reactor of `rt`, which runs the shards `own`. Returns the service of the whole
    /// node, and the hosts that run the other reactors' requests here.
    pub fn connect(
        self,
        rt: &Rt,
        mut own: BTreeMap<u32, Rc<dyn Service>>,
    ) -> (Rc<dyn Service>, Vec<RelayHost>) {
        let host = |(shard, end)| Some(RelayHost::start(rt, own.get(&shard)?.clone(), end));
        let hosts = self.hosts.into_iter().filter_map(host).collect();
        for (shard, end) in self.relays {
            own.insert(shard, Relay::start(rt, end));
        }
        let mut shards: Vec<_> = own.into_values().collect();
        if shards.len() == 1 {
            return (shards.remove(0), hosts);
        }
        let count = u32::try_from(shards.len()).unwrap_or(u32::MAX);
        (Rc::new(Router { shards, count, devices: self.devices, known: RefCell::default() }), hosts)
    }
}

struct Router {
    shards: Vec<Rc<dyn Service>>,
    count: u32,
    devices: DeviceTable,
    /// A copy of the entries that were needed, so that a request takes no lock.
    known: RefCell<BTreeMap<DeviceId, u32>>,
}

impl Service for Router {
    fn handle(self: Rc<Self>, request: Incoming) -> HandleFuture {
        let reply = self.handle_with_load(request);
        Box::pin(async move { reply.await.0 })
    }

    fn handle_with_load(self: Rc<Self>, request: Incoming) -> ServiceReplyFuture {
        let (kind, target) = (request.header.kind, request.header.target);
        let shard = match kind.scope() {
            Scope::Partition if kind == Kind::SessionClose && target == WHOLE_NODE => {
                if !Mutant::EndSessionInFirstShard.is_active() {
                    return boxed(|| self.all(request, |_: Vec<Done>| Done {}));
                }
                0
            }
            Scope::Device => self.shard_of_device(DeviceId(target)),
            Scope::Partition => shard_of(PartitionId(target), self.count),
            Scope::Node => 0,
            Scope::Body => return self.send_by_body(request),
            Scope::AllShards => return self.send_to_all(request),
        };
        self.send(shard, request)
    }

    fn load_report(&self, kind: Kind, target: u32) -> LoadReport {
        // A relay knows only the tick of its last reply.
        let ticks = self.shards.iter().map(|shard| shard.load_report(kind, target));
        ticks.max_by_key(|report| (report.tick, report.free_mib)).unwrap_or_default()
    }

    fn disconnected(&self, peer: &Peer) {
        self.shards[0].disconnected(peer);
    }
}

impl Router {
    fn send(&self, shard: u32, request: Incoming) -> ServiceReplyFuture {
        self.shards[shard as usize].clone().handle_with_load(request)
    }

    fn send_by_body(self: Rc<Self>, request: Incoming) -> ServiceReplyFuture {
        let (kind, target) = (request.header.kind, request.header.target);
        match kind {
            // All three bodies start with the partition. Its shard reports any error.
            Kind::ReplicaStatus | Kind::FetchTail | Kind::InstallSnapshot => {
                let body = decode::<ReplicaStatus>(&request.body).unwrap_or_default();
                self.send(shard_of(PartitionId(body.partition), self.count), request)
            }
            Kind::Replicate => self.replicate(request),
            Kind::LostList => self.list_lost(request),
            Kind::CommitBatch => boxed(|| async move {
                let reply = commit_batch::serve(self.clone(), request).await;
                (reply, self.load_report(kind, target))
            }),
            _ => self.unhandled(kind),
        }
    }

    fn send_to_all(self: Rc<Self>, request: Incoming) -> ServiceReplyFuture {
        match request.header.kind {
            Kind::RemovalQuery => boxed(|| self.all(request, merge::removals)),
            Kind::Risk => boxed(|| self.all(request, |all: Vec<_>| RiskReply::sum(all))),
            Kind::RebuildDemand => boxed(|| self.all(request, RebuildDemand::sum)),
            Kind::RebalancePoll => boxed(|| self.all(request, RebalanceReport::sum)),
            Kind::Accounting => boxed(|| self.all(request, bb_namespace::accounting::merge)),
            Kind::PinnedSpace => boxed(|| self.all(request, PinnedSpace::sum)),
            Kind::KeepSurvey => boxed(|| self.all(request, KeepSurveyReply::sum)),
            Kind::ScratchSurvey => boxed(|| self.all(request, SurveyReply::sum)),
            Kind::ReleasePins => boxed(|| self.all(request, Released::sum)),
            Kind::GroupUsage => boxed(|| self.all(request, GroupUsageReply::sum)),
            Kind::TreeBarrier | Kind::RefuseWrites | Kind::Rotation => {
                boxed(|| self.all(request, |_: Vec<Done>| Done {}))
            }
            Kind::Flush => boxed(|| self.all(request, merge::flush)),
            Kind::OperationList => boxed(|| self.all(request, merge::operations)),
            Kind::Unmap => boxed(|| self.all(request, merge::unmap)),
            Kind::StartScrub | Kind::ScrubProgress => {
                boxed(|| self.all(request, merge::scrub_progress))
            }
            kind => self.unhandled(kind),
        }
    }

    fn unhandled(&self, kind: Kind) -> ServiceReplyFuture {
        Box::pin(ready((Err(Failure::unhandled(kind)), self.load_report(kind, 0))))
    }

    /// The first shard rejects the requests for an unknown device.
    fn shard_of_device(&self, device: DeviceId) -> u32 {
        let mut known = self.known.borrow_mut();
        known.get(&device).copied().unwrap_or_else(|| {
            let found = self.devices.get(device);
            known.extend(found.map(|shard| (device, shard)));
            found.unwrap_or(0)
        })
    }

    /// Sends a request to every shard.
    async fn all<R: Message + Default>(
        self: Rc<Self>,
        request: Incoming,
        merge: fn(Vec<R>) -> R,
    ) -> ServiceReply {
        let bodies = (0..self.count).map(|shard| (shard, request.body.clone())).collect();
        self.scatter(request, bodies, merge).await
    }

    /// Sends a request to some shards, each with its own body. It fails if any part fails, and all
    /// such requests can be retried.
    async fn scatter<R: Message + Default>(
        self: Rc<Self>,
        request: Incoming,
        bodies: Vec<(u32, Vec<u8>)>,
        merge: fn(Vec<R>) -> R,
    ) -> ServiceReply {
        let Incoming { header, peer, .. } = request;
        let send = |(shard, body)| {
            self.send(shard, Incoming { header, body, payload: None, peer: peer.clone() })
        };
        let replies = join_all(bodies.into_iter().map(send)).await;
        let parts = replies.into_iter().map(|(reply, _)| decode(&reply?.body));
        let merged = parts.collect::<Result<_, _>>().map(|all| Response::body(encode(&merge(all))));
        (merged, self.load_report(header.kind, header.target))
    }

    /// A frame from a node with as many shards concerns one shard. Any other is split.
    fn replicate(self: Rc<Self>, request: Incoming) -> ServiceReplyFuture {
        let entries = match take_replicate(&request.body) {
            Ok(entries) => entries,
            Err(error) => {
                let failure = Failure::new(Code::Invalid, error.to_string());
                return Box::pin(ready((Err(failure), self.load_report(Kind::Replicate, 0))));
            }
        };
        let mut shards = entries.iter().map(|entry| shard_of(entry.partition, self.count));
        let first = shards.next().unwrap_or(0);
        if shards.all(|shard| shard == first) {
            return self.send(first, request);
        }
        let mut parts: BTreeMap<u32, Writer> = BTreeMap::new();
        for entry in &entries {
            put_replicate(parts.entry(shard_of(entry.partition, self.count)).or_default(), entry);
        }
        let bodies = parts.into_iter().map(|(shard, body)| (shard, body.finish())).collect();
        let merge = |all: Vec<ReplicateReply>| ReplicateReply {
            acks: all.into_iter().flat_map(|reply| reply.acks).collect(),
        };
        boxed(|| self.scatter(request, bodies, merge))
    }

    /// A page covers only the leading partitions that share a shard. The caller asks for the rest.
    fn list_lost(&self, request: Incoming) -> ServiceReplyFuture {
        let Ok(mut list) = decode::<LostList>(&request.body) else { return self.send(0, request) };
        let shard = |id: &u32| shard_of(PartitionId(*id), self.count);
        let first = list.partitions.first().map_or(0, shard);
        list.partitions = list.partitions.into_iter().take_while(|id| shard(id) == first).collect();
        self.send(first, Incoming { body: encode(&list), ..request })
    }
}
