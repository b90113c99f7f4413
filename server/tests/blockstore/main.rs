//! Tests of the block store's guarantees on simulated disks, with crashes and power cuts.
#![expect(clippy::unwrap_used, reason = "tests")]

mod corruption;
mod crash_model;
#[cfg(feature = "mutants")]
mod mutants;
mod opening;
mod orphans;
mod requests;
mod world;
