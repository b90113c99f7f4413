//! Renames and links that cross the boundary of a tree, and the moves of roots. See invariant 21
//! (cached trees).

use std::time::Duration;

use bb_files::fid_of;
use bb_files::holds::{Affected, Whereabouts};
use bb_mutants::Mutant;
use bb_partition::session::NamespaceIntent;
use bb_proto::lease::{EVERYTHING, file_key};
use bb_proto::meta::{BfsHandle, NamespaceOp, encode};
use bb_proto::tree::TreeMoved;
use bb_proto::{Code, Failure, Kind, ServiceClass};
use bb_transport::Outgoing;

use super::WriteThrough;
use super::directory_leases::is_directory;
use crate::access::crosses_boundary;

/// The end of a tree waits for its holders, and for any failover meanwhile.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);

/// The files that an operation may take from their place.
fn displaced(intent: &NamespaceIntent) -> Vec<&BfsHandle> {
    match intent.request.op {
        Some(NamespaceOp::Rmdir(_) | NamespaceOp::Rename(_)) if intent.source != intent.victim => {
            intent.source.iter().chain(&intent.victim).collect()
        }
        _ => Vec::new(),
    }
}

impl WriteThrough {
    /// The cached trees whose root an operation moves or removes, itself or with an ancestor.
    ///
    /// # Errors
    /// `EBUSY` if a tree must stay in place.
    pub(super) async fn displaced_trees(
        &self,
        intent: &NamespaceIntent,
    ) -> Result<Vec<u64>, Failure> {
        let annex = self.ctx.shared.annex();
        let mut ids = Vec::new();
        for file in displaced(intent) {
            for tree in annex.trees_through(fid_of(file)) {
                if tree.write_back.is_some() || !Box::pin(self.do_all_know_moves()).await? {
                    let name = tree.name_for(intent.request.credentials.uid);
                    let why = format!("turn off {name} first, with {}", tree.off_command());
                    return Err(Failure::errno(libc::EBUSY, why));
                }
                ids.push(tree.id);
            }
        }
        Ok(ids)
    }

    /// Registers those trees at their new paths, or ends them.
    pub(super) async fn follow_displaced_trees(&self, intent: &NamespaceIntent) {
        let shared = &self.ctx.shared;
        let uid = intent.request.credentials.uid;
        for directory in displaced(intent) {
            let map = shared.map();
            let is_above_tree = shared.annex().trees_through(fid_of(directory)).next().is_some();
            let Some(node) = map.node(shared.node).filter(|_| is_above_tree) else { continue };
            let body = encode(&TreeMoved { directory: Some(directory.clone()), uid });
            let request =
                Outgoing::new(Kind::TreeMoved, ServiceClass::Client, FOLLOW_TIMEOUT, body);
            if let Err(error) = self.ctx.caller.call(&node.address.as_str().into(), request).await {
                // The owner stops caching when it finds the root missing.
                tracing::warn!(%error, "a cached tree has not followed its root; start it again");
            }
        }
    }

    /// Adds the keys for a rename or link that may bring `files` from one place into other trees.
    ///
    /// # Errors
    /// `EXDEV` if they must not go there.
    pub(super) async fn add_crossing(
        &self,
        [from, to]: [&Whereabouts; 2],
        files: &[&BfsHandle],
        affected: &mut Affected,
    ) -> Result<(), Failure> {
        let is_known = from.is_known && to.is_known;
        if is_known && from.trees == to.trees {
            return Ok(());
        }
        let annex = self.ctx.shared.annex();
        let trees = [&from.trees[..], &to.trees].concat();
        let is_write_back =
            |id: &u64| annex.tree(*id).is_some_and(|tree| tree.write_back.is_some());
        if trees.iter().any(is_write_back) || is_known && !self.do_all_know_moves().await? {
            return Err(crosses_boundary());
        }
        affected.linger();
        let mut may_move_directory = files.is_empty();
        for file in files {
            affected.add(&trees, file_key(fid_of(file)));
            let found = self.ctx.bfs.stat(file).await;
            may_move_directory |= found.as_ref().map_or(true, is_directory);
        }
        // No key covers the names below a directory's subdirectories.
        if may_move_directory && !Mutant::KeepMovedDirectory.is_active() {
            affected.add(&trees, EVERYTHING);
        }
        Ok(())
    }

    /// False while a primary has protocol 21, and assumes that no file changes its tree.
    async fn do_all_know_moves(&self) -> Result<bool, Failure> {
        let epoch = self.ctx.shared.map().epoch;
        if self.moves_known_at.get() != epoch {
            match self.ctx.broadcast(Kind::TreeMoved, &TreeMoved::default()).await {
                Err(failure) if failure.kind() == Code::Unsupported => return Ok(false),
                result => result?,
            }
            self.moves_known_at.set(epoch);
        }
        Ok(true)
    }
}
