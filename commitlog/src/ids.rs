//! Identifiers and priority classes.

use std::fmt;

use serde::Serialize;
use uuid::Uuid;

/// Identifies a stream. The value is opaque to the log. The server packs a kind and a device or
/// partition number into it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize)]
pub struct StreamId(pub u64);

/// Log sequence number: a byte position in the log that never wraps.
///
/// Its lap is `lsn / ring_bytes`, and its device offset is `ring_offset + lsn % ring_bytes`. A
/// record's LSN is that of its first byte. The LSNs of records lost in a crash are reused, so an
/// LSN identifies a record only once the record is durable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize)]
pub struct Lsn(pub u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x}", self.0)
    }
}

/// Priority class of a record, from highest to lowest. A class gets ring space only if the reserves
/// of all higher classes stay free.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize)]
pub enum Class {
    /// The few records that a node must write to start. They may use the checkpoint reserve: no
    /// checkpoint runs before startup completes, so waiting for space would deadlock.
    Start,
    /// Raft, leases and horizons: the records that keep the cluster available.
    Control,
    /// Records that another node's primary waits for.
    Replication,
    /// Records that release space, such as frees.
    Reclaim,
    /// Records that a client waits for.
    Client,
    /// Rebuild and other background copies.
    Rebuild,
}

/// Identifies a log. Generated at format time and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize)]
pub struct LogUuid(pub [u8; 16]);

/// Identifies the cluster that the log belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize)]
pub struct ClusterUuid(pub [u8; 16]);

/// Shared by a log and the data devices formatted with it. It detects a log that is paired with
/// other data devices or comes from an earlier format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize)]
pub struct Nonce(pub u64);

/// The identity of a log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize)]
pub struct LogIdentity {
    /// The log's UUID.
    pub log: LogUuid,
    /// The cluster's UUID.
    pub cluster: ClusterUuid,
    /// Shared with its data devices.
    pub nonce: Nonce,
}

impl fmt::Display for LogUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Uuid::from_bytes(self.0))
    }
}

impl fmt::Display for ClusterUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Uuid::from_bytes(self.0))
    }
}

impl fmt::Display for Nonce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
