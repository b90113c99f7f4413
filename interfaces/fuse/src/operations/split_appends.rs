//! Detects an append that the kernel has split and that another host's append has torn.
//!
//! The kernel splits a cached write at its first page boundary. An open is cached and appends only
//! before Linux 6.6, if `fcntl` has set `O_APPEND` on an open with `O_RDWR`.

use std::cell::Cell;

use fuser::Errno;

/// Every page size is a multiple of this.
const PAGE_BYTES: u64 = 4_096;

/// The appends of one cached open.
#[derive(Default)]
pub struct SplitAppends {
    /// The end of the last append, if it may be a first part: for the kernel, and in the file.
    first_part: Cell<Option<(u64, u64)>>,
    is_torn: Cell<bool>,
}

impl SplitAppends {
    /// Records that `len` bytes, which the kernel expected at `offset`, now end at `end`.
    pub fn record(&self, offset: u64, len: u64, end: u64) {
        let is_first =
            !offset.is_multiple_of(PAGE_BYTES) && (offset + len).is_multiple_of(PAGE_BYTES);
        let last = self.first_part.replace(is_first.then_some((offset + len, end)));
        let is_torn = last.is_some_and(|(next, last_end)| next == offset && last_end + len != end);
        if is_torn && !self.is_torn.replace(true) {
            tracing::warn!(
                "another host's append may have landed within an append; before Linux 6.6, \
                 pass O_APPEND to open instead of fcntl"
            );
        }
    }

    /// The result for fsync and close. The write cannot fail, because the program would repeat it.
    pub fn check(&self) -> Result<(), Errno> {
        if self.is_torn.get() { Err(Errno::EIO) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_foreign_append_between_two_parts_is_an_error() {
        let page = PAGE_BYTES;
        for (first_end, foreign, is_torn) in
            [(page, 0, false), (page, 7, true), (page - 1, 7, false)]
        {
            let appends = SplitAppends::default();
            appends.record(first_end - 10, 10, 50_000);
            appends.record(first_end, 20, 50_020 + foreign);
            assert_eq!(appends.check().is_err(), is_torn);
        }
    }
}
