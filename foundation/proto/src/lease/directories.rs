//! Leases on directories outside trees. See invariant 32 (directory leases) and decision 53.
//!
//! A *holder* is a mount. It may reuse the result of a lookup while it has leases on both the
//! directory that it has found and that directory's parent. No message ends a lease early: a change
//! *holds* the directory, which stops new leases, and waits until the existing ones have expired.
//! The primary of a directory's FID keeps both in memory.

use std::time::Duration;

use prost::Message;

use crate::meta::PFid;

/// The longest time for which a holder can delay a change.
pub const LEASE: Duration = Duration::from_millis(100);
/// A holder uses a lease for this long from the sending of its request. The rest of [`LEASE`] allows
/// for clock drift.
pub const USABLE_LEASE: Duration = Duration::from_millis(95);
/// A hold ends after this time, in case its server has died.
pub const HOLD: Duration = Duration::from_secs(1);
/// A server relies on a hold for this long from the sending of its request.
pub const USABLE_HOLD: Duration = Duration::from_millis(950);

/// `DirectoryLease`: the server of a holder's session asks for a lease.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DirectoryLease {
    /// The directory.
    #[prost(message, required, tag = "1")]
    pub directory: PFid,
    /// The holder's id, which is not 0.
    #[prost(fixed64, tag = "2")]
    pub holder: u64,
}

/// The reply to a [`DirectoryLease`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DirectoryLeaseReply {
    /// False while the directory is changing.
    #[prost(bool, tag = "1")]
    pub is_granted: bool,
}

/// `DirectoryHold`: stops new leases. The reply comes when the existing ones have expired.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DirectoryHold {
    /// The directory whose attributes or subdirectories change.
    #[prost(message, required, tag = "1")]
    pub directory: PFid,
    /// A random id of the change.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    /// The holder that makes the change, or 0. Its own lease is not awaited.
    #[prost(fixed64, tag = "3")]
    pub holder: u64,
    /// The change has ended, and so does its hold.
    #[prost(bool, tag = "4")]
    pub ends: bool,
}
