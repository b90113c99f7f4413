//! Takes this server's lock, and tests that the locks of running peers are visible here.
//!
//! A peer fails the test if its lock is free while it runs: the same incarnation replies before and
//! after the inspection. A peer that has just died or restarted therefore never fails it.

use std::time::Duration;

use bb_cluster::{ClusterMap, NodeEntry};
use bb_mutants::Mutant;
use bb_proto::meta::{NodeStatus, decode};
use bb_proto::{Kind, NodeId, ServiceClass};
use bb_runtime::Rt;
use bb_transport::{Address, Caller, Outgoing};
use futures_util::future::join_all;

use super::{FENCING_TIMEOUT, Fencing};
use crate::process_id::ProcessId;
use crate::{Bfs, BfsError};

/// How often a running server renews its own lock and tests its peers' locks.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a peer must keep failing the test. One that has lost its lock renews it sooner.
const FAILURE_TIME: Duration = Duration::from_secs(5);
/// Interval between repetitions of a failed test, and between attempts to take the own lock.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that does not reply within this time is not tested.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of peers in one test. It bounds the load when a large cluster starts.
const PEERS_MAX: usize = 16;

const REMEDY: &str = "on every server, mount Lustre with `flock` instead of `localflock` or \
    `noflock`, set `tuneUseGlobalFileLocks = true` for BeeGFS, or mount NFS without `nolock` and \
    `local_lock`";

/// Why the locks of the backing file system cannot fence a failed server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// A running peer's lock can be taken here.
    #[error(
        "file locks on the backing file system are not shared between this server and node {node} \
         ({address}), so a failed server could overwrite newer data; {REMEDY}"
    )]
    NotShared {
        /// The peer.
        node: u32,
        /// Its address.
        address: String,
    },
    /// The mount has no file locks.
    #[error("the backing file system does not support file locks: {0}; {REMEDY}")]
    Unsupported(BfsError),
    /// Another process holds this incarnation's lock.
    #[error(
        "another process holds the lock of node {} in incarnation {} on the backing file system; \
         check that no other server runs with a copy of this commit log",
        .0.node, .0.incarnation
    )]
    InUse(ProcessId),
    /// A call failed.
    #[error("backing file system: {0}")]
    Bfs(BfsError),
}

const fn is_unsupported(error: &BfsError) -> bool {
    matches!(error, BfsError::Errno(libc::ENOSYS | libc::ENOLCK | libc::EOPNOTSUPP))
}

/// Takes the lock of a starting process.
///
/// If the host lost power before it had logged this incarnation, the lock is still held in its
/// name. This waits for the file system to release it.
///
/// # Errors
/// [`LockError`].
pub async fn take_lock(rt: &Rt, bfs: &dyn Bfs, process: ProcessId) -> Result<(), LockError> {
    let deadline = rt.now() + FENCING_TIMEOUT;
    let mut is_reported = false;
    loop {
        match bfs.hold_lock(process).await {
            Ok(()) => return Ok(()),
            Err(BfsError::Errno(libc::EWOULDBLOCK)) if rt.now() < deadline => {}
            Err(BfsError::Errno(libc::EWOULDBLOCK)) => return Err(LockError::InUse(process)),
            Err(error) if is_unsupported(&error) => return Err(LockError::Unsupported(error)),
            Err(error) => return Err(LockError::Bfs(error)),
        }
        if !std::mem::replace(&mut is_reported, true) {
            tracing::warn!(
                timeout_seconds = FENCING_TIMEOUT.as_secs(),
                "waiting for the backing file system to release the lock of an interrupted start"
            );
        }
        rt.sleep(RETRY_INTERVAL).await;
    }
}

/// Tests the locks of a cluster's running servers from a host that is about to join it.
///
/// # Errors
/// [`LockError`].
pub async fn test_locks_before_join(
    rt: &Rt,
    bfs: &dyn Bfs,
    caller: &dyn Caller,
    map: &ClusterMap,
) -> Result<(), LockError> {
    let fencing = &Fencing::default();
    LockTest { rt, bfs, caller, fencing, map, this_node: None }.at_start().await
}

/// A test of the peers' locks.
pub struct LockTest<'a> {
    /// The clock.
    pub rt: &'a Rt,
    /// The backing file system.
    pub bfs: &'a dyn Bfs,
    /// Sends requests to the peers.
    pub caller: &'a dyn Caller,
    /// Receives the evidence.
    pub fencing: &'a Fencing,
    /// The cluster map. Its incarnations may be outdated.
    pub map: &'a ClusterMap,
    /// The testing node, or `None` if it has not joined yet.
    pub this_node: Option<NodeId>,
}

