//! Decides which directories of other users a listing may name.

use std::collections::BTreeMap;

use bb_bfs::{Bfs, BfsError, confirmed};
use bb_context::authorize::{effective_credentials, visible_user};
use bb_files::FileContext;
use bb_files::context::to_failure;
use bb_proto::Failure;
use bb_proto::meta::Credentials;
use bb_proto::stranded::ancestors;
use bb_transport::Peer;

/// An ordinary user, during one request.
pub(crate) struct Viewer<'a> {
    bfs: &'a dyn Bfs,
    caller: Credentials,
    /// The results of access(2), by path and mode. Most paths share their upper directories.
    permitted: BTreeMap<(Vec<u8>, i32), bool>,
}

impl<'a> Viewer<'a> {
    /// Returns `None` if the peer may see all paths.
    pub async fn of(ctx: &'a FileContext, peer: &Peer) -> Result<Option<Self>, Failure> {
        let user = visible_user(&ctx.shared, peer).await?;
        let Some(proven) = user.and(peer.proven) else { return Ok(None) };
        let claimed = Credentials { uid: proven.uid, gid: proven.gid, ..Credentials::default() };
        let caller = effective_credentials(&ctx.shared, claimed, peer).await?;
        Ok(Some(Self { bfs: &*ctx.bfs, caller, permitted: BTreeMap::new() }))
    }

    /// Whether the user can find the canonical `path` by listing directories. The walk starts at
    /// "/", or at a directory that the user may write to: many sites let users search /scratch but
    /// not list it, and users still know their own directories there.
    pub async fn may_see(&mut self, path: &[u8]) -> Result<bool, Failure> {
        for directory in ancestors(path) {
            if directory != path && !self.is_permitted(directory, libc::R_OK).await? {
                return Ok(false);
            }
            if self.is_permitted(directory, libc::W_OK).await? {
                break;
            }
        }
        Ok(true)
    }

    async fn is_permitted(&mut self, path: &[u8], mode: i32) -> Result<bool, Failure> {
        let key = (path.to_vec(), mode);
        if let Some(known) = self.permitted.get(&key) {
            return Ok(*known);
        }
        let access = self.bfs.access(&self.caller, path, mode.cast_unsigned()).await;
        let is_permitted = match confirmed(self.bfs, access).await {
            Ok(()) => true,
            Err(BfsError::Errno(_)) => false,
            Err(error) => return Err(to_failure(&error)),
        };
        self.permitted.insert(key, is_permitted);
        Ok(is_permitted)
    }
}
