//! What a node reports about work that waits until another server process is fenced.

use prost::{Enumeration, Message};

/// Why a process is not fenced yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum FencingObstacle {
    /// It is marked down, and holds its lock on the backing file system.
    LockHeld = 0,
    /// Its lock is free, but has not been shown to be visible on the waiting host.
    LockUntested = 1,
    /// It is an active member, which has given up a role with calls unfinished.
    StillMember = 2,
}

/// The work that waits for one process.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FencingWait {
    /// The node of that process.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Its incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// Why it is not fenced.
    #[prost(enumeration = "FencingObstacle", tag = "3")]
    pub obstacle: i32,
    /// The waiting syncs, prestages, truncates and namespace operations.
    #[prost(uint64, tag = "4")]
    pub operations: u64,
}
