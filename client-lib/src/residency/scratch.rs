//! Starts, lists and discards scratch directories.

use bb_proto::meta::NamespaceOp;
use bb_proto::scratch::{Scratch, ScratchStart};
use bb_proto::tree::{TreeAction, TreeInfo};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::namespace::entries::path_op;
use crate::namespace::place::Place;
use crate::namespace::{ReplyDetail, validate_path};

impl Client {
    /// Makes an empty directory a scratch directory, or changes the settings of one.
    ///
    /// # Errors
    /// As [`Self::write_back_tree`], and `ENOSPC` if the size exceeds the user's limit.
    pub async fn start_scratch(&self, path: &[u8], settings: Scratch) -> Result<TreeInfo> {
        let start = ScratchStart { path: validate_path(path)?, settings };
        let mut reply = self.tree_request(TreeAction::Scratch(start)).await?;
        reply.trees.pop().ok_or_else(|| Error::Protocol("missing tree".to_owned()))
    }

    /// The caller's scratch directories, or those of all users for an administrator. They are
    /// sorted by path.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn scratch_directories(&self) -> Result<Vec<TreeInfo>> {
        let mut all: Vec<TreeInfo> = Vec::new();
        loop {
            let after = all.last().map_or(0, |last| last.id);
            let page = self.tree_request(TreeAction::ListScratch(after)).await?.trees;
            if page.last().is_none_or(|last| last.id <= after) {
                all.sort_by(|one, other| one.path.cmp(&other.path));
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// The scratch directory with this root.
    ///
    /// # Errors
    /// `EINVAL` if there is none.
    pub async fn scratch_at(&self, path: &[u8]) -> Result<TreeInfo> {
        let mut reply = self.tree_request(TreeAction::Find(validate_path(path)?)).await?;
        let why = match reply.trees.pop().filter(|tree| tree.scratch.is_some()) {
            Some(tree) if reply.is_root => return Ok(tree),
            Some(tree) => {
                format!(
                    "it is inside the scratch directory {}",
                    String::from_utf8_lossy(&tree.path)
                )
            }
            None => "it is not a scratch directory; see `bbctl scratch`".to_owned(),
        };
        Err(Error::errno_of(libc::EINVAL, why))
    }

    /// Ends a scratch directory, and discards all of its files, even open ones. The empty directory
    /// stays.
    ///
    /// # Errors
    /// `EPERM` unless the caller owns it or an ancestor, or is an administrator.
    pub async fn discard_scratch(&self, tree: TreeInfo) -> Result<TreeInfo> {
        self.retire(TreeAction::Discard(tree.id), tree).await
    }

    /// True for a scratch directory, and for a file in one.
    ///
    /// # Errors
    /// Those of a lookup.
    pub async fn is_in_scratch(&self, place: Place<'_>) -> Result<bool> {
        // A cached answer does not have this field.
        let op = place.wrap(None, NamespaceOp::Lookup(path_op(place)?));
        let reply = self.inner.files.send_namespace_op(&self.credentials, op, ReplyDetail::Entry);
        Ok(reply.await?.scratch_tree != 0)
    }
}
