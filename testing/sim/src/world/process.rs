//! Assembles a server process as `bbd` does, with a simulated reactor for each shard.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::PlanLimits;
use bb_commitlog::{Layout, Options};
use bb_nvme::DeviceRef;
use bb_proto::DeviceId;
use bb_runtime::{BufPool, Rt};
use bb_server::bfs::ownership::{NodeRecord, cluster_of};
use bb_server::node::shards::{NodeLayout, ReactorWiring};
use bb_server::node::{NodeResources, Shard};
use bb_server::{
    blockstore,
    partition::{HostConfig, PieceLimits},
};
use bb_transport::link::Network;
use bb_transport::verbs::VerbsSettings;
use bb_transport::{Address, Client, ClientConfig, Identity, Role, Server, ServerConfig, Service};
use futures_util::future::join_all;

use super::node::DelayedShard;
use super::{Machine, Node};
use crate::bfs::SimProcess;
use crate::scale::Tap;
use crate::scenario::profile::Feature;

/// Longer than any injected outage. Directed tests cover the effect of an expired session on
/// operations in flight.
const SESSION_LEASE: Duration = Duration::from_secs(25);
/// Packing thresholds: the bytes of inline groups that servers leave unpacked, and the fewest
/// groups in a region that are worth packing. Both are low, so that most runs pack some groups.
const PACK_ABOVE: (u64, usize) = (8 << 10, 3);
/// The packing thresholds for runs that write few ranges and therefore have few groups at a time.
const PACK_ABOVE_HOT: (u64, usize) = (1 << 10, 2);
/// How long the simulated operator waits before starting a server without its missing device.
const OPERATOR_DELAY: Duration = Duration::from_secs(5);

/// A process that listens.
pub(super) struct Started {
    pub node: Rc<Node>,
    pub server: Server,
    pub callers: Vec<Client>,
}

