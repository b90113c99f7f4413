//! Takes a tree through its states.
//!
//! A barrier needs to reach only the current primaries. Any other node gets its next partition with
//! a later map, and installs the annex before that map.

use std::time::Duration;

use bb_cluster::{Command, Tree, TreeChange};
use bb_proto::tree::{TreeBarrier, TreeState};
use bb_proto::{Failure, Kind};

use super::{TreeRegistry, roots};

/// How often the Raft leader looks for trees whose start or end was interrupted.
const RESUME_INTERVAL: Duration = Duration::from_secs(5);

impl TreeRegistry {
    /// Completes the start or the end of a tree.
    pub(super) async fn advance(&self, tree: &Tree) -> Result<(), Failure> {
        if tree.state() == TreeState::Ending {
            return self.remove(tree.id).await;
        }
        if !tree.is_active() {
            // An operation that began without the tree recalls nothing, and may move the root.
            self.barrier(TreeBarrier { drain: true, ..TreeBarrier::default() }).await?;
            if !self.is_in_place(tree).await? {
                return self.end(tree.id, roots::REPLACED).await;
            }
            self.membership.change_annex(&Command::tree(TreeChange::Activate(tree.id))).await?;
        }
        self.barrier(TreeBarrier::default()).await
    }

    /// Ends a tree. It stays in the registry, so that changes recall leases, until none remains.
    pub(super) async fn end(&self, id: u64, cause: &str) -> Result<(), Failure> {
        self.membership.change_annex(&Command::tree(TreeChange::End(id)).because(cause)).await?;
        self.remove(id).await
    }

    async fn remove(&self, id: u64) -> Result<(), Failure> {
        self.forget(id).await?;
        self.membership.change_annex(&Command::tree(TreeChange::Remove(id))).await?;
        // The caller may remove the root next, through any server.
        self.barrier(TreeBarrier::default()).await
    }

    /// Returns when all cached state and all leases from before the call have ended.
    pub(super) async fn forget(&self, id: u64) -> Result<(), Failure> {
        tracing::debug!(id, "discarding the cached state of a tree");
        self.barrier(TreeBarrier::default()).await?;
        self.ctx.recall_tree(id).await
    }

    async fn barrier(&self, barrier: TreeBarrier) -> Result<(), Failure> {
        let (epoch, annex_epoch) = (self.ctx.shared.map().epoch, self.ctx.shared.annex().epoch);
        self.ctx.broadcast(Kind::TreeBarrier, &TreeBarrier { epoch, annex_epoch, ..barrier }).await
    }

    /// On the Raft leader, completes the starts and ends whose server and client have both gone.
    pub(crate) async fn resume_interrupted(self) {
        loop {
            let before = self.ctx.shared.annex();
            self.ctx.rt.sleep(RESUME_INTERVAL).await;
            for tree in before.trees.iter().filter(|tree| !tree.is_active()) {
                if self.membership.leader() == Some(self.ctx.shared.node)
                    && self.ctx.shared.annex().tree(tree.id) == Some(tree)
                    && let Err(failure) = self.advance(tree).await
                {
                    let tree = tree.label();
                    tracing::warn!(tree, %failure, "failed to start or end a tree; will retry");
                }
            }
        }
    }
}
