//! Decides which paths of other users a listing may name.

use std::collections::BTreeMap;

use bb_bfs::{Bfs, BfsError, confirmed};
use bb_context::authorize::{effective_credentials, visible_user};
use bb_proto::Failure;
use bb_proto::meta::Credentials;
use bb_proto::stranded::ancestors;
use bb_transport::Peer;

use crate::context::{FileContext, to_failure};

/// An ordinary user, during one request.
pub struct Viewer<'a> {
    bfs: &'a dyn Bfs,
    caller: Credentials,
    /// The directories that have been checked. Most paths share their upper directories.
    checked: BTreeMap<Vec<u8>, Standing>,
}

/// A user's relation to a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// The user cannot list it.
    Outsider,
    /// The user can list it.
    Reader,
    /// The user owns it, or was granted write access that other users lack.
    Member,
}

impl<'a> Viewer<'a> {
    /// Returns `None` if the peer may see all paths.
    pub async fn of(ctx: &'a FileContext, peer: &Peer) -> Result<Option<Self>, Failure> {
        let user = visible_user(&ctx.shared, peer).await?;
        let Some(proven) = user.and(peer.proven) else { return Ok(None) };
        let claimed = Credentials { uid: proven.uid, gid: proven.gid, ..Credentials::default() };
        let caller = effective_credentials(&ctx.shared, claimed, peer).await?;
        Ok(Some(Self { bfs: &*ctx.bfs, caller, checked: BTreeMap::new() }))
    }

    /// Whether the user can find the canonical `path` by listing directories. The walk starts at
    /// "/", or at a directory of which the user is a member: many sites let users search /scratch
    /// but not list it, and users still know their own directories there.
    pub async fn may_see(&mut self, path: &[u8]) -> Result<bool, Failure> {
        self.may_see_from(b"/", path).await
    }

    /// Like [`Self::may_see`], for a user who knows `start`, which is `path` or a directory above it.
    pub async fn may_see_from(&mut self, start: &[u8], path: &[u8]) -> Result<bool, Failure> {
        for directory in ancestors(path).take_while(|directory| directory.len() >= start.len()) {
            let standing = match self.checked.get(directory) {
                Some(known) => *known,
                None => self.standing(directory).await?,
            };
            self.checked.insert(directory.to_vec(), standing);
            match standing {
                Standing::Member => break,
                Standing::Outsider if directory != path || directory == start => return Ok(false),
                Standing::Outsider | Standing::Reader => {}
            }
        }
        Ok(true)
    }

    async fn standing(&self, path: &[u8]) -> Result<Standing, Failure> {
        let lookup = self.bfs.lookup(&self.caller, path, true).await;
        let Some(found) = self.unless_refused(lookup).await? else { return Ok(Standing::Outsider) };
        if found.attributes.uid == self.caller.uid {
            return Ok(Standing::Member);
        }
        if !self.is_permitted(path, libc::R_OK).await? {
            return Ok(Standing::Outsider);
        }
        let is_open_to_all = found.attributes.mode & libc::S_IWOTH != 0;
        if !is_open_to_all && self.is_permitted(path, libc::W_OK).await? {
            return Ok(Standing::Member);
        }
        Ok(Standing::Reader)
    }

    async fn is_permitted(&self, path: &[u8], mode: i32) -> Result<bool, Failure> {
        let access = self.bfs.access(&self.caller, path, mode.cast_unsigned()).await;
        Ok(self.unless_refused(access).await?.is_some())
    }

    /// Only an outage of the backing file system fails the whole listing.
    async fn unless_refused<T>(&self, result: Result<T, BfsError>) -> Result<Option<T>, Failure> {
        match confirmed(self.bfs, result).await {
            Ok(value) => Ok(Some(value)),
            Err(BfsError::Errno(_)) => Ok(None),
            Err(error) => Err(to_failure(&error)),
        }
    }
}
