//! Scenarios: which faults a run injects, how its workload is weighted, and which resources are
//! scarce.
//!
//! Most scenarios are a fixed set of features that targets one kind of failure. `any` and
//! `nodes-any` draw their features from the seed. This exposes bugs that need two or three kinds of
//! fault together, and a fault that masks another is absent from many runs (Groce et al., Swarm
//! Testing, ISSTA 2012).

use std::fmt;
use std::str::FromStr;

use bb_cluster::Policy;
use bb_runtime::Rt;

use crate::world::PartialKind;

/// A kind of fault or workload property that a run can have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// The server process is killed now and then. In multi-node runs, the cluster nemesis decides
    /// this instead.
    Kills,
    /// The server's power fails now and then.
    CutsPower,
    /// Client processes are killed.
    KillsClients,
    /// The network loses, delays, duplicates, reorders and corrupts messages.
    FaultyNetwork,
    /// Messages are delayed and duplicated.
    DelayedMessages,
    /// Devices corrupt data.
    CorruptDevices,
    /// Single blocks are corrupted on any device, but at most one per parity group.
    CorruptBlocks,
    /// A device fails permanently.
    DeviceFails,
    /// Devices are slow, one of them most of the time.
    SlowDevices,
    /// Devices stall for a while.
    Stalls,
    /// Writes can fail with ENOSPC.
    FillsUp,
    /// The backing file system fails, hangs, fills up or is unmounted.
    FaultyBfs,
    /// The machines' clocks run at different rates.
    ClockDrift,
    /// All clients write, read, sync and purge the same few ranges of a few files.
    Hot,
    /// Servers offer verbs rails, which fail now and then.
    Rails,
}

/// The set of features of a run.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Features(u16);

impl Features {
    const fn of(all: &[Feature]) -> Self {
        let (mut bits, mut at) = (0, 0);
        while at < all.len() {
            bits |= 1 << all[at] as u16;
            at += 1;
        }
        Self(bits)
    }

    const fn with(self, feature: Feature) -> Self {
        Self(self.0 | 1 << feature as u16)
    }

    /// Whether the set contains the feature.
    pub const fn has(self, feature: Feature) -> bool {
        self.0 & 1 << feature as u16 != 0
    }

    /// Whether readers can legitimately encounter corrupt blocks.
    pub const fn may_corrupt_blocks(self) -> bool {
        self.has(Feature::CorruptDevices)
            || self.has(Feature::CorruptBlocks)
            || self.has(Feature::FaultyNetwork)
    }

    /// Includes each feature of `all` with probability 1/3.
    fn random_subset(rt: &Rt, all: &[Feature]) -> Self {
        let drawn = all.iter().filter(|_| rt.random_below(3) == 0);
        drawn.fold(Self::default(), |so_far, feature| so_far.with(*feature))
    }
}

impl fmt::Debug for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(ALL_FEATURES.iter().filter(|feature| self.has(**feature))).finish()
    }
}

const ALL_FEATURES: [Feature; 15] = [
    Feature::Kills,
    Feature::CutsPower,
    Feature::KillsClients,
    Feature::FaultyNetwork,
    Feature::DelayedMessages,
    Feature::CorruptDevices,
    Feature::DeviceFails,
    Feature::SlowDevices,
    Feature::Stalls,
    Feature::FillsUp,
    Feature::FaultyBfs,
    Feature::ClockDrift,
    Feature::Hot,
    Feature::CorruptBlocks,
    Feature::Rails,
];
/// The number of features that `any` draws from: all but the last two.
const SINGLE_NODE_FEATURES: usize = ALL_FEATURES.len() - 2;
/// The features that `nodes-any` draws from. The cluster nemesis draws the other faults.
const MULTI_NODE_FEATURES: [Feature; 8] = [
    Feature::FaultyNetwork,
    Feature::DelayedMessages,
    Feature::CorruptDevices,
    Feature::FillsUp,
    Feature::FaultyBfs,
    Feature::ClockDrift,
    Feature::Hot,
    Feature::CorruptBlocks,
];

/// The features that the rebuild and tree scenarios draw from.
const REBUILD_FEATURES: [Feature; 3] =
    [Feature::FaultyNetwork, Feature::DelayedMessages, Feature::ClockDrift];

/// The features of `mixed`.
const MIXED: [Feature; 7] = [
    Feature::Kills,
    Feature::CutsPower,
    Feature::KillsClients,
    Feature::FaultyNetwork,
    Feature::CorruptDevices,
    Feature::Stalls,
    Feature::FaultyBfs,
];

