//! The deterministic simulator: runs whole clusters from one seed, injects faults, and checks every
//! result against a model.
//!
//! A run (`run`) builds a simulated `world` for a scenario, starts the client `workload` and a
//! nemesis that injects faults, and ends with the final checks and a directed fault test. `scale`
//! uses the same world to count how the work grows with ranks and servers. The crate's README.md
//! has a map of the files.

pub mod check;
pub mod mutants;
mod nemesis;
pub mod scenario;

pub mod bfs;
pub mod report;
pub mod run;
pub mod runner;
pub mod scale;
pub mod workload;
pub mod world;
