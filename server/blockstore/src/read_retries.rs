//! Recognizes a reader's retry, which is its report of a checksum mismatch.
//!
//! The store does not verify what it sends, because the reader does. After a mismatch, the reader
//! requests the same chunks again. The store verifies the reply to such a repeated request. This
//! costs the reader no further request, and works for clients of any version and for a process that
//! exits right after its read.

use std::hash::BuildHasher;
use std::time::Duration;

use bb_proto::GetBlock;
use bb_runtime::Instant;
use rustc_hash::{FxBuildHasher, FxHashSet};

/// A read is remembered for at least this many further reads of the device, which is more than can
/// be in flight, unless [`GENERATION_AGE`] passes first.
const GENERATION_READS: usize = 1792;
/// A retry follows at once. Later repeats are ordinary reads, and need not pay for a checksum.
const GENERATION_AGE: Duration = Duration::from_secs(5);

/// Fingerprints of the recent reads of one device, in two generations.
#[derive(Default)]
pub(super) struct RecentReads {
    young: FxHashSet<u64>,
    old: FxHashSet<u64>,
    young_since: Option<Instant>,
}

impl RecentReads {
    /// Records a read by `host`, and returns true if it repeats a recent one. A repeat erases the
    /// record, so only every second read of hot data is verified. One of any two successive reads
    /// still is.
    pub(super) fn is_repeat(&mut self, get: &GetBlock, host: &str, now: Instant) -> bool {
        // After a failed read of pages or of several runs, the reader requests one run twice.
        if !get.pages.is_empty() || !get.extra_runs.is_empty() {
            return false;
        }
        let age = now.since(*self.young_since.get_or_insert(now));
        if self.young.len() >= GENERATION_READS || age >= GENERATION_AGE {
            std::mem::swap(&mut self.young, &mut self.old);
            self.young.clear();
            self.young_since = Some(now);
        }
        // The retry may use another rail, so the connection cannot identify the reader.
        let read =
            FxBuildHasher.hash_one((get.pg, get.index, get.chunk_first, get.chunk_count, host));
        self.old.remove(&read) || self.young.remove(&read) || !self.young.insert(read)
    }
}

#[cfg(test)]
mod tests {
    use bb_proto::{Capability, PgId};

    use super::*;

    fn get(sequence: usize) -> GetBlock {
        GetBlock {
            pg: PgId { sequence: u32::try_from(sequence).unwrap(), ..PgId::default() },
            capability: Capability::default(),
            index: 0,
            chunk_log2: 12,
            chunk_first: 0,
            chunk_count: 1,
            extra_runs: Vec::new(),
            pages: 0..0,
        }
    }

    #[test]
    fn every_second_read_by_one_host_is_a_repeat() {
        let (mut reads, now) = (RecentReads::default(), Instant::from_nanos(0));
        let repeats = ["a", "b", "a", "a", "a"].map(|host| reads.is_repeat(&get(0), host, now));
        assert_eq!(repeats, [false, false, true, false, true]);
    }

    #[test]
    fn retry_is_recognized_after_many_other_reads_in_bounded_memory() {
        let (mut reads, now) = (RecentReads::default(), Instant::from_nanos(0));
        for sequence in 0..10 * GENERATION_READS {
            assert!(!reads.is_repeat(&get(sequence), "a", now));
            if sequence >= GENERATION_READS && sequence % 100 == 0 {
                assert!(reads.is_repeat(&get(sequence + 1 - GENERATION_READS), "a", now));
            }
            assert!(reads.young.len() + reads.old.len() <= 2 * GENERATION_READS);
        }
    }
}