/// What the shards of a starting process share.
struct Starting {
    rt: Rt,
    address: Address,
    identity: Identity,
    network: Rc<dyn Network>,
    bfs: Rc<SimProcess>,
    log: DeviceRef,
    layout: NodeLayout,
    /// The data devices, each with its shard.
    devices: Vec<(u32, DeviceRef)>,
    pools: Vec<BufPool>,
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Machine {
    pub(super) async fn start_shards(
        &self,
        rt: &Rt,
        bfs: Rc<SimProcess>,
    ) -> Result<Started, String> {
        let pools = BufPool::divided(
            self.site.pool_bytes.get() * self.shards as usize,
            false,
            &vec![None; self.shards as usize],
        );
        let (pools, log): (_, DeviceRef) = (pools.map_err(text)?, self.log_disk.attach());
        let layout = Layout::read(&log, &pools[0]).await.ok().filter(|layout| layout.rings() > 1);
        let layout = layout.map(NodeLayout::new).unwrap_or_default();
        let mut devices = Vec::new();
        for disk in &self.disks {
            let (mut shard, device): (_, DeviceRef) = (None, disk.attach());
            if layout.shards() > 1 {
                let found = blockstore::peek_superblock(&device, &pools[0]).await;
                shard = found.ok().and_then(|found| layout.add_device(&found));
            }
            devices.push((shard.unwrap_or(0), device));
        }
        let address = self.moved_to.borrow().clone().unwrap_or_else(|| self.address.clone());
        let identity = Identity {
            role: Role::Server,
            host: address.0.clone(),
            cluster: Vec::new(),
            incarnation: 0,
            auth: self.site.setup.auth_method(0),
        };
        let verbs = VerbsSettings { is_server: true, ..VerbsSettings::default() };
        let (rt, network) = (rt.clone(), self.site.net.host_with(rt, address.clone(), verbs));
        let process = Starting { rt, address, identity, network, bfs, log, layout, devices, pools };
        let wirings = process.layout.wire(process.layout.shards());
        let tracker = wirings[0].shards[0].tracker();
        let reactors = join_all(wirings.into_iter().map(|one| self.start_reactor(&process, one)));
        let (reactors, _) =
            tracker.report_during(&process.rt, &*process.network, &process.address, reactors).await;
        let reactors: Vec<_> = reactors.into_iter().collect::<Result<_, _>>()?;
        let (shards, callers, services): (Vec<_>, _, Vec<_>) = reactors.into_iter().collect();
        let node = Rc::new(Node { shards });
        let server = self.listen(process, &node, self.counted(services[0].clone(), false)).await?;
        Ok(Started { node, server, callers })
    }

    /// Returns the reactor's shard, its caller, and its service for the whole node.
    async fn start_reactor(
        &self,
        process: &Starting,
        ReactorWiring { mut shards, routes }: ReactorWiring,
    ) -> Result<(Rc<Shard>, Client, Rc<dyn Service>), String> {
        let (rt, mut wiring) = (&process.rt, shards.remove(0));
        let id = wiring.id();
        let pool = &process.pools[id.index as usize % process.pools.len()];
        let settings = ClientConfig::new(process.identity.clone(), pool.clone());
        let caller = Client::new(rt, process.network.clone(), settings);
        let resources = self.resources(process, id.index, pool, &caller)?;
        if id.count > 1 {
            wiring = wiring.intercept(|inbox| self.mailboxes.delayed(rt, id.index, inbox));
        }
        let shard = Shard::start(rt, resources, wiring).await.map_err(text)?;
        let own: Rc<dyn Service> = match id.count {
            1 => shard.clone(),
            _ => Rc::new(DelayedShard { shard: shard.clone(), mailboxes: self.mailboxes.clone() }),
        };
        let (service, _hosts) = routes.connect(rt, [(id.index, own)].into());
        if !self.site.setup.calls_itself_by_network {
            caller.set_local(process.address.clone(), self.counted(service.clone(), true));
        }
        Ok((shard, caller, service))
    }

    fn resources(
        &self,
        process: &Starting,
        shard: u32,
        pool: &BufPool,
        caller: &Client,
    ) -> Result<NodeResources, String> {
        let is_hot = self.site.setup.has(Feature::Hot);
        let (pack_above_bytes, pack_groups_min) = if is_hot { PACK_ABOVE_HOT } else { PACK_ABOVE };
        let own = process.devices.iter().filter(|(owner, _)| *owner == shard);
        Ok(NodeResources {
            security: self.site.security(),
            address: process.address.clone(),
            rails: self.rails(),
            slice: self.site.setup.slices.get(self.number()).copied().unwrap_or("").to_owned(),
            domain: self.site.domains.borrow().get(self.number()).cloned().unwrap_or_default(),
            pool: pool.clone(),
            log: process.layout.ring(&process.rt, &process.log, shard).map_err(text)?,
            log_options: Options::default(),
            devices: own.map(|(_, device)| device.clone()).collect(),
            unusable: Vec::new(),
            failed_devices: self.devices_to_mark_failed(),
            bfs: process.bfs.clone(),
            caller: Rc::new(caller.clone()),
            blocks: blockstore::BlockStoreConfig {
                orphan_interval: Duration::from_secs(2),
                ..blockstore::BlockStoreConfig::default()
            },
            session_lease: SESSION_LEASE,
            in_job: false,
            host: HostConfig {
                pack_above_bytes,
                pack_groups_min,
                call_deadline: Duration::from_secs(2),
                work_interval: Duration::from_millis(300),
                query_interval: Duration::from_secs(2),
                snapshot_pieces: PieceLimits { items: 64, pause: Duration::from_micros(200) },
                combines_all_commits: !self.site.setup.counts_traffic && self.number() % 2 == 1,
                split_entries: self.site.split_entries.get(),
                loan_pause: self.site.loan_pause.get(),
                ..HostConfig::default()
            },
            memory: bb_server::sizing::MemorySettings::fixed(
                self.site.metadata_bytes_max.get() * u64::from(self.shards),
            ),
            plan: self.plan_limits(),
        })
    }

    async fn listen(
        &self,
        process: Starting,
        node: &Node,
        service: Rc<dyn Service>,
    ) -> Result<Server, String> {
        let shared = &node.context().shared;
        self.site.bfs.write_node_record(NodeRecord {
            cluster: cluster_of(&shared.map()),
            node: shared.node.0,
            incarnation: shared.incarnation.0,
            location: 0,
            address: process.address.0.to_string(),
        });
        let (cluster, incarnation) = (shared.map().cluster.clone(), shared.incarnation.0);
        let identity = Identity { cluster, incarnation, ..process.identity };
        let settings = ServerConfig::new(identity, process.pools[0].clone());
        let listener = process.network.listen(&process.address).await.map_err(text)?;
        let server = Server::start(&process.rt, listener, service, settings);
        for rail in self.rails() {
            let listener = process.network.listen(&rail.address.as_str().into()).await;
            server.add_listener(listener.map_err(text)?);
        }
        Ok(server)
    }

    /// The devices that the simulated operator passes to `--give-up`: removed devices that have
    /// kept the server from starting for a while. A device that failed while the node could not
    /// reach the cluster is not marked failed yet.
    fn devices_to_mark_failed(&self) -> Vec<DeviceId> {
        let failure = self.start_failure();
        let waits = failure.is_some_and(|it| {
            it.why.contains("--give-up") && self.site.rt.now().since(it.since) > OPERATOR_DELAY
        });
        let numbers = self.devices.borrow();
        let gone = self.disks.iter().zip(&*numbers).filter(|(disk, _)| waits && disk.is_removed());
        gone.map(|(_, number)| DeviceId(*number)).collect()
    }

    /// The service, wrapped in a request counter if the setup asks for one.
    fn counted(&self, service: Rc<dyn Service>, local: bool) -> Rc<dyn Service> {
        if !self.site.setup.counts_traffic {
            return service;
        }
        let traffic = self.site.traffic.clone();
        Rc::new(Tap { service, server: self.number(), local, traffic })
    }

    /// Shortens the planner's delays, because runs are short.
    fn plan_limits(&self) -> PlanLimits {
        if self.site.setup.nodes == 1 {
            return PlanLimits::default();
        }
        PlanLimits {
            backfills_per_node: self.site.backfills_per_node.get(),
            stable_after: Duration::from_secs(3),
            voter_grace: Duration::from_secs(15),
            ..PlanLimits::default()
        }
    }
}
