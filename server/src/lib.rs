//! The Burstbay server as a library: the node that combines the crates below `server/`, and the
//! process that runs it.

pub mod config;
pub mod daemon;
mod keeps;
pub mod log_level;
pub mod log_limit;
mod log_targets;
mod monitoring;
pub mod node;
mod qos;
mod rebalance;
mod rule_path;
pub mod salvage;
pub mod sizing;
mod transfers;
mod trees;

pub use bb_bfs::{self as bfs, fencing, process_id};
pub use bb_blockstore as blockstore;
pub use bb_context::{self as context, auth, lease, observations, shard_id, unmap};
pub use bb_files::{self as files, lost};
pub use bb_membership as membership;
pub use bb_namespace::{self as namespace, write_back};
pub use bb_partition::{self as partition, scrub};
pub use bb_residency as residency;
