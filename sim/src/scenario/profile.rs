//! Families of runs: which faults happen, how the workload leans, what is too small.
//!
//! Most families are fixed sets of [`Trait`]s, for one kind of trouble each. `any` and `nodes-any`
//! draw theirs from the seed: what only two or three troubles together bring about shows there, and
//! a trouble that hides another is missing in half of the runs (Groce et al., Swarm Testing, ISSTA
//! 2012).

use std::fmt;
use std::str::FromStr;

use bb_runtime::Rt;

/// Something that goes wrong in a run, or is asked of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trait {
    /// Server processes are killed now and then. (Of several nodes: see `storm`.)
    Kills,
    /// The server's power fails now and then.
    CutsPower,
    /// Client processes are killed.
    KillsClients,
    /// The network misbehaves.
    RoughNetwork,
    /// Messages come late and twice.
    Late,
    /// Devices destroy data.
    Rots,
    /// Single blocks rot, anywhere, but one at most of each group.
    Decay,
    /// A device fails for good.
    DeviceFails,
    /// Devices are slow, one of them most of the time.
    SlowDevices,
    /// Devices stand still for a while.
    Stalls,
    /// Writes may meet ENOSPC.
    FillsUp,
    /// The backing file system misbehaves.
    BadBfs,
    /// Clocks of machines run at different speed.
    Drifts,
    /// Everybody writes, reads and moves the same few places of few files.
    Hot,
    /// Servers offer verbs rails, which fail now and then.
    Rails,
}

/// The traits of a run.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Traits(u16);

impl Traits {
    const fn of(all: &[Trait]) -> Self {
        let (mut bits, mut at) = (0, 0);
        while at < all.len() {
            bits |= 1 << all[at] as u16;
            at += 1;
        }
        Self(bits)
    }

    const fn with(self, one: Trait) -> Self {
        Self(self.0 | 1 << one as u16)
    }

    /// True if it is one of them.
    pub const fn has(self, one: Trait) -> bool {
        self.0 & 1 << one as u16 != 0
    }

    /// Readers may meet blocks that are not what their writers gave.
    pub const fn damage_blocks(self) -> bool {
        self.has(Trait::Rots) || self.has(Trait::Decay) || self.has(Trait::RoughNetwork)
    }

    /// Each of `all` in every third run.
    fn some_of(rt: &Rt, all: &[Trait]) -> Self {
        let drawn = all.iter().filter(|_| rt.random_below(3) == 0);
        drawn.fold(Self::default(), |so_far, one| so_far.with(*one))
    }
}

impl fmt::Debug for Traits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(ALL_TRAITS.iter().filter(|one| self.has(**one))).finish()
    }
}

const ALL_TRAITS: [Trait; 15] = [
    Trait::Kills,
    Trait::CutsPower,
    Trait::KillsClients,
    Trait::RoughNetwork,
    Trait::Late,
    Trait::Rots,
    Trait::DeviceFails,
    Trait::SlowDevices,
    Trait::Stalls,
    Trait::FillsUp,
    Trait::BadBfs,
    Trait::Drifts,
    Trait::Hot,
    Trait::Decay,
    Trait::Rails,
];
/// The traits that `any` draws from: all but the last two.
const TRAITS_OF_ONE: usize = ALL_TRAITS.len() - 2;
/// Those that several nodes know; what else happens to them is drawn by `storm`.
const TRAITS_OF_NODES: [Trait; 8] = [
    Trait::RoughNetwork,
    Trait::Late,
    Trait::Rots,
    Trait::FillsUp,
    Trait::BadBfs,
    Trait::Drifts,
    Trait::Hot,
    Trait::Decay,
];

/// The traits of `mixed`.
const MIXED: [Trait; 7] = [
    Trait::Kills,
    Trait::CutsPower,
    Trait::KillsClients,
    Trait::RoughNetwork,
    Trait::Rots,
    Trait::Stalls,
    Trait::BadBfs,
];

