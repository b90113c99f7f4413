//! Simulated groups of voters under random faults, directed faults and corrupt input.
#![expect(clippy::unwrap_used, reason = "tests")]

mod cost;
mod damage;
mod directed;
mod storms;
mod world;
