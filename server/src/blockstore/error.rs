//! Errors from formatting, opening and recovering a data device, worded for an operator.

use bb_commitlog::{Lsn, Nonce};
use bb_nvme::DeviceError;
use bb_proto::Failure;

use super::allocator::{Address, ClaimError};
use super::record::RecordError;
use super::superblock::Uuid;
use super::table::BlockKey;

/// Why a data device cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// There is no superblock. The device was never formatted or was overwritten, or the path names
    /// another device.
    #[error(
        "{device} is not formatted as a data device (or was overwritten). Check the path; \
         `bbd format` makes it one, and destroys what it holds"
    )]
    NotFormatted {
        /// The device.
        device: String,
    },
    /// A superblock exists, but no copy is valid.
    #[error("{device}: both copies of the superblock are damaged. Treat the device as failed")]
    Damaged {
        /// The device.
        device: String,
    },
    /// Written by a newer release.
    #[error("{device} has format version {found}, this program knows up to {supported}. Upgrade")]
    NewerVersion {
        /// The device.
        device: String,
        /// The version on the device.
        found: u32,
        /// Newest supported version.
        supported: u32,
    },
    /// Belongs to another cluster.
    #[error("{device} belongs to cluster {found}, not to {expected}. Check the path")]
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
        "{device} was formatted with another commit log (nonce {found}, the log has {expected}). \
         What is on it cannot be trusted without its own log"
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
    #[error("{device} has {found} bytes and was formatted with {expected}: truncated or swapped")]
    Truncated {
        /// The device.
        device: String,
        /// Its size now.
        found: u64,
        /// Its size at format.
        expected: u64,
    },
    /// The device is too small for a single block.
    #[error("{device} has {found} bytes; a data device needs {needed} at the least")]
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
    #[error("recovery of {device}: {failure}")]
    Log {
        /// The device.
        device: String,
        /// The log's error.
        failure: Failure,
    },
    /// The log's records for this device are inconsistent.
    #[error("recovery of {device}: {fault}. The commit log is damaged")]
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
    Record(#[from] RecordError),
    /// The record refers to a page that the device does not have, or to a block of another page.
    #[error("a record names page {0}, where it cannot be")]
    Page(u32),
    /// A block's address is invalid or already in use.
    #[error("{key} at {lsn} cannot lie at {address:?}: {error}")]
    Space {
        /// The block.
        key: BlockKey,
        /// Position of the record.
        lsn: Lsn,
        /// The address.
        address: Address,
        /// The cause.
        error: ClaimError,
    },
    /// The same block was put twice.
    #[error("{key} was put a second time at {lsn}")]
    Twice {
        /// The block.
        key: BlockKey,
        /// Position of the record.
        lsn: Lsn,
    },
}
