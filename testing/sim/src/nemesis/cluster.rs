//! The cluster nemesis: injects faults into a multi-node cluster while the clients run. At most K
//! nodes are faulty at a time, unless all of them crash or lose power together.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_nvme::{FaultKind, FaultRates};
use bb_proto::{DeviceId, PgBody, PgId};
use bb_transport::sim::SimNetConfig;

use super::node::{
    bfs_outage, corrupt_blocks, fail_device, kill_client, pause_while_lock_lingers, pick_victims,
};
use crate::bfs::BfsFaults;
use crate::scenario::profile::{Feature, Scenario};
use crate::workload::{ClientHost, RunContext, change_out_of_band};
use crate::world::{Machine, disk_rates, network};

/// The cluster must be healthy again within this time after its faults end.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// Longer than it takes to mark an unresponsive node down and to fail its partitions over.
const FAILOVER_TIME: Duration = Duration::from_secs(12);
/// How long the simulated operator waits before attending to a node with a corrupt log.
const OPERATOR_DELAY: Duration = Duration::from_secs(20);

/// A fault that the nemesis can inject.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// A node that was held back joins the cluster.
    LateJoin,
    /// A server stops and restarts.
    Crash,
    /// Up to K servers stop and restart.
    Crashes,
    /// A write to a server's log fails, which makes the server exit.
    FailLog,
    /// One machine or all machines lose power.
    PowerCut,
    PartitionClient,
    PartitionServers,
    IsolateServer,
    SlowDown,
    Stall,
    KillClient,
    BfsOutage,
    /// A device on one of the designated machines corrupts data or fails.
    CorruptDevice,
    /// One block is corrupted in some of the complete parity groups.
    CorruptBlocks,
    Nothing,
}

impl Fault {
    /// The faults that `nodes-any` draws from.
    const ANY: [Self; 12] = [
        Self::LateJoin,
        Self::Crash,
        Self::Crashes,
        Self::FailLog,
        Self::PowerCut,
        Self::PartitionClient,
        Self::PartitionServers,
        Self::IsolateServer,
        Self::SlowDown,
        Self::Stall,
        Self::KillClient,
        Self::BfsOutage,
    ];

    /// The faults of this run. Repeated entries are proportionally more likely.
    fn for_run(ctx: &RunContext) -> Vec<Self> {
        use Fault as S;
        let fixed: &[Self] = match ctx.scenario {
            Scenario::NodesCalm => &[S::LateJoin],
            Scenario::NodesCrash => &[S::Crashes],
            Scenario::NodesPower => &[S::Crash, S::PowerCut, S::PowerCut, S::PowerCut],
            Scenario::NodesNet => &[
                S::Crash,
                S::PartitionClient,
                S::PartitionServers,
                S::PartitionServers,
                S::IsolateServer,
                S::IsolateServer,
            ],
            Scenario::NodesSlow => {
                &[S::Crash, S::FailLog, S::Stall, S::Stall, S::SlowDown, S::SlowDown, S::SlowDown]
            }
            Scenario::NodesDrift => {
                &[S::Crash, S::PartitionServers, S::IsolateServer, S::IsolateServer]
            }
            Scenario::NodesHot => &[S::Crash, S::IsolateServer, S::PartitionServers, S::SlowDown],
            Scenario::NodesRdma => &[
                S::Crash,
                S::Crash,
                S::PartitionClient,
                S::PartitionServers,
                S::IsolateServer,
                S::KillClient,
            ],
            Scenario::WriteBackFailover => &[
                S::Crash,
                S::Crash,
                S::IsolateServer,
                S::PartitionServers,
                S::KillClient,
                S::PowerCut,
            ],
            Scenario::TreesHolders | Scenario::WriteBackHolders => {
                &[S::KillClient, S::KillClient, S::PartitionClient]
            }
            Scenario::TreesFailover | Scenario::TreesNone => {
                &[S::Crash, S::Crash, S::IsolateServer, S::PartitionServers, S::KillClient]
            }
            Scenario::NodesRails => &[S::Nothing],
            Scenario::NodesRot => &[S::CorruptDevice],
            Scenario::NodesFull => &[
                S::Crash,
                S::IsolateServer,
                S::PowerCut,
                S::PartitionClient,
                S::PartitionServers,
                S::Nothing,
            ],
            Scenario::NodesAny => {
                let mut some = Self::ANY.to_vec();
                some.retain(|_| ctx.world.one_in(2));
                if ctx.has(Feature::CorruptDevices) {
                    some.push(Self::CorruptDevice);
                } else if ctx.has(Feature::CorruptBlocks) {
                    some.extend([Self::CorruptBlocks; 2]);
                }
                some.push(Self::Nothing);
                return some;
            }
            moving if moving.is_rebuild() || moving.is_site() => &[
                S::Crash,
                S::Crash,
                S::Crash,
                S::PowerCut,
                S::PartitionServers,
                S::IsolateServer,
                S::Stall,
                S::KillClient,
            ],
            _ => &[
                S::Crash,
                S::Crash,
                S::PartitionClient,
                S::PartitionServers,
                S::IsolateServer,
                S::SlowDown,
                S::KillClient,
                S::BfsOutage,
                S::PowerCut,
            ],
        };
        fixed.to_vec()
    }
}

