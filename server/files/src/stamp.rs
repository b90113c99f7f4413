//! Compares a file on the BFS with its record, to detect out-of-band changes.
//!
//! A different size or mtime shows that the contents changed. A different ctime shows only that they
//! may have, because chmod, link and rename change it too. It therefore invalidates clean data, but
//! never puts dirty data in conflict.
//!
//! Timestamps are coarse: a second change within the granularity of the BFS leaves them as they
//! are. A timestamp is *settled* once that time has passed, and only then does it vouch for the
//! contents.

use std::time::Duration;

use bb_mutants::Mutant;
use bb_partition::file::FileChange;
use bb_partition::file::record::FileRecord;
use bb_proto::meta::{Attributes, BfsStamp};
use bb_runtime::Instant;

use super::FileContext;

/// A timestamp that matches no file. As the mtime of a BFS stamp, it means that Burstbay changed
/// the file and could not stat it afterwards. As the clean ctime, it means that the ctime had not
/// settled.
pub const UNKNOWN_NS: i64 = i64::MIN;

/// How far the clock of the BFS may be ahead of this node's.
const CLOCK_SKEW_MAX_NS: i64 = 60_000_000_000;

/// The result of a comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Comparison {
    /// The file has not changed.
    Same,
    /// The contents may have changed. Clean data must be dropped.
    Suspect,
    /// The contents have changed.
    Changed,
}

/// A wait for a timestamp to settle.
#[derive(Clone, Copy, Debug)]
pub struct Settling {
    timestamp_ns: i64,
    settled_at: Instant,
}

/// The BFS stamp in a file's attributes.
pub const fn stamp_of(found: &Attributes) -> BfsStamp {
    BfsStamp { size: found.size, mtime_ns: found.mtime_ns }
}

/// Compares a record with the file's stamp and ctime on the BFS.
pub fn compare(record: &FileRecord, stamp: BfsStamp, ctime_ns: i64) -> Comparison {
    if record.rare().emptied {
        Comparison::Changed
    } else if record.stamp.mtime_ns == UNKNOWN_NS {
        Comparison::Suspect
    } else if record.stamp != stamp {
        Comparison::Changed
    } else if record.clean_ctime_ns != 0
        && record.clean_ctime_ns != ctime_ns
        && !Mutant::IgnoreCtime.is_active()
    {
        Comparison::Suspect
    } else {
        Comparison::Same
    }
}

/// The time until a timestamp is settled. One more granule allows for the difference between this
/// node's clock and the one that set the timestamp. Whatever the clocks show, the timestamp is
/// settled one granule after it was read.
fn time_to_settle(timestamp_ns: i64, now_ns: i64, granularity_ns: i64) -> Duration {
    let settled_ns = timestamp_ns.saturating_add(granularity_ns.saturating_mul(2));
    Duration::from_nanos(
        settled_ns.saturating_sub(now_ns).min(granularity_ns).max(0).cast_unsigned(),
    )
}

/// The time of a file's last change. That is its ctime, but for a second after a write MooseFS shows
/// the new mtime with the old ctime. An mtime far in the future was set on purpose.
fn last_change_ns(mtime_ns: i64, ctime_ns: i64, now_ns: i64) -> i64 {
    if mtime_ns <= now_ns.saturating_add(CLOCK_SKEW_MAX_NS) {
        ctime_ns.max(mtime_ns)
    } else {
        ctime_ns
    }
}

impl FileContext {
    /// The timestamp that must be settled before a file's times vouch for its contents.
    pub fn last_change_ns(&self, mtime_ns: i64, ctime_ns: i64) -> i64 {
        last_change_ns(mtime_ns, ctime_ns, self.rt.wall().0)
    }

    fn time_to_settle(&self, timestamp_ns: i64) -> Duration {
        if Mutant::TrustUnsettledTime.is_active() {
            return Duration::ZERO;
        }
        time_to_settle(
            timestamp_ns,
            self.rt.wall().0,
            self.bfs.properties().timestamp_granularity_ns,
        )
    }

    /// True if any further change would give a file a timestamp other than `timestamp_ns`.
    pub fn is_settled(&self, timestamp_ns: i64) -> bool {
        self.time_to_settle(timestamp_ns).is_zero()
    }

    /// Waits until any further change would give a file a timestamp other than `timestamp_ns`.
    pub async fn settle(&self, timestamp_ns: i64) {
        self.finish_settling(timestamp_ns, None).await;
    }

    /// Starts the wait for a timestamp that has just been read, so that it overlaps with other work.
    pub fn begin_settling(&self, timestamp_ns: i64) -> Settling {
        Settling { timestamp_ns, settled_at: self.rt.now() + self.time_to_settle(timestamp_ns) }
    }

    /// Like [`Self::settle`]. If `begun` is for the same timestamp, only the rest of its wait remains.
    pub async fn finish_settling(&self, timestamp_ns: i64, begun: Option<Settling>) {
        let mut wait = self.time_to_settle(timestamp_ns);
        if let Some(begun) = begun.filter(|begun| begun.timestamp_ns == timestamp_ns) {
            wait = wait.min(begun.settled_at.since(self.rt.now()));
        }
        if !wait.is_zero() {
            self.rt.sleep(wait).await;
        }
    }

    /// The changes that bring a record up to date with `found`, apart from a changed stamp. Call
    /// this before the clean data is purged, and log the changes afterwards.
    pub fn revalidation(&self, record: &FileRecord, found: &Attributes) -> Vec<FileChange> {
        let mut changes = Vec::new();
        let is_settled = self.is_settled(self.last_change_ns(found.mtime_ns, found.ctime_ns));
        let ctime_ns = if is_settled { found.ctime_ns } else { UNKNOWN_NS };
        // The ctime is not reset to 0, because a prestage in flight may add clean data.
        if ![0, ctime_ns].contains(&record.clean_ctime_ns) {
            changes.push(FileChange::SetCleanCtime { ctime_ns });
        }
        if record.stamp.mtime_ns == UNKNOWN_NS {
            changes.push(FileChange::SetStamp { stamp: stamp_of(found) });
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_mtime_counts_as_a_change_despite_an_old_ctime() {
        const SECOND: i64 = 1_000_000_000;
        let changed =
            |mtime: i64| last_change_ns(mtime * SECOND, 90 * SECOND, 100 * SECOND) / SECOND;
        assert_eq!([50, 100, 101, 5_000].map(changed), [90, 100, 101, 90]);
    }

    #[test]
    fn only_recent_or_future_timestamps_need_a_wait() {
        const SECOND: i64 = 1_000_000_000;
        let wait_ms = |age_ms: i64| {
            time_to_settle(100 * SECOND, 100 * SECOND + age_ms * 1_000_000, SECOND).as_millis()
        };
        assert_eq!(
            [-60_000, 0, 1_000, 1_400, 2_000, 9_000].map(wait_ms),
            [1000, 1000, 1000, 600, 0, 0]
        );
        assert_eq!(time_to_settle(i64::MAX, 0, SECOND), Duration::from_secs(1));
        assert_eq!(time_to_settle(i64::MIN, SECOND, SECOND), Duration::ZERO);
    }
}
