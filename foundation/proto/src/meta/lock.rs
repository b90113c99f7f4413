//! Advisory locks. Their requests go to the partition that holds the file's record.

use prost::Message;

use super::PCapability;

/// The largest number of separate ranges that one owner may lock in one file.
pub const LOCK_RANGES_MAX: usize = 4096;

/// A locked range.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LockRange {
    /// The first offset.
    #[prost(uint64, tag = "1")]
    pub start: u64,
    /// The offset after the last byte. `u64::MAX` extends the lock beyond any end of the file.
    #[prost(uint64, tag = "2")]
    pub end: u64,
    /// True for a write lock.
    #[prost(bool, tag = "3")]
    pub exclusive: bool,
}

/// The owner of locks within a session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct LockOwnerId {
    /// A number that the client chooses.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// True for locks of flock(2). They never conflict with those of fcntl(2).
    #[prost(bool, tag = "2")]
    pub is_flock: bool,
}

/// Replaces all locks of one owner in one file. A lock, an unlock, a renewal and a reclaim are
/// therefore the same idempotent request.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetLocks {
    /// Any capability for the file.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// The owner.
    #[prost(message, required, tag = "2")]
    pub owner: LockOwnerId,
    /// The owner's process id, for diagnostics.
    #[prost(uint32, tag = "3")]
    pub pid: u32,
    /// Increases with every attempt, so that a delayed request cannot undo a later one.
    #[prost(uint64, tag = "4")]
    pub version: u64,
    /// The ranges: sorted, not empty and not overlapping.
    #[prost(message, repeated, tag = "5")]
    pub ranges: Vec<LockRange>,
    /// True if the owner was granted locks before, and still relies on them.
    #[prost(bool, tag = "6")]
    pub holds: bool,
    /// True if `ranges` has more than the owner was granted before.
    #[prost(bool, tag = "7")]
    pub acquires: bool,
    /// The session in which the owner was granted its locks, if that has since been replaced. They
    /// pass to the new one unless another owner has taken them. Otherwise 0.
    #[prost(fixed64, tag = "8")]
    pub former_session: u64,
    /// True if that session has not expired, but was [revoked](crate::Failure::revoked).
    #[prost(bool, tag = "9")]
    pub was_revoked: bool,
}

/// Asks whether a lock could be granted, and changes nothing.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TestLock {
    /// Any capability for the file.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// The owner. Its own locks do not conflict.
    #[prost(message, required, tag = "2")]
    pub owner: LockOwnerId,
    /// The lock.
    #[prost(message, required, tag = "3")]
    pub range: LockRange,
    /// How long the server may wait for a conflict to end, in milliseconds.
    #[prost(uint32, tag = "4")]
    pub wait_ms: u32,
}

/// The result of a lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum LockOutcome {
    /// The locks were set, or the test found no conflict.
    Granted = 0,
    /// Another owner has a conflicting lock. Nothing was changed.
    Conflict = 1,
    /// Other clients may still reclaim their locks after a failover. Retry later.
    Grace = 2,
    /// The owner's earlier locks have expired, so another owner may have had them since.
    Lost = 3,
}

/// The reply to [`SetLocks`] and [`TestLock`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LockReply {
    /// The result.
    #[prost(enumeration = "LockOutcome", tag = "1")]
    pub outcome: i32,
    /// One of the conflicting locks.
    #[prost(message, optional, tag = "2")]
    pub conflict: Option<LockRange>,
    /// The process id of that lock's owner, on its own host.
    #[prost(uint32, tag = "3")]
    pub pid: u32,
    /// True if that owner is in the caller's session.
    #[prost(bool, tag = "4")]
    pub is_local: bool,
}