/// A scenario: a fault profile and workload mix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum Scenario {
    /// No faults. A failure here does not depend on fault handling.
    Calm,
    /// Server and client processes are killed.
    Crash,
    /// The server's power fails.
    Power,
    /// Messages are lost, delayed, duplicated, reordered and corrupted, and connections break.
    Net,
    /// K devices suffer bit rot and lost, misdirected and torn writes.
    Rot,
    /// A device disappears, or fails a write or flush, during the run. It does not return.
    DeviceGone,
    /// The devices are too small for the workload.
    Full,
    /// The backing file system fails, hangs, fills up, is unmounted and changes out of band.
    Bfs,
    /// Mostly namespace operations, with killed processes.
    Names,
    /// All clients contend for a few ranges of a few files, with slow devices and with delayed and
    /// duplicated messages.
    Hot,
    /// Clients are partitioned for longer than the home partition waits for a commit.
    Away,
    /// The backing file system constantly fails, hangs and is unmounted, while the server is
    /// killed.
    Outage,
    /// Several nodes without faults. One may join while the clients run.
    NodesCalm,
    /// Several nodes whose servers are killed, and restart either at once or after the failover.
    NodesCrash,
    /// Several nodes that lose power, one or all at once. A log may be corrupted.
    NodesPower,
    /// Several nodes with one-way and two-way network partitions.
    NodesNet,
    /// Several nodes, of which one has slow disks or a slow network, or cannot write its log.
    NodesSlow,
    /// Several nodes whose clocks run at different rates.
    NodesDrift,
    /// Several nodes, of which K have a device that corrupts data, loses writes or fails.
    NodesRot,
    /// Several nodes whose devices are too small for the workload.
    NodesFull,
    /// Several nodes, with all clients contending for a few ranges, and with delayed and duplicated
    /// messages.
    NodesHot,
    /// Several nodes with a mix of faults.
    NodesMixed,
    /// Several nodes with faults drawn from the seed.
    NodesAny,
    /// A mix of faults.
    Mixed,
    /// Faults drawn from the seed.
    Any,
    /// The faults of `mixed` over RDMA, with late one-sided writes and failing rails.
    Rdma,
    /// Several nodes over RDMA, with crashes, partitions, late one-sided writes and failing rails.
    NodesRdma,
    /// Several nodes over RDMA. Only rails fail, and no node may go down.
    NodesRails,
    /// Devices are lost and replaced.
    RebuildDevice,
    /// Nodes are lost and ejected, by command or automatically. They return wiped, or not at all.
    RebuildNode,
    /// Nodes stay down until their blocks are replaced, and then return with their old state.
    RebuildReturn,
    /// Nodes and devices are drained.
    RebuildDrain,
    /// A cluster grows from one node, whose groups have all their blocks on it.
    RebuildGrow,
    /// Blocks rot, and readers and the scrubber find them.
    RebuildRot,
    /// A device is lost while the others are full.
    RebuildFull,
    /// Up to K partial faults of one kind stay in place, and clients must get service.
    Partial(PartialKind),
    /// A node joins a cluster with slices, quotas and pins. Short faults disturb the rebalance.
    SiteGrow,
    /// Slices, quotas, pins, rebalancing and lasting partial faults, all drawn from the seed.
    SiteAny,
    /// Clients race on the names of a cached tree, which is refreshed and switched off and on.
    TreesCalm,
    /// The same race, while holders are paused, isolated and killed.
    TreesHolders,
    /// The same race, while holders and servers fail.
    TreesFailover,
    /// The faults of `trees-failover` in a directory that is no tree.
    TreesNone,
    /// Clients race on the names of a write-back tree, which is published meanwhile.
    WriteBackCalm,
    /// The same race, while holders are paused, isolated and killed.
    WriteBackHolders,
    /// The same race, while holders, servers, the power and the backing file system fail.
    WriteBackFailover,
    /// Directed tests of publishing, leases and lost partitions in write-back trees.
    WriteBackFailures,
    /// A user changes the backing file system of a write-back tree directly.
    WriteBackDirect,
    /// Directed tests of such changes.
    WriteBackRules,
    /// An operator follows a procedure of the manual, while up to K servers are lost for good.
    Procedures,
}

