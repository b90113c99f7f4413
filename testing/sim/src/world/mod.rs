//! The simulated world: machines with their disks and server processes, the network and the backing
//! file system.
//!
//! The disks, the network and the backing file system outlive every process. A process is a domain
//! of tasks that is killed as a whole.

mod auth;
mod client;
mod cluster;
mod faults;
mod large;
mod machine;
mod node;
mod operator;
mod partial;
mod power_switch;
mod process;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::{Deref, RangeInclusive};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::RailTraffic;
use bb_runtime::Rt;
use bb_transport::sim::{SimNet, SimNetConfig};

pub use self::client::{ClientProcess, FULL_TIMEOUT, client_options, pool_bytes};
pub use self::faults::{FaultTally, disk_rates, network};
pub use self::machine::{Machine, ServerProcess, StartFailure};
pub use self::node::{Mailboxes, Node};
pub use self::operator::Operator;
pub use self::partial::{ActiveFault, PartialFault, PartialKind};

use bb_cluster::Policy;

use crate::bfs::SimBfs;
use crate::scale::Traffic;
use crate::scenario::profile::{Feature, Features, Scenario};

/// Small, so that files of a few megabytes have several regions.
const REGION_LOG2: u32 = 20;

/// The total device capacity in MiB of a cluster that should fill up. Each device still gets a
/// usable minimum.
const SMALL_CLUSTER_MIB: usize = 64;
const DEVICE_MIB_MIN: usize = 12;

/// The configuration of a world.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The scenario of the run.
    pub scenario: Scenario,
    /// The features of the run.
    pub features: Features,
    /// The percentage of operations that are namespace operations.
    pub namespace_percent: u64,
    /// The number of machines.
    pub nodes: usize,
    /// Data devices per machine.
    pub devices: usize,
    /// The size of each data device, in bytes.
    pub device_bytes: u64,
    /// The size of the commit log device for each shard, in bytes.
    pub log_bytes: u64,
    /// Each machine draws its number of shards from this range.
    pub shards: RangeInclusive<u32>,
    /// Data blocks per parity group.
    pub data: u8,
    /// Parity blocks per parity group.
    pub parity: u8,
    /// Metadata partitions.
    pub partitions: u32,
    /// log2 of the region size, in bytes.
    pub region_log2: u32,
    /// The window W of invariant 1 (orphan blocks), in ticks.
    pub window_ticks: u32,
    /// Rendezvous placement instead of least loaded.
    pub deterministic: bool,
    /// The initial settings. Automatic sync and purge are off unless a run or test sets them.
    pub policy: Policy,
    /// The server's calls to itself go through the network, too.
    pub calls_itself_by_network: bool,
    /// The traffic of each verbs rail that every server offers.
    pub rails: &'static [RailTraffic],
    /// The slice of each machine, as the map names it. Further machines are in the default slice.
    pub slices: &'static [&'static str],
    /// Whether the servers' requests are counted.
    pub counts_traffic: bool,
    /// Whether the servers authenticate their peers and verify signatures.
    pub authenticates: bool,
}

impl Setup {
    /// Draws a configuration for a scenario from `rt`.
    pub fn draw(rt: &Rt, scenario: Scenario) -> Self {
        if scenario.is_rebuild() {
            return Self::draw_for_rebuild(rt, scenario);
        }
        if scenario.is_large() {
            return Self::draw_large(rt, scenario);
        }
        if scenario.is_multi_node() {
            return Self::draw_cluster(rt, scenario);
        }
        let geometries: &[(u8, u8)] = &[(2, 1), (2, 1), (3, 1), (2, 2), (1, 1), (1, 2)];
        let at = usize::try_from(rt.random_below(geometries.len() as u64)).unwrap_or(0);
        let (data, parity) = geometries[at];
        let (features, namespace_percent) = (scenario.features(rt), scenario.namespace_percent(rt));
        let device_bytes = if features.has(Feature::FillsUp) { 16 << 20 } else { 96 << 20 };
        Self {
            scenario,
            features,
            namespace_percent,
            nodes: 1,
            devices: 4,
            device_bytes,
            log_bytes: 25 << 20,
            shards: 1..=4,
            data,
            parity,
            partitions: [1, 4, 8, 16][usize::try_from(rt.random_below(4)).unwrap_or(0)],
            region_log2: REGION_LOG2,
            window_ticks: 5,
            deterministic: rt.random_below(4) == 0,
            policy: Self::manual(),
            calls_itself_by_network: rt.random_below(2) == 0,
            rails: draw_rails(rt, features),
            slices: &[],
            counts_traffic: false,
            authenticates: false,
        }
    }

