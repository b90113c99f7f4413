//! Messages of rebalancing. A *level* is the used share of a device, in parts per million.

use prost::{Enumeration, Message};

use crate::meta::BlockName;

/// The space of one device.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DeviceUse {
    /// The device.
    #[prost(uint32, tag = "1")]
    pub device: u32,
    /// Its node.
    #[prost(uint32, tag = "2")]
    pub node: u32,
    /// The size of its data area.
    #[prost(uint64, tag = "3")]
    pub capacity_bytes: u64,
    /// Bytes in blocks, without those that are moving away.
    #[prost(uint64, tag = "4")]
    pub used_bytes: u64,
    /// Bytes that clients can still fill.
    #[prost(uint64, tag = "5")]
    pub free_bytes: u64,
    /// The device has found no block that an emptier device may take.
    #[prost(bool, tag = "6")]
    pub blocked: bool,
}

/// Permits the devices of a node to send blocks away, until the next poll.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SendOrder {
    /// The level down to which a device sends.
    #[prost(uint64, tag = "1")]
    pub goal_ppm: u64,
    /// The devices that may receive blocks.
    #[prost(message, repeated, tag = "2")]
    pub targets: Vec<DeviceUse>,
}

/// The coordinator asks for a node's use, and passes on the results of its previous poll.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RebalancePoll {
    /// Changes with the membership, and when the slice's rebalance starts or ends. Devices then
    /// forget that they were blocked.
    #[prost(fixed64, tag = "1")]
    pub generation: u64,
    /// Absent if the node is to send nothing.
    #[prost(message, optional, tag = "2")]
    pub order: Option<SendOrder>,
    /// The state of the cluster, so that any node can report it.
    #[prost(message, optional, tag = "3")]
    pub status: Option<RebalanceStatus>,
}

/// The reply to a [`RebalancePoll`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RebalanceReport {
    /// The working devices.
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<DeviceUse>,
    /// The node's rebuild has work that it can do.
    #[prost(bool, tag = "2")]
    pub rebuilding: bool,
    /// Bytes that the devices have sent since the server started.
    #[prost(uint64, tag = "3")]
    pub moved_bytes: u64,
    /// The groups whose home the node serves.
    #[prost(message, required, tag = "4")]
    pub spread: DomainSpread,
}

/// Counts of parity groups by their spread over the failure domains.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DomainSpread {
    /// The number of partitions that the counts cover.
    #[prost(uint32, tag = "1")]
    pub partitions: u32,
    /// Groups with a block that is due to move to another domain.
    #[prost(uint64, tag = "2")]
    pub uneven_groups: u64,
    /// Groups with parity that the loss of one domain would make unreadable.
    #[prost(uint64, tag = "3")]
    pub exposed_groups: u64,
}

impl DomainSpread {
    const fn plus(self, other: Self) -> Self {
        Self {
            partitions: self.partitions.saturating_add(other.partitions),
            uneven_groups: self.uneven_groups.saturating_add(other.uneven_groups),
            exposed_groups: self.exposed_groups.saturating_add(other.exposed_groups),
        }
    }
}

impl RebalanceReport {
    /// Combines the reports of several shards or nodes.
    pub fn sum(reports: Vec<Self>) -> Self {
        let mut sum = Self::default();
        for one in reports {
            sum.devices.extend(one.devices);
            sum.spread = sum.spread.plus(one.spread);
            sum.rebuilding |= one.rebuilding;
            sum.moved_bytes = sum.moved_bytes.saturating_add(one.moved_bytes);
        }
        sum
    }
}

/// A member asks home to move its block to one of `targets`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct MoveBlock {
    /// The block.
    #[prost(message, required, tag = "1")]
    pub block: BlockName,
    /// The device that holds it.
    #[prost(uint32, tag = "2")]
    pub device: u32,
    /// The possible destinations, in order of preference.
    #[prost(message, repeated, tag = "3")]
    pub targets: Vec<MoveTarget>,
}