/// The state of the nemesis.
pub(crate) struct ClusterNemesis {
    ctx: Rc<RunContext>,
    hosts: Vec<Rc<ClientHost>>,
    faults: Vec<Fault>,
    /// The machines that currently have a fault.
    faulty: RefCell<BTreeSet<usize>>,
    /// Whether a log corruption is still to be injected. One per run is enough.
    corrupts_log: Cell<bool>,
    /// Machines with a device that loses data. If there are any, no other machine gets a fault,
    /// because that would exceed K.
    with_bad_device: Vec<usize>,
    /// Groups that already have a corrupt block. A second one could exceed their parity.
    corrupted_groups: RefCell<BTreeSet<PgId>>,
    /// Set while a node is joining. Nodes join one at a time.
    joining: Cell<bool>,
}

/// Marks a machine as faulty until it is dropped.
struct Victim {
    nemesis: Rc<ClusterNemesis>,
    at: usize,
}

impl Victim {
    fn machine(&self) -> &Rc<Machine> {
        &self.nemesis.ctx.world.machines[self.at]
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        self.nemesis.faulty.borrow_mut().remove(&self.at);
    }
}

/// Injects faults until the run's operations are used up.
pub async fn run_cluster_nemesis(ctx: Rc<RunContext>, hosts: Vec<Rc<ClientHost>>) {
    let world = &ctx.world;
    let scenario = ctx.scenario;
    world.net.set_config(network(&world.setup));
    if matches!(scenario, Scenario::NodesPower | Scenario::NodesMixed) {
        // Slow operations are more likely to be in flight when the power fails.
        let slow = FaultRates { slow_ppm: 100_000, ..FaultRates::default() };
        for disk in world.machines.iter().flat_map(|machine| machine.all_disks()) {
            disk.set_rates(slow);
        }
    }
    let with_bad_device = if ctx.has(Feature::CorruptDevices) {
        pick_victims(&ctx, world.machines.len())
    } else {
        Vec::new()
    };
    for at in &with_bad_device {
        world.machines[*at].disks[0].set_rates(disk_rates());
    }
    let latency_max = Duration::from_millis(2);
    let mut bfs = BfsFaults { latency_max, ..BfsFaults::default() };
    if ctx.has(Feature::FaultyBfs) {
        bfs = BfsFaults {
            io_error_ppm: 4_000,
            race_ppm: 2_000,
            stale_ppm: 10_000,
            hang_ppm: 4_000,
            hang_max: Duration::from_secs(6),
            ..bfs
        };
    }
    world.bfs.set_faults(bfs);
    let others = ClusterNemesis::new(&ctx, hosts);
    let nemesis = Rc::new(ClusterNemesis {
        // Not in every run, because such a run spends much of its time waiting for the operator and
        // gets few other faults. Three in four is enough for `./x test` to include this fault
        // reliably.
        corrupts_log: Cell::new(
            matches!(scenario, Scenario::NodesPower | Scenario::NodesMixed) && !world.one_in(4),
        ),
        with_bad_device,
        ..others
    });
    // Inject as many concurrent faults as the cluster must survive.
    let count = if matches!(scenario, Scenario::NodesMixed | Scenario::NodesAny) {
        world.setup.tolerated_failures()
    } else {
        1
    };
    let tasks: Vec<_> = (0..count).map(|_| world.rt.spawn(nemesis.clone().run())).collect();
    for task in tasks {
        let _ = task.await;
    }
}

