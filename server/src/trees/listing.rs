//! Finds trees for a user, and hides the paths that the user may not see.

use bb_cluster::Tree;
use bb_files::viewer::Viewer;
use bb_proto::Failure;
use bb_proto::meta::{Credentials, PFid};
use bb_proto::stranded::ancestors;
use bb_proto::tree::{TreeInfo, TreeReply};
use bb_transport::Peer;

use super::TreeRegistry;
use crate::rule_path::{normalized, real_directory};

impl TreeRegistry {
    /// Describes the trees to the peer. A hidden tree stays in the list without its path, because
    /// clients compare the list with the digest of all trees, and look up the ids of their handles.
    /// The caller has found the directory `from`.
    pub(super) async fn describe(
        &self,
        trees: impl IntoIterator<Item = &Tree>,
        from: Option<PFid>,
        caller: &Credentials,
        peer: &Peer,
    ) -> Result<Vec<TreeInfo>, Failure> {
        let mut listed: Vec<TreeInfo> = trees.into_iter().map(Tree::info).collect();
        if listed.iter().all(|tree| tree.uid == caller.uid) {
            return Ok(listed);
        }
        let Some(mut viewer) = Viewer::of(&self.ctx, peer).await? else { return Ok(listed) };
        for tree in listed.iter_mut().filter(|tree| tree.uid != caller.uid) {
            let former_paths = std::mem::take(&mut tree.former_paths);
            let depth = tree.fids.iter().rev().position(|fid| Some(*fid) == from);
            let start = depth.and_then(|depth| ancestors(&tree.path).nth(depth));
            if !viewer.may_see_from(start.unwrap_or(b"/"), &tree.path).await? {
                tree.path.clear();
                tree.fids.clear();
                continue;
            }
            for former in former_paths {
                if viewer.may_see(&former).await? {
                    tree.former_paths.push(former);
                }
            }
        }
        Ok(listed)
    }

    /// Returns the tree that contains `path`, if any.
    pub(super) async fn find(
        &self,
        path: &[u8],
        caller: &Credentials,
        peer: &Peer,
    ) -> Result<TreeReply, Failure> {
        let annex = self.ctx.shared.annex();
        let mut path = normalized(path)?;
        // The former path of a moved tree names it, unless another tree is there.
        if annex.tree_of(&path).is_none() {
            let was_there = |tree: &TreeInfo| tree.former_paths.last() == Some(&path);
            let moved = annex.all_trees().filter(|tree| {
                tree.write_back
                    .as_ref()
                    .is_some_and(|details| details.former_paths.last() == Some(&path))
            });
            let moved = self.describe(moved, None, caller, peer).await?;
            if let Some(tree) = moved.into_iter().find(was_there) {
                path = tree.path;
            }
        }
        // A root that was removed directly cannot be resolved. Any other user must resolve the
        // path, so that the reply confirms no guess about a private directory.
        let is_own_root = match annex.trees_at(&path).next() {
            Some(tree) => {
                tree.uid == caller.uid || self.check_control(tree, caller, peer).await.is_ok()
            }
            None => false,
        };
        if !is_own_root {
            path = real_directory(&self.ctx, caller, &path).await?.0;
        }
        let Some(tree) = annex.tree_of(&path) else { return Ok(TreeReply::default()) };
        let mut trees = self.describe([tree], None, caller, peer).await?;
        // The caller has shown that it knows this path.
        trees[0].path.clone_from(&tree.path);
        Ok(TreeReply { trees, is_root: tree.path == path, ..TreeReply::default() })
    }
}
