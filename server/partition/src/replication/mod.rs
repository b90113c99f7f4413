//! Primary-backup replication of a partition's log: commit, takeover after a failure, and
//! backfill of new replicas. docs/internals/replication.md is the specification.

pub(crate) mod assignment;
pub(crate) mod backfill;
pub(crate) mod backup;
pub mod engine;
mod freeze;
mod hold;
pub mod journal;
pub(crate) mod primary;
pub(crate) mod replicator;
pub mod role;
pub(crate) mod senders;
pub(crate) mod serve_replica;
pub(crate) mod tail;
pub(crate) mod takeover;
#[cfg(test)]
mod tests;
