//! The messages that keep pinned data within its limits. See decision 79.

use std::collections::BTreeMap;

use prost::Message;

use crate::PartitionId;

/// The partition whose primary sums the pins of all shards.
pub const LEDGER_PARTITION: PartitionId = PartitionId(0);

/// The start of the detail with which a request beyond the limits is refused.
pub const LIMIT_DETAIL: &str = "it does not fit: ";

/// The pinned files of one user.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Pins {
    /// The sum of their sizes. A pin needs that room, because the data can be loaded later.
    #[prost(uint64, tag = "1")]
    pub charged_bytes: u64,
    /// Their data in the buffer.
    #[prost(uint64, tag = "2")]
    pub buffered_bytes: u64,
}

/// The body of `Kind::Pins`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PinReport {
    /// The sender's node, or 0 if the request only asks for the room.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The sender's shard.
    #[prost(uint32, tag = "2")]
    pub shard: u32,
    /// All pins of that shard, by the owners of their files.
    #[prost(btree_map = "uint32, message", tag = "3")]
    pub users: BTreeMap<u32, Pins>,
    /// The user whose room the reply gives.
    #[prost(uint32, optional, tag = "4")]
    pub uid: Option<u32>,
    /// The size of a new pin of that user. The request fails with `ENOSPC` unless it fits.
    #[prost(uint64, tag = "5")]
    pub new_bytes: u64,
}

/// The reply to [`PinReport`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PinReply {
    /// The room that the pins of all users take.
    #[prost(uint64, tag = "1")]
    pub all_bytes: u64,
    /// The part of the user in the request.
    #[prost(uint64, tag = "2")]
    pub user_bytes: u64,
    /// The shard's part of the buffered data beyond the limits, by user.
    #[prost(btree_map = "uint32, uint64", tag = "3")]
    pub excess_bytes: BTreeMap<u32, u64>,
}

/// The body of `Kind::ReleasePins`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReleasePins {
    /// The owner of the files.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
}

/// The reply to [`ReleasePins`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Released {
    /// The number of files that were unpinned.
    #[prost(uint64, tag = "1")]
    pub files: u64,
    /// The sum of their sizes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// The number of partitions that have no further pins of the user.
    #[prost(uint32, tag = "3")]
    pub finished_partitions: u32,
}

impl Released {
    /// Merges the replies of shards or nodes.
    pub fn sum(replies: Vec<Self>) -> Self {
        replies.into_iter().fold(Self::default(), |sum, one| Self {
            files: sum.files.saturating_add(one.files),
            bytes: sum.bytes.saturating_add(one.bytes),
            finished_partitions: sum.finished_partitions.saturating_add(one.finished_partitions),
        })
    }
}
