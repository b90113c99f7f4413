//! Errors from formatting, opening and recovering a data device, worded for an operator.

use bb_commitlog::{Lsn, Nonce};
use bb_nvme::DeviceError;
use bb_proto::Failure;

use super::allocator::{BlockAddress, ClaimError};
use super::record::BlockRecordError;
use super::superblock::Uuid;
use super::table::BlockKey;

/// Why a data device cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// There is no superblock. The device was never formatted or was overwritten, or the path names
    /// another device.
    #[error(
        "{device} is not formatted as a data device, or was overwritten; check the path. A new \
         device needs `bbadm device add`, and a new node `bbd format`"
    )]
    NotFormatted {
        /// The device.
        device: String,
    },
    /// A superblock exists, but no copy is valid.
    #[error("{device}: both copies of the superblock are corrupt; treat the device as failed")]
    Corrupt {
        /// The device.
        device: String,
    },
    /// Written by a newer release.
    #[error(
        "{device} has format version {found}, but this release supports up to version \
         {supported}; use a newer release"
    )]
    NewerVersion {
        /// The device.
        device: String,
        /// The version on the device.
        found: u32,
        /// Newest supported version.
        supported: u32,
    },
    /// Belongs to another cluster.
    #[error("{device} belongs to cluster {found}, not to {expected}; check the path")]
    OtherCluster {
        /// The device.
        device: String,
        /// The cluster UUID on the device.
        found: Uuid,
        /// This cluster's UUID.
        expected: Uuid,
    },
    /// Was not formatted together with the commit log.
    #[error(
        "{device} was formatted with another commit log (device nonce {found}, log nonce \
         {expected}) and cannot be used without it; check the paths of the device and the log"
    )]
    OtherLog {
        /// The device.
        device: String,
        /// Its nonce.
        found: Nonce,
        /// The log's nonce.
        expected: Nonce,
    },
    /// Smaller than when it was formatted.
    #[error(
        "{device} has {found} bytes but was formatted with {expected}; it was truncated or \
         swapped"
    )]
    Truncated {
        /// The device.
        device: String,
        /// Its size now.
        found: u64,
        /// Its size at format.
        expected: u64,
    },
    /// The device is too small for a single block.
    #[error(
        "{device} is too small: it has {found} bytes, but a data device needs at least {needed}"
    )]
    TooSmall {
        /// The device.
        device: String,
        /// Its size.
        found: u64,
        /// The minimum size.
        needed: u64,
    },
    /// An I/O error.
    #[error("{device}: {error}")]
    Device {
        /// The device.
        device: String,
        /// Its error.
        error: DeviceError,
    },
    /// The log failed while the device was recovered.
    #[error("cannot recover {device}: {failure}")]
    Log {
        /// The device.
        device: String,
        /// The log's error.
        failure: Failure,
    },
    /// The log's records for this device are inconsistent.
    #[error("cannot recover {device} because the commit log is corrupt: {fault}")]
    Replay {
        /// The device.
        device: String,
        /// The inconsistency.
        fault: ReplayFault,
    },
}

/// A log record that is inconsistent with earlier ones. The log is corrupt or was written by a
/// buggy release. The server does not start with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReplayFault {
    /// The record cannot be decoded.
    #[error(transparent)]
    Record(#[from] BlockRecordError),
    /// The record refers to a page that the device does not have, or to a block of another page.
    #[error("a record refers to page {0}, which does not exist or does not contain its block")]
    Page(u32),
    /// A block's address is invalid or already in use.
    #[error("block {key}, logged at LSN {lsn}, cannot be at {address:?}: {error}")]
    Space {
        /// The block.
        key: BlockKey,
        /// Position of the record.
        lsn: Lsn,
        /// The address.
        address: BlockAddress,
        /// The cause.
        error: ClaimError,
    },
    /// The same block was put twice.
    #[error("block {key} has a duplicate put record at LSN {lsn}")]
    DuplicatePut {
        /// The block.
        key: BlockKey,
        /// Position of the record.
        lsn: Lsn,
    },
}
