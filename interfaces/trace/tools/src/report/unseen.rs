//! Compares a trace with the kernel's counters.

use bb_health::text::bytes;
use bb_spool::Operation::{self, CacheLoad, CachePrefetch, CacheStore, Read, Write};

use super::Summary;
use crate::clock::SECOND_NS;

/// The dynamic loader and the file system's own blocks may account for this much.
const EXCESS_BYTES_MIN: u64 = 32 << 20;
/// A lower rate hardly delays a run.
const EXCESS_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// The kernel counts whole pages and blocks of metadata.
const BYTES_PER_CALL: u64 = 16 << 10;
/// It also reads ahead, and counts a large page again after each sync.
const BYTES_PER_READ: u64 = 128 << 10;
const BYTES_PER_SYNC: u64 = 2 << 20;

/// Describes the reads and the writes that the traced calls cannot explain.
pub fn warnings(summary: &Summary) -> impl Iterator<Item = String> {
    let totals = &summary.totals;
    let reads = totals.sum(|operation| matches!(operation, Read | CacheLoad | CachePrefetch));
    let writes = totals.sum(|operation| matches!(operation, Write | CacheStore));
    let read_ahead = reads.calls.saturating_mul(BYTES_PER_READ);
    let rewritten = totals.of(Operation::Sync).calls.saturating_mul(BYTES_PER_SYNC);
    let seconds = (summary.span().end - summary.span().start) / SECOND_NS;
    let tolerated = EXCESS_BYTES_MIN
        .max(seconds * EXCESS_BYTES_PER_SECOND_MIN)
        .saturating_add(totals.all().calls.saturating_mul(BYTES_PER_CALL));
    let directions = [
        ("read", summary.kernel_read_bytes, reads.bytes, read_ahead),
        ("written", summary.kernel_write_bytes, writes.bytes, rewritten),
    ];
    directions.into_iter().filter_map(move |(verb, counted, traced, further)| {
        let explained = traced.saturating_mul(2).saturating_add(further);
        (counted.saturating_sub(explained) > tolerated).then(|| {
            format!(
                "the kernel has {verb} {} for the run, but the trace has {}: the rest is in \
                 mappings, in calls that bypass the C library, or in files that are not traced",
                bytes(counted),
                bytes(traced)
            )
        })
    })
}
