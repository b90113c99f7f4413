//! Tests of the block store's guarantees on simulated disks, with crashes and power cuts.
#![expect(clippy::unwrap_used, reason = "tests")]

mod crash_model;
mod opening;
mod orphans;
#[cfg(feature = "planted")]
mod planted;
mod requests;
mod world;
