//! Collects the observations of all shards for the node's reports to the Raft leader.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bb_proto::NodeId;
use bb_proto::observations::Observations;

/// The observations of one process. Only periodic tasks take its locks.
#[derive(Default)]
pub struct OwnObservations {
    current: Mutex<Observations>,
    to_probe: Mutex<BTreeSet<NodeId>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OwnObservations {
    /// The content of the next report.
    pub fn current(&self) -> Observations {
        lock(&self.current).clone()
    }

    /// Changes the content of all later reports.
    pub fn update(&self, change: impl FnOnce(&mut Observations)) {
        change(&mut lock(&self.current));
    }

    /// Asks the link monitor to probe `peer`.
    pub fn request_probe(&self, peer: NodeId) {
        lock(&self.to_probe).insert(peer);
    }

    /// The peers that were requested since the last call.
    pub fn take_probe_requests(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut *lock(&self.to_probe))
    }
}