impl ClusterNemesis {
    /// Creates a nemesis that damages no log and no device.
    pub(crate) fn new(ctx: &Rc<RunContext>, hosts: Vec<Rc<ClientHost>>) -> Self {
        Self {
            ctx: ctx.clone(),
            hosts,
            faults: Fault::for_run(ctx),
            faulty: RefCell::default(),
            corrupts_log: Cell::new(false),
            with_bad_device: Vec::new(),
            corrupted_groups: RefCell::default(),
            joining: Cell::new(false),
        }
    }

    async fn run(self: Rc<Self>) {
        let world = &self.ctx.world;
        while self.ctx.remaining.get() > 0 {
            world.sleep_up_to(Duration::from_millis(2_000)).await;
            if self.ctx.remaining.get() == 0 {
                return;
            }
            change_out_of_band(&self.ctx);
            self.inject_fault().await;
            pause_while_lock_lingers(&self.ctx).await;
        }
    }

    /// Injects one of the run's faults, and returns when it has ended.
    pub(crate) async fn inject_fault(self: &Rc<Self>) {
        let world = &self.ctx.world;
        // Corrupt the log as early as possible: it is no longer safe once a group is missing a
        // block.
        if self.corrupts_log.get() && self.faulty.borrow().is_empty() && !self.has_degraded_groups()
        {
            return self.site_power_cut(true).await;
        }
        let at = match self.faults.len() {
            1 => 0,
            count => usize::try_from(world.draw(count as u64)).unwrap_or(0),
        };
        match self.faults[at] {
            Fault::LateJoin => self.late_join().await,
            Fault::Crash => self.crash(1).await,
            Fault::Crashes => self.crash(world.setup.tolerated_failures()).await,
            Fault::FailLog => self.fail_log().await,
            Fault::PowerCut => self.site_power_cut(false).await,
            Fault::PartitionClient => self.partition_client().await,
            Fault::PartitionServers => self.partition_servers().await,
            Fault::IsolateServer => self.isolate_server().await,
            Fault::SlowDown => self.slow_down().await,
            Fault::Stall => self.stall().await,
            Fault::KillClient => kill_client(&self.ctx, &self.hosts),
            Fault::BfsOutage => bfs_outage(&self.ctx).await,
            Fault::CorruptDevice => self.corrupt_device().await,
            Fault::CorruptBlocks => self.corrupt_blocks(),
            Fault::Nothing => {}
        }
    }

    /// Picks a healthy machine for a fault. Returns `None` if K machines are faulty already.
    fn pick_victim(self: &Rc<Self>) -> Option<Victim> {
        let world = &self.ctx.world;
        let mut faulty = self.faulty.borrow_mut();
        if faulty.len() >= world.setup.tolerated_failures() {
            return None;
        }
        let is_eligible =
            |at: &usize| self.with_bad_device.is_empty() || self.with_bad_device.contains(at);
        let healthy = self
            .joined_machines()
            .into_iter()
            .filter(is_eligible)
            .filter(|at| !faulty.contains(at));
        let healthy: Vec<usize> = healthy.collect();
        if healthy.is_empty() {
            return None;
        }
        let at = healthy[usize::try_from(world.draw(healthy.len() as u64)).unwrap_or(0)];
        faulty.insert(at);
        Some(Victim { nemesis: self.clone(), at })
    }

