//! Makes write-back trees follow their roots after a direct move. A tree whose root is gone, or is
//! in a place where no tree can be, gets a new one.

use super::TreeRegistry;
use super::roots::{REPLACED, fids_of};
use bb_bfs::{BfsError, confirmed};
use bb_cluster::{Annex, Command, Relocation, Tree, TreeChange};
use bb_files::context::to_failure;
use bb_files::fid_of;
use bb_mutants::Mutant;
use bb_namespace::write_back::TreeRef;
use bb_proto::Failure;
use bb_proto::meta::Credentials;
use bb_proto::tree::{TreeBarrier, TreeState};
use futures_util::{StreamExt, stream};
use std::time::Duration;

/// How often the Raft leader checks the roots.
const INTERVAL: Duration = Duration::from_secs(1);
/// A root that is moving again can escape one search.
const SEARCHES: u32 = 3;
/// The most entries beside the old name of a moved directory that a search examines.
const SIBLINGS_MAX: usize = 1_000;
/// The leader checks this many scratch directories each time, and the next ones the next time.
const SCRATCH_PER_INTERVAL: usize = 32;
const TREES_IN_FLIGHT: usize = 8;

fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    [directory.strip_suffix(b"/").unwrap_or(directory), name].join(&b'/')
}

impl TreeRegistry {
    /// On the Raft leader, checks the roots for as long as the server runs.
    pub(super) async fn watch_roots(self) {
        let mut after = 0;
        loop {
            self.ctx.rt.sleep(INTERVAL).await;
            let annex = self.ctx.shared.annex();
            if self.membership.leader() != Some(self.ctx.shared.node)
                || !annex.has_write_back_trees()
            {
                continue;
            }
            // A peer of protocol 21 starts a tree even if its own attempt has failed.
            if let Err(failure) = self.enable_format_16().await {
                tracing::debug!(%failure, "cannot enable format 16; will retry");
            }
            let scratch = annex.trees_after(after).filter(|tree| tree.scratch().is_some());
            let scratch: Vec<&Tree> = scratch.take(SCRATCH_PER_INTERVAL).collect();
            after = scratch.get(SCRATCH_PER_INTERVAL - 1).map_or(0, |last| last.id);
            self.follow_roots(scratch).await;
        }
    }

    /// Without this command, a peer of protocol 21 neither follows a root nor forks a file.
    pub(super) async fn enable_format_16(&self) -> Result<(), Failure> {
        if self.ctx.shared.annex().has_format_16 {
            return Ok(());
        }
        self.membership.change_annex(&Command::tree(TreeChange::EnableFormat16(()))).await
    }

    /// Checks all listed trees, and these scratch directories. Returns those that are not known to be
    /// at their paths afterwards.
    pub(super) async fn follow_roots(&self, scratch: Vec<&Tree>) -> Vec<Tree> {
        let annex = self.ctx.shared.annex();
        let follow = async |tree: &Tree| {
            let failure = Box::pin(self.follow(tree.id)).await.err()?;
            tracing::debug!(tree = tree.label(), %failure, "cannot follow a root; will retry");
            Some(tree.clone())
        };
        stream::iter(annex.listed_trees().chain(scratch))
            .map(follow)
            .buffered(TREES_IN_FLIGHT)
            .filter_map(std::future::ready)
            .collect()
            .await
    }