    fn draw_cluster(rt: &Rt, scenario: Scenario) -> Self {
        let pick = |all: &[(usize, u8, u8)]| {
            all[usize::try_from(rt.random_below(all.len() as u64)).unwrap_or(0)]
        };
        // Most clusters have a node for each block of a group; some have fewer.
        let (nodes, data, parity) = match rt.random_below(4) {
            // The quorum survives the loss of both replicas of a partition.
            _ if scenario == Scenario::WriteBackFailures => (5, 2, 1),
            // A node can be drained, and N can rise.
            _ if scenario == Scenario::Procedures => {
                pick(&[(4, 2, 1), (5, 2, 1), (6, 2, 1), (6, 2, 2)])
            }
            0 => pick(&[(5, 3, 2), (5, 2, 2), (6, 3, 2), (7, 4, 2)]),
            _ => pick(&[(3, 2, 1), (4, 2, 1), (5, 2, 1), (4, 3, 1), (3, 1, 1), (3, 3, 1)]),
        };
        // A device can be replaced only if its node has another.
        let has_two_devices = scenario == Scenario::Procedures || rt.random_below(2) == 1;
        let devices = 1 + usize::from(has_two_devices);
        let small_mib = (SMALL_CLUSTER_MIB / (nodes * devices)).max(DEVICE_MIB_MIN);
        let (features, namespace_percent) = (scenario.features(rt), scenario.namespace_percent(rt));
        let device_mib = if features.has(Feature::FillsUp) { small_mib } else { 96 };
        Self {
            scenario,
            features,
            namespace_percent,
            nodes,
            devices,
            device_bytes: (device_mib as u64) << 20,
            log_bytes: 25 << 20,
            shards: 1..=4,
            data,
            parity,
            partitions: [4, 8, 16][usize::try_from(rt.random_below(3)).unwrap_or(0)],
            region_log2: REGION_LOG2,
            window_ticks: 15,
            deterministic: rt.random_below(4) == 0,
            policy: Self::manual(),
            calls_itself_by_network: rt.random_below(2) == 0,
            rails: draw_rails(rt, features),
            slices: &[],
            counts_traffic: false,
            authenticates: false,
        }
    }

    /// Draws a cluster that survives K lost nodes. Its last machine is a spare that joins later.
    fn draw_for_rebuild(rt: &Rt, scenario: Scenario) -> Self {
        let pick = |all: &[(usize, u8, u8)]| {
            all[usize::try_from(rt.random_below(all.len() as u64)).unwrap_or(0)]
        };
        // Some clusters have no node to spare, so that a lost block has to share a node.
        let (nodes, data, parity) = match (scenario, rt.random_below(4)) {
            (Scenario::RebuildFull, _) => (4, 2, 1),
            (_, 0) => pick(&[(5, 2, 2), (5, 3, 2), (6, 2, 2)]),
            _ => pick(&[(4, 2, 1), (4, 2, 1), (3, 2, 1), (3, 1, 1), (4, 3, 1), (5, 3, 1)]),
        };
        let (devices, device_mib) = match scenario {
            Scenario::RebuildFull => (1, 32),
            // The first node must hold whole groups by itself.
            Scenario::RebuildGrow => (2 + usize::from(parity), 96),
            _ => (1 + usize::from(rt.random_below(3) > 0), 96),
        };
        let (nodes, device_bytes) = (nodes + 1, device_mib << 20);
        Self { nodes, data, parity, devices, device_bytes, ..Self::draw_cluster(rt, scenario) }
    }

    /// The settings without automatic sync and purge.
    pub fn manual() -> Policy {
        Policy { sync_percent: Some(-1), purge_percent: Some(-1), ..Policy::default() }
    }

    /// Whether the run has this feature.
    pub const fn has(&self, feature: Feature) -> bool {
        self.features.has(feature)
    }

    /// Whether the workload itself exhausts the space. In a rebuild scenario the nemesis does, and
    /// frees it again, so writers can wait.
    pub const fn stays_full(&self) -> bool {
        self.has(Feature::FillsUp) && !self.scenario.is_rebuild()
    }

    /// The number of nodes that may be faulty at a time: K.
    pub fn tolerated_failures(&self) -> usize {
        usize::from(self.parity)
    }
}

/// One or two rails for clients, which servers either share or avoid for a rail of their own.
fn draw_rails(rt: &Rt, features: Features) -> &'static [RailTraffic] {
    use RailTraffic::{All, Clients, Servers};
    if !features.has(Feature::Rails) {
        return &[];
    }
    match rt.random_below(4) {
        0 => &[All],
        1 => &[All, All],
        2 => &[Clients, Servers],
        _ => &[Clients, Clients, Servers],
    }
}

