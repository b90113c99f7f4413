//! Directed tests of simulated servers, clients and file systems.

mod bfs_conformance;
mod capacity;
mod cluster_invariants;
mod file_invariants;
mod lent_memory;
mod node_invariants;
mod scale;
