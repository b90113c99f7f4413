//! Residency on a simulated node: what may never happen to bytes.

mod fake_bfs;
mod invariants;
mod world;
