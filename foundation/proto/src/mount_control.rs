//! The ioctl through which `ime-ctl` uses a mount's connections, and the attribute in which a mount
//! names its cluster.
//!
//! The argument is a buffer of [`BUFFER_BYTES`]. It holds a [`Request`] before the call and a
//! [`Reply`] after it, each preceded by its length as a varint.

use prost::{Message, Oneof};

use crate::meta::{FileState, PFid};

/// The size of the ioctl's argument.
pub const BUFFER_BYTES: usize = 4096;
/// The ioctl's number: `_IOWR(0xBB, 1, char[4096])`.
pub const IOCTL: u32 = 0xD000_BB01;
/// The longest [`Reply::detail`], which leaves room for the other fields.
const DETAIL_BYTES_MAX: usize = 2048;

/// The extended attribute of every file in a mount that holds an encoded [`MountedCluster`]. The
/// kernel checks no permission in this namespace, so reading it needs no reply from a server.
pub const CLUSTER_XATTR: &str = "system.burstbay.cluster";

/// The cluster behind a mount.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct MountedCluster {
    /// The cluster's UUID.
    #[prost(bytes = "vec", tag = "1")]
    pub uuid: Vec<u8>,
    /// Addresses of its servers, from the mount's settings and from its cluster map.
    #[prost(string, repeated, tag = "2")]
    pub servers: Vec<String>,
    /// The mount point of the backing file system. Empty if it is unknown.
    #[prost(string, tag = "3")]
    pub bfs_mount_point: String,
}

/// A request to the mount.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Request {
    /// Absent if the command comes from a newer version.
    #[prost(oneof = "Command", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub command: Option<Command>,
}

/// The commands. The first two need a regular file, except that a sync of a directory publishes the
/// names of write-back trees. The others need a directory, and a caller who is root or runs the mount.
#[derive(Clone, Copy, PartialEq, Eq, Oneof)]
pub enum Command {
    /// Starts an operation on the whole file.
    #[prost(message, tag = "1")]
    Start(Start),
    /// Returns the file's id. If true, also returns its bytes by state.
    #[prost(bool, tag = "2")]
    Describe(bool),
    /// Drops a file that was deleted directly on the backing file system.
    #[prost(message, tag = "3")]
    PurgeStale(PFid),
    /// Starts to unmap the freed space of all devices.
    #[prost(message, tag = "4")]
    Unmap(()),
    /// Changes the cluster's unmap threshold, in percent. A negative value disables it.
    #[prost(sint32, tag = "5")]
    UnmapThreshold(i32),
    /// Changes the mount's log level.
    #[prost(uint32, tag = "6")]
    ClientLogLevel(u32),
    /// Changes the log level of all servers.
    #[prost(uint32, tag = "7")]
    ServerLogLevel(u32),
}

/// The parameters of [`Command::Start`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Start {
    /// The kind of operation.
    #[prost(enumeration = "crate::meta::Residency", tag = "1")]
    pub residency: i32,
    /// For a prestage: keep the clean data that is already buffered.
    #[prost(bool, tag = "2")]
    pub keep: bool,
    /// Reply only when the operation has ended.
    #[prost(bool, tag = "3")]
    pub wait: bool,
}

/// The mount's reply.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Reply {
    /// The errno of a failure, or 0. The ioctl itself succeeds, so that it can return the detail.
    #[prost(int32, tag = "1")]
    pub errno: i32,
    /// The explanation of a failure. It may be empty.
    #[prost(string, tag = "2")]
    pub detail: String,
    /// The bytes that an operation has processed, if the request waited for it.
    #[prost(uint64, tag = "3")]
    pub bytes_done: u64,
    /// The file's id.
    #[prost(message, optional, tag = "4")]
    pub fid: Option<PFid>,
    /// The file's size, bytes by state, slices, pin and conflict.
    #[prost(message, optional, tag = "5")]
    pub state: Option<FileState>,
}

impl Reply {
    /// A failure. A long `detail` is shortened.
    pub fn failure(errno: i32, detail: &str) -> Self {
        let kept = detail.char_indices().take_while(|(at, _)| *at < DETAIL_BYTES_MAX);
        Self { errno, detail: kept.map(|(_, c)| c).collect(), ..Self::default() }
    }
}

/// Encodes a message for the ioctl's buffer. Returns `None` if it does not fit.
pub fn pack(message: &impl Message) -> Option<[u8; BUFFER_BYTES]> {
    let mut buffer = [0; BUFFER_BYTES];
    message.encode_length_delimited(&mut &mut buffer[..]).ok().map(|()| buffer)
}

/// Decodes the ioctl's buffer. Returns `None` if it is malformed.
pub fn unpack<M: Message + Default>(buffer: &[u8]) -> Option<M> {
    M::decode_length_delimited(buffer).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_with_default_values_survive_the_buffer() {
        for command in [Command::Describe(false), Command::Unmap(()), Command::UnmapThreshold(0)] {
            let request = Request { command: Some(command) };
            assert_eq!(unpack(&pack(&request).unwrap()), Some(request));
        }
        assert_eq!(unpack::<Request>(&[0xff; BUFFER_BYTES]), None);
    }

    #[test]
    fn failure_with_a_long_detail_fits() {
        assert!(pack(&Reply::failure(5, &"\u{20ac}".repeat(BUFFER_BYTES))).is_some());
    }
}
