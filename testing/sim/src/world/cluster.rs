//! Forms a cluster from the machines: the first is formatted, and the others join it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Change, ClusterMap, DeviceState, IndexedAnnex, Leave, NodeEntry, redundancy};
use bb_nvme::{DeviceRef, SimDisk};
use bb_proto::meta::{GetMap, GetMapReply, decode, encode};
use bb_proto::{DeviceId, Kind, NodeId, PgId, ServiceClass};
use bb_runtime::{BufPool, Rt};
use bb_server::fencing::test_locks_before_join;
use bb_server::node::{self, DeviceChangeError, FormatPlan, JoinPlan};
use bb_transport::{Caller, Client, ClientConfig, Identity, Outgoing, Role};

use super::machine::POOL_BYTES;
use super::{Machine, Node, Operator, World};
use crate::scenario::profile::Feature;

/// Time for a server to start serving in the absence of faults.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a join is retried.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for all partitions to get all their replicas in the absence of faults.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum clock drift of one machine. Twice this value is the drift between two machines that
/// a 3 s lease with a 130 ms margin tolerates.
const DRIFT_PPM: u64 = 20_000;

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl World {
    /// Formats a new cluster on the first machine's disks.
    ///
    /// # Errors
    /// Formatting failed.
    pub async fn format(&self) -> Result<(), String> {
        let machine = self.first();
        let pool = BufPool::new(POOL_BYTES, false).map_err(text)?;
        let log: DeviceRef = machine.log_disk.attach();
        let devices: Vec<DeviceRef> =
            machine.disks.iter().map(|disk| -> DeviceRef { disk.attach() }).collect();
        let plan = FormatPlan {
            // It is off, but the cluster starts with the newest format, like one of `bbd format`.
            sync_age_seconds: Some(-1),
            node: 1,
            address: machine.address.0.to_string(),
            bfs: [7; 16],
            data: self.setup.data,
            parity: self.setup.parity,
            codec: u8::try_from(ClusterMap::default().codec.max(1)).unwrap_or(1),
            partitions: self.setup.partitions,
            region_log2: self.setup.region_log2,
            window_ticks: self.setup.window_ticks,
            deterministic: self.setup.deterministic,
            policy: self.setup.policy,
            zero_fill: false,
            shards: machine.shard_plan(),
            sizes: Default::default(),
        };
        node::format(&self.rt, &pool, &log, &devices, &plan, &mut |_, _, _| {})
            .await
            .map(drop)
            .map_err(text)
    }

    /// Formats the first machine, joins the others, and waits until all of them serve. The last
    /// `late` machines are held back to join later.
    ///
    /// # Errors
    /// Describes the step that failed.
    pub async fn start_cluster(&self, late: usize) -> Result<(), String> {
        self.format().await.map_err(|why| format!("cannot format the cluster: {why}"))?;
        let first = self.first();
        if self.setup.stays_full() && self.one_in(2) {
            self.metadata_bytes_max.set((64 + self.draw(512)) << 10);
        }
        if self.setup.has(Feature::ClockDrift) {
            for machine in &self.machines {
                let ppm = i32::try_from(self.draw(2 * DRIFT_PPM + 1)).unwrap_or(0);
                machine.drift_ppm.set(ppm - i32::try_from(DRIFT_PPM).unwrap_or(0));
                self.tally.borrow_mut().drifting += 1;
            }
        }
        if self.machines.len() > 1 {
            for machine in &self.machines {
                self.rt.spawn(machine.clone().supervise());
            }
            first.auto_restart.set(true);
        }
        first.has_joined.set(true);
        if !first.start_until_serving(START_TIMEOUT).await {
            return Err(format!("the first server does not start: {:?}", first.start_failure()));
        }
        for machine in &self.machines[1..self.machines.len() - late] {
            self.add_machine(machine).await?;
        }
        if self.machines.len() - late > 1 && !self.wait_until_healthy(REPLICATION_TIMEOUT).await {
            return Err(format!("the cluster does not become healthy: {}", self.health_problems()));
        }
        Ok(())
    }

    /// Formats a machine's disks, joins it to the cluster and starts its server.
    ///
    /// # Errors
    /// The join failed.
    pub async fn add_machine(&self, machine: &Rc<Machine>) -> Result<(), String> {
        let address = &machine.address;
        machine.devices.borrow_mut().clear();
        let rt = self.rt.new_domain();
        let joined = self.join(machine, &rt).await;
        self.rt.kill(rt.domain());
        joined.map_err(|why| format!("{address:?} cannot join: {why}"))?;
        machine.has_joined.set(true);
        machine.auto_restart.set(true);
        machine.start();
        Ok(())
    }

    async fn join(&self, machine: &Machine, rt: &Rt) -> Result<(), String> {
        let pool = BufPool::new(POOL_BYTES, false).map_err(text)?;
        let network = self.net.host(rt, machine.address.clone());
        let caller = |role, cluster| {
            let identity = Identity {
                role,
                host: machine.address.0.clone(),
                cluster,
                incarnation: 0,
                auth: self.setup.auth_method(0),
            };
            Client::new(rt, network.clone(), ClientConfig::new(identity, pool.clone()))
        };
        let map = self.fetch_map(machine, &caller(Role::Client, Vec::new())).await?;
        let plan = JoinPlan {
            address: machine.address.0.to_string(),
            witness: false,
            zero_fill: false,
            shards: machine.shard_plan(),
            sizes: Default::default(),
            caller: Rc::new(caller(Role::Server, map.cluster.clone())),
            timeout: JOIN_TIMEOUT,
            map,
        };
        let bfs = self.bfs.process_on(machine.number());
        test_locks_before_join(rt, &*bfs, &*plan.caller, &plan.map).await.map_err(text)?;
        let log: DeviceRef = machine.log_disk.attach();
        let devices: Vec<DeviceRef> =
            machine.disks.iter().map(|disk| -> DeviceRef { disk.attach() }).collect();
        node::join(rt, &pool, &log, &devices, &plan, &mut |_, _, _| {})
            .await
            .map(drop)
            .map_err(text)
    }

    async fn fetch_map(&self, joining: &Machine, caller: &Client) -> Result<ClusterMap, String> {
        let mut why = "no server replied".to_owned();
        let deadline = self.rt.now() + JOIN_TIMEOUT;
        while self.rt.now() < deadline {
            for peer in self.machines.iter().filter(|peer| peer.address != joining.address) {
                let body = encode(&GetMap { epoch: 0, deltas: false, annex_epoch: None });
                let wait = Duration::from_secs(2);
                let request = Outgoing::new(Kind::GetMap, ServiceClass::Control, wait, body);
                match caller.call(&peer.address, request).await {
                    Ok(response) => {
                        let reply: GetMapReply = decode(&response.body).map_err(text)?;
                        return ClusterMap::decode_map(&reply.map).map_err(text);
                    }
                    Err(error) => why = error.to_string(),
                }
            }
            self.rt.sleep(Duration::from_millis(200)).await;
        }
        Err(why)
    }

    /// The machines that have joined the cluster.
    pub fn joined_machines(&self) -> impl Iterator<Item = &Rc<Machine>> {
        self.machines.iter().filter(|machine| machine.has_joined.get())
    }

    /// The running nodes, in machine order.
    pub fn nodes(&self) -> Vec<Rc<Node>> {
        self.machines.iter().filter_map(|machine| machine.node()).collect()
    }

    /// Permanently removes a down node from the map, as an operator would. With `force`, does so
    /// even if it holds the last replica of a partition.
    ///
    /// # Errors
    /// The cluster rejected the removal or did not reply.
    pub async fn remove_node(&self, node: &NodeEntry, force: bool) -> Result<(), String> {
        let leave =
            Leave { node: node.id, incarnation: node.incarnation, abandon_partitions: force };
        Operator::new(self)?.propose(Change::Leave(leave)).await
    }

    /// Swaps the failed or retired disk `at` of a running machine for a blank one.
    ///
    /// # Errors
    /// The server has stopped, or refuses the change.
    pub async fn replace_device(&self, machine: &Machine, at: usize) -> Result<(), String> {
        let old = machine.devices.borrow()[at];
        let node = machine.node().ok_or("a server is not running")?;
        machine.wipe_disk(&machine.disks[at]);
        let blank = machine.disks[at].attach();
        let shard = self.choose(node.shards.clone(), 1).remove(0);
        let replaced = node.context().rt.clone().spawn(async move {
            for shard in &node.shards {
                match shard.retire_device(DeviceId(old)).await {
                    Err(DeviceChangeError::NotHere(_)) => {}
                    retired => retired?,
                }
            }
            shard.add_device(blank).await
        });
        let new = replaced.await.map_err(text)?;
        let new = new.map_err(|error| format!("cannot replace device {old}: {error}"))?;
        machine.devices.borrow_mut()[at] = new.0;
        self.tally.borrow_mut().devices_replaced += 1;
        Ok(())
    }

    /// The disk and byte range of a block, if its server is running and has the block.
    pub fn find_block(
        &self,
        device: DeviceId,
        pg: PgId,
        index: usize,
    ) -> Option<(&SimDisk, Range<u64>)> {
        let (machine, disk) = self.find_device(device)?;
        Some((disk, machine.node()?.block_range(device, pg, u8::try_from(index).ok()?)?))
    }

    /// The machine and disk of a device, by the ids that the machines last recorded.
    pub fn find_device(&self, device: DeviceId) -> Option<(&Rc<Machine>, &SimDisk)> {
        self.machines.iter().find_map(|machine| {
            let at = machine.devices.borrow().iter().position(|number| *number == device.0)?;
            Some((machine, machine.disks.get(at)?))
        })
    }

    /// The newest cluster map on any running node.
    pub fn map(&self) -> Option<Rc<ClusterMap>> {
        let maps = self.machines.iter().filter_map(|machine| machine.node());
        maps.map(|node| node.context().shared.map()).max_by_key(|map| map.epoch)
    }

    /// The newest annex on any running node.
    pub fn annex(&self) -> Rc<IndexedAnnex> {
        let all = self.nodes().into_iter().map(|node| node.context().shared.annex());
        all.max_by_key(|annex| annex.epoch).unwrap_or_default()
    }

    /// The number of the machine that leads the Raft group in the newest term.
    pub fn leader(&self) -> Option<usize> {
        let terms = self.machines.iter().filter_map(|machine| {
            let node = machine.node()?;
            let leads = node.membership().leader() == Some(node.context().shared.node);
            leads.then_some((node.membership().term(), machine.number()))
        });
        terms.max().map(|(_, number)| number)
    }

    /// Whether the cluster has marked one of the machine's devices as failed.
    pub fn has_failed_device(&self, machine: &Machine) -> bool {
        let Some(map) = self.map() else { return false };
        let is_its = |node: u32| {
            map.node(NodeId(node)).is_some_and(|entry| entry.address == *machine.address.0)
        };
        let failed = map.devices.iter().filter(|device| device.state() == DeviceState::Failed);
        failed.map(|device| device.node).any(is_its)
    }

    /// Waits until every machine serves and every partition has all its replicas. Returns false
    /// after `limit`.
    pub async fn wait_until_healthy(&self, limit: Duration) -> bool {
        let deadline = self.rt.now() + limit;
        while !self.health_problems().is_empty() {
            if self.rt.now() >= deadline {
                return false;
            }
            self.rt.sleep(Duration::from_millis(100)).await;
        }
        true
    }

    /// Describes why the cluster is not healthy. Empty if it is.
    pub fn health_problems(&self) -> String {
        let mut missing = Vec::new();
        for machine in self.joined_machines().filter(|machine| !machine.is_serving()) {
            missing.push(format!("{:?} is not serving", machine.address));
        }
        let Some(map) = self.map() else { return "no running node has a cluster map".to_owned() };
        let addresses: BTreeSet<&str> =
            self.joined_machines().map(|machine| &*machine.address.0).collect();
        let active = map.nodes.iter().filter(|node| node.is_active());
        let active: BTreeSet<&str> = active.map(|node| node.address.as_str()).collect();
        for address in addresses.difference(&active) {
            missing.push(format!("{address} is not active in the map"));
        }
        let counts = redundancy(&map);
        if !counts.is_full() {
            missing.push(format!("{counts:?}"));
        }
        for machine in &self.machines {
            let Some(node) = machine.node() else { continue };
            if node.shards.iter().any(|shard| shard.context().shared.map().epoch != map.epoch) {
                missing.push(format!("{:?} has an older map", machine.address));
            }
        }
        missing.join("; ")
    }
}
