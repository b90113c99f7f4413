//! Oracles that check a run: the file model, replica equality, accounting, liveness and the logs.

pub(crate) mod accounting;
pub mod domains;
pub(crate) mod final_state;
pub(crate) mod linearizable;
pub mod liveness;
pub mod logs;
pub mod metadata;
pub mod model;
pub(crate) mod redundancy;
pub(crate) mod replicas;
