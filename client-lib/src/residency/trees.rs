//! Starts, lists, refreshes and ends trees.

use std::time::Duration;

use bb_proto::meta::PFid;
use bb_proto::tree::{TreeAction, TreeInfo, TreeMode, TreeReply, TreeRequest, TreeState};
use bb_proto::{Kind, meta};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::namespace::validate_path;

/// How often the end of a write-back tree is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Client {
    /// Makes a directory a cached tree, unless it is one. Returns when all servers cache it.
    ///
    /// # Errors
    /// `EPERM` unless the caller owns the directory or is root. `EINVAL` if trees would nest, are
    /// forbidden or exceed a limit.
    pub async fn cache_tree(&self, path: &[u8]) -> Result<TreeInfo> {
        let mut reply = self.tree_request(TreeAction::Cache(validate_path(path)?)).await?;
        reply.trees.pop().ok_or_else(|| Error::Protocol("missing tree".to_owned()))
    }

    /// Makes an empty directory a write-back tree, unless it is one.
    ///
    /// # Errors
    /// As [`Self::cache_tree`], and `ENOTEMPTY`.
    pub async fn write_back_tree(&self, path: &[u8]) -> Result<TreeInfo> {
        let mut reply = self.tree_request(TreeAction::WriteBack(validate_path(path)?)).await?;
        reply.trees.pop().ok_or_else(|| Error::Protocol("missing tree".to_owned()))
    }

    /// All trees other than scratch directories, sorted by path. A path is empty if the caller may not see it.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn trees(&self) -> Result<Vec<TreeInfo>> {
        Ok(self.tree_request(TreeAction::List(())).await?.trees)
    }

    /// Makes all servers and clients discard what they have cached of the tree with this root.
    /// Afterwards they see the earlier direct changes on the backing file system.
    ///
    /// # Errors
    /// As [`Self::end_tree`], and `ESTALE` if the root was moved or replaced directly.
    pub async fn refresh_tree(&self, path: &[u8]) -> Result<TreeInfo> {
        let tree = self.tree_at(path).await?;
        self.tree_request(TreeAction::Refresh(tree.id)).await.map(|_| tree)
    }

    /// Ends the tree with this root, and returns it as it was. No lease remains afterwards. A
    /// write-back tree is synced and published first, and leaves nothing in the buffer.
    ///
    /// # Errors
    /// `EINVAL` if the directory is not the root of a tree. `EPERM` unless the caller owns it or an
    /// ancestor, or is an administrator. A write-back tree stays if a file is open (`EBUSY`), or if a
    /// name cannot be published.
    pub async fn end_tree(&self, path: &[u8]) -> Result<TreeInfo> {
        let tree = self.tree_at(path).await?;
        match tree.mode() {
            TreeMode::WriteBack => self.retire(TreeAction::Retire(tree.id), tree).await,
            _ => self.tree_request(TreeAction::End(tree.id)).await.map(|_| tree),
        }
    }

    /// Like [`Self::end_tree`], but a write-back tree ends although files are open, and loses the
    /// files that cannot be published.
    ///
    /// # Errors
    /// As [`Self::end_tree`].
    pub async fn abandon_tree(&self, path: &[u8]) -> Result<TreeInfo> {
        let tree = self.tree_at(path).await?;
        match tree.mode() {
            TreeMode::WriteBack => self.retire(TreeAction::Abandon(tree.id), tree).await,
            _ => self.end_tree(path).await,
        }
    }

    pub(super) async fn retire(&self, action: TreeAction, tree: TreeInfo) -> Result<TreeInfo> {
        self.tree_request(action).await?;
        let mut pause = POLL_INTERVAL;
        loop {
            // Unlike the list, this has the latest state on any server.
            let reply = self.tree_request(TreeAction::Get(tree.id)).await?;
            match reply.trees.into_iter().next() {
                None => return Ok(tree),
                Some(kept) if kept.state() == TreeState::Active => {
                    let why = "the tree was kept; repeat the command";
                    return Err(kept
                        .failure
                        .map_or_else(|| Error::errno_of(libc::EAGAIN, why), Error::from));
                }
                Some(_) => self.inner.rt().sleep(pause).await,
            }
            pause = (pause * 3 / 2).min(POLL_INTERVAL * 20);
        }
    }

    /// The tree with this root, or with this previous path.
    ///
    /// # Errors
    /// `EINVAL` if there is none.
    #[doc(hidden)]
    pub async fn tree_at(&self, path: &[u8]) -> Result<TreeInfo> {
        let mut reply = self.tree_request(TreeAction::Find(validate_path(path)?)).await?;
        let why = match reply.trees.pop() {
            Some(tree) if reply.is_root => return Ok(tree),
            Some(tree) => format!("its tree has the root {}", String::from_utf8_lossy(&tree.path)),
            None => "it is not a tree; see `bbctl tree list`".to_owned(),
        };
        Err(Error::errno_of(libc::EINVAL, why))
    }

    pub(crate) async fn tree_request(&self, action: TreeAction) -> Result<TreeReply> {
        self.tree_request_from(action, None).await
    }

    /// See [`TreeRequest::from`].
    pub(super) async fn tree_request_from(
        &self,
        action: TreeAction,
        from: Option<PFid>,
    ) -> Result<TreeReply> {
        let credentials = self.inner.session.identity.credentials(&self.credentials);
        let body = meta::encode(&TreeRequest {
            credentials,
            action: Some(action),
            from,
            scratch: Vec::new(),
        });
        let reply = self.inner.rpc.call_any(Kind::Tree, || body.clone()).await?;
        let reply: TreeReply = meta::decode(&reply.body)?;
        if reply.errno == 0 { Ok(reply) } else { Err(Error::errno_of(reply.errno, reply.refusal)) }
    }
}
