//! Lets a read refer to the client's buffers instead of copying them, for a caller that only passes
//! the data on.

use std::io::IoSlice;
use std::pin::pin;
use std::time::Duration;

use bb_runtime::{Buf, Rt};

use crate::file::copy::copy;

/// A shorter part is cheaper to copy than to list.
const LOAN_BYTES_MIN: usize = 4096;
/// How long a read keeps its loans while it waits for another part. That part may need their
/// memory (invariant 14, no deadlock when full).
const HOLD_MAX: Duration = Duration::from_millis(20);

/// The parts of a read that were not copied into the caller's buffer. They occupy the client's
/// buffer pool, so drop them before the next call.
#[derive(Default)]
pub struct Loans {
    /// Each part with its position in the caller's buffer. The parts do not overlap.
    parts: Vec<(usize, Buf)>,
}

impl Loans {
    /// All bytes of the read, in order. `out` is the caller's buffer, cut to the length of the read.
    pub fn gather<'a>(&'a mut self, out: &'a [u8]) -> Vec<IoSlice<'a>> {
        self.parts.sort_unstable_by_key(|(at, _)| *at);
        let (mut slices, mut done) = (Vec::with_capacity(self.parts.len() + 1), 0);
        for (at, part) in &self.parts {
            if done < *at {
                slices.push(IoSlice::new(&out[done..*at]));
            }
            slices.push(IoSlice::new(part));
            done = at + part.len();
        }
        if done < out.len() {
            slices.push(IoSlice::new(&out[done..]));
        }
        slices
    }

    /// Delivers `part` at position `at` of `out`. Its last byte is always copied, because the checks
    /// for a truncate examine the last byte of a read.
    pub(super) fn lend(&mut self, out: &mut [u8], at: usize, part: Buf) {
        let skipped = if part.len() < LOAN_BYTES_MIN { 0 } else { part.len() - 1 };
        out[at + skipped..at + part.len()].copy_from_slice(&part[skipped..]);
        if skipped > 0 {
            self.parts.push((at, part));
        }
    }

    /// Forgets the parts of an attempt that is repeated.
    pub(crate) fn clear(&mut self) {
        self.parts.clear();
    }

    /// Copies the parts into `out`, and releases them.
    pub(super) fn settle(&mut self, out: &mut [u8]) {
        self.parts.drain(..).for_each(|(at, part)| copy(&mut out[at..at + part.len()], &part));
    }

    /// Awaits `future`. If that takes long, copies the parts into `out` and releases them.
    pub(super) async fn hold_during<T>(
        &mut self,
        rt: &Rt,
        out: &mut [u8],
        future: impl Future<Output = T>,
    ) -> T {
        let mut future = pin!(future);
        if !self.parts.is_empty()
            && let Ok(output) = rt.timeout(HOLD_MAX, future.as_mut()).await
        {
            return output;
        }
        self.settle(out);
        future.await
    }
}
