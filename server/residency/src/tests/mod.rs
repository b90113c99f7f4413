//! Tests of residency's data safety invariants on a simulated node.

mod fake_bfs;
mod invariants;
mod overwrites;
mod size_limit;
mod small_sync;
mod world;