    /// Marks all machines as faulty together. Returns `None` if any has a fault already.
    fn pick_all(self: &Rc<Self>) -> Option<Vec<Victim>> {
        let mut faulty = self.faulty.borrow_mut();
        // Groups written before all nodes are back are missing blocks. A device that loses data on
        // top of that would exceed K.
        if !faulty.is_empty() || !self.with_bad_device.is_empty() {
            return None;
        }
        let all = self.joined_machines();
        faulty.extend(&all);
        Some(all.into_iter().map(|at| Victim { nemesis: self.clone(), at }).collect())
    }

    /// The indices of the machines that belong to the cluster.
    fn joined_machines(&self) -> Vec<usize> {
        let machines = self.ctx.world.machines.iter().enumerate();
        machines.filter(|(_, machine)| machine.has_joined.get()).map(|(at, _)| at).collect()
    }

    /// Waits for the duration of an outage: either briefly, or usually long enough for a failover.
    async fn outage(&self) {
        let world = &self.ctx.world;
        if world.one_in(3) {
            world.rt.sleep(FAILOVER_TIME / 3).await;
            world.sleep_up_to(FAILOVER_TIME).await;
        } else {
            world.sleep_up_to(Duration::from_millis(2_500)).await;
        }
    }

    async fn expect_recovery(&self) {
        let world = &self.ctx.world;
        let mut is_healthy = world.wait_until_healthy(RECOVERY_TIMEOUT).await;
        let annex = world.annex();
        if !is_healthy && annex.impairments.iter().any(|one| annex.is_excluded(one.node)) {
            // After a few relapses, a node's probation can outlast any pause between lost packets.
            world.net.set_config(SimNetConfig::fault_free());
            is_healthy = world.wait_until_healthy(RECOVERY_TIMEOUT).await;
        }
        if !is_healthy {
            let missing = world.health_problems();
            self.ctx.violation(format!("the cluster does not become healthy: {missing}"));
        }
    }

    /// Whether any recorded group was committed with a member absent.
    fn has_degraded_groups(&self) -> bool {
        let nodes = self.ctx.world.machines.iter().filter_map(|machine| machine.node());
        nodes.flat_map(|node| node.partitions().collect::<Vec<_>>()).any(|partition| {
            let state = partition.state();
            state.pgs.iter().any(|(_, pg)| pg.home.as_ref().is_some_and(|h| h.absent_members != 0))
        })
    }

    async fn late_join(&self) {
        let world = &self.ctx.world;
        let Some(machine) = world.machines.iter().find(|machine| !machine.has_joined.get()) else {
            return;
        };
        if self.joining.replace(true) {
            return;
        }
        self.ctx.log_event(|| format!("{:?} joins", machine.address));
        world.tally.borrow_mut().joined += 1;
        let joined = world.add_machine(machine).await;
        self.joining.set(false);
        if let Err(why) = joined {
            return self.ctx.violation(why);
        }
        self.expect_recovery().await;
    }