/// A possible destination of a block.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct MoveTarget {
    /// The device.
    #[prost(uint32, tag = "1")]
    pub device: u32,
    /// The device refuses the block if it would then hold more than this.
    #[prost(uint64, tag = "2")]
    pub used_bytes_max: u64,
}

/// The reply to a [`MoveBlock`]. A transient obstacle is an error instead.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct MoveBlockReply {
    /// False if the group permits no move to these targets.
    #[prost(bool, tag = "1")]
    pub moved: bool,
    /// Clients are using the target's node.
    #[prost(bool, tag = "2")]
    pub busy: bool,
}

/// The state of the rebalance. That of a cluster is the highest of its slices.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Enumeration)]
#[repr(i32)]
pub enum RebalanceState {
    /// The levels are within 10 points.
    Balanced = 0,
    /// The levels differ by more, but placement permits no further move.
    Limited = 1,
    /// See [`RebalanceStatus::waits_for`].
    Waiting = 2,
    /// Blocks are moving.
    Running = 3,
    /// An administrator has switched rebalancing off.
    Stopped = 4,
}

impl RebalanceState {
    /// Every state.
    pub const ALL: [Self; 5] =
        [Self::Balanced, Self::Limited, Self::Waiting, Self::Running, Self::Stopped];

    /// The name in text, JSON and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Balanced => "balanced",
            Self::Limited => "limited",
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Stopped => "stopped",
        }
    }

    /// Whether no block will move unless the cluster or its data changes.
    pub const fn is_settled(self) -> bool {
        !matches!(self, Self::Waiting | Self::Running)
    }
}

/// The result of the coordinator's poll.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RebalanceStatus {
    /// The map epoch when the poll began.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The tick when the poll began.
    #[prost(uint64, tag = "2")]
    pub tick: u64,
    /// The state of the cluster.
    #[prost(enumeration = "RebalanceState", tag = "3")]
    pub state: i32,
    /// What a waiting rebalance waits for, such as "the rebuild".
    #[prost(string, tag = "4")]
    pub waits_for: String,
    /// The slices.
    #[prost(message, repeated, tag = "5")]
    pub slices: Vec<SliceBalance>,
    /// Bytes moved since the servers started.
    #[prost(uint64, tag = "6")]
    pub moved_bytes: u64,
    /// The recent rate at which `moved_bytes` grows.
    #[prost(uint64, tag = "7")]
    pub bytes_per_second: u64,
    /// [`SliceBalance::write_limit_bytes`] for a client that writes to all slices.
    #[prost(uint64, optional, tag = "8")]
    pub write_limit_bytes: Option<u64>,
    /// Absent without failure domains, and until all groups are counted.
    #[prost(message, optional, tag = "9")]
    pub spread: Option<DomainSpread>,
}

impl RebalanceStatus {
    /// The sum of [`SliceBalance::pending_bytes`].
    pub fn pending_bytes(&self) -> u64 {
        self.slices.iter().fold(0, |sum, slice| sum.saturating_add(slice.pending_bytes))
    }
}

/// The balance of one slice.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SliceBalance {
    /// The slice's name in the map.
    #[prost(string, tag = "1")]
    pub slice: String,
    /// Its state.
    #[prost(enumeration = "RebalanceState", tag = "2")]
    pub state: i32,
    /// The level of its emptiest device.
    #[prost(uint64, tag = "3")]
    pub lowest_ppm: u64,
    /// The level of its fullest device.
    #[prost(uint64, tag = "4")]
    pub highest_ppm: u64,
    /// An estimate of the bytes that have yet to move.
    #[prost(uint64, tag = "5")]
    pub pending_bytes: u64,
    /// The file data that its clients can still write. Absent while automatic sync and purge make
    /// room.
    #[prost(uint64, optional, tag = "6")]
    pub write_limit_bytes: Option<u64>,
}
