//! Starts, lists, refreshes and ends cached trees.

use bb_proto::tree::{TreeAction, TreeInfo, TreeReply, TreeRequest};
use bb_proto::{Code, Kind, meta};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::namespace::validate_path;

impl Client {
    /// Makes a directory a cached tree, unless it is one. Returns when all servers cache it.
    ///
    /// # Errors
    /// `EPERM` unless the caller owns the directory or is root. `EINVAL` if trees would nest, are
    /// forbidden or exceed a limit. `EOPNOTSUPP` until all servers are upgraded.
    pub async fn cache_tree(&self, path: &[u8]) -> Result<TreeInfo> {
        let mut reply = self.tree_request(TreeAction::Cache(validate_path(path)?)).await?;
        reply.trees.pop().ok_or_else(|| Error::Protocol("missing tree".to_owned()))
    }

    /// All trees, sorted by path.
    ///
    /// # Errors
    /// `EOPNOTSUPP` if no server is upgraded, or a timeout.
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

    /// Ends the tree with this root, and returns it as it was. No lease remains afterwards.
    ///
    /// # Errors
    /// `EINVAL` if the directory is not the root of a tree. `EPERM` unless the caller owns it or an
    /// ancestor, or is an administrator.
    pub async fn end_tree(&self, path: &[u8]) -> Result<TreeInfo> {
        let tree = self.tree_at(path).await?;
        self.tree_request(TreeAction::End(tree.id)).await.map(|_| tree)
    }

    async fn tree_at(&self, path: &[u8]) -> Result<TreeInfo> {
        let mut reply = self.tree_request(TreeAction::Find(validate_path(path)?)).await?;
        let why = match reply.trees.pop() {
            Some(tree) if reply.is_root => return Ok(tree),
            Some(tree) => format!("its tree has the root {}", String::from_utf8_lossy(&tree.path)),
            None => "it is not a tree; see `bbctl tree list`".to_owned(),
        };
        Err(Error::errno_of(libc::EINVAL, why))
    }

    async fn tree_request(&self, action: TreeAction) -> Result<TreeReply> {
        let credentials = meta::Credentials::clone(&self.credentials);
        let body = meta::encode(&TreeRequest { credentials, action: Some(action) });
        let reply: TreeReply = match self.inner.rpc.call_any(Kind::Tree, || body.clone()).await {
            Err(error) if error.is(Code::Unsupported) => {
                let why = "all servers must first run this release";
                return Err(Error::errno_of(libc::EOPNOTSUPP, why));
            }
            reply => meta::decode(&reply?.body)?,
        };
        if reply.errno == 0 { Ok(reply) } else { Err(Error::errno_of(reply.errno, reply.refusal)) }
    }
}