    /// Stops up to `most` servers, together or in turn, and restarts them.
    async fn crash(self: &Rc<Self>, most: usize) {
        let world = &self.ctx.world;
        let all = world.one_in(12);
        let count = 1 + usize::try_from(world.draw(most as u64)).unwrap_or(0);
        let victims = if all {
            self.pick_all().unwrap_or_default()
        } else {
            (0..count).filter_map(|_| self.pick_victim()).collect()
        };
        for victim in &victims {
            let machine = victim.machine();
            machine.auto_restart.set(false);
            let graceful = world.one_in(6);
            let address = &machine.address;
            self.ctx.log_event(|| format!("{address:?} stops; graceful: {graceful}"));
            if graceful {
                machine.stop(Duration::from_secs(5)).await;
            } else {
                machine.kill();
            }
            if world.one_in(2) {
                world.sleep_up_to(Duration::from_secs(3)).await;
            }
        }
        self.outage().await;
        for victim in &victims {
            let machine = victim.machine();
            // Sometimes crash again during recovery.
            while world.one_in(5) {
                machine.start();
                world.sleep_up_to(Duration::from_millis(200)).await;
                machine.kill();
            }
            self.ctx.log_event(|| format!("{:?} starts", machine.address));
            machine.auto_restart.set(true);
        }
        if world.one_in(2) {
            self.expect_recovery().await;
        }
    }

    /// Fails a write to a server's log. The server must restart without losing a device.
    async fn fail_log(self: &Rc<Self>) {
        let world = &self.ctx.world;
        let Some(victim) = self.pick_victim() else { return };
        let machine = victim.machine();
        let failed = || machine.log_disk.fault_counts().get(FaultKind::WriteError);
        let before = failed();
        self.ctx.log_event(|| format!("the log of {:?} fails", machine.address));
        machine.log_disk.inject(FaultKind::WriteError);
        while failed() == before && self.ctx.remaining.get() > 0 {
            world.rt.sleep(Duration::from_millis(10)).await;
        }
        self.outage().await;
        if self.with_bad_device.is_empty() && world.has_failed_device(machine) {
            let address = &machine.address;
            self.ctx.violation(format!("{address:?} lost devices after a failed log write"));
        }
    }

    /// Waits briefly until a disk has unflushed writes for a power cut to lose.
    async fn wait_for_unflushed_writes(&self) {
        let world = &self.ctx.world;
        let unflushed = || {
            let disks = world.machines.iter().flat_map(|machine| machine.all_disks());
            disks.map(|disk| disk.unflushed_blocks()).sum::<usize>() > 0
        };
        self.wait_until(unflushed, Duration::from_millis(40)).await;
    }

    async fn wait_until(&self, condition: impl Fn() -> bool, longest: Duration) {
        let rt = &self.ctx.world.rt;
        let end = rt.now() + longest;
        while !condition() && rt.now() < end {
            rt.sleep(Duration::from_micros(20)).await;
        }
    }

    /// Cuts the power of all machines or of one. If `corrupts_log` is set, also corrupts one log.
    async fn site_power_cut(self: &Rc<Self>, mut corrupts_log: bool) {
        let world = &self.ctx.world;
        if !corrupts_log && world.one_in(3) {
            // Only one machine.
            let Some(victim) = self.pick_victim() else { return };
            victim.machine().auto_restart.set(false);
            self.wait_for_unflushed_writes().await;
            self.ctx.log_event(|| format!("{:?} loses power", victim.machine().address));
            victim.machine().cut_power();
            self.outage().await;
            victim.machine().auto_restart.set(true);
            return;
        }
        if corrupts_log {
            // The corruption must not hit a record that only one log holds. Groups written while a
            // node was offline also rule it out, because they are missing a block until a rebuild.
            self.expect_recovery().await;
            corrupts_log = self.corrupts_log.get() && !self.has_degraded_groups();
        }
        let Some(all) = self.pick_all() else { return };
        let at = usize::try_from(world.draw(all.len() as u64)).unwrap_or(0);
        let before = if corrupts_log { Some(all[at].machine().log_disk.image()) } else { None };
        if corrupts_log {
            world.sleep_up_to(Duration::from_millis(400)).await;
        }
        if world.one_in(3) {
            self.wait_for_unflushed_writes().await;
        } else {
            self.wait_until(|| world.bfs.has_unflushed_data(), Duration::from_secs(5)).await;
        }
        self.ctx.log_event(|| "the whole site loses power".to_owned());
        world.tally.borrow_mut().site_power_cuts += 1;
        for victim in &all {
            let machine = victim.machine();
            machine.record_device_ids();
            machine.auto_restart.set(false);
            machine.cut_power();
        }
        world.bfs.power_cut();
        if self.ctx.scenario.is_write_back() {
            world.bfs.lose_unflushed_names();
        }
        let hit = before.is_some_and(|before| self.corrupt_log(all[at].machine(), &before));
        for victim in &all {
            // With a corrupt log, all other nodes must return promptly. Another failure would
            // exceed K.
            let longest = Duration::from_millis(if hit { 50 } else { 1_000 });
            world.sleep_up_to(longest).await;
            if !hit && world.one_in(8) {
                world.sleep_up_to(FAILOVER_TIME).await;
            }
            victim.machine().auto_restart.set(true);
        }
        if hit {
            self.replace_if_down(all[at].machine()).await;
        }
        drop(all);
    }

