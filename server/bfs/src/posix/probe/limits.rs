//! Measures the granularity of timestamps and the maximum file size.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use rustix::fs::{SeekFrom, ftruncate, seek};
use rustix::io::{Errno, pwrite};
use rustix::process::{Resource, getrlimit};

use super::scratch::Scratch;
use crate::posix::identity::now;
use crate::posix::identity::record::Measured;
use crate::posix::mount::Mount;
use crate::posix::sys;
use crate::{BfsError, Times};

const SECOND_NS: u64 = 1_000_000_000;

/// Linux stamps files with the time of the last timer tick, and the longest tick is 10 ms. The
/// kernel that stamps may be another node's or a file server's, so a finer result is not trusted.
const TICK_NS_MAX: u64 = 10_000_000;

/// How long to watch for a timestamp to advance.
const WATCH_TIME: Duration = Duration::from_millis(250);

/// The size that shows whether a truncate allocates space.
const SPARSE_TEST_BYTES: u64 = 16 << 20;

/// The largest size that is tried with a truncate. It exceeds the limit of ext4. File systems that
/// split files into objects can take very long to delete a larger file, even a sparse one.
const TRUNCATE_BYTES_MAX: u64 = 1 << 45;

pub(super) fn measure(scratch: &Scratch<'_>, mount: &Mount) -> Result<Measured, BfsError> {
    let file = scratch.create_file(c"limits")?;
    Ok(Measured {
        timestamp_granularity_ns: timestamp_granularity_ns(file.as_fd())?,
        file_size_max: file_size_max(file.as_fd(), mount)?,
    })
}

/// Returns an upper bound for the time during which two changes can get the same timestamps.
fn timestamp_granularity_ns(fd: BorrowedFd<'_>) -> Result<u64, BfsError> {
    // One nanosecond before an even second loses the most to any rounding of up to two seconds.
    const SET_NS: i64 = 1_700_000_001_999_999_999;
    sys::set_times(fd, Times { atime_ns: Some(SET_NS), mtime_ns: Some(SET_NS) })?;
    let stored_ns = sys::status(fd, c"")?.attributes.mtime_ns.abs_diff(SET_NS) + 1;
    if stored_ns >= SECOND_NS {
        return Ok(stored_ns.min(2 * SECOND_NS));
    }
    let stamps = || -> Result<[i64; 2], BfsError> {
        pwrite(fd, b"x", 0)?;
        let attributes = sys::status(fd, c"")?.attributes;
        Ok([attributes.mtime_ns, attributes.ctime_ns])
    };
    // A step between two stamps is never smaller than the clock's granularity.
    let (mut last, mut steps_ns) = (stamps()?, [SECOND_NS; 2]);
    let until = now() + WATCH_TIME;
    loop {
        let is_last_round = now() >= until;
        let next = stamps()?;
        for (step_ns, (before, after)) in steps_ns.iter_mut().zip(last.into_iter().zip(next)) {
            if before != after {
                *step_ns = after.abs_diff(before).min(*step_ns);
            }
        }
        last = next;
        let step_ns = steps_ns[0].max(steps_ns[1]);
        if step_ns <= TICK_NS_MAX || is_last_round {
            return Ok(step_ns.max(stored_ns).max(TICK_NS_MAX));
        }
    }
}

/// Returns a size that no file can exceed. It errs on the large side, because writes beyond it are
/// refused. No space is allocated.
fn file_size_max(fd: BorrowedFd<'_>, mount: &Mount) -> Result<u64, BfsError> {
    if mount.is_lustre() {
        // The limit grows with the stripe count, which differs between files.
        return Ok(sys::OFFSET_MAX);
    }
    let by_seek = largest(sys::OFFSET_MAX, |size| seek(fd, SeekFrom::Start(size)).map(drop))?;
    if !mount.is_fuse() {
        return Ok(by_seek);
    }
    // The kernel does not know the limit of a FUSE server. A truncate beyond `RLIMIT_FSIZE` would
    // raise SIGXFSZ.
    let own_limit = getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX);
    let ceiling = TRUNCATE_BYTES_MAX.min(own_limit).min(by_seek);
    let is_sparse = ceiling >= SPARSE_TEST_BYTES
        && ftruncate(fd, SPARSE_TEST_BYTES).is_ok()
        && sys::status(fd, c"")?.attributes.blocks < SPARSE_TEST_BYTES / 512 / 2;
    // A quota or a similar error leaves the limit unknown.
    let by_truncate = is_sparse.then(|| largest(ceiling, |size| ftruncate(fd, size)).ok());
    Ok(by_truncate.flatten().filter(|size| *size < ceiling).unwrap_or(by_seek))
}

/// Returns the largest size up to `ceiling` that `attempt` accepts.
fn largest(ceiling: u64, attempt: impl Fn(u64) -> Result<(), Errno>) -> Result<u64, BfsError> {
    let (mut accepted, mut rejected, mut size) = (0, ceiling + 1, ceiling);
    while accepted + 1 < rejected {
        match attempt(size) {
            Ok(()) => accepted = size,
            Err(Errno::FBIG | Errno::INVAL) => rejected = size,
            Err(errno) => return Err(errno.into()),
        }
        size = accepted.midpoint(rejected);
    }
    Ok(accepted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bisection_finds_the_exact_limit_and_passes_on_other_errors() {
        for limit in [0, 1, (1 << 44) - 4096, sys::OFFSET_MAX - 1, sys::OFFSET_MAX] {
            let attempt = |size| if size <= limit { Ok(()) } else { Err(Errno::FBIG) };
            assert_eq!(largest(sys::OFFSET_MAX, attempt), Ok(limit));
        }
        assert_eq!(largest(100, |_| Err(Errno::IO)), Err(BfsError::Errno(libc::EIO)));
    }
}
