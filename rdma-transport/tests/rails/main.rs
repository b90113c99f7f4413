//! The RDMA protocol and rail failover, on the simulated network.

#[path = "../common/mod.rs"]
mod common;
mod failover;
mod fixture;
mod rdma;
