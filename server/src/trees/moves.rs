//! Makes a cached tree follow a rename of its root or of an ancestor. The tree has no state but its
//! caches, so it ends and starts again.

use bb_cluster::Tree;
use bb_files::fid_of;
use bb_proto::meta::{BfsHandle, Done, decode, encode};
use bb_proto::tree::TreeMoved;
use bb_proto::{Code, Failure};
use bb_transport::{Incoming, Response};

use super::TreeRegistry;
use super::roots::fids_of;

impl TreeRegistry {
    /// Handles `Kind::TreeMoved`.
    pub(crate) async fn serve_move(self, request: &Incoming) -> Result<Response, Failure> {
        let TreeMoved { directory, uid } = decode(&request.body)?;
        if let Some(directory) = directory {
            let cause = format!("user {uid} has moved or removed its root");
            let annex = self.ctx.shared.annex();
            for tree in annex.trees_through(fid_of(&directory)) {
                if tree.write_back.is_none() && !self.is_in_place(tree).await? {
                    self.restart(tree, &directory, &cause).await?;
                }
            }
        }
        Ok(Response::body(encode(&Done {})))
    }

    async fn restart(&self, old: &Tree, moved: &BfsHandle, cause: &str) -> Result<(), Failure> {
        let new = self.at_new_path(old, moved).await?;
        self.end(old.id, cause).await?;
        let Some(new) = new else { return Ok(()) };
        match self.enter(&new, cause).await {
            // The root is in another tree now, or its path exceeds a limit.
            Err(failure) if failure.kind() == Code::Errno => return Ok(()),
            result => result?,
        }
        // The start waits for all changes in flight, and so for the rename. If it fails, the Raft
        // leader continues it.
        let this = self.clone();
        self.ctx.rt.spawn(async move {
            let annex = this.ctx.shared.annex();
            this.advance(annex.listed_trees().find(|tree| tree.fids == new.fids)?).await.ok()
        });
        Ok(())
    }

    /// Describes the tree below the present path of `moved`, if its root is there.
    async fn at_new_path(&self, old: &Tree, moved: &BfsHandle) -> Result<Option<Tree>, Failure> {
        let former = old.chain().find(|(_, fid)| *fid == fid_of(moved));
        let Some(((former, _), (present, _))) = former.zip(self.ctx.locate(moved).await) else {
            return Ok(None);
        };
        let path = [&present[..], &old.path[former.len()..]].concat();
        let new = Tree { fids: fids_of(&self.chain(&path).await?), path, ..old.clone() };
        Ok((new.root() == old.root()).then_some(new))
    }
}
