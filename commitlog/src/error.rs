//! Commit log errors and their classification.

use bb_nvme::DeviceError;

use crate::ids::{ClusterUuid, LogUuid, Lsn, Nonce, StreamId};

/// An error from the commit log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// There is no superblock. The device was never formatted, or the format was interrupted.
    #[error("{device}: not a commit log; check the path, and format only a new node")]
    NotALog {
        /// The device.
        device: String,
    },
    /// Superblocks exist, but none is valid.
    #[error("{device}: all copies of the commit log superblock are corrupt")]
    SuperblockCorrupt {
        /// The device.
        device: String,
    },
    /// The log was written by a newer release.
    #[error(
        "the commit log has format version {found}, but this release supports up to version \
         {supported}; use a newer release"
    )]
    NewerVersion {
        /// Version found.
        found: u32,
        /// Newest supported version.
        supported: u32,
    },
    /// The log's UUID is not the expected one.
    #[error("the commit log has UUID {found}, expected {expected}; check the log device path")]
    WrongLog {
        /// The configured UUID.
        expected: LogUuid,
        /// The UUID on the device.
        found: LogUuid,
    },
    /// The log belongs to another cluster.
    #[error(
        "the commit log belongs to cluster {found}, not to {expected}; check the log device path"
    )]
    WrongCluster {
        /// The configured UUID.
        expected: ClusterUuid,
        /// The UUID on the device.
        found: ClusterUuid,
    },
    /// The log and the data devices were not formatted together.
    #[error(
        "the commit log (nonce {found}) and the data devices (nonce {expected}) were not \
         formatted together; check the device paths"
    )]
    WrongNonce {
        /// The data devices' nonce.
        expected: Nonce,
        /// The log's nonce.
        found: Nonce,
    },
    /// The device is smaller than the log. It may have been truncated or swapped.
    #[error(
        "the log device is too small: it has {capacity_bytes} bytes, but the commit log needs \
         {needed_bytes}"
    )]
    DeviceTooSmall {
        /// Size of the log.
        needed_bytes: u64,
        /// Size of the device.
        capacity_bytes: u64,
    },
    /// The ring size, the group size or a position is invalid.
    #[error("invalid commit log geometry: {0}")]
    Geometry(String),
    /// Durable records are missing or corrupt. The log is incomplete and must not be used to serve
    /// requests.
    #[error("the commit log is corrupt at LSN {lsn}: {detail}")]
    Corrupt {
        /// End of the intact part.
        lsn: Lsn,
        /// The evidence of corruption.
        detail: String,
    },
    /// The device could not read a part of the log that may hold records.
    #[error("cannot read the commit log at LSN {lsn}: {source}")]
    Unreadable {
        /// Position of the failed read.
        lsn: Lsn,
        /// The device error.
        source: DeviceError,
    },
    /// The replay receiver rejected a record or snapshot.
    #[error("commit log replay failed: {0}")]
    Replay(#[from] ReplayError),
    /// The device failed while the log was formatted or opened.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// A write to the log device failed. No further record will be acknowledged, and the process
    /// must stop serving.
    #[error("the commit log has failed: {0}")]
    Failed(String),
    /// The log was closed.
    #[error("the commit log is closed")]
    Closed,
    /// The record is too large.
    #[error("a log record of {bytes} bytes exceeds the limit of {bytes_max} bytes")]
    RecordTooLarge {
        /// Size of the record.
        bytes: usize,
        /// Maximum record size.
        bytes_max: usize,
    },
    /// The reservation does not cover the record. This is a bug in the caller.
    #[error(
        "the log record needs {needed_bytes} bytes, but its reservation has only {left_bytes} \
         left"
    )]
    Unreserved {
        /// Worst-case ring space for the record.
        needed_bytes: u64,
        /// Space left in the reservation.
        left_bytes: u64,
    },
    /// The request does not fit in the ring now, or can never fit.
    #[error("the commit log has no space for {needed_bytes} bytes")]
    Full {
        /// Space requested.
        needed_bytes: u64,
    },
    /// The superblock's stream table is full.
    #[error("a log holds at most {streams_max} streams")]
    TooManyStreams {
        /// The limit.
        streams_max: usize,
    },
    /// The stream is empty or retired.
    #[error("stream {stream} is empty or retired")]
    UnknownStream {
        /// The stream.
        stream: StreamId,
    },
    /// A checkpoint of the stream is still being written.
    #[error("a checkpoint of stream {stream} is already in progress")]
    CheckpointInProgress {
        /// The stream.
        stream: StreamId,
    },
    /// The stream was retired while its checkpoint was being written.
    #[error("stream {stream} was retired during its checkpoint")]
    Retired {
        /// The stream.
        stream: StreamId,
    },
}

/// Classifies a [`LogError`] by how the caller should react.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogErrorKind {
    /// The device is wrong or unusable. The operator must check the configuration.
    Rejected,
    /// The log lost durable records. This node's replicas cannot be trusted.
    Corrupt,
    /// The log device failed: eject the node.
    Failed,
    /// The log is full. Wait, or write a checkpoint.
    NoSpace,
    /// The caller misused the API.
    Caller,
}

impl LogError {
    /// Classifies the error.
    pub fn kind(&self) -> LogErrorKind {
        match self {
            Self::NotALog { .. }
            | Self::NewerVersion { .. }
            | Self::WrongLog { .. }
            | Self::WrongCluster { .. }
            | Self::WrongNonce { .. }
            | Self::DeviceTooSmall { .. }
            | Self::Geometry(_) => LogErrorKind::Rejected,
            Self::SuperblockCorrupt { .. }
            | Self::Corrupt { .. }
            | Self::Unreadable { .. }
            | Self::Replay(_) => LogErrorKind::Corrupt,
            Self::Device(_) | Self::Failed(_) => LogErrorKind::Failed,
            Self::Full { .. } | Self::TooManyStreams { .. } => LogErrorKind::NoSpace,
            Self::Closed
            | Self::RecordTooLarge { .. }
            | Self::Unreserved { .. }
            | Self::UnknownStream { .. }
            | Self::CheckpointInProgress { .. }
            | Self::Retired { .. } => LogErrorKind::Caller,
        }
    }
}

/// The reason why the replay receiver rejected a record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("stream {stream} at LSN {lsn}: {why}")]
pub struct ReplayError {
    /// The stream.
    pub stream: StreamId,
    /// The record.
    pub lsn: Lsn,
    /// The reason.
    pub why: String,
}
