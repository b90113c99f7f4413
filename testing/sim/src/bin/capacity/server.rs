//! Formats and starts the server, with all its shards on one reactor.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::Policy;
use bb_commitlog::{Layout, Log};
use bb_nvme::{DeviceRef, Location};
use bb_proto::meta::{NodeStatus, decode};
use bb_proto::{Kind, ServiceClass};
use bb_runtime::{BufPool, Rt};
use bb_server::blockstore::{CHUNK_BYTES, peek_superblock};
use bb_server::node::shards::{NodeLayout, ReactorWiring, ShardPlan};
use bb_server::node::{self, FormatPlan, NodeResources, Shard};
use bb_server::sizing::MemorySettings;
use bb_sim::bfs::SimBfs;
use bb_sim::world::{Node, Setup};
use bb_transport::auth::NoAuth;
use bb_transport::sim::{SimNet, SimNetConfig};
use bb_transport::{Address, Caller, Client, ClientConfig, Identity, Outgoing, Role, Service};
use futures_util::future::try_join_all;

use crate::shape::{DATA, PARITY, REGION_LOG2, Shape};
use crate::{Outcome, device};

/// The only file on the backing file system. Every file record has its handle.
pub const BACKING_FILE: &[u8] = b"/file";
const ADDRESS: &str = "server";
const BFS_UUID: [u8; 16] = [7; 16];
const TIMEOUT: Duration = Duration::from_secs(60);

/// The devices and buffers of the server.
pub struct Hardware {
    rt: Rt,
    pool: BufPool,
    shards: u32,
    pub log: DeviceRef,
    devices: Vec<DeviceRef>,
}

/// A server that has its lease and serves all partitions.
pub struct Server {
    pub node: Node,
    caller: Client,
}

impl Hardware {
    /// Opens a log and ten data devices that `bytes` of blocks fill to about 90 %.
    pub fn open(rt: &Rt, directory: &Path, shape: Shape, bytes: u64, shards: u32) -> Outcome<Self> {
        let rings = u64::from(shards) * (256 << 20);
        let log_bytes = (8 * shape.estimated_memory(bytes) + rings).next_multiple_of(CHUNK_BYTES);
        let device_bytes = (bytes / 9 + (64 << 20)).next_multiple_of(CHUNK_BYTES);
        let open =
            |n| device::open(rt, &directory.join(format!("data{n}")), device_bytes, CHUNK_BYTES);
        Ok(Self {
            rt: rt.clone(),
            pool: BufPool::new((shards as usize + 2) * (16 << 20), false)?,
            shards,
            log: device::open(rt, &directory.join("log"), log_bytes, log_bytes)?,
            devices: (0..DATA + PARITY).map(open).collect::<Result<_, _>>()?,
        })
    }

    pub async fn format(&self, partitions: u32) -> Outcome<()> {
        let locations = vec![Location::default(); self.devices.len()];
        let plan = FormatPlan {
            sync_age_seconds: None,
            node: 1,
            address: ADDRESS.to_owned(),
            bfs: BFS_UUID,
            data: DATA,
            parity: PARITY,
            codec: 1,
            partitions,
            region_log2: REGION_LOG2.into(),
            window_ticks: 60,
            deterministic: false,
            // A sync or a scrub would read payload.
            policy: Policy { scrub_interval_s: Some(-1), ..Setup::manual() },
            zero_fill: false,
            sizes: Default::default(),
            shards: ShardPlan::new(self.shards, &Location::default(), &locations),
        };
        node::format(&self.rt, &self.pool, &self.log, &self.devices, &plan, &mut |_, _, _| {})
            .await?;
        Ok(())
    }

    pub async fn start(&self) -> Outcome<Server> {
        let (rt, pool) = (&self.rt, &self.pool);
        let layout = NodeLayout::new(Layout::read(&self.log, pool).await?);
        let mut devices: BTreeMap<u32, Vec<DeviceRef>> = BTreeMap::new();
        for device in &self.devices {
            let shard = layout.add_device(&peek_superblock(device, pool).await?);
            devices.entry(shard.unwrap_or(0)).or_default().push(device.clone());
        }
        let backing = SimBfs::new(rt, BFS_UUID);
        backing.external_write(BACKING_FILE, &[])?;
        let (bfs, caller) = (backing.process(), self.caller());
        let ReactorWiring { shards, routes } = layout.wire(1).remove(0);
        let mut starts = Vec::new();
        for (index, wiring) in (0_u32..).zip(shards) {
            let resources = NodeResources {
                address: Address::from(ADDRESS),
                rails: Vec::new(),
                slice: String::new(),
                domain: String::new(),
                pool: pool.clone(),
                log: layout.ring(rt, &self.log, index)?,
                log_options: Default::default(),
                devices: devices.remove(&index).unwrap_or_default(),
                unusable: Vec::new(),
                failed_devices: Vec::new(),
                bfs: bfs.clone(),
                caller: Rc::new(caller.clone()),
                blocks: Default::default(),
                session_lease: node::SESSION_LEASE,
                in_job: false,
                host: Default::default(),
                memory: MemorySettings::fixed(self.log.info().capacity_bytes),
                plan: Default::default(),
                security: None,
            };
            starts.push(Shard::start(rt, resources, wiring));
        }
        let node = Node { shards: try_join_all(starts).await? };
        let services = node.shards.iter().map(|shard| shard.clone() as Rc<dyn Service>);
        let (service, _hosts) = routes.connect(rt, (0_u32..).zip(services).collect());
        caller.set_local(Address::from(ADDRESS), service);
        let partitions = node.context().shared.map().partitions.len();
        let serving = async {
            node.membership().joined().await;
            while node.leased_partitions().count() < partitions {
                rt.sleep(Duration::from_micros(100)).await;
            }
        };
        rt.timeout(TIMEOUT, serving).await.map_err(|_| "the server does not begin to serve")?;
        for shard in &node.shards {
            rt.spawn(keep_sparse(rt.clone(), shard.context().log.clone()));
        }
        Ok(Server { node, caller })
    }

    fn caller(&self) -> Client {
        let identity = Identity {
            role: Role::Server,
            host: ADDRESS.into(),
            cluster: Vec::new(),
            incarnation: 0,
            auth: NoAuth::shared(),
        };
        let network = SimNet::new(&self.rt, SimNetConfig::fault_free()).host(&self.rt, ADDRESS);
        Client::new(&self.rt, network, ClientConfig::new(identity, self.pool.clone()))
    }
}

/// Returns the free part of a ring to the file system.
async fn keep_sparse(rt: Rt, log: Rc<Log>) {
    while log.unmap_free(64 << 20).await.is_ok() {
        rt.sleep(Duration::from_millis(5)).await;
    }
}

impl Server {
    /// Sends the request of `bbadm cluster status`.
    pub async fn status(&self) -> Outcome<NodeStatus> {
        let request = Outgoing::new(Kind::NodeStatus, ServiceClass::Control, TIMEOUT, Vec::new());
        let reply = self.caller.call(&Address::from(ADDRESS), request).await?;
        Ok(decode(&reply.body).map_err(|failure| failure.to_string())?)
    }
}
