//! The buffered bytes of Unix groups, and the enforcement of their quotas.

use std::collections::BTreeMap;

use prost::Message;

use crate::usage::{UsageQuery, UsageRow, merge_rows};

/// The body of `GroupUsage`. Without orders, it asks for the usage of a node's regions.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GroupUsageRequest {
    /// What to sync and purge. Only a server may send orders, and their reply is empty.
    #[prost(message, repeated, tag = "1")]
    pub orders: Vec<QuotaOrder>,
    /// Asks for [`GroupUsageReply::rows`], which only administrators and servers may.
    #[prost(message, optional, tag = "2")]
    pub query: Option<UsageQuery>,
}

/// An order to sync and purge a group's oldest data.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct QuotaOrder {
    /// The group.
    #[prost(uint32, tag = "1")]
    pub gid: u32,
    /// An index into [`GroupUsage::evictable_bytes`]. All older classes are evicted.
    #[prost(uint32, tag = "2")]
    pub age_class: u32,
    /// The share of that class to evict, in parts per million.
    #[prost(uint64, tag = "3")]
    pub share_ppm: u64,
}

/// The usage of some regions, by the group of their files.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GroupUsageReply {
    /// The groups that the caller may see, sorted.
    #[prost(message, repeated, tag = "1")]
    pub groups: Vec<GroupUsage>,
    /// The count is still running, so the figures are outdated or missing.
    #[prost(bool, tag = "2")]
    pub is_counting: bool,
    /// Bytes of files whose group the backing file system did not report.
    #[prost(uint64, tag = "3")]
    pub unattributed_bytes: u64,
    /// The number of partitions that were counted.
    #[prost(uint32, tag = "4")]
    pub partitions: u32,
    /// The caller is no administrator, and may see only these groups.
    #[prost(uint32, repeated, tag = "5")]
    pub visible: Vec<u32>,
    /// The answer to [`GroupUsageRequest::query`].
    #[prost(message, repeated, tag = "6")]
    pub rows: Vec<UsageRow>,
    /// The number of partitions whose servers know such queries.
    #[prost(uint32, tag = "7")]
    pub queried_partitions: u32,
}

/// The usage of one group.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GroupUsage {
    /// The group.
    #[prost(uint32, tag = "1")]
    pub gid: u32,
    /// Bytes that are dirty or being synced.
    #[prost(uint64, tag = "2")]
    pub dirty_bytes: u64,
    /// Clean bytes that no purge has released.
    #[prost(uint64, tag = "3")]
    pub clean_bytes: u64,
    /// The bytes that can be synced and purged, if the group has a quota. Entry `i` holds the
    /// regions whose last write is between `2^i - 1` and `2^(i+1) - 2` ticks old.
    #[prost(uint64, repeated, tag = "4")]
    pub evictable_bytes: Vec<u64>,
    /// The figures do not show the result of the last order yet.
    #[prost(bool, tag = "5")]
    pub is_evicting: bool,
}

impl GroupUsage {
    /// The bytes that count against a quota.
    pub const fn bytes(&self) -> u64 {
        self.dirty_bytes.saturating_add(self.clean_bytes)
    }

    /// Adds evictable bytes to an age class.
    pub fn add_evictable(&mut self, age_class: usize, bytes: u64) {
        let classes = &mut self.evictable_bytes;
        classes.resize(classes.len().max(age_class + 1), 0);
        classes[age_class] = classes[age_class].saturating_add(bytes);
    }
}

impl GroupUsageReply {
    /// The sum of the replies of several shards or nodes.
    pub fn sum(replies: Vec<Self>) -> Self {
        let (mut sum, mut groups) = (Self::default(), BTreeMap::new());
        for reply in replies {
            sum.is_counting |= reply.is_counting;
            sum.unattributed_bytes =
                sum.unattributed_bytes.saturating_add(reply.unattributed_bytes);
            sum.partitions = sum.partitions.saturating_add(reply.partitions);
            sum.visible.extend(reply.visible);
            sum.rows.extend(reply.rows);
            sum.queried_partitions =
                sum.queried_partitions.saturating_add(reply.queried_partitions);
            for one in reply.groups {
                let empty = || GroupUsage { gid: one.gid, ..GroupUsage::default() };
                let all = groups.entry(one.gid).or_insert_with(empty);
                all.dirty_bytes = all.dirty_bytes.saturating_add(one.dirty_bytes);
                all.clean_bytes = all.clean_bytes.saturating_add(one.clean_bytes);
                all.is_evicting |= one.is_evicting;
                for (class, bytes) in one.evictable_bytes.into_iter().enumerate() {
                    all.add_evictable(class, bytes);
                }
            }
        }
        sum.visible.sort_unstable();
        sum.visible.dedup();
        sum.rows = merge_rows(sum.rows);
        Self { groups: groups.into_values().collect(), ..sum }
    }
}
