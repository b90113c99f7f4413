//! The simulator: simulated platform parts, whole-cluster runs, and the model that judges them.
//!
//! | file | what |
//! |---|---|
//! | `family` | which faults happen in a run |
//! | `world` | disks, network, backing file system, and processes that come and go |
//! | `workload` | what clients do, and the judgement of each answer |
//! | `chaos` | what goes wrong meanwhile with one node |
//! | `storm` | what goes wrong with several |
//! | `rails` | rail failures, which must not take a node down |
//! | `watch` | what must hold of several at any moment |
//! | `counts` | the state counts add up |
//! | `epilogue`, `lost_state` | what is done to the node, or to the cluster, then |
//! | `finale` | what must hold when all is healed |
//! | `model` | which bytes a read may return |
//! | `run` | one seed from start to verdict |
//! | `scale` | how the work grows with ranks and servers: counts |
//! | `report`, `work` | many seeds on all cores |
//! | `planted`, `find` | the deliberate errors, and the search that must find each |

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
