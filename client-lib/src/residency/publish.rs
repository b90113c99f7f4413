//! Publishes the names of write-back trees: gives them to the backing file system.

use bb_proto::meta::{Attributes, NamespaceOp};
use bb_proto::tree::{TreeAction, TreeInfo, TreeMode};
use bb_proto::write_back::{OpPublish, PublishState};

use crate::client::Client;
use crate::error::Result;
use crate::namespace::ReplyDetail;
use crate::namespace::place::{Handle, Place};

fn sum(mut all: PublishState, one: PublishState) -> PublishState {
    (all.names, all.bytes) = (all.names + one.names, all.bytes + one.bytes);
    all.failed += one.failed;
    all.failures.extend(one.failures);
    all
}

impl Client {
    /// Publishes the names at and below `place` that are in write-back trees, with the data of new
    /// files. It does not follow a final symbolic link. Calls `progress` about once a second.
    ///
    /// # Errors
    /// [`Error`](crate::Error) of a request. The names that fail are in the result.
    pub async fn publish(
        &self,
        place: Place<'_>,
        progress: impl FnMut(&PublishState),
    ) -> Result<PublishState> {
        self.publish_below(place, true, progress).await
    }

    /// Like [`Self::publish`], but returns after about a second per tree. The servers continue.
    ///
    /// # Errors
    /// As [`Self::publish`].
    pub async fn start_publishing(&self, place: Place<'_>) -> Result<PublishState> {
        self.publish_below(place, false, |_| ()).await
    }

    /// The number of names at and below `place` that differ on the backing file system.
    ///
    /// # Errors
    /// [`Error`](crate::Error).
    pub async fn unpublished(&self, place: Place<'_>) -> Result<u64> {
        let mut names = 0;
        let trees = self.write_back_trees_from(place).await?;
        // An ad hoc instance without a backing directory has no place for its names.
        if trees.iter().all(|tree| tree.path != b"/") {
            for target in self.publish_targets(place, &trees).await? {
                names += self.publish_request(target, 0).await?.names;
            }
        }
        Ok(names)
    }

    /// Whether a path in a tree that was moved directly has unpublished names or unsynced data. False
    /// if the caller cannot reach it.
    pub(super) async fn needs_sync_after_move(&self, path: &[u8]) -> Result<bool> {
        match self.publish_request(Place::Path(path), 0).await {
            Ok(count) => Ok(count.names > 0 || count.has_unsynced_files),
            Err(error) if matches!(error.errno(), libc::EACCES | libc::ENOENT | libc::ENOTDIR) => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// The write-back trees, sorted by path.
    ///
    /// # Errors
    /// [`Error`](crate::Error).
    pub async fn write_back_trees(&self) -> Result<Vec<TreeInfo>> {
        let mut trees = self.trees().await?;
        trees.retain(|tree| tree.mode() == TreeMode::WriteBack);
        Ok(trees)
    }

    /// For a file in a write-back tree, the attributes of its backing file, if it has one. The two
    /// have different inode numbers, so a program cannot tell that they are one file.
    ///
    /// # Errors
    /// [`Error`](crate::Error).
    #[doc(hidden)]
    pub async fn backing_in_tree(&self, place: Place<'_>) -> Result<Option<Attributes>> {
        let entry = self.lookup(place).await?;
        if entry.handle.tree().is_none() {
            return Ok(None);
        }
        let op = OpPublish { finds_backing: true, ..OpPublish::default() };
        let op = Place::Handle(&entry.handle).wrap(None, NamespaceOp::Publish(op));
        Ok(self.admitted_op(op, ReplyDetail::Attributes).await?.attributes)
    }

    /// True for a file in a write-back tree. A cluster without trees gets no request.
    ///
    /// # Errors
    /// [`Error`](crate::Error).
    #[doc(hidden)]
    pub async fn is_in_tree(&self, place: Place<'_>) -> Result<bool> {
        Ok(self.inner.trees.may_have_trees() && self.lookup(place).await?.handle.tree().is_some())
    }

    /// True if `handle` belongs to a write-back tree that has ended.
    #[doc(hidden)]
    pub async fn has_tree_ended(&self, handle: &Handle) -> bool {
        let Some(id) = handle.tree() else { return false };
        self.tree_request(TreeAction::Get(id)).await.is_ok_and(|reply| reply.trees.is_empty())
    }

    /// The write-back trees, with the paths of those that the caller can find from `place`.
    async fn write_back_trees_from(&self, place: Place<'_>) -> Result<Vec<TreeInfo>> {
        let trees = self.write_back_trees().await?;
        if trees.iter().all(|tree| !tree.path.is_empty()) {
            return Ok(trees);
        }
        let place = if let Place::Path(path) = place { Place::NoFollow(path) } else { place };
        let from = self.lookup(place).await?.handle.fid().into();
        let mut trees = self.tree_request_from(TreeAction::List(()), Some(from)).await?.trees;
        trees.retain(|tree| tree.mode() == TreeMode::WriteBack);
        Ok(trees)
    }

    /// The roots of the trees below `place` that the caller can read, or else `place` itself.
    async fn publish_targets<'a>(
        &self,
        place: Place<'a>,
        trees: &'a [TreeInfo],
    ) -> Result<Vec<Place<'a>>> {
        if trees.is_empty() {
            return Ok(Vec::new());
        }
        let place = if let Place::Path(path) = place { Place::NoFollow(path) } else { place };
        let (fid, mut roots) = (self.lookup(place).await?.handle.fid().into(), Vec::new());
        for tree in trees.iter().filter(|tree| tree.fids.iter().rev().skip(1).any(|it| *it == fid))
        {
            match self.access(&tree.path, libc::R_OK.cast_unsigned()).await {
                Err(error) if matches!(error.errno(), libc::EACCES | libc::ENOENT) => {}
                result => roots.push(result.map(|()| Place::NoFollow(&tree.path))?),
            }
        }
        Ok(if roots.is_empty() { vec![place] } else { roots })
    }

    async fn publish_below(
        &self,
        place: Place<'_>,
        waits: bool,
        mut progress: impl FnMut(&PublishState),
    ) -> Result<PublishState> {
        let trees = self.write_back_trees_from(place).await?;
        let mut all = PublishState::default();
        all.ended = true;
        for target in self.publish_targets(place, &trees).await? {
            let id = self.inner.rt().random_u64().max(1);
            all = loop {
                let state = self.publish_request(target, id).await?;
                let (has_ended, now) = (state.ended, sum(all.clone(), state));
                progress(&now);
                if has_ended || !waits {
                    all = now;
                    all.ended &= has_ended;
                    break all;
                }
            };
        }
        Ok(all)
    }

    async fn publish_request(&self, place: Place<'_>, id: u64) -> Result<PublishState> {
        let op = place.wrap(
            None,
            NamespaceOp::Publish(OpPublish { path: place.path()?, id, ..OpPublish::default() }),
        );
        let reply = self.admitted_op(op, ReplyDetail::Attributes).await?;
        let mut outside = PublishState::default();
        outside.ended = true;
        Ok(reply.tree.and_then(|detail| detail.publishing).unwrap_or(outside))
    }
}
