//! The implementation of `bbctl` and `bbadm`. Both are ordinary clients of the cluster.

pub mod adhoc;
pub mod admin;
pub mod arguments;
pub mod dispatch;
pub mod documents;
pub mod ime;
pub mod report;
pub mod trace;
pub mod version;

mod connection;
mod copy;
mod copy_file;
mod copy_links;
mod copy_overlap;
mod copy_plan;
mod error;
mod job;
mod lineage;
mod list;
mod local_tree;
mod location;
mod mount_table;
mod namespace;
mod open_file;
mod operations;
mod output;
mod paths;
mod progress;
mod publish;
mod residency;
mod run;
mod session;
mod shortcut;
mod slurm;
mod space;
mod stalls;
mod statistics;
mod transfer;
mod tree;
mod trees;
mod usage;
mod warnings;

/// Exit status after a failed operation.
pub const FAILED: u8 = 1;
/// Exit status after a usage error.
pub const USAGE: u8 = 2;
