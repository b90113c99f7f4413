//! `bench --metadata` and `bench --calls`: names and small files. The method is in
//! docs/reference/performance.md.
//!
//! `rates` times the `workloads` on the `targets`, which include CephFS and MooseFS. `calls` counts
//! the servers' work instead.

mod calls;
mod package;
mod rates;
mod targets;
mod workloads;

pub use calls::run as count_calls;
pub use rates::run as measure_rates;