/// The state that all machines share.
pub struct Site {
    /// The runtime handle for the root task domain.
    pub rt: Rt,
    /// The configuration.
    pub setup: Setup,
    /// The network.
    pub net: SimNet,
    /// The backing file system.
    pub bfs: SimBfs,
    /// Fault and event counters.
    pub tally: RefCell<FaultTally>,
    /// The metadata budget of each shard of future server processes, in bytes.
    pub metadata_bytes_max: Cell<u64>,
    /// The size at which future server processes split a directory of a write-back tree.
    pub split_entries: Cell<u32>,
    /// By default, it is so short that most changes in a write-back tree end a loan.
    pub loan_pause: Cell<Duration>,
    /// The concurrent backfills that future server processes allow each node.
    pub backfills_per_node: Cell<u32>,
    /// The buffers of each shard of future server processes, in bytes.
    pub pool_bytes: Cell<usize>,
    /// Each byte of the cluster key of future server processes. Without one, they trust all peers.
    pub key: Cell<Option<u8>>,
    /// The failure domain of each machine's future server processes. Further machines have none.
    pub domains: RefCell<Vec<String>>,
    /// The servers' request counters, if enabled.
    pub traffic: Rc<RefCell<Traffic>>,
    /// The number of client processes started so far, used to name them.
    clients: Cell<u64>,
    /// Devices whose commit log has lost acknowledged records.
    pub lost_blocks: RefCell<BTreeSet<u32>>,
    /// The machines that the fence command has power-cycled.
    pub fenced: RefCell<Vec<usize>>,
}

/// The site and its machines.
pub struct World {
    site: Rc<Site>,
    /// The machines, in the order in which they join.
    pub machines: Vec<Rc<Machine>>,
}

impl Deref for World {
    type Target = Site;
    fn deref(&self) -> &Site {
        &self.site
    }
}

impl World {
    /// Creates a world with blank disks.
    pub fn new(rt: &Rt, setup: Setup) -> Rc<Self> {
        let nodes = setup.nodes;
        let site = Rc::new(Site {
            rt: rt.clone(),
            net: SimNet::new(rt, SimNetConfig::fault_free()),
            bfs: SimBfs::new(rt, [7; 16]),
            tally: RefCell::default(),
            metadata_bytes_max: Cell::new(64 << 20),
            split_entries: Cell::new(4),
            loan_pause: Cell::new(Duration::from_millis(20)),
            backfills_per_node: Cell::new(bb_cluster::PlanLimits::default().backfills_per_node),
            pool_bytes: Cell::new(machine::POOL_BYTES),
            key: Cell::new(setup.authenticates.then_some(7)),
            domains: RefCell::default(),
            traffic: Rc::default(),
            clients: Cell::new(0),
            lost_blocks: RefCell::default(),
            fenced: RefCell::default(),
            setup,
        });
        let machines = (0..nodes).map(|number| Machine::new(&site, number)).collect();
        Rc::new(Self { site, machines })
    }

    /// The first machine, which is the only one in single-node scenarios.
    pub fn first(&self) -> &Rc<Machine> {
        &self.machines[0]
    }
}

impl Site {
    /// Whether the device's commit log has lost acknowledged records.
    pub fn has_lost_blocks(&self, device: u32) -> bool {
        self.lost_blocks.borrow().contains(&device)
    }

    /// A random number below `bound`.
    pub fn draw(&self, bound: u64) -> u64 {
        self.rt.random_below(bound)
    }

    /// Up to `count` random elements of `all`, in random order.
    pub fn choose<T>(&self, mut all: Vec<T>, count: usize) -> Vec<T> {
        let count = count.min(all.len());
        let mut take =
            || all.swap_remove(usize::try_from(self.draw(all.len() as u64)).unwrap_or(0));
        (0..count).map(|_| take()).collect()
    }

    /// Polls `problem` until it returns `None`.
    ///
    /// # Errors
    /// The problem that remains after `limit`.
    pub async fn wait_for(
        &self,
        limit: Duration,
        mut problem: impl FnMut() -> Option<String>,
    ) -> Result<(), String> {
        let deadline = self.rt.now() + limit;
        while let Some(problem) = problem() {
            if self.rt.now() >= deadline {
                return Err(format!("after {limit:?}, {problem}"));
            }
            self.rt.sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Returns true with probability 1/`bound`.
    pub fn one_in(&self, bound: u64) -> bool {
        self.draw(bound) == 0
    }

    /// Sleeps for a random time of up to `longest`.
    pub async fn sleep_up_to(&self, longest: Duration) {
        let nanos = u64::try_from(longest.as_nanos()).unwrap_or(u64::MAX).max(1);
        self.rt.sleep(Duration::from_nanos(self.draw(nanos))).await;
    }
}
