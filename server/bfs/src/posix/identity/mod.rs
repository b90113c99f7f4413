//! File identity: how a file gets its BFS handle, and how that handle leads back to the file.
//! Decision 29 gives the reasons.
//!
//! | module | job |
//! |---|---|
//! | [`method`] | computes and verifies a file's handle |
//! | [`record`] | the layout of `.burstbay/identity`, which fixes the method for all nodes |
//! | [`verify`] | compares the mounted file system with that record |
//! | [`adopt`] | writes the record |
//! | [`locator`] | finds a file by inode number, with [`hints`] and [`search`] |
//! | [`tracking`] | keeps the locator up to date during calls by path |

pub(super) mod adopt;
mod hints;
pub(super) mod locator;
pub(super) mod method;
pub(super) mod record;
pub(super) mod search;
#[cfg(test)]
mod tests;
pub(super) mod tracking;
pub(super) mod verify;

use std::time::Duration;

use rustix::rand::{GetRandomFlags, getrandom};
use rustix::time::{ClockId, clock_gettime};

use crate::BfsError;

/// The result for a file that cannot be reached now. It does not prove that the file is gone.
pub(super) const UNREACHABLE: BfsError = BfsError::Errno(libc::ESTALE);

/// Returns a random number other than 0.
pub(super) fn random() -> Result<u64, BfsError> {
    let mut bytes = [0; 8];
    getrandom(&mut bytes, GetRandomFlags::empty())?;
    Ok(u64::from_le_bytes(bytes).max(1))
}

/// Monotonic time. The pool threads have no `Rt`, and never run in the simulator.
pub(super) fn now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}
