//! Detects several opens that read a file sequentially between them.
//!
//! The ranks behind one mount share its page cache. The kernel reads ahead through the open of the
//! rank that happens to be first, so no open sees a pattern.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use super::readahead::ReadAhead;

/// The kernel's requests may overtake each other by this distance.
const DISORDER_BYTES: u64 = 2 << 20;
/// A shorter run may be one node's part of a stride, which the data of other nodes follows.
const RUN_BYTES_MIN: u64 = 8 << 20;

/// The reads of all opens of a file.
#[derive(Default)]
pub(crate) struct JointReads {
    run: Range<u64>,
    /// The bytes that were read within the run.
    bytes: u64,
    pub ahead: Rc<RefCell<ReadAhead>>,
}

impl JointReads {
    /// Records a read, and returns whether it belongs to a long run without large gaps.
    pub fn continues_run(&mut self, read: &Range<u64>) -> bool {
        if read.start.abs_diff(self.run.end) > DISORDER_BYTES {
            (self.run, self.bytes) = (read.clone(), 0);
        }
        self.run.end = self.run.end.max(read.end);
        self.bytes += read.end - read.start;
        let span = self.run.end - self.run.start;
        span >= RUN_BYTES_MIN && self.bytes >= span - span / 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dense_runs_count() {
        let in_runs = |position: fn(u64) -> u64| {
            let mut joint = JointReads::default();
            (0..64)
                .map(position)
                .filter(|at| joint.continues_run(&(at << 20..(at + 1) << 20)))
                .count()
        };
        assert_eq!(in_runs(|n| n), 57);
        assert_eq!(in_runs(|n| n ^ 1), 58);
        assert_eq!(in_runs(|n| 2 * n), 0);
        assert_eq!(in_runs(|n| n / 4 * 100 + n % 4), 0);
    }
}
