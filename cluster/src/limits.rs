//! Limits on the values in a map.

/// Maximum number of backups of a partition. It equals the maximum number of parity blocks.
pub(crate) const BACKUPS_MAX: u32 = 4;
/// Maximum number of replicas and backfill targets of one partition.
pub(crate) const REPLICAS_MAX: usize = 16;
/// Upper bound on epochs and configuration numbers, so that incrementing never overflows.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;
/// Maximum number of nodes in a map, including removed ones.
pub(crate) const NODES_MAX: u32 = 100_000;
/// Maximum length of an address or a slice name.
pub(crate) const NAME_BYTES_MAX: usize = 255;
/// At most K nodes are marked down within this many ticks, and one domain counts as one node. A slow
/// start after a power cut must not look like the failure of most nodes.
pub const MASS_FAILURE_TICKS: u64 = 60;
/// Lease length in milliseconds. A shorter lease would expire on network jitter. A lease plus its
/// drift must end within [`MASS_FAILURE_TICKS`] seconds, even if a restart has advanced the tick by
/// ten.
pub(crate) const LEASE_MS: std::ops::RangeInclusive<u32> = 100..=20_000;
/// Clock drift allowance in milliseconds.
pub(crate) const DRIFT_MS: std::ops::RangeInclusive<u32> = 1..=20_000;
/// Heartbeat interval and suspect timeout in milliseconds.
pub(crate) const INTERVAL_MS: std::ops::RangeInclusive<u32> = 1..=600_000;