impl LockTest<'_> {
    /// The test at a join or a start. It passes if no peer is running.
    ///
    /// # Errors
    /// [`LockError`].
    pub async fn at_start(&self) -> Result<(), LockError> {
        let mut peers: Vec<&NodeEntry> = self.peers().collect();
        peers.sort_by_key(|peer| !peer.is_active());
        peers.truncate(PEERS_MAX);
        let suspects = self.without_held_lock(peers).await?;
        // Do not wait for the replies of dead peers if the result is already known.
        if self.fencing.sees_other_hosts() {
            return Ok(());
        }
        self.confirm(suspects, None).await
    }

    /// One round of the test on a running server. It covers the members whose lock has not been
    /// seen held yet, and one other member in turn, which reveals a remount.
    ///
    /// # Errors
    /// [`LockError`].
    pub async fn while_running(&self, round: usize) -> Result<(), LockError> {
        let members = self.peers().filter(|peer| peer.is_active());
        let (seen, mut peers): (Vec<_>, Vec<_>) =
            members.partition(|peer| self.fencing.has_seen_held(process_of(peer)));
        peers.truncate(PEERS_MAX);
        peers.extend(round.checked_rem(seen.len()).map(|at| seen[at]));
        let suspects = self.without_held_lock(peers).await?;
        let own = self.this_node.and_then(|node| self.map.node(node)).map(process_of);
        self.confirm(suspects, own).await
    }

    fn peers(&self) -> impl Iterator<Item = &NodeEntry> {
        let nodes = self.map.nodes.iter();
        nodes.filter(|node| !node.has_left() && Some(node.node_id()) != self.this_node)
    }

    /// Returns the peers whose incarnation in the map does not hold its lock.
    async fn without_held_lock<'n>(
        &self,
        peers: Vec<&'n NodeEntry>,
    ) -> Result<Vec<&'n NodeEntry>, LockError> {
        let inspect = |peer: &&NodeEntry| self.fencing.inspect(self.bfs, process_of(peer));
        let results = join_all(peers.iter().map(inspect)).await;
        let mut suspects = Vec::new();
        for (peer, result) in peers.into_iter().zip(results) {
            match result {
                Ok(status) if !status.is_held => suspects.push(peer),
                // `ENOLCK` can be transient, and a running server has had working locks.
                Err(error) if is_unsupported(&error) && self.this_node.is_none() => {
                    return Err(LockError::Unsupported(error));
                }
                _ => {}
            }
        }
        Ok(suspects)
    }

    /// Fails if one of `suspects` keeps running without a visible lock, unless this server's own
    /// mount is known to work. The fault is then the peer's, and its own test stops it.
    async fn confirm(
        &self,
        mut suspects: Vec<&NodeEntry>,
        own: Option<ProcessId>,
    ) -> Result<(), LockError> {
        if Mutant::TrustLocalLock.is_active() {
            return Ok(());
        }
        let deadline = self.rt.now() + FAILURE_TIME;
        loop {
            let results = join_all(suspects.iter().map(|peer| self.runs_unlocked(peer))).await;
            let mut results = results.into_iter();
            suspects.retain(|_| results.next() == Some(true));
            let Some(peer) = suspects.first().filter(|_| !self.fencing.sees_other_hosts()) else {
                return Ok(());
            };
            if self.rt.now() >= deadline {
                return Err(LockError::NotShared { node: peer.id, address: peer.address.clone() });
            }
            // Servers that were evicted together each wait here for the other's renewal.
            if let Some(own) = own
                && let Err(error) = self.bfs.hold_lock(own).await
            {
                tracing::debug!(%error, "cannot renew this process's lock; will retry");
            }
            self.rt.sleep(RETRY_INTERVAL).await;
        }
    }

    /// True if the peer's lock is free although its process is running.
    async fn runs_unlocked(&self, peer: &NodeEntry) -> bool {
        let Some(process) = self.running_process(peer).await else { return false };
        let status = self.fencing.inspect(self.bfs, process).await;
        let is_free = status.is_ok_and(|status| !status.is_held);
        if !is_free || self.running_process(peer).await != Some(process) {
            return false;
        }
        if super::lock(&self.fencing.unlocked).insert(process) {
            tracing::warn!(
                node = peer.id,
                address = peer.address,
                "a running server's lock on the backing file system is not visible on this host"
            );
        }
        true
    }

    async fn running_process(&self, peer: &NodeEntry) -> Option<ProcessId> {
        let request =
            Outgoing::new(Kind::NodeStatus, ServiceClass::Control, REPLY_TIMEOUT, Vec::new());
        let reply = self.caller.call(&Address::from(peer.address.as_str()), request).await.ok()?;
        let status: NodeStatus = decode(&reply.body).ok()?;
        // The address may belong to another node by now.
        (status.node == peer.id).then(|| ProcessId::new(status.node, status.incarnation))
    }
}

const fn process_of(node: &NodeEntry) -> ProcessId {
    ProcessId::new(node.id, node.incarnation)
}
