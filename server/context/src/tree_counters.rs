//! The metrics of cached trees.

use std::sync::atomic::AtomicU64;

/// The figures of all shards of a process.
#[derive(Default)]
pub struct TreeCounters {
    /// Queries that the cache has answered.
    pub hits: AtomicU64,
    /// Queries whose answer was not cached.
    pub misses: AtomicU64,
    /// The memory of the cached answers.
    pub cached_bytes: AtomicU64,
    /// Recalls in the trees that this process owns.
    pub recalls: AtomicU64,
    /// Leases that their holders neither renewed nor returned.
    pub expired_leases: AtomicU64,
}