impl Scenario {
    /// The scenarios of up to seven nodes.
    const SMALL: [Self; 35] = [
        Self::Calm,
        Self::Crash,
        Self::Power,
        Self::Net,
        Self::Rot,
        Self::DeviceGone,
        Self::Full,
        Self::Bfs,
        Self::Names,
        Self::Hot,
        Self::Away,
        Self::Outage,
        Self::Mixed,
        Self::Any,
        Self::NodesCalm,
        Self::NodesCrash,
        Self::NodesPower,
        Self::NodesNet,
        Self::NodesSlow,
        Self::NodesDrift,
        Self::NodesRot,
        Self::NodesFull,
        Self::NodesHot,
        Self::NodesMixed,
        Self::NodesAny,
        Self::Rdma,
        Self::NodesRdma,
        Self::NodesRails,
        Self::RebuildDevice,
        Self::RebuildNode,
        Self::RebuildReturn,
        Self::RebuildDrain,
        Self::RebuildGrow,
        Self::RebuildRot,
        Self::RebuildFull,
    ];
    /// The scenarios that lose blocks permanently and have them rebuilt. They are last in
    /// `SMALL`.
    pub const REBUILD: &[Self] = Self::SMALL.split_at(Self::SMALL.len() - 7).1;
    /// The number of scenarios with rails, which precede [`Self::REBUILD`] in `SMALL`.
    const WITH_RAILS: usize = 3;
    /// The number of targeted single-node scenarios that default seeds use. They are first in
    /// `SMALL`.
    const TARGETED: usize = 11;

    /// The scenarios of `--trees`, which no default seed has.
    pub const TREES: [Self; 4] =
        [Self::TreesCalm, Self::TreesHolders, Self::TreesFailover, Self::TreesNone];

    /// The scenarios that the seeds of `--write-back` take in turn. No default seed has them.
    pub const WRITE_BACK: [Self; 11] = [
        Self::WriteBackCalm,
        Self::WriteBackFailover,
        Self::WriteBackHolders,
        Self::WriteBackFailures,
        Self::WriteBackDirect,
        Self::WriteBackRules,
        Self::WriteBackFailover,
        Self::WriteBackDirect,
        Self::WriteBackHolders,
        Self::WriteBackFailover,
        Self::WriteBackDirect,
    ];

    /// This many consecutive seeds cover the default scenarios.
    pub const CYCLE_SEEDS: u64 = 240;
    /// The seeds at the start of each cycle that have small clusters.
    const SMALL_SEEDS: u64 = 200;

    /// All scenarios.
    pub fn all() -> impl Iterator<Item = Self> {
        let partial = PartialKind::ALL.map(Self::Partial);
        Self::SMALL
            .into_iter()
            .chain(partial)
            .chain([Self::SiteGrow, Self::SiteAny])
            .chain(Self::TREES)
            .chain(Self::WRITE_BACK.into_iter().take(6))
            .chain([Self::Procedures])
    }

    /// The scenario of up to 16 nodes for a seed. Any 20 consecutive seeds cover all of them.
    pub fn large_of_seed(seed: u64) -> Self {
        match usize::try_from(seed % 20).unwrap_or(0) {
            at if at < PartialKind::ALL.len() => Self::Partial(PartialKind::ALL[at]),
            18.. => Self::SiteGrow,
            _ => Self::SiteAny,
        }
    }

    /// The default scenario for a seed. Many seeds get a mix of faults. Of 20 seeds with small
    /// clusters, three have several nodes over TCP, two more rebuild, and one has rails.
    pub fn of_seed(seed: u64) -> Self {
        if seed % Self::CYCLE_SEEDS >= Self::SMALL_SEEDS {
            return Self::large_of_seed(seed);
        }
        let others = &Self::SMALL[..Self::SMALL.len() - Self::REBUILD.len()];
        let (tcp, with_rails) = others.split_at(others.len() - Self::WITH_RAILS);
        let nodes = &tcp[Self::TARGETED + 3..];
        let (cycle, at) = (seed / 20, seed % 20);
        match at {
            14 => return Self::in_turn(with_rails, cycle),
            13 | 15 | 17 => return Self::in_turn(nodes, cycle * 3 + (at - 13) / 2),
            18 | 19 => return Self::in_turn(Self::REBUILD, cycle * 2 + at - 18),
            _ => {}
        }
        // `outage` is stalled most of the time, so it runs only on request.
        let targeted = &Self::SMALL[..Self::TARGETED];
        match usize::try_from(at) {
            Ok(at) if at < targeted.len() => targeted[at],
            Ok(12 | 16) => Self::Any,
            _ => Self::Mixed,
        }
    }

    /// The scenario of run `number`, if the runs take those of `all` in turn.
    pub fn in_turn(all: &[Self], number: u64) -> Self {
        all[usize::try_from(number % all.len() as u64).unwrap_or(0)]
    }

