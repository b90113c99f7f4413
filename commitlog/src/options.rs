//! Options for formatting and opening a log.

use crate::ids::{ClusterUuid, LogIdentity, LogUuid, Nonce};
use crate::space::Reserves;

/// How a log is formatted.
#[derive(Clone, Debug)]
pub struct FormatOptions {
    /// The identity of the new log.
    pub identity: LogIdentity,
    /// Size of the ring. `None` uses all space after the superblocks.
    pub ring_bytes: Option<u64>,
    /// Largest group: a power of two, 16 KiB to 1 MiB. A record is at most a quarter of it.
    pub group_bytes_max: usize,
    /// Zero-fill the ring so that a backing file has all its blocks allocated. A flush that must
    /// also commit the file system's journal costs 2.6 times as much.
    pub zero_ring: bool,
    /// The number of logs that follow this one on the device. See [`Layout`](crate::Layout).
    pub further_rings: u32,
}

impl FormatOptions {
    /// The defaults: a zero-filled ring as large as the device, and groups of up to 1 MiB.
    pub fn new(identity: LogIdentity) -> Self {
        Self {
            identity,
            ring_bytes: None,
            group_bytes_max: 1 << 20,
            zero_ring: true,
            further_rings: 0,
        }
    }
}

/// How a log is opened.
#[derive(Clone, Debug)]
pub struct Options {
    /// The expected identity.
    pub expect: ExpectedIdentity,
    /// Maximum number of group writes in flight. Each takes a pool buffer of the maximum group size
    /// for as long as the log is open.
    pub groups_in_flight: usize,
    /// Number of reads, of up to 1 MiB each, that replay keeps in flight.
    pub reads_in_flight: usize,
    /// Reserves by class. `None` selects [`Reserves::for_ring`].
    pub reserves: Option<Reserves>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            expect: ExpectedIdentity::default(),
            groups_in_flight: 4,
            reads_in_flight: 4,
            reserves: None,
        }
    }
}

impl Options {
    pub(crate) fn reserves_for(&self, ring_bytes: u64) -> Reserves {
        self.reserves.unwrap_or_else(|| Reserves::for_ring(ring_bytes))
    }
}

/// The identity that a log must have to be opened. Fields that are `None` are not checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpectedIdentity {
    /// The log's UUID.
    pub log: Option<LogUuid>,
    /// The cluster's UUID.
    pub cluster: Option<ClusterUuid>,
    /// The data devices' nonce.
    pub nonce: Option<Nonce>,
}
