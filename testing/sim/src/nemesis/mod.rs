//! Fault injectors that run beside the workload.

pub(crate) mod cluster;
pub(crate) mod limits;
pub(crate) mod node;
pub(crate) mod partial;
pub(crate) mod rails;
pub(crate) mod rebuild;
pub(crate) mod site;
