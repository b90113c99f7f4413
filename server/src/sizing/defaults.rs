//! The default memory budgets, log size, partition count, chunk size and region size.

use bb_blockstore::TableCost;
use bb_pgio::ChunkSize;

use super::{GIB, Limit, MemorySettings, Model, Workload, whole};

/// Checkpoints may take a quarter of a ring. A third of that is left for block tables, for replicas
/// taken over from failed nodes, and for backups, whose primaries cannot see this log's usage.
const LOG_BYTES_PER_METADATA_BYTE: u64 = 6;
/// No default budget is smaller, however little memory the machine has.
const BUDGET_BYTES_MIN: u64 = GIB;
/// A partition's snapshot is a second copy in memory, and its writers wait while it is taken. The
/// default budget keeps the mean partition below this size.
const PARTITION_BYTES_MAX: u64 = GIB;
/// About [`Model::imbalance`] with the default number of partitions.
const IMBALANCE_TYPICAL: f64 = 1.4;
/// A log device up to this size is used as a whole.
const LOG_BYTES_MIN: u64 = 64 * GIB;
const PARTITIONS_MIN: u32 = 64;
/// Each client holds the map, which takes 13 bytes per partition.
const PARTITIONS_MAX: u32 = 16_384;
/// With fewer, the fullest shard has far more than the mean.
const PRIMARIES_PER_SHARD: u64 = 32;
/// Small devices fill long before any budget, so they need no even spread.
const DEVICE_BYTES_PER_PARTITION_MIN: u64 = 16 * GIB;
/// The large files on this much of the devices make a partition of about 40 MiB.
const DEVICE_BYTES_PER_PARTITION_MAX: u64 = 256 * GIB;
/// A group of a 1,000-rank file has two stubs with such regions, so larger ones save little.
const REGION_BYTES_MAX: u64 = GIB;
/// Sync and purge work by region, so a region must be a small part of a server.
const REGIONS_PER_NODE_MIN: u64 = 1024;
const SHARED_FILL_WANTED: f64 = 0.5;

/// The memory budgets of a node. See invariant 16 (metadata budget).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budgets {
    /// For the partitions. Each shard gets an equal part.
    pub metadata_bytes: u64,
    /// What keeps `metadata_bytes` from being larger.
    pub metadata_limit: Limit,
    /// For the block tables. Each device gets a part in proportion to its size.
    pub block_table_bytes: u64,
}

impl MemorySettings {
    /// The memory for both budgets. A quarter is left for the allocator's overhead, snapshots,
    /// connections, the kernel and the client of the backing file system.
    pub(super) const fn table_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.buffer_bytes) / 4 * 3
    }

    /// How much of a log device the rings take at most. They cannot grow, so they allow for twice
    /// the memory.
    pub fn default_log_bytes(&self) -> u64 {
        let metadata = self.table_bytes().max(self.metadata_bytes.unwrap_or(0));
        metadata.saturating_mul(2 * LOG_BYTES_PER_METADATA_BYTE).max(LOG_BYTES_MIN)
    }
}

impl Model {
    /// Divides the memory. Each default takes what the other budget leaves.
    pub fn budgets(&self) -> Budgets {
        let (memory, available) = (self.memory, self.memory.table_bytes());
        let blocks = memory.block_table_bytes.unwrap_or_else(|| self.block_table_share());
        let rest = available.saturating_sub(blocks).max(BUDGET_BYTES_MIN);
        let by_partitions = u64::from(self.replicas_per_node()) * PARTITION_BYTES_MAX;
        let wanted = match memory.metadata_bytes {
            Some(bytes) => (bytes, Limit::MetadataMemory),
            None => (rest, Limit::MetadataMemory).min((by_partitions, Limit::Partitions)),
        };
        let (metadata_bytes, metadata_limit) =
            wanted.min((self.log_bytes / LOG_BYTES_PER_METADATA_BYTE, Limit::Log));
        let rest = available.saturating_sub(metadata_bytes).max(blocks);
        let block_table_bytes = memory.block_table_bytes.unwrap_or(rest);
        Budgets { metadata_bytes, metadata_limit, block_table_bytes }
    }

    /// If memory is short, large files exhaust both budgets together. Otherwise the partitions get
    /// up to two thirds, because all other workloads need more of those.
    fn block_table_share(&self) -> u64 {
        let empty = TableCost::of_device(self.device_bytes).memory_bytes;
        let available = self.memory.table_bytes().saturating_sub(empty) as f64;
        let cost = self.cost(Workload::LargeFiles);
        let share = cost.block_tables / (cost.block_tables + cost.metadata * IMBALANCE_TYPICAL);
        let when_full = self.device_bytes as f64 / cost.devices * cost.block_tables;
        // A purge starts when four fifths of a budget are used.
        let ample = (when_full * 1.25).max(available / 3.0);
        empty + whole(ample.min(available * share)).max(BUDGET_BYTES_MIN)
    }

    /// The number of partitions for a new cluster of such servers, a power of two.
    pub fn default_partitions(&self) -> u32 {
        let (shards, bytes) =
            (self.cluster_shards(), self.device_bytes.saturating_mul(self.nodes.into()));
        let even = (shards * PRIMARIES_PER_SHARD).min(bytes / DEVICE_BYTES_PER_PARTITION_MIN);
        let wanted = even.max(bytes / DEVICE_BYTES_PER_PARTITION_MAX).max(shards);
        let wanted = u32::try_from(wanted).unwrap_or(u32::MAX);
        wanted.clamp(PARTITIONS_MIN, PARTITIONS_MAX).next_power_of_two()
    }

    /// Doubles the region size until a shared file can fill half of the devices. A larger region
    /// saves the memory of stubs, but spreads a file's metadata and its sync over fewer servers.
    pub fn default_region_bytes(&self) -> u64 {
        let most = REGION_BYTES_MAX.min(self.device_bytes / REGIONS_PER_NODE_MIN);
        let mut model = *self;
        while model.region_bytes * 2 <= most
            && model.fill(Workload::SharedFile).0 < SHARED_FILL_WANTED
        {
            model.region_bytes *= 2;
        }
        model.region_bytes
    }

    /// The smallest chunk size with which large files fill the devices, or as much of them as with
    /// the largest. A larger chunk saves memory, but a small read may fetch all of it.
    pub fn default_chunk(&self) -> ChunkSize {
        let fill = |chunk| Self { chunk, ..*self }.fill(Workload::LargeFiles).0;
        let best = ChunkSize::ALL.into_iter().map(fill).fold(0.0, f64::max);
        ChunkSize::ALL.into_iter().find(|chunk| fill(*chunk) >= best * 0.99).unwrap_or_default()
    }
}