    /// The name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Calm => "calm",
            Self::Crash => "crash",
            Self::Power => "power",
            Self::Net => "net",
            Self::Rot => "rot",
            Self::DeviceGone => "device-gone",
            Self::Full => "full",
            Self::Bfs => "bfs",
            Self::Names => "names",
            Self::Hot => "hot",
            Self::Away => "away",
            Self::Outage => "outage",
            Self::Mixed => "mixed",
            Self::NodesCalm => "nodes-calm",
            Self::NodesCrash => "nodes-crash",
            Self::NodesPower => "nodes-power",
            Self::NodesNet => "nodes-net",
            Self::NodesSlow => "nodes-slow",
            Self::NodesDrift => "nodes-drift",
            Self::NodesRot => "nodes-rot",
            Self::NodesFull => "nodes-full",
            Self::NodesHot => "nodes-hot",
            Self::NodesMixed => "nodes-mixed",
            Self::Any => "any",
            Self::NodesAny => "nodes-any",
            Self::Rdma => "rdma",
            Self::NodesRdma => "nodes-rdma",
            Self::NodesRails => "nodes-rails",
            Self::RebuildDevice => "rebuild-device",
            Self::RebuildNode => "rebuild-node",
            Self::RebuildReturn => "rebuild-return",
            Self::RebuildDrain => "rebuild-drain",
            Self::RebuildGrow => "rebuild-grow",
            Self::RebuildRot => "rebuild-rot",
            Self::RebuildFull => "rebuild-full",
            Self::Partial(kind) => kind.name(),
            Self::SiteGrow => "site-grow",
            Self::SiteAny => "site-any",
            Self::TreesCalm => "trees-calm",
            Self::TreesHolders => "trees-holders",
            Self::TreesFailover => "trees-failover",
            Self::TreesNone => "trees-none",
            Self::WriteBackCalm => "write-back-calm",
            Self::WriteBackHolders => "write-back-holders",
            Self::WriteBackFailover => "write-back-failover",
            Self::WriteBackFailures => "write-back-failures",
            Self::WriteBackDirect => "write-back-direct",
            Self::WriteBackRules => "write-back-rules",
            Self::Procedures => "procedures",
        }
    }

    /// Whether the scenario has several nodes.
    pub const fn is_multi_node(self) -> bool {
        matches!(
            self,
            Self::NodesCalm
                | Self::NodesCrash
                | Self::NodesPower
                | Self::NodesNet
                | Self::NodesSlow
                | Self::NodesDrift
                | Self::NodesRot
                | Self::NodesFull
                | Self::NodesHot
                | Self::NodesMixed
                | Self::NodesAny
                | Self::NodesRdma
                | Self::NodesRails
                | Self::Procedures
        ) || self.is_rebuild()
            || self.is_large()
            || self.is_trees()
    }

    /// Whether the scenario is one of [`Self::WRITE_BACK`].
    pub const fn is_write_back(self) -> bool {
        matches!(
            self,
            Self::WriteBackCalm
                | Self::WriteBackHolders
                | Self::WriteBackFailover
                | Self::WriteBackFailures
                | Self::WriteBackDirect
                | Self::WriteBackRules
        )
    }

    /// Whether the scenario is one of [`Self::TREES`] or [`Self::WRITE_BACK`].
    pub const fn is_trees(self) -> bool {
        matches!(self, Self::TreesCalm | Self::TreesHolders | Self::TreesFailover | Self::TreesNone)
            || self.is_write_back()
    }

    /// Whether the scenario draws up to 16 nodes.
    pub const fn is_large(self) -> bool {
        matches!(self, Self::Partial(_)) || self.is_site()
    }

    /// Whether the scenario draws slices, quotas and pins.
    pub const fn is_site(self) -> bool {
        matches!(self, Self::SiteGrow | Self::SiteAny)
    }

    /// Whether the scenario is one of [`Self::REBUILD`].
    pub const fn is_rebuild(self) -> bool {
        matches!(
            self,
            Self::RebuildDevice
                | Self::RebuildNode
                | Self::RebuildReturn
                | Self::RebuildDrain
                | Self::RebuildGrow
                | Self::RebuildRot
                | Self::RebuildFull
        )
    }

    /// The scenario's features. `any` and `nodes-any` draw them from `rt`.
    pub fn features(self, rt: &Rt) -> Features {
        use Feature as T;
        let fixed: &[Feature] = match self {
            Self::Any => return Features::random_subset(rt, &ALL_FEATURES[..SINGLE_NODE_FEATURES]),
            Self::NodesAny => return Features::random_subset(rt, &MULTI_NODE_FEATURES),
            Self::Calm
            | Self::NodesCalm
            | Self::NodesCrash
            | Self::NodesPower
            | Self::NodesSlow => &[],
            Self::Crash => &[T::Kills, T::KillsClients, T::Stalls],
            Self::Power => &[T::Kills, T::CutsPower],
            Self::Net => &[T::FaultyNetwork, T::KillsClients],
            Self::Away | Self::NodesNet => &[T::FaultyNetwork],
            Self::Rot => &[T::Kills, T::CorruptDevices],
            Self::DeviceGone => &[T::DeviceFails],
            Self::Full | Self::NodesFull => &[T::FillsUp],
            Self::Bfs => &[T::Kills, T::FaultyBfs],
            Self::Names => &[T::Kills, T::KillsClients],
            Self::Hot => &[T::Hot, T::DelayedMessages, T::SlowDevices, T::Stalls],
            Self::Outage => &[T::Hot, T::Kills, T::FaultyBfs],
            Self::NodesDrift => &[T::ClockDrift],
            Self::NodesRot => &[T::CorruptDevices],
            Self::NodesHot => &[T::Hot, T::DelayedMessages],
            Self::NodesMixed => &[T::ClockDrift, T::FaultyNetwork, T::KillsClients, T::FaultyBfs],
            Self::Mixed => &MIXED,
            Self::Rdma => return Features::of(&MIXED).with(T::Rails),
            Self::NodesRdma => &[T::Rails, T::FaultyNetwork],
            Self::NodesRails => &[T::Rails],
            Self::RebuildDevice
            | Self::RebuildNode
            | Self::RebuildReturn
            | Self::RebuildDrain
            | Self::RebuildGrow => return Features::random_subset(rt, &REBUILD_FEATURES),
            Self::RebuildRot => {
                return Features::random_subset(rt, &REBUILD_FEATURES).with(T::CorruptBlocks);
            }
            Self::RebuildFull => &[T::FillsUp],
            Self::Partial(PartialKind::Rail) => &[T::Rails],
            Self::Partial(_)
            | Self::TreesCalm
            | Self::WriteBackCalm
            | Self::WriteBackFailures
            | Self::WriteBackDirect
            | Self::WriteBackRules
            | Self::Procedures => &[],
            Self::WriteBackFailover => {
                return Features::random_subset(
                    rt,
                    &[&REBUILD_FEATURES[..], &[T::FaultyBfs]].concat(),
                );
            }
            Self::TreesHolders | Self::TreesFailover | Self::TreesNone | Self::WriteBackHolders => {
                return Features::random_subset(rt, &REBUILD_FEATURES);
            }
            Self::SiteGrow => return Features::random_subset(rt, &REBUILD_FEATURES),
            // A network that is faulty everywhere would impair more than K nodes.
            Self::SiteAny => return Features::random_subset(rt, &[T::ClockDrift, T::Rails]),
        };
        Features::of(fixed)
    }

    /// The thresholds of a run with automatic sync and purge. Half of the runs with mixed faults
    /// or large clusters have them. They are extreme, because the workloads fill little of the
    /// buffer.
    pub fn automatic_policy(self, seed: u64) -> Option<Policy> {
        let is_mixed = matches!(self, Self::Mixed | Self::Any | Self::NodesMixed | Self::NodesAny)
            || self.is_large()
            || self.is_trees()
                && !matches!(
                    self,
                    Self::WriteBackFailures | Self::WriteBackDirect | Self::WriteBackRules
                );
        let (sync, purge) = match seed / 20 % 4 {
            1 => (0, 100),
            3 => (1, 95),
            _ => return None,
        };
        let (sync_percent, purge_percent) = (Some(sync), Some(purge));
        is_mixed.then(|| Policy { sync_percent, purge_percent, ..Policy::default() })
    }

    /// Whether a run has QoS rules. Seven shares no factor with the cycle of the scenarios.
    pub fn has_limits(self, seed: u64) -> bool {
        let is_mixed = matches!(self, Self::Mixed | Self::Any | Self::NodesMixed | Self::NodesAny);
        (is_mixed || self.is_site()) && seed % 7 < 3
    }

    /// The percentage of operations that are namespace operations.
    pub fn namespace_percent(self, rt: &Rt) -> u64 {
        match self {
            Self::Any | Self::NodesAny => 4 + rt.random_below(8) * 8,
            Self::Names => 60,
            Self::Outage => 30,
            Self::Full | Self::NodesFull | Self::RebuildFull | Self::Hot | Self::NodesHot => 4,
            _ => 15,
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Scenario {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        Self::all().find(|scenario| scenario.name() == text).ok_or_else(|| {
            let names: Vec<&str> = Self::all().map(Self::name).collect();
            format!("unknown scenario '{text}'; choose one of: {}", names.join(", "))
        })
    }
}
