//! Appends. The body of an `Append` request is a [`Commit`](crate::Commit) with one fragment, whose
//! offset is the end of the file as the client knows it.

use prost::Message;

use super::PFid;

/// The most bytes in one `Append`. Every geometry's parity group holds them, and they span at most
/// two regions.
pub const APPEND_BYTES_MAX: usize = 1 << 20;

/// Asks a region's primary where the file's whole appends end. Sent by the file's partition.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RegionEnd {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// Any offset in the region.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// Bytes to reserve at the end of the file for a client that sends no `Append`, or 0.
    #[prost(uint64, tag = "3")]
    pub reserve: u64,
}

/// The result of an append or a reservation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum AppendOutcome {
    /// The request has no effect, now or later. Repeat it at the reply's end, with a new group.
    Declined = 0,
    /// The data is durable, or the range is reserved.
    Done = 1,
    /// The group's id has expired, and the server cannot tell if an earlier attempt succeeded.
    Expired = 2,
}

/// The reply to `Append` and `RegionEnd`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct AppendReply {
    /// An [`AppendOutcome`].
    #[prost(enumeration = "AppendOutcome", tag = "1")]
    pub outcome: i32,
    /// The truncate epoch of the other fields.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The size in the file's record, in bytes.
    #[prost(uint64, tag = "3")]
    pub size: u64,
    /// The end of the committed data, to which the size may be raised. A reserved range starts here.
    #[prost(uint64, tag = "4")]
    pub end: u64,
    /// The maximum file size in bytes.
    #[prost(uint64, tag = "5")]
    pub size_max: u64,
}