/// A family of runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum Family {
    /// Nothing goes wrong: whatever fails here is wrong anywhere.
    Calm,
    /// Server and client processes are killed.
    Crash,
    /// The server's power fails.
    Power,
    /// Messages are lost, late, duplicated, reordered, damaged; connections break.
    Net,
    /// As many devices as there is parity rot, lose, misdirect and tear writes.
    Rot,
    /// A device is gone, or a write or flush of it fails, in the middle of the run: it stays away.
    DeviceGone,
    /// Devices are too small for what is written.
    Full,
    /// The backing file system fails, hangs, fills up, is not mounted, changes from outside.
    Bfs,
    /// Mostly operations on names, with processes killed.
    Names,
    /// A few places of a few files are written, read and moved by everybody at once, over slow
    /// devices, with messages that come late and twice.
    Hot,
    /// Clients are cut off for longer than home waits for a commit.
    Away,
    /// The backing file system fails, hangs and goes away all the time, and the server is killed
    /// meanwhile.
    Outage,
    /// Several nodes, and nothing goes wrong but that one joins while clients work.
    NodesCalm,
    /// Several nodes, whose server processes are killed, and start at once or after the fail-over.
    NodesCrash,
    /// Several nodes that lose their power, all at once or one of them; a log may be damaged.
    NodesPower,
    /// Several nodes that do not all reach each other, in one direction or both.
    NodesNet,
    /// Several nodes, of which one is slow: its disks, its network; or cannot write its log.
    NodesSlow,
    /// Several nodes whose clocks run at different speed.
    NodesDrift,
    /// Several nodes, of which as many as there is parity have devices that rot, lose writes, or fail.
    NodesRot,
    /// Several nodes whose devices are too small for what is written.
    NodesFull,
    /// Several nodes, with a few places that everybody writes, reads and moves at once, and messages that
    /// come late and twice.
    NodesHot,
    /// Several nodes with some of everything.
    NodesMixed,
    /// Several nodes, with troubles that the seed says.
    NodesAny,
    /// Some of everything.
    Mixed,
    /// Troubles that the seed says.
    Any,
    /// The faults of `mixed` over RDMA, with late one-sided writes and failing rails.
    Rdma,
    /// Several nodes over RDMA, with crashes, partitions, late one-sided writes and failing rails.
    NodesRdma,
    /// Several nodes over RDMA. Only rails fail, and no node may go down.
    NodesRails,
}

impl Family {
    /// All of them.
    pub const ALL: [Self; 28] = [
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
    ];
    /// The families with rails, which end [`Self::ALL`].
    const WITH_RAILS: usize = 3;
    /// Those of one node of which a default seed may be.
    const NARROW: usize = 11;

    /// The family of a seed where none was asked for: many mix everything, about a fifth have several
    /// nodes, and one in 18 has rails.
    pub fn of_seed(seed: u64) -> Self {
        let (tcp, with_rails) = Self::ALL.split_at(Self::ALL.len() - Self::WITH_RAILS);
        if seed % 18 == 14 {
            return with_rails[usize::try_from(seed / 18 % with_rails.len() as u64).unwrap_or(0)];
        }
        let nodes = &tcp[Self::NARROW + 3..];
        if let at @ (13 | 15 | 17) = seed % 18 {
            let number = seed / 18 * 3 + (at - 13) / 2;
            let at = usize::try_from(number % nodes.len() as u64).unwrap_or(0);
            return nodes[at];
        }
        // `outage` stands still most of the time: only when it is asked for.
        let narrow = &Self::ALL[..Self::NARROW];
        match usize::try_from(seed % 18) {
            Ok(at) if at < narrow.len() => narrow[at],
            Ok(12 | 16) => Self::Any,
            _ => Self::Mixed,
        }
    }

    /// Name on the command line.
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
        }
    }

    /// Several nodes.
    pub const fn has_nodes(self) -> bool {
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
        )
    }

    /// What goes wrong; drawn from `rt` where the family does not say.
    pub fn traits(self, rt: &Rt) -> Traits {
        use Trait as T;
        let fixed: &[Trait] = match self {
            Self::Any => return Traits::some_of(rt, &ALL_TRAITS[..TRAITS_OF_ONE]),
            Self::NodesAny => return Traits::some_of(rt, &TRAITS_OF_NODES),
            Self::Calm
            | Self::NodesCalm
            | Self::NodesCrash
            | Self::NodesPower
            | Self::NodesSlow => &[],
            Self::Crash => &[T::Kills, T::KillsClients, T::Stalls],
            Self::Power => &[T::Kills, T::CutsPower],
            Self::Net => &[T::RoughNetwork, T::KillsClients],
            Self::Away | Self::NodesNet => &[T::RoughNetwork],
            Self::Rot => &[T::Kills, T::Rots],
            Self::DeviceGone => &[T::DeviceFails],
            Self::Full | Self::NodesFull => &[T::FillsUp],
            Self::Bfs => &[T::Kills, T::BadBfs],
            Self::Names => &[T::Kills, T::KillsClients],
            Self::Hot => &[T::Hot, T::Late, T::SlowDevices, T::Stalls],
            Self::Outage => &[T::Hot, T::Kills, T::BadBfs],
            Self::NodesDrift => &[T::Drifts],
            Self::NodesRot => &[T::Rots],
            Self::NodesHot => &[T::Hot, T::Late],
            Self::NodesMixed => &[T::Drifts, T::RoughNetwork, T::KillsClients, T::BadBfs],
            Self::Mixed => &MIXED,
            Self::Rdma => return Traits::of(&MIXED).with(T::Rails),
            Self::NodesRdma => &[T::Rails, T::RoughNetwork],
            Self::NodesRails => &[T::Rails],
        };
        Traits::of(fixed)
    }

    /// How much of the workload goes to names, in percent.
    pub fn names_percent(self, rt: &Rt) -> u64 {
        match self {
            Self::Any | Self::NodesAny => 4 + rt.random_below(8) * 8,
            Self::Names => 60,
            Self::Outage => 30,
            Self::Full | Self::NodesFull | Self::Hot | Self::NodesHot => 4,
            _ => 15,
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Family {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|family| family.name() == text).ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.iter().map(|family| family.name()).collect();
            format!("no family '{text}': {}", names.join(", "))
        })
    }
}