    async fn follow(&self, id: u64) -> Result<(), Failure> {
        let is_live = |tree: &TreeRef| {
            tree.state() != TreeState::Starting
                && !tree.details().is_sealed
                && !tree.is_whole_namespace()
        };
        let Some(tree) = self.write_back.tree(id).filter(is_live) else { return Ok(()) };
        // A lookup can miss an existing entry.
        if Mutant::TrustRootPath.is_active()
            || self.is_in_place(&tree).await?
            || self.is_in_place(&tree).await?
        {
            return Ok(());
        }
        self.write_back.view(tree.clone()).reroute().await?;
        self.membership.catch_up().await?;
        if self.write_back.tree(id).is_some_and(|now| now.revision() == tree.revision()) {
            let to = match self.search(&tree).await? {
                Some(found) => found,
                None => self.substitute(&tree).await?,
            };
            if to.path == tree.path && to.fids == tree.fids {
                return Ok(());
            }
            let path = String::from_utf8_lossy(&to.path).replace(char::is_control, "?");
            let cause = format!("{REPLACED} directly; the tree is now {path}");
            self.membership
                .change_annex(&Command::tree(TreeChange::Relocate(to)).because(&cause))
                .await?;
        }
        self.barrier(TreeBarrier::default()).await
    }

    /// Describes a move to `path`, if it is a directory at which the tree can be.
    async fn relocation(&self, tree: &Tree, path: Vec<u8>) -> Result<Option<Relocation>, Failure> {
        let chain = self.chain(&path).await?;
        let Some(root) = chain.last() else { return Ok(None) };
        let to = Relocation {
            revision: tree.revision(),
            path,
            fids: fids_of(&chain),
            root: root.bfs_handle.clone(),
            inode: root.attributes.inode,
        };
        let mut annex = Annex::clone(&self.ctx.shared.annex());
        Ok(annex.relocate(&to, 0).is_ok().then_some(to))
    }

    /// The path of the deepest ancestor that is still in its place.
    async fn surviving_ancestor<'a>(&self, tree: &'a Tree) -> Result<&'a [u8], Failure> {
        let chain = self.chain(&tree.path).await?;
        let ancestors = tree.chain().take(tree.fids.len() - 1).zip(&chain);
        let intact = ancestors.take_while(|((_, fid), found)| *fid == fid_of(&found.bfs_handle));
        Ok(intact.last().map_or(b"/", |((path, _), _)| path))
    }

    async fn search(&self, tree: &TreeRef) -> Result<Option<Relocation>, Failure> {
        let bfs = &*self.ctx.bfs;
        let root = &tree.details().root;
        let is_at = async |path| {
            Ok::<_, Failure>(self.relocation(tree, path).await?.filter(|to| to.root == *root))
        };
        for _ in 0..SEARCHES {
            let reported = match confirmed(bfs, bfs.path_of(root).await).await {
                Err(BfsError::Errno(libc::ESTALE)) => None,
                reported => reported.map_err(|error| to_failure(&error))?,
            };
            if let Some(to) = is_at(reported.unwrap_or_else(|| tree.path.clone())).await? {
                return Ok(Some(to));
            }
            self.ctx.rt.sleep(INTERVAL / 10).await;
        }
        // Some file systems find no path for a handle. Most moves only change one name.
        let parent = self.surviving_ancestor(tree).await?;
        let below = &tree.path[join(parent, b"").len()..];
        let rest = &below[below.iter().position(|byte| *byte == b'/').unwrap_or(below.len())..];
        let page =
            confirmed(bfs, bfs.readdir(&Credentials::default(), parent, b"", SIBLINGS_MAX).await)
                .await;
        for entry in page.map_err(|error| to_failure(&error))?.entries {
            if let Some(to) = is_at([&join(parent, &entry.name), rest].concat()).await? {
                return Ok(Some(to));
            }
        }
        Ok(None)
    }

    async fn substitute(&self, tree: &TreeRef) -> Result<Relocation, Failure> {
        let view = self.write_back.view(tree.clone());
        // The longer path may exceed the limits of a tree.
        for parent in [self.surviving_ancestor(tree).await?, b"/"] {
            let (_, found) =
                crate::rule_path::real_directory(&self.ctx, &Credentials::default(), parent)
                    .await?;
            let path = join(parent, &view.create_substitute(&found.bfs_handle).await?);
            if let Some(to) = self.relocation(tree, path).await? {
                return Ok(to);
            }
        }
        Err(Failure::errno(libc::ESTALE, REPLACED))
    }
}
