//! Messages of `bbadm cluster unmap`.

use prost::Message;

/// Asks for a node's unmap counters. The reply is an [`UnmapReply`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Unmap {
    /// Also starts to unmap the freed space of all devices. Only administrators may set it.
    #[prost(bool, tag = "1")]
    pub start: bool,
    /// With `start`: covers all free space, even if it is believed to be unmapped.
    #[prost(bool, tag = "2")]
    pub all: bool,
}

/// The unmap counters of a node. After `start`, they do not include any of the new work yet.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UnmapReply {
    /// The server's incarnation. A restart resets the counters and ends a requested unmap.
    #[prost(uint64, tag = "1")]
    pub incarnation: u64,
    /// The commit log and the working data devices.
    #[prost(message, repeated, tag = "2")]
    pub devices: Vec<UnmapStatus>,
}

/// The unmap counters of one device, since the server started.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UnmapStatus {
    /// The data device's id, or `None` for the commit log.
    #[prost(uint32, optional, tag = "1")]
    pub device: Option<u32>,
    /// Path or address.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Bytes in the unmap commands that succeeded.
    #[prost(uint64, tag = "3")]
    pub sent_bytes: u64,
    /// The number of those commands.
    #[prost(uint64, tag = "4")]
    pub commands: u64,
    /// The number of unmap commands that failed.
    #[prost(uint64, tag = "5")]
    pub errors: u64,
    /// The error of the last one that failed.
    #[prost(string, tag = "6")]
    pub last_error: String,
    /// Bytes that a requested unmap still has to send.
    #[prost(uint64, tag = "7")]
    pub left_bytes: u64,
    /// The share of the device that has been written since it was last unmapped, rounded down.
    #[prost(uint32, tag = "8")]
    pub modified_percent: u32,
    /// The device is never unmapped, because it is a commit log in a file.
    #[prost(bool, tag = "9")]
    pub skipped: bool,
}