    /// Corrupts the part of the log that was written since `before`: either a record in the middle
    /// is garbled, or the tail is lost, acknowledged or not. Returns false if nothing was written.
    fn corrupt_log(&self, machine: &Machine, before: &bb_nvme::SimImage) -> bool {
        const BLOCK: usize = 4096;
        /// The size of the header that begins every group of records.
        const HEAD_BYTES: usize = 64;
        let (world, disk) = (&self.ctx.world, &machine.log_disk);
        let bytes = machine.log_bytes();
        let (after, now) = (disk.image(), disk.peek(0, bytes));
        disk.restore(before);
        let then = disk.peek(0, bytes);
        let changed: Vec<usize> = (0..bytes / BLOCK)
            .filter(|n| now[n * BLOCK..(n + 1) * BLOCK] != then[n * BLOCK..(n + 1) * BLOCK])
            .collect();
        let Some(victim) = changed.get(changed.len() / 2) else { return false };
        let address = &machine.address;
        if world.one_in(2) {
            self.ctx
                .log_event(|| format!("the log of {address:?} has lost {} blocks", changed.len()));
            let devices = machine.devices.borrow();
            world.lost_blocks.borrow_mut().extend(devices.iter());
        } else {
            self.ctx.log_event(|| format!("the log of {address:?} is corrupted at block {victim}"));
            disk.restore(&after);
            let at = victim * BLOCK;
            let rotten: Vec<u8> = now[at..at + HEAD_BYTES].iter().map(|byte| !byte).collect();
            disk.poke(at as u64, &rotten);
        }
        world.tally.borrow_mut().logs_corrupted += 1;
        self.corrupts_log.set(false);
        true
    }

    /// Acts as the operator for a node with a corrupt log. If the node does not recover by itself,
    /// it is removed, formatted, and joins as a new node.
    async fn replace_if_down(&self, machine: &Rc<Machine>) {
        let world = &self.ctx.world;
        world.rt.sleep(OPERATOR_DELAY).await;
        if machine.is_serving() {
            return self.ctx.log_event(|| format!("{:?} has recovered by itself", machine.address));
        }
        machine.auto_restart.set(false);
        machine.kill();
        self.ctx.log_event(|| format!("{:?} is removed and replaced", machine.address));
        world.tally.borrow_mut().replaced += 1;
        let entry = world.map().and_then(|map| {
            let mut nodes = map.nodes.iter().filter(|node| !node.has_left());
            nodes.find(|node| node.address == *machine.address.0).cloned()
        });
        let Some(entry) = entry else {
            return self
                .ctx
                .violation("the node with the corrupt log is not in the map".to_owned());
        };
        if let Err(why) = world.remove_node(&entry, false).await {
            return self
                .ctx
                .violation(format!("cannot remove the node with the corrupt log: {why}"));
        }
        if let Err(why) = world.add_machine(machine).await {
            return self.ctx.violation(why);
        }
        self.expect_recovery().await;
    }

