//! How far a workload fills a server, and what limits it.

use bb_blockstore::{BlockStoreConfig, TableCost};
use serde::Serialize;

use super::{Model, Workload, whole};

/// A warning is due if large files fill less of the devices.
const FILL_MIN: f64 = 0.9;
/// A server with smaller devices is for trials, where idle cores do not matter.
const TRIAL_DEVICE_BYTES: u64 = 16 << 30;
/// The resident memory for each byte that a budget counts. `./x capacity` measures 0.9 to 1.1.
const RESIDENT_PER_COUNTED: f64 = 1.1;
/// The counted memory that one reactor rebuilds from the log in a second. `./x capacity` measures
/// 113 MB for a shared file, and about 200 MB for large files.
const REPLAY_BYTES_PER_SECOND: f64 = 110e6;
/// The assumed read rate of the log device.
const LOG_BYTES_PER_SECOND: f64 = 3e9;
/// A replay reads up to this many times the size of the snapshots.
const READ_PER_SNAPSHOT: f64 = 3.0;

/// The resource that runs out first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    /// The data devices.
    Devices,
    /// The budget of the partitions.
    MetadataMemory,
    /// The budget of the block tables.
    BlockTableMemory,
    /// The room for checkpoints in the commit log.
    Log,
    /// The size of a partition.
    Partitions,
}

impl Limit {
    /// The name for people.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Devices => "devices",
            Self::MetadataMemory => "metadata memory",
            Self::BlockTableMemory => "block table memory",
            Self::Log => "commit log",
            Self::Partitions => "partitions",
        }
    }
}

/// A server that one workload has filled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Estimate {
    /// The workload.
    pub workload: Workload,
    /// The server's share of the file data, without parity.
    pub usable_bytes: u64,
    /// The used part of the devices.
    pub fill_percent: u64,
    /// What ran out.
    pub limit: Limit,
    /// The memory of the process, with its buffers.
    pub memory_bytes: u64,
    /// The time to replay the log.
    pub restart_seconds: u64,
}

impl Model {
    /// The replicas of the cluster's fullest shard over the mean. Writes fail when that shard's
    /// budget is used up. The planner balances nodes, but a hash divides a node's replicas among its
    /// shards, so this is a bound on the maximum of binomial variables.
    pub fn imbalance(&self) -> f64 {
        let (shards, on_node) = (f64::from(self.shards), f64::from(self.replicas_per_node()));
        let (mean, all) = (on_node / shards, self.cluster_shards() as f64);
        let fullest = if self.nodes == self.replicas() {
            mean.ceil()
        } else {
            mean + (2.0 * all.ln() * mean * (1.0 - 1.0 / shards)).sqrt() + all.ln() / 3.0
        };
        fullest.min(on_node) * all / f64::from(self.partitions * self.replicas())
    }

    /// The share of a node's blocks that its fullest shard has.
    fn block_share(&self) -> f64 {
        f64::from(self.devices.div_ceil(self.shards)) / f64::from(self.devices.max(1))
    }

    /// The share of the devices that `workload` can fill.
    pub(super) fn fill(&self, workload: Workload) -> (f64, Limit) {
        let (cost, budgets) = (self.cost(workload), self.budgets());
        let groups = self.device_bytes.max(1) as f64 / cost.devices;
        let metadata = cost.metadata * self.imbalance();
        let logged = metadata + cost.block_snapshots * self.block_share() * f64::from(self.shards);
        let empty = TableCost::of_device(self.device_bytes).memory_bytes;
        let entries = budgets.block_table_bytes.saturating_sub(empty);
        let reserve = f64::from(BlockStoreConfig::default().reserve_permille) / 1000.0;
        [
            (budgets.metadata_bytes, metadata, budgets.metadata_limit),
            (entries, cost.block_tables, Limit::BlockTableMemory),
            (self.log_bytes / 4, logged, Limit::Log),
        ]
        .into_iter()
        .map(|(bytes, each, limit)| (bytes as f64 / each / groups, limit))
        .fold((1.0 - reserve, Limit::Devices), |a, b| if b.0 < a.0 { b } else { a })
    }

