//! Scenarios: the fault profile of a random run, and directed fault sequences that follow it.

mod beyond_parity;
pub mod directed;
pub mod file_systems;
pub mod local_locks;
mod many_devices;
pub mod partition_loss;
pub mod procedures;
pub mod profile;
pub mod rack;
pub mod rebalance;
pub mod rebuild;
pub(crate) mod trees;
pub mod truncate_race;
pub mod write_back;
