//! Predicts the next writes of one open, so that it can claim them in advance. A wrong prediction
//! costs another writer one recall, and never data.

use std::ops::Range;

/// The number of records in the first prediction of a series, and in the largest.
const DEPTH_MIN: u64 = 4;
const DEPTH_MAX: u64 = 256;
/// The most bytes that are claimed in advance.
const AHEAD_BYTES_MAX: u64 = 256 << 20;

/// The recent writes of one open. A *run* is a sequence of contiguous writes, and a *series* has
/// runs of equal length at equal distances.
#[derive(Default)]
pub(crate) struct Series {
    run: Range<u64>,
    /// The length of the previous run, and the distance from its start to that of this one.
    record_bytes: u64,
    stride_bytes: u64,
    /// True if the run before that had the same length and distance.
    is_regular: bool,
    /// The number of records in the last prediction.
    depth: u64,
    /// The end of the predictions so far.
    predicted_until: u64,
}

impl Series {
    /// Records that a write was not claimed in advance. Any later predictions may be gone too.
    pub const fn note_miss(&mut self) {
        self.predicted_until = 0;
        self.depth /= 8;
    }

    /// Records a write, and returns the ranges to claim now. They are requested when half of the
    /// last prediction is used, so that the writer does not wait for them.
    pub fn observe(&mut self, write: &Range<u64>) -> Vec<Range<u64>> {
        if write.start == self.run.end && !self.run.is_empty() {
            self.run.end = write.end;
        } else {
            self.begin_run(write);
        }
        let run_bytes = self.run.end - self.run.start;
        if self.is_regular && run_bytes <= self.record_bytes {
            self.predict_records()
        } else if self.run.start < write.start {
            self.is_regular = false;
            Vec::from_iter(self.predict_stream(run_bytes))
        } else {
            Vec::new()
        }
    }

    fn begin_run(&mut self, write: &Range<u64>) {
        let record_bytes = self.run.end - self.run.start;
        let stride_bytes = write.start.saturating_sub(self.run.start);
        let was_regular = self.is_regular;
        self.is_regular = stride_bytes > record_bytes
            && record_bytes > 0
            && record_bytes == self.record_bytes
            && stride_bytes == self.stride_bytes;
        if !(was_regular && self.is_regular) {
            self.depth = 0;
            self.predicted_until = 0;
        }
        self.record_bytes = record_bytes;
        self.stride_bytes = stride_bytes;
        self.run = write.clone();
    }

    fn predict_records(&mut self) -> Vec<Range<u64>> {
        let first = self.run.start;
        let stride_bytes = self.stride_bytes;
        let start_of = |record: u64| first.saturating_add(record.saturating_mul(stride_bytes));
        if start_of(self.depth / 2) < self.predicted_until {
            return Vec::new();
        }
        let depth_max = (AHEAD_BYTES_MAX / self.record_bytes).clamp(2, DEPTH_MAX);
        self.depth = (self.depth * 4).max(DEPTH_MIN).min(depth_max);
        let records: Vec<_> = (0..=self.depth)
            .map(start_of)
            .filter(|start| *start >= self.predicted_until)
            .filter_map(|start| Some(start..start.checked_add(self.record_bytes)?))
            .collect();
        self.predicted_until = records.last().map_or(self.predicted_until, |record| record.end);
        records
    }

    /// A stream is expected to become three times as long as it is.
    fn predict_stream(&mut self, run_bytes: u64) -> Option<Range<u64>> {
        let ahead_bytes = run_bytes.saturating_mul(2).min(AHEAD_BYTES_MAX);
        if self.run.end.saturating_add(ahead_bytes / 4) <= self.predicted_until && self.depth == 0 {
            return None;
        }
        self.depth = 0;
        self.predicted_until = self.run.end.saturating_add(ahead_bytes);
        Some(self.run.end..self.predicted_until)
    }
}

#[cfg(test)]
mod tests {
    use bb_proto::RangeSet;

    use super::*;

    /// Returns the writes that were not predicted, the predictions, and the bytes never written.
    fn replay(writes: impl Iterator<Item = Range<u64>>) -> (u32, u32, u64) {
        let mut series = Series::default();
        let mut claimed = RangeSet::default();
        let mut misses = 0;
        let mut requests = 0;
        for write in writes {
            if !claimed.contains(&write) {
                misses += 1;
                series.note_miss();
            }
            let ahead = series.observe(&write);
            requests += u32::from(!ahead.is_empty());
            claimed.extend(ahead);
            claimed.remove(&write);
        }
        (misses, requests, claimed.iter().map(|range| range.end - range.start).sum())
    }

    #[test]
    fn strided_records_wait_three_times_and_then_share_requests() {
        let records = (0..10_000).map(|at| at * 188_032 + 47_008).map(|at| at..at + 47_008);
        let (misses, requests, unused_bytes) = replay(records);
        assert_eq!(misses, 3);
        assert!(requests < 100, "{requests}");
        assert!(unused_bytes <= DEPTH_MAX * 47_008, "{unused_bytes}");
    }

    #[test]
    fn stream_waits_twice() {
        let (misses, requests, _) = replay((0..100_000).map(|at| at * 4096..(at + 1) * 4096));
        assert_eq!(misses, 2);
        assert!(requests < 30, "{requests}");
    }

    #[test]
    fn segments_of_several_writes_form_a_series() {
        let starts =
            (0..1_000).flat_map(|segment| (0..4).map(move |at| segment * 16_000 + at * 1_000));
        let (misses, requests, _) = replay(starts.map(|at| at..at + 1_000));
        assert_eq!(misses, 5);
        assert!(requests < 30, "{requests}");
    }

    #[test]
    fn irregular_writes_predict_nothing() {
        let writes = (1..1_000_u64).map(|at| at * at * 10).map(|at| at..at + 5);
        assert_eq!(replay(writes), (999, 0, 0));
    }

    #[test]
    fn predictions_do_not_overflow() {
        let writes = (0..4).map(|at| at << 61).map(|at: u64| at..at + 8);
        assert_eq!(replay(writes).0, 3);
    }
}