    /// The server when `workload` has filled it, if `cores` run its shards.
    pub fn estimate(&self, workload: Workload, cores: u32) -> Estimate {
        let (cost, (fill, limit)) = (self.cost(workload), self.fill(workload));
        let groups = self.device_bytes as f64 * fill / cost.devices;
        let empty = TableCost::of_device(self.device_bytes).memory_bytes as f64;
        let (metadata, blocks) = (groups * cost.metadata, empty + groups * cost.block_tables);
        let fullest =
            metadata * self.imbalance() / f64::from(self.shards) + blocks * self.block_share();
        let on_reactor = fullest * f64::from(self.shards.div_ceil(cores.max(1)));
        let applying = on_reactor.min(metadata + blocks) / REPLAY_BYTES_PER_SECOND;
        let snapshots = metadata + groups * cost.block_snapshots;
        let reading = snapshots * READ_PER_SNAPSHOT / LOG_BYTES_PER_SECOND;
        let resident = whole((metadata + blocks) * RESIDENT_PER_COUNTED);
        Estimate {
            workload,
            usable_bytes: whole(groups * cost.data),
            fill_percent: whole((fill * 100.0).round()),
            limit,
            memory_bytes: self.memory.buffer_bytes.saturating_add(resident),
            restart_seconds: whole(applying.max(reading).ceil()),
        }
    }

    /// The key and the text of a warning for each resource that runs out too early.
    pub fn warnings(&self) -> Vec<(&'static str, String)> {
        let all = [self.capacity_warning(), self.partition_warning(), self.memory_warning()];
        all.into_iter().flatten().collect()
    }

    fn capacity_warning(&self) -> Option<(&'static str, String)> {
        let (fill, limit) = self.fill(Workload::LargeFiles);
        let memory = |key, configured: Option<u64>| match configured {
            Some(_) => (key, format!("raise or remove `{key}` in [node]")),
            None => (key, "give the server more memory".to_owned()),
        };
        let (key, remedy) = match limit {
            Limit::Devices => return None,
            Limit::MetadataMemory => memory("metadata_memory", self.memory.metadata_bytes),
            Limit::BlockTableMemory => memory("block_table_memory", self.memory.block_table_bytes),
            Limit::Log => {
                let needed = bb_health::text::bytes(whole(self.log_bytes as f64 / fill));
                ("log", format!("format the server with a log of {needed} or more"))
            }
            Limit::Partitions => ("partitions", self.partition_remedy()),
        };
        let text = format!(
            "the {} will run out when large files fill {:.0} % of the devices; {remedy}",
            limit.label(),
            (fill * 100.0).round()
        );
        (fill < FILL_MIN).then_some((key, text))
    }

    fn partition_warning(&self) -> Option<(&'static str, String)> {
        let (partitions, shards) = (self.partitions, self.cluster_shards());
        let text = format!(
            "{} servers have {shards} shards, but only {partitions} can be the primary of a \
             partition, so the other cores serve no metadata; {}",
            self.nodes,
            self.partition_remedy()
        );
        let is_trial = self.device_bytes < TRIAL_DEVICE_BYTES;
        (u64::from(partitions) < shards && !is_trial).then_some(("partitions", text))
    }

    fn partition_remedy(&self) -> String {
        format!(
            "the number of partitions is fixed when a cluster is created, and {} would suit this one",
            self.default_partitions()
        )
    }

    fn memory_warning(&self) -> Option<(&'static str, String)> {
        let all = Workload::ALL.into_iter().map(|workload| self.estimate(workload, 1));
        let most = all.max_by_key(|estimate| estimate.memory_bytes)?;
        let text = format!(
            "the server needs {} of memory when it is full ({}), but has {}; give it more, or \
             set a smaller `buffers`, `metadata_memory` or `block_table_memory` in [node]",
            bb_health::text::bytes(most.memory_bytes),
            most.workload.label(),
            bb_health::text::bytes(self.memory.total_bytes)
        );
        (most.memory_bytes > self.memory.total_bytes).then_some(("memory", text))
    }
}

/// Formats a capacity in decimal units, as drives are sold.
pub fn capacity_text(bytes: u64) -> String {
    match bytes as f64 {
        bytes if bytes < 1e9 => format!("{:.0} MB", bytes / 1e6),
        bytes if bytes < 1e12 => format!("{:.1} GB", bytes / 1e9),
        bytes => format!("{:.1} TB", bytes / 1e12),
    }
}
