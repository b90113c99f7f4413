//! Simulated groups of voters under random faults, directed faults and corrupt input.
#![expect(clippy::unwrap_used, reason = "tests")]

mod corruption;
mod cost;
mod directed;
mod nemesis;
mod world;
