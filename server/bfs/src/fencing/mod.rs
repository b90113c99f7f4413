//! Decides whether a server process is fenced. See invariant 10 (fencing).
//!
//! Each process holds a lock on the backing file system (BFS). A free lock proves that the process
//! has exited only if this server would have seen the lock while it was held. With node-local
//! locks it would not. This module therefore collects evidence, in the form of peers' locks that it
//! has seen held, and discards that evidence at a remount.
//!
//! `peer_test` gathers the evidence, and detects locks that are not shared. `own_exit` lets an
//! isolated process fence itself. `waits` reports the work that waits meanwhile.

mod own_exit;
mod peer_test;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_mutants::Mutant;
use bb_proto::fencing::FencingObstacle;
use bb_proto::{Incarnation, NodeId};
use bb_runtime::Rt;

pub use self::own_exit::down_notice;
pub use self::own_exit::quiesce;
pub use self::peer_test::{
    LockError, LockTest, RENEWAL_INTERVAL, take_lock, test_locks_before_join,
};
pub use self::waits::Waiter;
use crate::process_id::ProcessId;
use crate::{Bfs, BfsError, LockOrigin, LockStatus};

/// How long an operation with a deadline waits for a process to be fenced. Lustre keeps the lock of
/// a node that lost power until it evicts the node, after 150 s by default. This is twice that, and
/// half of the client's default timeout.
pub const FENCING_TIMEOUT: Duration = Duration::from_secs(300);

/// What one server knows about the locks of the others.
#[derive(Default)]
pub struct Fencing {
    evidence: Mutex<Evidence>,
    /// Processes whose lock was free while they were running. Their lock proves nothing.
    unlocked: Mutex<BTreeSet<ProcessId>>,
    /// The processes for which this server has left a down notice.
    notified: Mutex<BTreeSet<ProcessId>>,
    /// The processes whose fencing this server waits for.
    pub waits: waits::Waits,
}

/// The locks that were seen held through one mount.
#[derive(Default)]
struct Evidence {
    mount: u64,
    /// For each node, the latest incarnation whose lock was seen held.
    held: BTreeMap<NodeId, Incarnation>,
    /// One of those locks belonged to another host.
    crosses_hosts: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Fencing {
    /// Returns true if `process` has exited, so that none of its BFS calls can still complete.
    /// `this_node` is the caller's node.
    ///
    /// # Errors
    /// The lock file cannot be inspected.
    pub async fn is_fenced(
        &self,
        rt: &Rt,
        bfs: &dyn Bfs,
        map: &ClusterMap,
        this_node: NodeId,
        process: ProcessId,
    ) -> Result<bool, BfsError> {
        let is_own = process.node == this_node;
        // A member may have lost its lock in an eviction or a remount. It takes the lock again, so
        // it must never count as fenced meanwhile.
        let is_member = map.node(process.node).is_some_and(|node| {
            node.incarnation < process.incarnation.0
                || node.incarnation == process.incarnation.0 && node.is_active()
        });
        if is_member && !is_own {
            self.waits.note_obstacle(rt.now(), process, FencingObstacle::StillMember);
            return Ok(false);
        }
        let status = self.inspect(bfs, process).await?;
        let obstacle = if status.is_held {
            if !is_own {
                self.notify(bfs, process).await;
            }
            FencingObstacle::LockHeld
        } else if is_own || self.free_lock_proves_exit(bfs, process, status) {
            // An earlier process of this node has released the commit log, which this one holds.
            self.waits.end(rt.now(), process);
            return Ok(true);
        } else {
            FencingObstacle::LockUntested
        };
        self.waits.note_obstacle(rt.now(), process, obstacle);
        Ok(false)
    }

    /// Leaves a down notice for a process that is no longer a member, unless that is done.
    pub async fn notify(&self, bfs: &dyn Bfs, process: ProcessId) {
        if !lock(&self.notified).insert(process) {
            return;
        }
        if let Err(error) = bfs.post_down_notice(process).await {
            tracing::debug!(%error, ?process, "cannot leave a down notice; will retry");
            lock(&self.notified).remove(&process);
        }
    }

    fn free_lock_proves_exit(&self, bfs: &dyn Bfs, process: ProcessId, status: LockStatus) -> bool {
        // Every process creates its lock file before it changes the BFS. An administrator removes
        // the file to declare the process dead.
        if status.origin == LockOrigin::Missing || Mutant::TrustLocalLock.is_active() {
            return true;
        }
        let evidence = lock(&self.evidence);
        if status.mount != evidence.mount {
            return false;
        }
        let seen_held = evidence.held.get(&process.node).copied();
        if seen_held > Some(process.incarnation) {
            // A successor runs on that node, so this process has released the commit log.
            return true;
        }
        let is_visible = status.origin == LockOrigin::Local
            || seen_held == Some(process.incarnation)
            || evidence.crosses_hosts && bfs.properties().locks_are_shared;
        is_visible && !lock(&self.unlocked).contains(&process)
    }

    /// Inspects a lock and records the evidence.
    async fn inspect(&self, bfs: &dyn Bfs, process: ProcessId) -> Result<LockStatus, BfsError> {
        let status = bfs.inspect_lock(process).await?;
        let mut evidence = lock(&self.evidence);
        if status.mount > evidence.mount {
            *evidence = Evidence { mount: status.mount, ..Evidence::default() };
        }
        if status.is_held && status.mount == evidence.mount {
            let latest = evidence.held.entry(process.node).or_insert(process.incarnation);
            *latest = process.incarnation.max(*latest);
            evidence.crosses_hosts |= status.origin == LockOrigin::OtherHost;
            lock(&self.unlocked).remove(&process);
        }
        Ok(status)
    }

    /// True if the lock of `process` was held when it was last tested through the current mount.
    fn has_seen_held(&self, process: ProcessId) -> bool {
        lock(&self.evidence).held.get(&process.node) >= Some(&process.incarnation)
            && !lock(&self.unlocked).contains(&process)
    }

    /// True if the current mount has shown a lock that another host holds.
    fn sees_other_hosts(&self) -> bool {
        lock(&self.evidence).crosses_hosts
    }
}
