//! Resolves the root of a tree and its ancestors, and checks who may control the tree.

use bb_bfs::{BfsError, FoundFile, confirmed};
use bb_cluster::{Tree, WriteBack, path_chain};
use bb_context::authorize::is_in_admin_group;
use bb_files::context::to_failure;
use bb_files::fid_of;
use bb_proto::Failure;
use bb_proto::meta::{Credentials, PFid};
use bb_proto::tree::TreeMode;
use bb_transport::Peer;

use super::TreeRegistry;
use crate::rule_path::{is_directory, normalized, real_directory};

pub(super) const REPLACED: &str = "the root was moved, removed or replaced";

pub(super) fn fids_of(chain: &[FoundFile]) -> Vec<PFid> {
    chain.iter().map(|found| fid_of(&found.bfs_handle).into()).collect()
}

impl TreeRegistry {
    /// The directories from "/" to `path`, up to the first that is missing or of another type.
    pub(super) async fn chain(&self, path: &[u8]) -> Result<Vec<FoundFile>, Failure> {
        let (bfs, mut chain) = (&*self.ctx.bfs, Vec::new());
        for path in path_chain(path) {
            match confirmed(bfs, bfs.lookup(&Credentials::default(), path, true).await).await {
                Ok(found) if is_directory(&found) => chain.push(found),
                Ok(_) | Err(BfsError::Errno(libc::ENOENT | libc::ENOTDIR | libc::EXDEV)) => break,
                Err(error) => return Err(to_failure(&error)),
            }
        }
        Ok(chain)
    }

    /// Describes a tree at `path`, which the caller must own.
    pub(super) async fn new_tree(
        &self,
        caller: &Credentials,
        path: &[u8],
        mode: TreeMode,
    ) -> Result<Tree, Failure> {
        let (path, root) = real_directory(&self.ctx, caller, &normalized(path)?).await?;
        if ![0, root.attributes.uid].contains(&caller.uid) {
            return Err(Failure::errno(
                libc::EPERM,
                "only the directory's owner or root may do that",
            ));
        }
        let fids = fids_of(&self.chain(&path).await?);
        // Only the user of an ad hoc instance owns the whole namespace, and is the servers' user.
        if path == b"/" && !self.ctx.bfs.is_single_user() {
            let why = "the whole file system cannot be a tree; choose a directory in it";
            return Err(Failure::errno(libc::EINVAL, why));
        }
        let write_back = (mode == TreeMode::WriteBack)
            .then(|| WriteBack { root: root.bfs_handle.clone(), ..WriteBack::default() });
        let tree =
            Tree { path, fids, mode: mode.into(), uid: caller.uid, write_back, ..Tree::default() };
        if tree.root() != fid_of(&root.bfs_handle) {
            return Err(Failure::errno(libc::ESTALE, REPLACED));
        }
        Ok(tree)
    }

    /// Whether the tree's path still leads through the registered directories.
    pub(super) async fn is_in_place(&self, tree: &Tree) -> Result<bool, Failure> {
        Ok(fids_of(&self.chain(&tree.path).await?) == tree.fids)
    }

    /// Checks that the caller may refresh or end the tree. An ancestor's owner may, because the
    /// tree keeps that directory from being moved. Without its root, the tree belongs to the user
    /// who started it.
    pub(super) async fn check_control(
        &self,
        tree: &Tree,
        caller: &Credentials,
        peer: &Peer,
    ) -> Result<(), Failure> {
        if caller.uid == 0 || is_in_admin_group(&self.ctx.shared, peer).await? {
            return Ok(());
        }
        let chain = self.chain(&tree.path).await?;
        if chain.iter().any(|directory| directory.attributes.uid == caller.uid)
            || (tree.uid == caller.uid && fids_of(&chain) != tree.fids)
        {
            return Ok(());
        }
        let why = "only an administrator or the owner of this or a higher directory may do that";
        Err(Failure::errno(libc::EPERM, why))
    }
}
