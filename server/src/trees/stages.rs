//! Takes a tree through its states.
//!
//! A barrier needs to reach only the current primaries. Any other node gets its next partition with
//! a later map, and installs the annex before that map.

use std::time::Duration;

use bb_cluster::{Command, Conclusion, Tree, TreeChange};
use bb_files::holds::Affected;
use bb_proto::lease::EVERYTHING;
use bb_proto::tree::{TreeBarrier, TreeState};
use bb_proto::{Code, Failure, Kind};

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
            if tree.write_back.is_some() {
                // A mount may have a lease on the root from before.
                self.ctx.rt.sleep(bb_proto::lease::directories::LEASE).await;
            }
            if !self.is_in_place(tree).await? {
                return self.end(tree.id, roots::REPLACED).await;
            }
            if let Some(root) = self.write_back.tree(tree.id) {
                match self
                    .write_back
                    .check_root(&root.details().root, root.is_whole_namespace())
                    .await
                {
                    // Another server may have activated the tree, and published files.
                    Err(failure)
                        if failure.kind() == Code::Errno && self.is_starting(tree.id).await? =>
                    {
                        return self
                            .end(tree.id, "the directory is not empty")
                            .await
                            .and(Err(failure));
                    }
                    Err(failure) if failure.kind() != Code::Errno => return Err(failure),
                    _ => self.write_back.view(root).create_root().await?,
                }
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

    async fn is_starting(&self, id: u64) -> Result<bool, Failure> {
        self.membership.catch_up().await?;
        Ok(self.ctx.shared.annex().tree(id).is_some_and(|tree| tree.state() == TreeState::Starting))
    }

    /// Starts to end a write-back tree. Publishing can take longer than a request may.
    pub(super) async fn retire(
        &self,
        id: u64,
        is_forced: bool,
        cause: &str,
    ) -> Result<(), Failure> {
        let change = if is_forced { TreeChange::Abandon(id) } else { TreeChange::End(id) };
        let begin = async {
            // An open file need not stop all others.
            if let Some(tree) =
                self.write_back.tree(id).filter(|tree| tree.is_active() && !is_forced)
            {
                self.write_back.view(tree).check_closed().await?;
            }
            self.membership.change_annex(&Command::tree(change).because(cause)).await
        };
        // The recall makes the clients register the opens that only they know of.
        let mut affected = Affected::default();
        affected.add(&[id], EVERYTHING);
        Box::pin(self.ctx.hold(affected, begin)).await?;
        let this = self.clone();
        // After a failure, the Raft leader continues.
        self.ctx.rt.spawn(async move { this.remove(id).await });
        Ok(())
    }

    /// Publishes a write-back tree that is ending. Returns false if the tree must stay.
    async fn seal(&self, id: u64) -> Result<bool, Failure> {
        let ending = || self.write_back.tree(id).filter(|tree| tree.state() == TreeState::Ending);
        if let Some(tree) = ending().filter(|tree| !tree.details().is_sealed) {
            self.barrier(TreeBarrier { drain: true, ..TreeBarrier::default() }).await?;
            let (round, view) = (tree.details().ending, self.write_back.view(tree));
            let conclusion = Conclusion { id, ending: round, failure: view.publish_all().await? };
            self.membership.change_annex(&Command::tree(TreeChange::Conclude(conclusion))).await?;
            self.barrier(TreeBarrier::default()).await?;
        }
        let Some(tree) = ending().filter(|tree| tree.details().is_sealed) else { return Ok(false) };
        self.write_back.view(tree).clean_up().await.map(|()| true)
    }

    async fn remove(&self, id: u64) -> Result<(), Failure> {
        self.forget(id).await?;
        if self.write_back.tree(id).is_some() && !Box::pin(self.seal(id)).await? {
            return Ok(());
        }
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

    pub(super) async fn barrier(&self, barrier: TreeBarrier) -> Result<(), Failure> {
        let (epoch, annex_epoch) = (self.ctx.shared.map().epoch, self.ctx.shared.annex().epoch);
        self.ctx.broadcast(Kind::TreeBarrier, &TreeBarrier { epoch, annex_epoch, ..barrier }).await
    }

    /// On the Raft leader, completes the starts and ends whose server and client have both gone.
    pub(crate) async fn resume_interrupted(self) {
        let mut watches_roots = false;
        loop {
            let before = self.ctx.shared.annex();
            // A cluster without write-back trees needs no check every second.
            if before.has_format_14 && !watches_roots {
                watches_roots = true;
                self.ctx.rt.spawn(self.clone().watch_roots());
            }
            self.ctx.rt.sleep(RESUME_INTERVAL).await;
            for tree in before.all_trees().filter(|tree| !tree.is_active()) {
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
