//! Repeats a successful check of the marker without opening a file. Each sync and each removal needs
//! such a check, and on a parallel file system each open and close is a request.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::identity::now;
use super::identity::verify::{Version, version};
use super::root::Root;
use super::{marker, sys};
use crate::BfsError;

/// The marker as a root's last full check has found it.
#[derive(Default)]
pub(super) struct LastCheck(Mutex<Option<Arc<MarkerState>>>);

/// The state of the marker before a full check reads it.
pub(super) struct MarkerState {
    /// Opened with `O_PATH`, which a file system's servers do not see.
    fd: OwnedFd,
    version: Version,
    first_seen_at: Duration,
    /// True if any later change gives the marker another ctime. A takeover rewrites it in place.
    is_settled: bool,
}

impl LastCheck {
    fn state(&self) -> MutexGuard<'_, Option<Arc<MarkerState>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a full check of `root`.
    pub fn observe(&self, root: &Root) -> Result<MarkerState, BfsError> {
        let fd = root.open_private(marker::NAME, libc::O_PATH)?;
        let version = version(&sys::status(fd.as_fd(), c"")?);
        let earlier = self.state().clone().filter(|earlier| earlier.version == version);
        let first_seen_at = earlier.map_or_else(now, |earlier| earlier.first_seen_at);
        let granularity_ns = root.identity.properties.timestamp_granularity_ns;
        let is_settled =
            now() > first_seen_at + Duration::from_nanos(granularity_ns.unsigned_abs());
        Ok(MarkerState { fd, version, first_seen_at, is_settled })
    }

    /// Records that the check which began with `state` has passed.
    pub fn record(&self, state: MarkerState) {
        *self.state() = Some(Arc::new(state));
    }

    /// True if the marker has not changed since the last full check.
    pub fn still_holds(&self) -> bool {
        let state = self.state().clone().filter(|state| state.is_settled);
        state.is_some_and(|state| {
            sys::status(state.fd.as_fd(), c"").is_ok_and(|status| version(&status) == state.version)
        })
    }
}
