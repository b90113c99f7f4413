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

mod confirm;
mod connection;
mod console;
mod cp;
mod error;
mod help;
mod interrupt;
mod job;
mod keep;
mod list;
mod namespace;
mod operations;
mod output;
mod progress;
mod residency;
mod run;
mod scratch;
mod settings;
mod slurm;
mod space;
mod statistics;
mod transfer;
mod trees;
mod units;
mod usage;
mod warnings;

/// Exit status after a failed operation.
pub const FAILED: u8 = 1;
/// Exit status after a usage error.
pub const USAGE: u8 = 2;