    /// Partitions two servers from each other, in one direction or both.
    async fn partition_servers(self: &Rc<Self>) {
        let world = &self.ctx.world;
        let Some(one) = self.pick_victim() else { return };
        let other = self.other_machine(one.at);
        let (a, b) = (&one.machine().address, &world.machines[other].address);
        let both = world.one_in(2);
        self.ctx.log_event(|| format!("partition from {a:?} to {b:?}; both ways: {both}"));
        if both {
            world.tally.borrow_mut().two_way_partitions += 1;
            world.net.partition(a, b);
        } else {
            world.tally.borrow_mut().one_way_partitions += 1;
            world.net.block(a, b);
        }
        self.outage().await;
        world.net.heal(a, b);
        self.ctx.log_event(|| format!("{a:?} and {b:?} are connected again"));
    }

    fn other_machine(&self, at: usize) -> usize {
        let count = self.ctx.world.machines.len();
        let other = usize::try_from(self.ctx.world.draw(count as u64 - 1)).unwrap_or(0);
        if other < at { other } else { other + 1 }
    }

    /// Isolates a server from all other servers, in one direction or both.
    async fn isolate_server(self: &Rc<Self>) {
        let world = &self.ctx.world;
        let Some(victim) = self.pick_victim() else { return };
        let own = &victim.machine().address;
        let mode = world.draw(4);
        self.ctx.log_event(|| format!("{own:?} is isolated, mode {mode}"));
        world.tally.borrow_mut().isolations += 1;
        for other in world.machines.iter().map(|machine| &machine.address).filter(|a| *a != own) {
            match mode {
                0 => world.net.block(own, other),
                1 => world.net.block(other, own),
                _ => world.net.partition(own, other),
            }
        }
        self.outage().await;
        for other in world.machines.iter().map(|machine| &machine.address) {
            world.net.heal(own, other);
        }
        self.ctx.log_event(|| format!("{own:?} reaches the others again"));
    }

    /// Partitions a client from a server, in one direction or both.
    async fn partition_client(self: &Rc<Self>) {
        let world = &self.ctx.world;
        let at = usize::try_from(world.draw(self.hosts.len() as u64)).unwrap_or(0);
        let number = self.hosts[at].process.borrow().as_ref().map(|process| process.actor.0);
        let Some(number) = number else { return };
        let client = bb_transport::Address::from(format!("client{number}").as_str());
        let at = usize::try_from(world.draw(world.machines.len() as u64)).unwrap_or(0);
        let server = &world.machines[at].address;
        let mode = world.draw(3);
        self.ctx.log_event(|| format!("partition of c{number} and {server:?}, mode {mode}"));
        self.ctx.note_client_partition();
        match mode {
            0 => world.net.block(&client, server),
            1 => world.net.block(server, &client),
            _ => world.net.partition(&client, server),
        }
        world.sleep_up_to(Duration::from_secs(4)).await;
        world.net.heal(&client, server);
    }

    /// Slows a machine's disks or network for a while.
    async fn slow_down(self: &Rc<Self>) {
        let world = &self.ctx.world;
        let Some(victim) = self.pick_victim() else { return };
        let machine = victim.machine();
        let mode = world.draw(3);
        self.ctx.log_event(|| format!("{:?} is slow, mode {mode}", machine.address));
        world.tally.borrow_mut().slow_machines += 1;
        let slow = FaultRates { slow_ppm: 700_000, ..FaultRates::default() };
        if mode != 1 {
            machine.all_disks().for_each(|disk| disk.set_rates(slow));
        }
        if mode != 0 {
            world.net.slow_down(&machine.address, Duration::from_millis(40));
        }
        world.sleep_up_to(Duration::from_secs(10)).await;
        machine.all_disks().for_each(|disk| disk.set_rates(FaultRates::default()));
        if self.with_bad_device.contains(&victim.at) {
            machine.disks[0].set_rates(disk_rates());
        }
        world.net.slow_down(&machine.address, Duration::ZERO);
    }

