//! What one parity group of a workload costs. `server/tests/metadata_bytes.rs` and the block store's
//! tests compare these figures with the real tables.

use bb_blockstore::TableCost;
use bb_erasure::Geometry;
use bb_partition::pg::record_bytes;
use bb_partition::region::table::FRAGMENT_BYTES;
use bb_pgio::PgLayout;
use serde::Serialize;

use super::{Model, whole};

/// The memory of a region without its fragments.
const REGION_BYTES: f64 = 512.0;
/// The memory of a file record with a handle of 32 bytes and a path of 100.
const FILE_BYTES: f64 = 388.0;
const SHARED_RANKS: f64 = 1000.0;
/// The transfer size of the IO500's ior-hard.
const SHARED_RECORD_BYTES: usize = 47_008;
const SMALL_FILE_BYTES: usize = 100_000;

/// A way to fill the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Workload {
    /// Files of many regions, each written sequentially.
    LargeFiles,
    /// One file into which 1,000 ranks write interleaved records of 47,008 bytes.
    SharedFile,
    /// Files of 100 KB.
    SmallFiles,
}

impl Workload {
    /// All workloads.
    pub const ALL: [Self; 3] = [Self::LargeFiles, Self::SharedFile, Self::SmallFiles];

    /// The name for people.
    pub const fn label(self) -> &'static str {
        match self {
            Self::LargeFiles => "large files",
            Self::SharedFile => "1,000-rank shared file",
            Self::SmallFiles => "100 KB files",
        }
    }
}

/// The bytes that one parity group takes in the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GroupCost {
    /// The file data in it.
    pub data: f64,
    /// Its blocks, with parity and padding.
    pub devices: f64,
    /// The memory of its blocks' table entries.
    pub block_tables: f64,
    /// Those entries in a checkpoint.
    pub block_snapshots: f64,
    /// The memory of all replicas of its records, and of its share of regions and files.
    pub metadata: f64,
}

impl Model {
    /// The cost of a typical group of `workload`.
    pub fn cost(&self, workload: Workload) -> GroupCost {
        let (nodes, devices) = (self.nodes as usize, self.devices as usize);
        let narrowed = bb_cluster::layout(self.data, self.parity, nodes, nodes * devices);
        let geometry = Geometry::new(narrowed.map_or(self.data, |found| found.data), self.parity);
        let geometry = geometry.or_else(|_| Geometry::new(1, 0)).expect("1+0 is a geometry");
        let full = PgLayout::full(geometry, 0).data_bytes();
        let (bytes, fragments) = match workload {
            Workload::LargeFiles => (full, 1),
            Workload::SharedFile => (full, full.div_ceil(SHARED_RECORD_BYTES) + 1),
            Workload::SmallFiles => (SMALL_FILE_BYTES, 1),
        };
        let layout = PgLayout::fit(geometry, bytes, self.chunk.log2_for(bytes, fragments));
        let (fragments, regions) = (fragments as f64, bytes as f64 / self.region_bytes as f64);
        let (touched, containers) = match workload {
            Workload::LargeFiles => (regions.max(1.0), regions * REGION_BYTES),
            Workload::SharedFile => {
                (fragments.min(1.0 + SHARED_RANKS * regions), regions * REGION_BYTES)
            }
            Workload::SmallFiles => (1.0, REGION_BYTES + FILE_BYTES),
        };
        // Some of the regions that a group touches hash to the same partition.
        let partitions = f64::from(self.partitions);
        let distinct = partitions * (1.0 - (1.0 - 1.0 / partitions).powf(touched));
        let (members, stubs) = (layout.geometry.total() as u64, whole((distinct - 1.0).round()));
        let records = record_bytes(members, usize::try_from(stubs).ok())
            + stubs * record_bytes(members, None);
        let replica = records as f64 + fragments.max(touched) * FRAGMENT_BYTES as f64 + containers;
        let block = TableCost::of_block(1 << (layout.block_log2 - layout.chunk_log2));
        GroupCost {
            data: bytes as f64,
            devices: (members << layout.block_log2) as f64,
            block_tables: (members * block.memory_bytes) as f64,
            block_snapshots: (members * block.snapshot_bytes) as f64,
            metadata: replica * f64::from(self.replicas()),
        }
    }
}
