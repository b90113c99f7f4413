//! Client counters, for monitoring and for tests of settings.

/// Counted since the client connected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Requests for chunks of blocks.
    pub gets: u64,
    /// Requests to write a block.
    pub puts: u64,
    /// 256 KiB segments requested by readahead.
    pub read_ahead: u64,
    /// Requests retried after a timeout or a broken connection.
    pub repeated: u64,
    /// Peak memory used by unacknowledged writes, in bytes.
    pub unacknowledged_bytes_max: u64,
    /// Peak memory used by the read cache, in bytes.
    pub kept_bytes_max: u64,
}