    /// Corrupts a device or fails it permanently, and sometimes kills a server.
    async fn corrupt_device(self: &Rc<Self>) {
        let world = &self.ctx.world;
        let at = usize::try_from(world.draw(self.with_bad_device.len() as u64)).unwrap_or(0);
        let machine = &world.machines[self.with_bad_device[at]];
        match world.draw(5) {
            0 => self.crash(1).await,
            1 if machine.is_serving() => {
                fail_device(&self.ctx, machine, &machine.disks[0]).await;
            }
            _ => corrupt_blocks(&self.ctx, &machine.disks[0]),
        }
    }

    /// Corrupts one block in some groups. Their other blocks are intact, but may be offline when
    /// the group is read.
    fn corrupt_blocks(&self) {
        let world = &self.ctx.world;
        world.machines.iter().for_each(|machine| machine.record_device_ids());
        let mut whole: Vec<(PgId, Vec<DeviceId>)> = Vec::new();
        for partition in world.nodes().iter().flat_map(|node| node.partitions()) {
            let state = partition.state();
            for (_, pg) in state.pgs.iter() {
                let is_whole = pg.home.as_ref().is_some_and(|h| h.absent_members == 0 && !h.dead);
                if let (true, PgBody::Blocks { members, .. }) = (is_whole, &pg.descriptor.body) {
                    let devices = members.iter().map(|member| member.device).collect();
                    whole.push((pg.descriptor.pg, devices));
                }
            }
        }
        whole.sort_unstable();
        // Two servers can both act as the primary of a partition if one of them is isolated.
        whole.dedup();
        let mut corrupted_groups = self.corrupted_groups.borrow_mut();
        whole.retain(|(pg, _)| !corrupted_groups.contains(pg) && world.one_in(3));
        let before = corrupted_groups.len();
        for (pg, members) in whole {
            let index = usize::try_from(world.draw(members.len() as u64)).unwrap_or(0);
            let Some((disk, range)) = world.find_block(members[index], pg, index) else { continue };
            disk.flip_bit(range.start + world.draw(range.end - range.start));
            corrupted_groups.insert(pg);
        }
        self.ctx.log_event(|| {
            format!("corrupted one block in each of {} groups", corrupted_groups.len() - before)
        });
    }

    /// Stalls a disk for a while.
    async fn stall(self: &Rc<Self>) {
        let world = &self.ctx.world;
        let Some(victim) = self.pick_victim() else { return };
        let machine = victim.machine();
        let at = usize::try_from(world.draw(machine.disks.len() as u64 + 1)).unwrap_or(0);
        let disk = machine.disks.get(at).unwrap_or(&machine.log_disk);
        self.ctx.log_event(|| format!("disk {at} of {:?} stalls", machine.address));
        world.tally.borrow_mut().slow_machines += 1;
        disk.stall();
        world.sleep_up_to(Duration::from_secs(6)).await;
        disk.release();
    }
}

/// Removes all faults and waits until the cluster is healthy.
pub async fn heal_cluster(ctx: &Rc<RunContext>) {
    let world = &ctx.world;
    world.net.set_config(SimNetConfig::fault_free());
    world.net.heal_all();
    world.bfs.set_faults(BfsFaults::default());
    world.bfs.set_capacity(1 << 40);
    world.bfs.set_mounted(true);
    world.bfs.evict_dead_hosts();
    for machine in &world.machines {
        for disk in machine.all_disks() {
            disk.set_rates(FaultRates::default());
            disk.release();
        }
        world.net.slow_down(&machine.address, Duration::ZERO);
        machine.auto_restart.set(machine.has_joined.get());
    }
    ctx.log_event(|| "all faults are removed".to_owned());
    if !world.wait_until_healthy(RECOVERY_TIMEOUT).await {
        let missing = world.health_problems();
        ctx.violation(format!("the cluster does not become healthy: {missing}"));
    }
    ctx.log_event(|| "the cluster is healthy".to_owned());
}
