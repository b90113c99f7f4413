//! Messages of rebuild and repair.

use std::collections::BTreeMap;

use prost::Message;

use crate::meta::{BlockName, PPgId};

/// Asks a home for one page of the blocks that some devices must have.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ExpectedBlocks {
    /// The devices.
    #[prost(uint32, repeated, tag = "1")]
    pub devices: Vec<u32>,
    /// The start of the page.
    #[prost(message, required, tag = "2")]
    pub from: GroupCursor,
}

/// A position in the group table of a partition. The default is its start.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct GroupCursor {
    /// The tenure of the primary. In any other, the position stands for the start.
    #[prost(uint64, tag = "1")]
    pub tenure: u64,
    /// The index in the table.
    #[prost(uint32, tag = "2")]
    pub index: u32,
}

/// The reply to [`ExpectedBlocks`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ExpectedBlocksReply {
    /// The blocks that are not yet known to be corrupt, each as the report of its absence.
    #[prost(message, repeated, tag = "1")]
    pub blocks: Vec<ReportCorrupt>,
    /// The start of the next page, unless this is the last.
    #[prost(message, optional, tag = "2")]
    pub next: Option<GroupCursor>,
}

/// The rebuild of the groups whose home a node serves. Sum it over the nodes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RebuildStatus {
    /// The map epoch to which the counts refer. After a map change, a caller must wait until it has
    /// reached the new epoch, and `partitions` adds up to all partitions.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The number of partitions that the counts cover.
    #[prost(uint32, tag = "2")]
    pub partitions: u32,
    /// Blocks that are due to be reconstructed, moved or repaired, and have a device to go to.
    #[prost(uint64, tag = "3")]
    pub pending_blocks: u64,
    /// The size of those blocks.
    #[prost(uint64, tag = "4")]
    pub pending_bytes: u64,
    /// Groups that cannot get their full redundancy, or cannot leave a draining device, because
    /// there are too few nodes or devices.
    #[prost(uint64, tag = "5")]
    pub unplaceable_groups: u64,
    /// Pending blocks whose last attempt failed because the devices are full.
    #[prost(uint64, tag = "6")]
    pub no_space_blocks: u64,
    /// Groups with more failed or corrupt members than parity blocks. No returning node helps them.
    #[prost(uint64, tag = "7")]
    pub lost_groups: u64,
    /// Blocks that are known to be corrupt and are not repaired yet, those of lost groups included.
    #[prost(uint64, tag = "8")]
    pub corrupt_blocks: u64,
    /// Blocks reconstructed, moved or repaired since the server started.
    #[prost(uint64, tag = "9")]
    pub done_blocks: u64,
    /// The size of those blocks.
    #[prost(uint64, tag = "10")]
    pub done_bytes: u64,
    /// The corrupt blocks among `done_blocks`.
    #[prost(uint64, tag = "11")]
    pub repaired_blocks: u64,
    /// The recent rate at which `done_bytes` grows.
    #[prost(uint64, tag = "12")]
    pub bytes_per_second: u64,
}

/// Asks what the loss of `devices` would mean. It changes nothing. The reply is a [`RiskReply`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Risk {
    /// The devices.
    #[prost(uint32, repeated, tag = "1")]
    pub devices: Vec<u32>,
}

/// Counts over the groups that have a block on the queried devices, in the partitions that the node
/// serves. They are computed for the request. A member is *missing* if it is one of those devices,
/// is corrupt, has failed, or is on a node that is down.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RiskReply {
    /// The epoch of the map that was used.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The partitions that the counts cover. A verdict needs all partitions of the cluster.
    #[prost(uint32, repeated, tag = "2")]
    pub partitions: Vec<u32>,
    /// Blocks on the devices.
    #[prost(uint64, tag = "3")]
    pub blocks: u64,
    /// The size of those blocks.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// Groups that would stay readable with no parity to spare.
    #[prost(uint64, tag = "5")]
    pub exposed_groups: u64,
    /// Groups that would have more missing members than parity blocks, and are not lost already.
    #[prost(uint64, tag = "6")]
    pub lost_groups: u64,
    /// The data capacity of those groups.
    #[prost(uint64, tag = "7")]
    pub lost_bytes: u64,
    /// Groups that could not get one block per node again with the remaining nodes.
    #[prost(uint64, tag = "8")]
    pub unplaceable_groups: u64,
    /// Groups with a block that a drain of the devices could not move, because no other device can
    /// take it without lowering the redundancy.
    #[prost(uint64, tag = "9")]
    pub immovable_groups: u64,
}

