//! Where the cluster needs room, and where pinned files take it.

use std::collections::BTreeMap;

use prost::Message;

use crate::engine::Usage;

/// Follows the [`Usage`] in the body of a `UsageReport` and of its reply. The two messages use
/// different tags, so each decoder skips the other's fields.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UsageDetail {
    /// In a report: how full the node is.
    #[prost(message, optional, tag = "32")]
    pub levels: Option<Levels>,
    /// In a reply: the cluster's needs. In a report: the node's data that may help with each.
    #[prost(message, repeated, tag = "33")]
    pub needs: Vec<Need>,
    /// In a reply: `needs` is valid. Otherwise any data counts as making room.
    #[prost(bool, tag = "34")]
    pub has_needs: bool,
}

/// How full each store of a node is. Shares are in parts per million.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Levels {
    /// The devices with less free space than a purge aims for.
    #[prost(uint32, repeated, tag = "1")]
    pub low_devices: Vec<u32>,
    /// The used share of the space for partition replicas.
    #[prost(uint64, tag = "2")]
    pub partitions_ppm: u64,
    /// The used share of the space for block tables.
    #[prost(uint64, tag = "3")]
    pub block_tables_ppm: u64,
}

/// A kind of space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Store {
    /// All kinds, on all nodes.
    Any = 0,
    /// Data devices.
    Devices = 1,
    /// The memory and log space of partition replicas.
    Partitions = 2,
    /// The memory and log space of block tables.
    BlockTables = 3,
}

/// Identifies a need from one report to the next.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NeedId {
    /// The kind of space.
    #[prost(enumeration = "Store", tag = "1")]
    pub store: i32,
    /// The need is for less dirty data, instead of more free space.
    #[prost(bool, tag = "2")]
    pub is_dirty: bool,
    /// For free space on devices: the slice, as the map names it.
    #[prost(string, tag = "3")]
    pub slice: String,
}

/// A place that is near a threshold of automatic sync or purge.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Need {
    /// Its identity.
    #[prost(message, required, tag = "1")]
    pub id: NeedId,
    /// Data helps if it has a block on one of these devices.
    #[prost(uint32, repeated, tag = "2")]
    pub devices: Vec<u32>,
    /// For [`Store::Partitions`]: data helps if its partition has a replica on one of these nodes.
    #[prost(uint32, repeated, tag = "3")]
    pub nodes: Vec<u32>,
    /// How full the place is, and the data that may help.
    #[prost(message, required, tag = "4")]
    pub usage: Usage,
}

/// The reply to `PinnedSpace`: the pinned files whose records a node serves.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct PinnedSpace {
    /// Their device space with parity, by slice. Empty in a cluster without named slices.
    #[prost(btree_map = "string, uint64", tag = "1")]
    pub bytes: BTreeMap<String, u64>,
}

impl PinnedSpace {
    /// The sum of several replies.
    pub fn sum(parts: Vec<Self>) -> Self {
        let mut sum = Self::default();
        parts.into_iter().for_each(|part| sum.include(part.bytes));
        sum
    }

    /// Adds the space of other files.
    pub fn include(&mut self, other: BTreeMap<String, u64>) {
        for (slice, bytes) in other {
            let sum = self.bytes.entry(slice).or_default();
            *sum = sum.saturating_add(bytes);
        }
    }
}