impl RiskReply {
    /// Sums the replies of several nodes. The sum has the oldest epoch, and each partition once.
    pub fn sum(replies: impl IntoIterator<Item = Self>) -> Self {
        let sum = replies.into_iter().reduce(|a, b| Self {
            epoch: a.epoch.min(b.epoch),
            partitions: [a.partitions, b.partitions].concat(),
            blocks: a.blocks + b.blocks,
            bytes: a.bytes + b.bytes,
            exposed_groups: a.exposed_groups + b.exposed_groups,
            lost_groups: a.lost_groups + b.lost_groups,
            lost_bytes: a.lost_bytes + b.lost_bytes,
            unplaceable_groups: a.unplaceable_groups + b.unplaceable_groups,
            immovable_groups: a.immovable_groups + b.immovable_groups,
        });
        let mut sum = sum.unwrap_or_default();
        sum.partitions.sort_unstable();
        sum.partitions.dedup();
        sum
    }
}

/// The space that a rebuild would need after the loss of the devices in a [`Risk`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RebuildDemand {
    /// The size of the blocks that would be rebuilt.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The part that each device cannot take, because it holds a block of the same group.
    #[prost(btree_map = "uint32, uint64", tag = "2")]
    pub excluded_bytes: BTreeMap<u32, u64>,
}

impl RebuildDemand {
    /// Sums the replies of several shards or nodes.
    pub fn sum(replies: Vec<Self>) -> Self {
        let mut sum = Self::default();
        for one in replies {
            sum.bytes = sum.bytes.saturating_add(one.bytes);
            for (device, bytes) in one.excluded_bytes {
                let total = sum.excluded_bytes.entry(device).or_default();
                *total = total.saturating_add(bytes);
            }
        }
        sum
    }
}

/// Reports a corrupt block to its home, which logs it and has it repaired. The reply is `Done`. A
/// report about a device that is not the block's member is ignored.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReportCorrupt {
    /// The group.
    #[prost(message, required, tag = "1")]
    pub pg: PPgId,
    /// Index of the block in the group.
    #[prost(uint32, tag = "2")]
    pub index: u32,
    /// The device that should hold the block.
    #[prost(uint32, tag = "3")]
    pub device: u32,
    /// The block matches its checksums, but is not the parity of the data blocks: its writer
    /// computed it wrongly. Otherwise the block fails its checksums, is unreadable or is absent.
    #[prost(bool, tag = "4")]
    pub wrong_parity: bool,
}

/// Tells a device to obtain one block of a group and to store it. The request is idempotent.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RebuildBlock {
    /// The encoded [`crate::PgDescriptor`] of the group.
    #[prost(bytes = "vec", tag = "1")]
    pub descriptor: Vec<u8>,
    /// Index of the block in the group.
    #[prost(uint32, tag = "2")]
    pub index: u32,
    /// Bitmap of the members that are known to be corrupt. They are read last.
    #[prost(uint32, tag = "3")]
    pub corrupt: u32,
    /// The block is wrong parity. It is computed from the data blocks, and gets a new checksum.
    #[prost(bool, tag = "4")]
    pub wrong_parity: bool,
    /// For rebalancing: the device refuses the block if it would then hold more than this.
    #[prost(uint64, optional, tag = "5")]
    pub used_bytes_max: Option<u64>,
}

/// The outcome of a [`RebuildBlock`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RebuildBlockReply {
    /// The member checksum of the block, which is durable. It is absent if too few members were
    /// readable.
    #[prost(fixed32, optional, tag = "1")]
    pub crc: Option<u32>,
    /// Bitmap of the members that were found to be corrupt, or to lack their block.
    #[prost(uint32, tag = "2")]
    pub corrupt: u32,
    /// Clients are using the device's node.
    #[prost(bool, tag = "3")]
    pub busy: bool,
}

/// Tells a device to ask home about these blocks, and to free those that home does not name. The
/// reply is `Done` if home has decided on all of them.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RecheckBlocks {
    /// The blocks.
    #[prost(message, repeated, tag = "1")]
    pub blocks: Vec<BlockName>,
}
